"""The batches of a publisher, by shard.

docs/reference/producers.md has the rules. A batch whose number may be in use on the server is *bound*: it keeps its
number and its bytes until it is answered. All others can be divided and get new numbers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field

from grpc import StatusCode

from mainstem.errors import MainstemError, Retry
from mainstem.messages import Ack
from mainstem.v1 import publish_pb2


@dataclass(eq=False)
class Batch:
    """Messages of one shard that are stored together."""

    records: list[bytes] = field(default_factory=list)
    waiters: list[asyncio.Future[Ack] | None] = field(default_factory=list)
    expect: publish_pb2.Expectation | None = None
    size: int = 0
    ids: int = 0
    number: int = 0
    encoded: bytes = b""
    sent: bool = False
    first_sent: tuple[float, float] | None = None
    may_be_stored: bool = False
    bound: bool = False
    is_whole: bool = False
    refusal: MainstemError | None = None
    unfit: list[int] = field(default_factory=list)
    origin: Batch | None = None

    def part(self, begin: int, end: int) -> Batch:
        records = self.records[begin:end]
        return Batch(records, self.waiters[begin:end], size=sum(map(len, records)), origin=self.origin or self)


class Lane:
    """The batches of one shard, in order."""

    def __init__(self) -> None:
        self.flight: list[Batch] = []
        """They have numbers, and no final answer."""
        self.queue: deque[Batch] = deque()
        """They have no numbers yet. The last one takes more messages."""
        self.last_number = 0
        self.settled_number = 0
        self.unanswered = 0
        self.blocked = False
        """Something was refused: nothing is sent before everything is answered."""
        self.has_moved = False
        """The session is in another cluster than the last one."""
        self.former = range(0)
        """What a cluster that was left may know as the last number, if the numbers went back in the next one."""
        self.resume_at = 0.0
        self.strikes = 0
        self.progress_at = 0.0

    @property
    def is_empty(self) -> bool:
        return not self.flight and not self.queue

    @property
    def must_ask(self) -> bool:
        """No batch may be sent before the shard has said which number it knows."""
        return self.has_moved and bool(self.former)

    @property
    def is_bound(self) -> bool:
        return any(batch.bound for batch in self.flight)

    def next(self, now: float) -> Batch | None:
        """The batch to send now. While the shard refuses, one at a time."""
        if self.blocked or self.resume_at > now or (self.strikes and self.unanswered):
            return None
        for batch in self.flight:
            if not batch.sent:
                return batch
        if self.is_bound:
            # A new batch could not be divided either.
            return None
        # A batch that is not full waits until the shard has answered the ones before it.
        return self.queue[0] if self.queue and (len(self.queue) > 1 or not self.flight) else None

    def unnumber(self) -> None:
        """Takes back the numbers of all batches in flight. None of them may be stored."""
        if self.flight:
            self.last_number = self.flight[0].number - 1
            for batch in reversed(self.flight):
                batch.number, batch.encoded, batch.first_sent, batch.refusal = 0, b"", None, None
                self.queue.appendleft(batch)
            self.flight = []


def resume(lane: Lane, applied: int) -> None:
    """Goes on from the last number that the server remembers of a shard."""
    before = lane.flight[0].number - 1 if lane.flight else lane.last_number
    has_moved, lane.has_moved = lane.has_moved, False
    is_former = has_moved and before < applied and applied in lane.former
    if applied > lane.last_number and not is_former:
        raise MainstemError("another publisher uses the same producer id and epoch", reason="PRODUCER_IN_USE")
    # A cluster that was promoted by force may lack the last batches. If it knows this producer, it has none after them.
    lacks_the_rest = has_moved and 0 < applied < before
    if has_moved and applied < before:
        lane.former = range(before, lane.last_number + 1)
    if applied < before or is_former:
        if not lacks_the_rest and any(batch.may_be_stored for batch in lane.flight):
            raise forgotten()
        lane.unnumber()
        lane.last_number = lane.settled_number = applied


def forgotten() -> MainstemError:
    return MainstemError(
        "the server has forgotten this publisher while messages were unanswered: they may be stored or not",
        reason="PRODUCER_FORGOTTEN",
        retry=Retry.MAY_HAVE_HAPPENED,
        code=StatusCode.ABORTED,
    )
