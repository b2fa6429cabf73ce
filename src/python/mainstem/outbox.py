"""A consumer's acks, from when the application gives them until the server confirms them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from mainstem.buffer import Delivered, Place
from mainstem.errors import MainstemError
from mainstem.tasks import EXIT_SECONDS, keep, within
from mainstem.v1 import consumer_pb2 as wire

_log = logging.getLogger("mainstem.feed")

# An ack with this session id is never cumulative. The client lists the earlier messages itself.
_NO_SESSION = 2**64 - 1
_FINAL = (wire.ACK_KIND_DONE, wire.ACK_KIND_DEAD)


@dataclass(slots=True)
class AckRange:
    """An ack for consecutive messages. It is much cheaper to compare and extend than a `wire.Ack`."""

    shard: int
    sequence: int
    kind: Any
    delay_us: int = 0
    session: int = 0
    attempt: int = 0
    reason: str = ""
    count: int = 1

    def to_proto(self) -> wire.Ack:
        return wire.Ack(
            shard=self.shard,
            sequence=self.sequence,
            count=self.count,
            kind=self.kind,
            delay_us=self.delay_us,
            session=self.session,
            attempt=self.attempt,
            reason=self.reason,
        )


@dataclass(slots=True)
class Verdict:
    """An ack of any kind for one message."""

    message: Delivered
    kind: Any
    delay_us: int = 0
    reason: str = ""
    earlier: Sequence[Place] = ()
    """The messages that a cumulative ack also covers."""

    def add_to(self, acks: list[AckRange]) -> None:
        for place in self.earlier:
            _append(acks, place, wire.ACK_KIND_DONE, 0, _NO_SESSION, 0)
        message = self.message
        if self.kind == wire.ACK_KIND_DONE:
            _append(acks, message.at, self.kind, 0, _NO_SESSION, 0)
        elif self.kind == wire.ACK_KIND_DEAD:
            acks.append(AckRange(*message.at, self.kind, reason=self.reason))
        elif self.reason:
            # An ack with a reason is not merged with others.
            acks.append(AckRange(*message.at, self.kind, self.delay_us, message.session, message.attempt, self.reason))
        else:
            _append(acks, message.at, self.kind, self.delay_us, message.session, message.attempt)


def _append(acks: list[AckRange], place: Place, kind: Any, delay_us: int, session: int, attempt: int) -> None:
    """Extends the last ack if the message follows it."""
    shard, sequence = place
    if acks:
        last = acks[-1]
        is_next = last.sequence + last.count == sequence and last.shard == shard and not last.reason
        if is_next and (last.kind, last.delay_us, last.session, last.attempt) == (kind, delay_us, session, attempt):
            last.count += 1
            return
    acks.append(AckRange(shard, sequence, kind, delay_us, session, attempt))


def _places(ack: AckRange) -> Iterator[Place]:
    return zip(itertools.repeat(ack.shard), range(ack.sequence, ack.sequence + ack.count))


class Outbox:
    """The acks of a session. Each addition gets a ticket, and a frame's number is its highest ticket."""

    def __init__(self) -> None:
        self.ticket = 0
        """The latest ticket."""
        self._queued: list[AckRange] = []
        self._sent: deque[tuple[int, list[AckRange]]] = deque()
        self._sent_through = self._confirmed_through = 0
        self._shards_through: dict[int, int] = {}
        # Messages that were returned unused, and whose return may still be unconfirmed.
        self._returned: set[Place] = set()

    def add(self, verdicts: Iterable[Verdict] = ()) -> int:
        """Returns the ticket. Without verdicts, its confirmation shows that the server has read all earlier frames."""
        for verdict in verdicts:
            verdict.add_to(self._queued)
            if verdict.kind == wire.ACK_KIND_UNUSED:
                self._returned.add(verdict.message.at)
        self.ticket += 1
        return self.ticket

    def next_frame(self) -> wire.ConsumeAcks | None:
        if self._sent_through >= self.ticket:
            return None
        acks, self._queued, self._sent_through = self._queued, [], self.ticket
        self._sent.append((self.ticket, acks))
        return wire.ConsumeAcks(acks=[ack.to_proto() for ack in acks], number=self.ticket)

    def confirm(self, acked: wire.ConsumeAcked) -> Iterator[Place]:
        """Forgets the confirmed acks. Returns the messages that they acknowledge as processed."""
        confirmed: list[AckRange] = []
        self._confirmed_through = max(self._confirmed_through, acked.through)
        while self._sent and self._sent[0][0] <= acked.through:
            confirmed += self._sent.popleft()[1]
        if acked.shard_through:
            # Another shard is slow or offline.
            self._shards_through[acked.shard] = acked.shard_through
            for number, acks in self._sent:
                if number <= acked.shard_through:
                    confirmed += (ack for ack in acks if ack.shard == acked.shard)
                    acks[:] = [ack for ack in acks if ack.shard != acked.shard]
            self._sent = deque(frame for frame in self._sent if frame[1])
        if self._returned:
            unused = (ack for ack in self._pending() if ack.kind == wire.ACK_KIND_UNUSED)
            self._returned = {place for ack in unused for place in _places(ack)}
        return itertools.chain.from_iterable(_places(ack) for ack in confirmed if ack.kind == wire.ACK_KIND_DONE)

    def is_confirmed(self, ticket: int, shards: Iterable[int] | None = None) -> bool:
        """Whether the acks up to the ticket are durable, in these shards or in all."""
        if self._confirmed_through >= ticket:
            return True
        return shards is not None and all(self._shards_through.get(shard, 0) >= ticket for shard in shards)

    def _pending(self) -> Iterator[AckRange]:
        return itertools.chain(*(acks for _, acks in self._sent), self._queued)

    @property
    def unconfirmed(self) -> int:
        """The number of messages with an unconfirmed ack, nak or term."""
        return sum(ack.count for ack in self._pending() if ack.kind in (*_FINAL, wire.ACK_KIND_RETURN))

    @property
    def is_empty(self) -> bool:
        return next(self._pending(), None) is None

    def redelivered(self, messages: Iterable[Delivered]) -> None:
        """Cancels the return of these messages. They keep their attempt, so repeating it would return them again."""
        again = self._returned and self._returned.intersection(message.at for message in messages)
        if not again:
            return
        self._returned -= again
        for _, acks in self._sent:
            rest: list[AckRange] = []
            for ack in acks:
                if ack.kind != wire.ACK_KIND_UNUSED:
                    rest.append(ack)
                    continue
                for place in _places(ack):
                    if place not in again:
                        _append(rest, place, ack.kind, 0, ack.session, ack.attempt)
            acks[:] = rest

    def disconnected(self) -> set[Place]:
        """Queues the unconfirmed acks for the next session. Returns the messages that they finish."""
        self._queued = list(self._pending())
        self._sent.clear()
        if not self._queued:
            self._confirmed_through = self.ticket
        self._sent_through = self._confirmed_through
        return {place for ack in self._queued if ack.kind in _FINAL for place in _places(ack)}

    def trim(self, common_below: Sequence[int]) -> bool:
        """Drops the acks of messages that a region failover has lost. Returns whether any of them was final.

        Only valid between sessions.
        """
        has_dropped = False
        for ack in self._queued:
            limit = common_below[ack.shard] if ack.shard < len(common_below) else 0
            count = min(ack.count, max(limit - ack.sequence, 0))
            has_dropped = has_dropped or (count < ack.count and ack.kind in _FINAL)
            ack.count = count
        self._queued = [ack for ack in self._queued if ack.count]
        return has_dropped

    def discard(self) -> None:
        """Drops all acks. Only valid between sessions."""
        self._queued.clear()
        self._returned.clear()
        self.disconnected()


class AckBatcher:
    """Sends the acks of fetched messages in the background. Each shard and resume token has one call at a time."""

    def __init__(self, send: Callable[[list[Verdict], bytes], Awaitable[object]], name: str) -> None:
        self._send = send
        self._name = name
        self._queued: dict[tuple[int, bytes], list[Verdict]] = {}
        self._tasks: dict[tuple[int, bytes], asyncio.Task[None]] = {}
        self._failure: MainstemError | None = None

    @property
    def is_idle(self) -> bool:
        return not self._tasks and self._failure is None

    def add(self, verdict: Verdict) -> None:
        lane = verdict.message.shard, verdict.message._token
        self._queued.setdefault(lane, []).append(verdict)
        if lane not in self._tasks:
            self._tasks[lane] = keep(asyncio.create_task(self._run(lane)))

    async def _run(self, lane: tuple[int, bytes]) -> None:
        _, token = lane
        try:
            while acks := self._queued.pop(lane, None):
                try:
                    await self._send(acks, token)
                except MainstemError as error:
                    _log.warning("acks of %s failed, and their messages may be redelivered: %s", self._name, error)
                    self._failure = self._failure or error
                except asyncio.CancelledError:
                    # `asyncio.run` cancels the remaining tasks when it ends, and waits for them.
                    with contextlib.suppress(MainstemError, asyncio.TimeoutError):
                        await within(self._send(acks + self._queued.pop(lane, []), token), EXIT_SECONDS)
                    raise
        finally:
            del self._tasks[lane]

    async def flush(self) -> None:
        """Waits for the queued acks, and raises the first failure since the last flush."""
        if self._tasks:
            await asyncio.wait(list(self._tasks.values()))
        failure, self._failure = self._failure, None
        if failure:
            raise failure
