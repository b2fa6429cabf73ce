"""Keeps the messages of each key of a keyed consumer in order. Each shard of an exclusive consumer is one key."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mainstem.buffer import Delivered, Place

Key = tuple[int, int]
"""The shard, and the ordering key that the server reported."""


@dataclass
class _Claim:
    worker: object
    messages: dict[Place, Delivered] = field(default_factory=dict)


class KeyGate:
    """Decides which worker (a task or a thread) may take a message. The buffer's mutex protects it.

    The server sends one client several messages of a key at a time. A worker may take the next one unless another
    worker has an unsettled message of the key, or the key has a nak that the server has not confirmed.
    """

    def __init__(self) -> None:
        self._claims: dict[Key, _Claim] = {}
        self._keys: dict[Place, Key] = {}
        self.blocked: set[Key] = set()

    def admits(self, key: Key, worker: object) -> bool:
        claim = self._claims.get(key)
        return key not in self.blocked and (claim is None or claim.worker == worker)

    def claim(self, message: Delivered, worker: object) -> None:
        key = message.ordering_key
        self._claims.setdefault(key, _Claim(worker)).messages[message.at] = message
        self._keys[message.at] = key

    def release(self, place: Place) -> None:
        key = self._keys.pop(place, None)
        if key is not None:
            messages = self._claims[key].messages
            del messages[place]
            if not messages:
                del self._claims[key]

    def places(self) -> list[Place]:
        """The claimed messages."""
        return list(self._keys)

    def arrived(self, message: Delivered, expired_before: float) -> None:
        """Ends the claim on a key that the server has taken back and delivers again."""
        claim = self._claims.get(message.ordering_key)
        if claim and (message.at in claim.messages or _has_expired(claim, expired_before)):
            self._end(claim)

    def expire(self, expired_before: float) -> set[Key]:
        """Ends the claims whose ack wait is over, and returns their keys."""
        expired = {key: claim for key, claim in self._claims.items() if _has_expired(claim, expired_before)}
        for claim in expired.values():
            self._end(claim)
        return set(expired)

    def _end(self, claim: _Claim) -> None:
        for place in list(claim.messages):
            self.release(place)


def _has_expired(claim: _Claim, expired_before: float) -> bool:
    return next(iter(claim.messages.values())).stale_at <= expired_before
