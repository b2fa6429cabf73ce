"""A consumer's prefetched messages. The event loop adds them, and any thread may take them."""

from __future__ import annotations

import itertools
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Generic, TypeVar

from mainstem.keys import Key, KeyGate
from mainstem.messages import StoredMessage
from mainstem.tasks import Mutex

if TYPE_CHECKING:
    from mainstem.consumer import Tie

Place = tuple[int, int]
"""Shard and sequence."""

# How long redeliveries of a message are dropped after a late ack.
_LATE_REDELIVERY_LIMIT = 60.0
# Minimum number of confirmed acks that are remembered. An ack is needed only while a redelivery can still be in flight.
_CONFIRMED_MIN = 16_384
# Fractions of the ack wait. A stale message is returned or extended; a lost one may be with another client. The margin
# covers the time between the start of the server's ack wait and the message's arrival.
_STALE, _LOST = 2 / 3, 0.9


def is_common(common_below: Sequence[int], place: Place) -> bool:
    """Whether the copies of a stream before and after a region failover have the same message at this place."""
    shard, sequence = place
    return shard < len(common_below) and sequence < common_below[shard]


class Delivered(StoredMessage):
    """A message of a consumer."""

    __slots__ = (
        "_ack_token",
        "_settled_as",
        "_tie",
        "_token",
        "attempt",
        "ordering_key",
        "retry_delay_us",
        "session",
        "stale_at",
    )

    attempt: int
    """The number of deliveries, including this one."""
    session: int
    """The server's id of the session that delivered it; 0 for `fetch`."""
    stale_at: float
    """The monotonic time after which it may soon be redelivered."""
    retry_delay_us: int
    """The consumer's back-off for this attempt; 0 without a back-off."""
    ordering_key: Key
    """Set for keyed and exclusive consumers only."""
    _ack_token: str
    """Set only by `fetch`."""
    _settled_as: int | None
    """The kind of the application's latest `ack`, `nak` or `term`."""
    _tie: Tie
    _token: bytes
    """The resume token of the session or call that delivered it."""

    @property
    def at(self) -> Place:
        return self.shard, self.sequence

    @property
    def is_settled(self) -> bool:
        """The application has called `ack`, `nak` or `term`."""
        return self._settled_as is not None

    def _fields(self) -> tuple[str, ...]:
        return (*super()._fields(), "attempt")


D = TypeVar("D", bound=Delivered)


class Buffer(Generic[D]):
    """Tracks prefetched messages, those that the application holds, and redeliveries to suppress."""

    def __init__(self) -> None:
        self._lock = Mutex()
        self._waiting: deque[D] = deque()
        self.ack_wait = math.inf
        self.freed = 0
        """Messages that have left the buffer since credit was last granted."""
        self.in_order = False
        """Order matters: the consumer is exclusive or keyed, or its acks are cumulative."""
        self.gate: KeyGate | None = None
        """Present for a keyed or exclusive consumer with acks."""
        # When the server was asked to extend the ack wait of these messages. They are stale until it confirms.
        self._extending: tuple[float, list[D]] | None = None
        # Unsettled messages that the application has taken, with their attempt and `stale_at`. Only if `in_order`.
        self._held: dict[Place, tuple[int, float]] = {}
        # A new session redelivers these although the application has them.
        self._repeated: set[Place] = set()
        # Acks that may have been late: the attempt, and until when redeliveries are dropped.
        self._late: dict[Place, tuple[int, float]] = {}
        # The acks that are queued or in flight. They are resent until a session confirms them.
        self._unconfirmed: set[Place] = set()
        # The acks that the current session has recently confirmed, in two generations with the newer one first.
        self._confirmed: tuple[set[Place], set[Place]] = set(), set()
        self._may_have_redeliveries = False

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, messages: Iterable[D], age: float = 0.0) -> None:
        """Appends messages. `age` is the part of their ack wait that has already elapsed."""
        now = time.monotonic()
        stale_at = now - age + self.ack_wait * _STALE
        with self._lock:
            may_be_dropped = bool(self._late or self._repeated)
            for message in messages:
                message.stale_at = stale_at
                if message.attempt <= 1 and not may_be_dropped and not self.gate:
                    self._waiting.append(message)
                    continue
                attempt, until = self._late.get(message.at, (0, 0.0))
                if message.at in self._repeated:
                    self._repeated.discard(message.at)
                    self.freed += 1
                elif (now < until and message.attempt > attempt) or self._is_duplicate(message):
                    self.freed += 1
                else:
                    # If the message was acknowledged, its attempts have restarted because the consumer was reset.
                    self._late.pop(message.at, None)
                    self._waiting.append(message)
                    self._may_have_redeliveries |= message.attempt > 1
                    if self.gate:
                        self.gate.arrived(message, self._expired_before(now))

    def take(self, worker: object) -> D | None:
        """Removes and returns the next message that still belongs to this client and that `worker` may process."""
        with self._lock:
            now = time.monotonic()
            for position, message in enumerate(self._waiting):
                if now >= message.stale_at:
                    return None
                if self._may_have_redeliveries and self._is_duplicate(message):
                    # `confirmed` removes it, which avoids a scan of the buffer for each ack.
                    continue
                if self.gate:
                    if not self.gate.admits(message.ordering_key, worker):
                        continue
                    self.gate.claim(message, worker)
                del self._waiting[position]
                self.freed += 1
                self._hold(message)
                return message
            return None

    def hold(self, message: Delivered) -> None:
        """Records a fetched message, which bypasses the buffer."""
        with self._lock:
            self._hold(message)

    def hold_again(self, places: list[Place]) -> None:
        """Restores the messages of a failed cumulative ack, so that a repeated ack covers them again."""
        with self._lock:
            self._held = {**dict.fromkeys(places, (0, math.inf)), **self._held}

    def _hold(self, message: Delivered) -> None:
        if self.in_order:
            self._held[message.at] = (message.attempt, message.stale_at)

    # ---- the ack wait

    def stale(self) -> list[D]:
        """Stale messages that still belong to this client. The caller returns them or, if `in_order`, extends them."""
        now = time.monotonic()
        with self._lock:
            if not self._waiting or now < self._waiting[0].stale_at:
                return []
            if self.in_order:
                if self._extending:
                    return []
                self._extending = now, list(self._waiting)
                return self._extending[1]
            found = []
            while self._waiting and now >= self._waiting[0].stale_at:
                found.append(self._waiting.popleft())
            self.freed += len(found)
        return [message for message in found if message.stale_at > self._lost_before(now)]

    def _lost_before(self, now: float) -> float:
        """A message that became stale before this time may be with another client."""
        return now - self.ack_wait * (_LOST - _STALE)

    def _expired_before(self, now: float) -> float:
        """The ack wait of a message that became stale before this time is over."""
        return now - self.ack_wait * (1 - _STALE)

    @property
    def has_lost_order(self) -> bool:
        """Order matters, and the first message may be with another client."""
        stale_at = self.stale_at
        return self.in_order and stale_at is not None and stale_at <= self._lost_before(time.monotonic())

    def extended(self) -> None:
        """Applies a confirmed extension to the messages that `stale` returned, unless they have expired since."""
        with self._lock:
            since, found = self._extending or (0.0, [])
            self._extending = None
            lost_before = self._lost_before(time.monotonic())
            for message in found:
                if message.stale_at > lost_before:
                    message.stale_at = since + self.ack_wait * _STALE

    @property
    def stale_at(self) -> float | None:
        """When the first message becomes stale."""
        try:
            return self._waiting[0].stale_at
        except IndexError:
            return None

    def prolong(self, message: Delivered) -> None:
        """Restarts the ack wait of a message."""
        message.stale_at = time.monotonic() + self.ack_wait * _STALE

    # ---- removing messages

    def clear(self) -> list[D]:
        with self._lock:
            self._extending = None
            return self._remove(lambda _: True)

    def unblock(self, keys: set[Key]) -> list[D]:
        """The naks of these keys are confirmed. Removes the keys' later messages, which the caller must return."""
        with self._lock:
            if self.gate:
                self.gate.blocked -= keys
            return self._remove(lambda message: message.ordering_key in keys)

    def abandoned(self) -> list[D]:
        """Removes the messages that follow an expired one of the same key, so that it is redelivered first."""
        with self._lock:
            keys = self.gate.expire(self._expired_before(time.monotonic())) if self.gate else None
            return self._remove(lambda message: message.ordering_key in keys) if keys else []

    def _remove(self, matches: Callable[[D], bool]) -> list[D]:
        found = [message for message in self._waiting if matches(message)]
        if found:
            self._waiting = deque(message for message in self._waiting if not matches(message))
            self.freed += len(found)
        return found

    # ---- credit

    def granted(self) -> int:
        """Returns the credit to grant for the messages that have left the buffer."""
        with self._lock:
            freed, self.freed = self.freed, 0
            return freed

    def ungranted(self, whole: int) -> None:
        """Resets the credit for a new session."""
        with self._lock:
            self.freed = max(whole - len(self._waiting), 0)

    # ---- acks

    def settled(self, message: Delivered, *, is_done: bool, with_earlier: bool) -> list[Place]:
        """Records an ack, nak or term. Redeliveries of a message that is done late are dropped.

        Returns the earlier messages that a cumulative ack covers. They may be from an earlier session.
        """
        if not self.in_order and time.monotonic() < message.stale_at:
            return []
        with self._lock:
            if with_earlier and message.at in self._held:
                shard, last = message.at
                # Excludes a lower sequence that was redelivered after this message.
                before = itertools.takewhile(lambda held: held[0] != message.at, self._held.items())
                done = {at: held for at, held in before if at[0] == shard and at[1] <= last}
            else:
                done = {}
            done[message.at] = (message.attempt, message.stale_at)
            for at in done:
                self._held.pop(at, None)
                if self.gate:
                    self.gate.release(at)
            if is_done:
                now = time.monotonic()
                self._remember({at: attempt for at, (attempt, stale_at) in done.items() if now >= stale_at})
            else:
                self._repeated.discard(message.at)
                if self.gate:
                    self.gate.blocked.add(message.ordering_key)
        return sorted(at for at in done if at != message.at)

    def acknowledged(self, places: Iterable[Place]) -> None:
        """Records queued acks. Even if an ack is on time, the server may redeliver its message before applying it."""
        # Needs no lock: only the event loop changes the set, and other threads only test for membership.
        self._unconfirmed.update(places)

    def confirmed(self, places: Iterable[Place]) -> bool:
        """Records durable acks, and drops prefetched redeliveries of their messages. Returns whether there were any.

        The client's deadlines cannot predict these, because a clock correction on the server can end an ack wait early.
        """
        with self._lock:
            if len(self._confirmed[0]) >= _CONFIRMED_MIN:
                self._confirmed = set(), self._confirmed[0]
            durable = set(places)
            self._confirmed[0].update(durable)
            self._unconfirmed -= durable
            if self._may_have_redeliveries:
                self._may_have_redeliveries = any(message.attempt > 1 for message in self._waiting)
            return self._may_have_redeliveries and bool(self._remove(self._is_duplicate))

    def _is_duplicate(self, message: Delivered) -> bool:
        return message.attempt > 1 and any(message.at in acks for acks in (self._unconfirmed, *self._confirmed))

    def _remember(self, done: dict[Place, int]) -> None:
        if not done:
            return
        now = time.monotonic()
        while self._late and (first := next(iter(self._late))) and self._late[first][1] <= now:
            del self._late[first]
        for at, attempt in done.items():
            self._late.pop(at, None)
            self._late[at] = (attempt, now + _LATE_REDELIVERY_LIMIT)
        self._remove(lambda message: message.attempt > done.get(message.at, message.attempt))

    def reset(self) -> None:
        """The consumer was reset, so settled messages are delivered again and must not be suppressed."""
        self.clear()
        with self._lock:
            self._held.clear()
            self._late.clear()
            self._unconfirmed.clear()
            self._repeated.clear()
            self.gate = None

    def failed_over(self, common_below: Sequence[int]) -> None:
        """Forgets the messages that a region failover has lost, because the new writer reuses their sequences."""
        with self._lock:
            self._held = {at: held for at, held in self._held.items() if is_common(common_below, at)}
            self._unconfirmed = {at for at in self._unconfirmed if is_common(common_below, at)}
            self._remember(dict.fromkeys(self._repeated.difference(self._held), 0))
            self._repeated.intersection_update(self._held)
            # A first attempt shows that the new writer never knew of the delivery, and has ignored its ack.
            self._late = {
                at: (max(attempt, 1), until)
                for at, (attempt, until) in self._late.items()
                if is_common(common_below, at)
            }
            if self.gate:
                for at in self.gate.places():
                    if not is_common(common_below, at):
                        self.gate.release(at)

    def disconnected(self, unconfirmed: set[Place], *, is_exclusive: bool) -> None:
        """Handles the end of a session. The acks of the `unconfirmed` messages will be resent.

        Prefetched messages stay with this client until their ack wait expires, except those of an exclusive consumer,
        which the server redelivers immediately.
        """
        with self._lock:
            # A new session redelivers an acknowledged message only on purpose, for example after a reset.
            self._confirmed = set(), set()
            if is_exclusive:
                self._waiting.clear()
                self._repeated = unconfirmed.union(self._held)
            else:
                self._remember(dict.fromkeys(unconfirmed, 0))
