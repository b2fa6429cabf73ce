"""Unary publishes. Concurrent ones are combined into one call, which costs little more than a single publish."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field

from grpc import StatusCode

from mainstem import rpc
from mainstem.connection import Connection, Repeat
from mainstem.errors import MainstemError, Retry, closed
from mainstem.messages import Ack, Message
from mainstem.tasks import keep
from mainstem.v1 import publish_pb2
from mainstem.v1.types_pb2 import DURABILITY_MIRRORED

# How long a publish waits for others, and only while another one is in flight.
_LINGER = 0.001
_MESSAGES_MAX = 1_000
_BYTES_MAX = 256 << 10
_ROUTES_MAX = 4_096
# A single message may be the cause of a rejection with one of these codes.
_REJECTIONS = {
    StatusCode.ABORTED,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.OUT_OF_RANGE,
    StatusCode.PERMISSION_DENIED,
    StatusCode.RESOURCE_EXHAUSTED,
}

_Route = tuple[str, str]
"""The stream or, if none is named, the first token of the subject."""
_Group = tuple[_Route, bool, str, bytes | None]
"""The route, whether the messages have ids and, on a route with several shards or streams, their subject and key."""


async def call_publish(
    connection: Connection,
    request: publish_pb2.PublishRequest,
    *,
    earlier: tuple[float, float] | None = None,
) -> publish_pb2.PublishResponse:
    """Sends a request, and retries it after an unknown outcome if its messages have ids."""

    def again(seconds: float) -> None:
        request.first_sent_us_ago = int(seconds * 1e6)

    request.namespace = connection.config.namespace
    has_ids = all(message.HasField("message_id") for message in request.messages)
    response = await connection.call(
        rpc.PUBLISH,
        request,
        repeat=Repeat.BY_ID if has_ids else Repeat.UNSAFE,
        stream=request.stream,
        again=again,
        earlier=earlier,
    )
    if response.HasField("leader"):
        connection.follow(request.stream, response.leader)
    return response


async def publish_request(connection: Connection, request: publish_pb2.PublishRequest) -> list[Ack]:
    """Publishes an application's messages in one request. With tracing, each message gets a `send` span."""
    tracer = connection.config.tracer
    with tracer.sending_all(request) if tracer else nullcontext():
        return acks_of(await call_publish(connection, request))


def acks_of(response: publish_pb2.PublishResponse) -> list[Ack]:
    stream_id, epoch = response.stream_id, response.epoch
    mirrored = response.durability == DURABILITY_MIRRORED
    return [
        Ack(stream_id, a.shard, a.sequence or None, a.duplicate, a.append_time_us, epoch, mirrored)
        for a in response.acks
    ]


@dataclass
class _Batch:
    entries: list[tuple[Message, asyncio.Future[Ack]]] = field(default_factory=list)
    size: int = 0


class Combiner:
    """Combines publishes into atomic requests, so that a rejected request can be resent message by message."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._in_flight: Counter[_Group] = Counter()
        self._open: dict[_Group, _Batch] = {}
        self._split_routes: set[_Route] = set()

    async def publish(self, stream: str, message: Message, expect: publish_pb2.Expectation | None) -> Ack:
        self._connection.check_loop()
        size = len(message.payload) + sum(len(value) for _, value in message.headers)
        has_instructions = any(name.lower().startswith("mainstem-") for name, _ in message.headers)
        if expect is not None or has_instructions or size >= _BYTES_MAX:
            return await self._publish_alone(stream, message, expect)
        route = (stream, "" if stream else message.subject.partition(".")[0])
        subject, key = (message.subject, message.key) if route in self._split_routes else ("", None)
        group = (route, message.id is not None, subject, key)
        self._in_flight[group] += 1
        try:
            if self._in_flight[group] == 1:
                return await self._publish_alone(stream, message)
            return await self._enqueue(group, message, size)
        finally:
            self._in_flight[group] -= 1
            if not self._in_flight[group]:
                del self._in_flight[group]

    async def _publish_alone(
        self,
        stream: str,
        message: Message,
        expect: publish_pb2.Expectation | None = None,
        earlier: tuple[float, float] | None = None,
    ) -> Ack:
        request = publish_pb2.PublishRequest(stream=stream, messages=[message.to_proto()], expect=expect)
        return acks_of(await call_publish(self._connection, request, earlier=earlier))[0]

    def _enqueue(self, group: _Group, message: Message, size: int) -> asyncio.Future[Ack]:
        batch = self._open.get(group)
        if batch is None or len(batch.entries) >= _MESSAGES_MAX or batch.size + size > _BYTES_MAX:
            batch = self._open[group] = _Batch()
            keep(asyncio.create_task(self._run(group, batch)))
        waiter: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
        batch.entries.append((message, waiter))
        batch.size += size
        return waiter

    async def _run(self, group: _Group, batch: _Batch) -> None:
        try:
            try:
                await asyncio.sleep(_LINGER)
            finally:
                if self._open.get(group) is batch:
                    del self._open[group]
            # A publish that was cancelled before it was sent is not sent.
            entries = [(message, waiter) for message, waiter in batch.entries if not waiter.done()]
            if entries:
                await self._send(group, entries)
        except Exception as error:
            for _, waiter in batch.entries:
                _resolve(waiter, error.copy() if isinstance(error, MainstemError) else error)
        finally:
            for _, waiter in batch.entries:
                if not waiter.done():
                    waiter.set_exception(closed("client", Retry.MAY_HAVE_HAPPENED))

    async def _send(self, group: _Group, entries: list[tuple[Message, asyncio.Future[Ack]]]) -> None:
        route, has_ids, *_ = group
        stream, earlier = route[0], None
        if len(entries) > 1:
            begun = (time.monotonic(), time.time())
            request = publish_pb2.PublishRequest(stream=stream, atomic=True)
            request.messages.extend(message.to_proto() for message, _ in entries)
            try:
                response = await call_publish(self._connection, request)
            except MainstemError as error:
                is_unknown = error.retry is Retry.MAY_HAVE_HAPPENED
                if error.code not in _REJECTIONS or (is_unknown and not has_ids):
                    raise
                self._learn(route, error)
                earlier = begun if is_unknown else None
            else:
                for (_, waiter), ack in zip(entries, acks_of(response), strict=True):
                    _resolve(waiter, ack)
                return

        async def alone(message: Message, waiter: asyncio.Future[Ack]) -> None:
            try:
                if not waiter.done():
                    _resolve(waiter, await self._publish_alone(stream, message, earlier=earlier))
            except MainstemError as error:
                _resolve(waiter, error)

        await asyncio.gather(*(alone(*entry) for entry in entries))

    def _learn(self, route: _Route, rejection: MainstemError) -> None:
        if rejection.reason in ("SEVERAL_SHARDS", "SUBJECT_NOT_IN_STREAM"):
            if len(self._split_routes) >= _ROUTES_MAX:
                self._split_routes.clear()
            self._split_routes.add(route)


def _resolve(waiter: asyncio.Future[Ack], outcome: Ack | Exception) -> None:
    if waiter.done():
        return
    if isinstance(outcome, Ack):
        waiter.set_result(outcome)
    else:
        waiter.set_exception(outcome)
