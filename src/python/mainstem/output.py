"""Publishes the results of a consumer's messages once, although a message can be delivered again."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from mainstem import rpc
from mainstem.admin import ACK_WAIT_US
from mainstem.buffer import Delivered
from mainstem.combiner import publish_request
from mainstem.connection import Connection
from mainstem.errors import AccessDenied, MainstemError, StreamNotFound, invalid
from mainstem.messages import Ack, Message
from mainstem.tasks import Live
from mainstem.v1 import admin_pb2, consumer_pb2, publish_pb2

if TYPE_CHECKING:
    from mainstem.consumer import Tie

_ID_HEX_DIGITS = 32
_DUPLICATE_WINDOW_DEFAULT_US = 120_000_000


async def check_window(connection: Connection, source: str, consumer: str, stream: str, within_us: int) -> None:
    """Raises an error unless `stream` remembers message IDs until the consumer has redelivered a message."""
    namespace = connection.config.namespace
    request = consumer_pb2.GetConsumerRequest(namespace=namespace, stream=source, name=consumer)
    spec = (await connection.call(rpc.GET_CONSUMER, request)).consumer.spec
    if spec.ack != consumer_pb2.ACK_POLICY_EXPLICIT:
        raise invalid(f"the consumer {consumer!r} must acknowledge each message: use `--ack explicit`", "BAD_CONSUMER")
    needed_us = within_us + max([spec.ack_wait_us or ACK_WAIT_US, *spec.backoff_us])
    found = await connection.call(rpc.GET_STREAM, admin_pb2.GetStreamRequest(namespace=namespace, name=stream))
    target = found.stream.spec
    window_us = target.duplicate_window_us if target.HasField("duplicate_window_us") else _DUPLICATE_WINDOW_DEFAULT_US
    if window_us < needed_us:
        seconds = -(-needed_us // 1_000_000)
        raise invalid(
            f"the stream {stream!r} would forget the ID of a result before its input is redelivered: "
            f"run `mainstem stream edit {stream} --duplicate-window {seconds}s`",
            "BAD_REQUEST",
        )


class Output(Live):
    """A stream that stores the results of a consumer's messages once. Created by `Consumer.output`."""

    def __init__(self, connection: Connection, tie: Tie, stream: str) -> None:
        self.stream = stream
        self._connection = connection
        self._tie = tie

    async def publish_and_ack(self, message: Delivered, results: Iterable[Message]) -> list[Ack]:
        """Publishes up to 1,000 results, and then acknowledges `message`.

        The ID of each result is replaced with one that is derived from `message` and the result's position. After a
        redelivery, pass results with the same subjects and keys in the same order. Those that were stored are skipped.

        If the stream is missing, sealed or forbidden, no message can succeed. The attempt then does not count, and the
        consumer fails with the same error.
        """
        if not isinstance(message, Delivered) or message._tie is not self._tie:
            raise invalid("the message does not belong to this output's consumer")
        # The results of a second call would have the same IDs, and would be skipped.
        if message.is_settled:
            raise invalid("the message is already settled: pass all of its results in one call")
        request = publish_pb2.PublishRequest(stream=self.stream, messages=[result.to_proto() for result in results])
        prefix = self._id_prefix(message)
        for number, result in enumerate(request.messages):
            result.message_id = f"{prefix}-{number}"
        acks: list[Ack] = []
        if request.messages:
            try:
                with self._tie.feed.keeping(message):
                    acks = await publish_request(self._connection, request)
            except MainstemError as error:
                if isinstance(error, (StreamNotFound, AccessDenied)) or error.reason == "STREAM_SEALED":
                    await self._tie.feed.fail(message, error)
                raise
        await self._tie.feed.answer([message], consumer_pb2.ACK_KIND_DONE)
        return acks

    def _id_prefix(self, message: Delivered) -> str:
        """Identifies a message in the same way as the Rust client. The append time distinguishes a reused sequence."""
        options = self._tie.feed.options
        identity = f"{options.stream}/{options.name}/{message.shard}/{message.sequence}/{message.append_time_us}"
        return hashlib.sha256(identity.encode()).hexdigest()[:_ID_HEX_DIGITS]
