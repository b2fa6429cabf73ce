"""Messages of a consumer that have arrived, until the program takes them.

The program takes them in its own thread; the session adds them in that of the event loop.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Generic, TypeVar

from mainstem.messages import StoredMessage

if TYPE_CHECKING:
    from mainstem.consumer import Tie

Place = tuple[int, int]
"""Shard and sequence."""

# Copies of a message that was acknowledged late can arrive for so long.
_REMEMBERED_SECONDS = 60.0
# After this part of the ack wait a message is given back; after that one it may be with another client. The server's
# wait began before the message came here.
_STALE, _LOST = 2 / 3, 0.9


class Delivered(StoredMessage):
    """A message of a consumer."""

    __slots__ = ("_tie", "attempt", "session", "stale_at")

    attempt: int
    """How often it was delivered, this time included."""
    session: int
    """What the server calls the session in which it came; 0: it came in a single call."""
    stale_at: float
    """From then on it may soon come again, here or elsewhere."""
    _tie: Tie

    @property
    def at(self) -> Place:
        return self.shard, self.sequence

    def _fields(self) -> tuple[str, ...]:
        return (*super()._fields(), "attempt")


D = TypeVar("D", bound=Delivered)


class Buffer(Generic[D]):
    """What has arrived, what the program has in hand, and what must not come to it again."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[D] = deque()
        self.ack_wait = math.inf
        self.freed = 0
        """Messages that have left the buffer since their credit was last granted again."""
        self.in_order = False
        """One client gets all messages, or an ack is for several. Then those in hand are remembered."""
        # The server was asked to keep these for another ack wait, at this time. Until it confirms that, they are stale.
        self._keeping: tuple[float, list[D]] | None = None
        # With their attempts, and until when they are this client's.
        self._held: dict[Place, tuple[int, float]] = {}
        # They are delivered once more by a new session, although the program has them.
        self._repeated: set[Place] = set()
        # Acks that may have come too late: the attempt, and until when copies are dropped.
        self._late: dict[Place, tuple[int, float]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, messages: Iterable[D], age: float = 0.0) -> None:
        """`age` is how much of their ack wait is over."""
        now = time.monotonic()
        with self._lock:
            for message in messages:
                message.stale_at = now - age + self.ack_wait * _STALE
                attempt, until = self._late.get(message.at, (0, 0.0))
                if message.at in self._repeated:
                    self._repeated.discard(message.at)
                    self.freed += 1
                elif now < until and message.attempt > attempt:
                    self.freed += 1
                else:
                    # The first attempt of a message that was acknowledged: the consumer was reset.
                    self._late.pop(message.at, None)
                    self._waiting.append(message)

    def take(self) -> D | None:
        """The next message, if one is there that still belongs to this client."""
        with self._lock:
            if not self._waiting or time.monotonic() >= self._waiting[0].stale_at:
                return None
            message = self._waiting.popleft()
            self.freed += 1
            self._hold(message)
            return message

    def hold(self, message: Delivered) -> None:
        """The program has a message that did not come through the buffer."""
        with self._lock:
            self._hold(message)

    def hold_again(self, places: list[Place]) -> None:
        """An ack that stood for these has failed: if the program repeats it, it stands for them again."""
        with self._lock:
            self._held = {**dict.fromkeys(places, (0, math.inf)), **self._held}

    def _hold(self, message: Delivered) -> None:
        if self.in_order:
            self._held[message.at] = (message.attempt, message.stale_at)

    def stale(self) -> list[D]:
        """What has waited for too long, and is still this client's: to be given back or, in order, to be kept."""
        now = time.monotonic()
        with self._lock:
            if not self._waiting or now < self._waiting[0].stale_at:
                return []
            lost_at = self._lost_at(now)
            if self.in_order:
                if self._keeping:
                    return []
                self._keeping = now, list(self._waiting)
                return self._keeping[1]
            found = []
            while self._waiting and now >= self._waiting[0].stale_at:
                found.append(self._waiting.popleft())
            self.freed += len(found)
        return [message for message in found if message.stale_at > lost_at]

    def _lost_at(self, now: float) -> float:
        """A message that became stale by then may be with another client now."""
        return now - self.ack_wait * (_LOST - _STALE)

    def lost(self) -> list[D]:
        """Where the order matters: takes everything out if the first message may be with another client by now."""
        with self._lock:
            lost_at = self._lost_at(time.monotonic())
            if not self.in_order or not self._waiting or self._waiting[0].stale_at > lost_at:
                return []
            self._keeping = None
        return self.clear()

    def kept(self) -> None:
        """The server has confirmed that it keeps what `stale` returned, which holds if that is still in time."""
        with self._lock:
            since, found = self._keeping or (0.0, [])
            self._keeping = None
            lost_at = self._lost_at(time.monotonic())
            for message in found:
                if message.stale_at > lost_at:
                    message.stale_at = since + self.ack_wait * _STALE

    @property
    def stale_at(self) -> float | None:
        """When the next message has waited for too long."""
        try:
            return self._waiting[0].stale_at
        except IndexError:
            return None

    def prolong(self, message: Delivered) -> None:
        """The wait for the ack of this message begins again."""
        message.stale_at = time.monotonic() + self.ack_wait * _STALE

    def clear(self) -> list[D]:
        with self._lock:
            found = list(self._waiting)
            self._waiting.clear()
            self.freed += len(found)
        return found

    def granted(self) -> int:
        """The credit of what has left the buffer is granted again. Returns how much that is."""
        with self._lock:
            freed, self.freed = self.freed, 0
            return freed

    def ungranted(self, whole: int) -> None:
        """A new session has no credit yet."""
        with self._lock:
            self.freed = max(whole - len(self._waiting), 0)

    def settled(self, message: Delivered, *, is_done: bool, with_earlier: bool) -> list[Place]:
        """The program has answered a message. If that is late, copies of it are dropped.

        Returns the earlier messages that are done with it. They may have come in an earlier session.
        """
        if not self.in_order and time.monotonic() < message.stale_at:
            return []
        with self._lock:
            if with_earlier and message.at in self._held:
                shard, last = message.at
                # Not one that came again, after this one.
                before = itertools.takewhile(lambda held: held[0] != message.at, self._held.items())
                done = {at: held for at, held in before if at[0] == shard and at[1] <= last}
            else:
                done = {}
            done[message.at] = (message.attempt, message.stale_at)
            for at in done:
                self._held.pop(at, None)
            if not is_done:
                self._repeated.discard(message.at)
            else:
                now = time.monotonic()
                self._remember({at: attempt for at, (attempt, stale_at) in done.items() if now >= stale_at})
        return sorted(at for at in done if at != message.at)

    def _remember(self, done: dict[Place, int]) -> None:
        if not done:
            return
        now = time.monotonic()
        while self._late and (first := next(iter(self._late))) and self._late[first][1] <= now:
            del self._late[first]
        for at, attempt in done.items():
            self._late.pop(at, None)
            self._late[at] = (attempt, now + _REMEMBERED_SECONDS)
        count = len(self._waiting)
        kept = [message for message in self._waiting if message.attempt <= done.get(message.at, message.attempt)]
        if len(kept) < count:
            self._waiting = deque(kept)
            self.freed += count - len(kept)

    def begin_again(self) -> None:
        """The consumer was reset: what was answered before comes again, and counts."""
        with self._lock:
            self._keeping = None
            self._held.clear()
            self._late.clear()
            self._repeated.clear()

    def disconnected(self, unconfirmed: set[Place], *, is_exclusive: bool) -> None:
        """The session has broken, and these acks are sent again.

        The messages stay with this client until their ack wait is over; but those of an exclusive consumer are
        delivered again at once, here or elsewhere.
        """
        with self._lock:
            if is_exclusive:
                self._waiting.clear()
                self._repeated = unconfirmed.union(self._held)
            else:
                self._remember(dict.fromkeys(unconfirmed, 0))
