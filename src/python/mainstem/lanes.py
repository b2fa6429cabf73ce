"""The in-flight batches of a publisher, by shard.

The rules are in docs/reference/producers.md. A batch's `number` is its producer sequence. A batch whose number may
already be in use on the server is *bound*: it keeps its number and bytes until it gets a response. All other batches
can be split and renumbered.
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
        """Batches that have numbers but no final response."""
        self.queue: deque[Batch] = deque()
        """Batches that have no numbers yet. The last one accepts more messages."""
        self.last_number = 0
        self.settled_number = 0
        self.unanswered = 0
        self.blocked = False
        """A batch was rejected, so nothing is sent until all sent batches have responses."""
        self.has_moved = False
        """The session is in a different cluster than the previous session."""
        self.former = range(0)
        """The last numbers that the previous cluster may report, if the numbers were rewound after a region failover.
        """
        self.resume_at = 0.0
        self.strikes = 0
        self.progress_at = 0.0

    @property
    def is_empty(self) -> bool:
        return not self.flight and not self.queue

    @property
    def must_ask(self) -> bool:
        """Whether the shard must report its last number before any batch is sent."""
        return self.has_moved and bool(self.former)

    @property
    def is_bound(self) -> bool:
        return any(batch.bound for batch in self.flight)

    def next(self, now: float) -> Batch | None:
        """Returns the batch to send now, if any. After a rejection, batches are sent one at a time."""
        if self.blocked or self.resume_at > now or (self.strikes and self.unanswered):
            return None
        for batch in self.flight:
            if not batch.sent:
                return batch
        if self.is_bound:
            # A new batch could not be split either.
            return None
        # A partial batch waits until the earlier batches have responses.
        return self.queue[0] if self.queue and (len(self.queue) > 1 or not self.flight) else None

    def unnumber(self) -> None:
        """Removes the numbers of all in-flight batches. None of them may have been stored."""
        if self.flight:
            self.last_number = self.flight[0].number - 1
            for batch in reversed(self.flight):
                batch.number, batch.encoded, batch.first_sent, batch.refusal = 0, b"", None, None
                self.queue.appendleft(batch)
            self.flight = []


def resume(lane: Lane, applied: int) -> None:
    """Reconciles a lane with `applied`, the last number that the server has applied in its shard."""
    before = lane.flight[0].number - 1 if lane.flight else lane.last_number
    has_moved, lane.has_moved = lane.has_moved, False
    is_former = has_moved and before < applied and applied in lane.former
    if applied > lane.last_number and not is_former:
        raise MainstemError("another publisher is using the same producer ID and epoch", reason="PRODUCER_IN_USE")
    # A force-promoted cluster may be missing the last batches. If it knows the producer, it has no later ones.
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
        "the server expired this producer while batches were in flight, so it is unknown whether they were stored",
        reason="PRODUCER_FORGOTTEN",
        retry=Retry.MAY_HAVE_HAPPENED,
        code=StatusCode.ABORTED,
    )
