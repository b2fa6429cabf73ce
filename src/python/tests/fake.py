"""An in-process mock server that injects faults into publish and consume sessions."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import Enum, auto
from typing import Any

import grpc

from mainstem import rpc
from mainstem.batch import decode_batch, encode_batch, encode_record
from mainstem.messages import Message
from mainstem.v1 import admin_pb2, consumer_pb2, delivery_pb2, publish_pb2, read_pb2, types_pb2

ACK_WAIT = 1.0


class Fault(Enum):
    """The fault to inject for a client frame."""

    NONE = auto()
    REFUSE = auto()
    """The frame is rejected with did_not_happen."""
    LOSE = auto()
    """The frame is not applied, but the response is may_have_happened."""
    DOUBT = auto()
    """The frame is applied, but the response is may_have_happened."""
    BREAK = auto()
    """The connection breaks before the frame is applied."""
    STORE_AND_BREAK = auto()
    """The connection breaks after the frame is applied."""
    GO_AWAY = auto()


class Fake:
    """One sharded stream, with one consumer on its first shard."""

    def __init__(self, shards: int = 1, *, exclusive: bool = False, ack_wait: float = ACK_WAIT) -> None:
        self.ack_wait = ack_wait
        self.exclusive = exclusive
        self.delivered: dict[int, float] = {}
        self.faults: deque[Fault] = deque()
        self.stored: list[list[Message]] = [[] for _ in range(shards)]
        self.sessions = 0
        self._producers: dict[int, dict[int, tuple[bytes, publish_pb2.BatchAck]]] = defaultdict(dict)
        self.acknowledged: set[int] = set()
        self.attempts: dict[int, int] = defaultdict(int)
        self.credit = 0
        self.withholds_acks = False
        """Acks are neither applied nor confirmed until a frame of acks arrives while this is false."""
        self.pull_failures: deque[float] = deque()
        """For each of the next pulls, the seconds after which it fails."""
        self.pull_waits: list[float] = []
        self.address = ""

    async def start(self) -> None:
        self._server = grpc.aio.server()
        methods: list[tuple[rpc.Unary[Any, Any] | rpc.Streaming[Any, Any], Callable[..., Any]]] = [
            (rpc.SERVER_INFO, self._info),
            (rpc.PUBLISH_SESSION, self._publish),
            (rpc.CONSUME_SESSION, self._consume),
            (rpc.READ_SESSION, self._read),
            (rpc.GET_CONSUMER, self._get_consumer),
            (rpc.PULL, self._pull),
        ]
        for method, handler in methods:
            kind = (
                grpc.stream_stream_rpc_method_handler
                if isinstance(method, rpc.Streaming)
                else grpc.unary_unary_rpc_method_handler
            )
            _, service, name = method.path.split("/")
            codec = {
                "request_deserializer": method.request.FromString,
                "response_serializer": method.answer.SerializeToString,
            }
            self._server.add_generic_rpc_handlers(
                (grpc.method_handlers_generic_handler(service, {name: kind(handler, **codec)}),)
            )
        port = self._server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{port}"
        await self._server.start()

    async def stop(self) -> None:
        await self._server.stop(0)

    def _next_fault(self) -> Fault:
        return self.faults.popleft() if self.faults else Fault.NONE

    async def _info(self, request: Any, context: Any) -> admin_pb2.GetServerInfoResponse:
        return admin_pb2.GetServerInfoResponse()

    async def _read(self, requests: Any, context: Any) -> Any:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "only subclasses serve readers")

    # ---- publishing

    async def _publish(
        self, requests: AsyncIterator[publish_pb2.PublishSessionRequest], context: Any
    ) -> AsyncIterator[publish_pb2.PublishSessionResponse]:
        answer = publish_pb2.PublishSessionResponse
        self.sessions += 1
        async for request in requests:
            if request.HasField("open"):
                yield answer(opened=self._opened())
            if not request.HasField("batch"):
                continue
            batch, fault = request.batch, self._next_fault()
            if fault is Fault.BREAK:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "broken")
            if fault is Fault.GO_AWAY:
                yield answer(go_away=publish_pb2.PublishGoAway(reason="a test"))
            if fault is Fault.REFUSE:
                yield answer(error=_error(batch, "OVERLOADED", publish_pb2.RETRY_CLASS_DID_NOT_HAPPEN))
                continue
            if fault is Fault.LOSE:
                yield answer(error=_error(batch, "OUTCOME_UNKNOWN", publish_pb2.RETRY_CLASS_MAY_HAVE_HAPPENED))
                continue
            outcome = self._store(batch)
            if fault is Fault.STORE_AND_BREAK:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "broken")
            if fault is Fault.DOUBT and isinstance(outcome, publish_pb2.BatchAck):
                outcome = _error(batch, "OUTCOME_UNKNOWN", publish_pb2.RETRY_CLASS_MAY_HAVE_HAPPENED)
            yield answer(ack=outcome) if isinstance(outcome, publish_pb2.BatchAck) else answer(error=outcome)

    def _opened(self) -> publish_pb2.PublishOpened:
        count = len(self.stored)
        bounds = [shard * 4096 // count for shard in range(count + 1)]
        ranges = [types_pb2.SlotRange(first=bounds[s], last=bounds[s + 1] - 1, shard=s) for s in range(count)]
        return publish_pb2.PublishOpened(
            stream_id="s",
            epoch=1,
            map=types_pb2.ShardMap(epoch=1, ranges=ranges),
            producer_id=7,
            producer_epoch=1,
            window=publish_pb2.PublishWindow(batches=8, bytes=1 << 20),
            last_producer_sequence={shard: max(known, default=0) for shard, known in self._producers.items()},
        )

    def _store(self, batch: publish_pb2.PublishBatch) -> publish_pb2.BatchAck | publish_pb2.BatchError:
        known, number = self._producers[batch.shard], batch.producer_sequence
        if number in known:
            bytes_, ack = known[number]
            if bytes_ != batch.batch:
                return _error(batch, "PRODUCER_SEQUENCE_REUSED", publish_pb2.RETRY_CLASS_CANNOT_WORK)
            return ack
        if number != len(known) + 1:
            return _error(batch, "OUT_OF_ORDER", publish_pb2.RETRY_CLASS_DID_NOT_HAPPEN)
        stored, messages = self.stored[batch.shard], decode_batch(batch.batch, Message)
        stored += messages
        first = len(stored) - len(messages) + 1
        ack = publish_pb2.BatchAck(
            shard=batch.shard, producer_sequence=number, first=first, last=len(stored), tail=len(stored) + 1
        )
        known[number] = (batch.batch, ack)
        return ack

    # ---- consuming

    async def _get_consumer(self, request: Any, context: Any) -> consumer_pb2.GetConsumerResponse:
        return consumer_pb2.GetConsumerResponse()

    async def _pull(self, request: delivery_pb2.PullRequest, context: Any) -> delivery_pb2.PullResponse:
        self.pull_waits.append(request.wait_us / 1e6)
        if self.pull_failures:
            await asyncio.sleep(self.pull_failures.popleft())
            await context.abort(grpc.StatusCode.UNAVAILABLE, "failing over")
        return delivery_pb2.PullResponse()

    async def _consume(
        self, requests: AsyncIterator[consumer_pb2.ConsumeSessionRequest], context: Any
    ) -> AsyncIterator[consumer_pb2.ConsumeSessionResponse]:
        answer = consumer_pb2.ConsumeSessionResponse
        self.sessions += 1
        out: asyncio.Queue[Any] = asyncio.Queue()
        if self.exclusive:
            # Redeliver the previous session's messages immediately. Otherwise they stay with the client for a while.
            self.delivered = {}

        def deliver() -> None:
            for sequence, message in enumerate(self.stored[0], 1):
                since = time.monotonic() - self.delivered.get(sequence, -math.inf)
                if self.credit and since > self.ack_wait and sequence not in self.acknowledged:
                    self.delivered[sequence] = time.monotonic()
                    self.credit -= 1
                    self.attempts[sequence] += 1
                    batch = read_pb2.ReadBatch(
                        base_sequence=sequence, batch=encode_batch([encode_record(message)]), messages=1
                    )
                    frame = consumer_pb2.ConsumeBatch(batch=batch, attempt=self.attempts[sequence])
                    out.put_nowait(answer(batch=frame))

        async def take() -> None:
            withheld: list[consumer_pb2.Ack] = []
            async for request in requests:
                if request.HasField("open"):
                    self.credit = request.open.credit.messages
                    spec = consumer_pb2.ConsumerSpec(ack_wait_us=int(self.ack_wait * 1e6))
                    if self.exclusive:
                        spec.sharing = consumer_pb2.CONSUMER_SHARING_EXCLUSIVE
                    opened = consumer_pb2.ConsumeOpened(stream_id="s", consumer=consumer_pb2.Consumer(spec=spec))
                    out.put_nowait(answer(opened=opened))
                elif request.HasField("credit"):
                    self.credit += request.credit.messages
                elif self.withholds_acks:
                    withheld += request.acks.acks
                else:
                    fault = self._next_fault()
                    if fault is not Fault.BREAK:
                        self._acks([*withheld, *request.acks.acks])
                        withheld.clear()
                    if fault in (Fault.BREAK, Fault.STORE_AND_BREAK):
                        out.put_nowait(None)
                        return
                    out.put_nowait(answer(acked=consumer_pb2.ConsumeAcked(through=request.acks.number)))
                deliver()
            # The client closed the session cleanly.
            finished.set()
            out.put_nowait(None)

        finished = asyncio.Event()

        async def repeat() -> None:
            while True:
                await asyncio.sleep(self.ack_wait / 4)
                deliver()

        taking, repeating = asyncio.ensure_future(take()), asyncio.ensure_future(repeat())
        try:
            while (frame := await out.get()) is not None:
                yield frame
            if not finished.is_set():
                await context.abort(grpc.StatusCode.UNAVAILABLE, "broken")
        finally:
            taking.cancel()
            repeating.cancel()

    def _acks(self, acks: Any) -> None:
        for ack in acks:
            for sequence in range(ack.sequence, ack.sequence + max(ack.count, 1)):
                if ack.kind in (consumer_pb2.ACK_KIND_DONE, consumer_pb2.ACK_KIND_DEAD):
                    self.acknowledged.add(sequence)
                elif ack.kind in (consumer_pb2.ACK_KIND_RETURN, consumer_pb2.ACK_KIND_UNUSED):
                    self.delivered.pop(sequence, None)


def _error(batch: publish_pb2.PublishBatch, reason: str, retry: Any) -> publish_pb2.BatchError:
    return publish_pb2.BatchError(
        shard=batch.shard, producer_sequence=batch.producer_sequence, code=14, reason=reason, message="x", retry=retry
    )


async def with_fake(fake: Fake, work: Callable[[Fake], Awaitable[None]]) -> None:
    """Runs `work` while the mock server is running."""
    await fake.start()
    try:
        await asyncio.wait_for(work(fake), 60)
    finally:
        await fake.stop()
