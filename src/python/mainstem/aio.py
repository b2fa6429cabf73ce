"""The asyncio client. `mainstem.Client` is a blocking version with the same methods."""

from __future__ import annotations

import os
import sys
import uuid
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING

from google.protobuf.field_mask_pb2 import FieldMask

from mainstem import rpc
from mainstem.access import Identity
from mainstem.admin import ConsumerInfo, ServerInfo, StreamInfo, SubjectInfo, consumer_spec, stream_spec
from mainstem.batch import Compression
from mainstem.bucket import STREAM_PREFIX, Bucket, Watch, create_bucket, stream_of, stream_settings
from mainstem.combiner import Combiner, call_publish, publish_request
from mainstem.config import DEFAULT_SERVER, Config, ConnectionState
from mainstem.connection import Connection, Repeat
from mainstem.consumer import Consumer, DeadLetter, Delivery
from mainstem.errors import MainstemError, MessageNotFound, error_of, invalid
from mainstem.feed import ConsumerOptions
from mainstem.lock import Lock
from mainstem.messages import (
    Ack,
    Bytes,
    Headers,
    Message,
    Rollup,
    Span,
    Start,
    StartAt,
    StoredMessage,
    check_schedule,
    microseconds_of,
    retry_seconds,
    span_us,
)
from mainstem.mirrors import MirrorInfo, Rejoined
from mainstem.output import Output
from mainstem.publisher import Messages, Publisher, expectation, with_timeout
from mainstem.reader import Reader, filters_of
from mainstem.subscription import Subscription
from mainstem.tasks import CLOSE_SECONDS, Live
from mainstem.v1 import access_pb2, gateway_pb2, publish_pb2, read_pb2
from mainstem.v1 import admin_pb2 as admin
from mainstem.v1 import consumer_pb2 as wire

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from mainstem.admin import ConsumerSettings, NewConsumerSettings, NewStreamSettings, StreamSettings
    from mainstem.bucket import BucketSettings
    from mainstem.config import ClientSettings
    from mainstem.messages import Schedule

__all__ = [
    "Bucket",
    "Client",
    "Consumer",
    "DeadLetter",
    "Delivery",
    "Lock",
    "Output",
    "Publisher",
    "Reader",
    "Subscription",
    "Watch",
]


class Client(Live):
    """An asyncio client for one cluster. It connects on first use and reconnects automatically.

    ```
    async with Client("127.0.0.1:7411") as client:
        await client.publish("orders.eu", b"hello")
    ```
    """

    def __init__(self, servers: str | Iterable[str] = DEFAULT_SERVER, **settings: Unpack[ClientSettings]) -> None:
        """`servers` is the HOST:PORT of one or more nodes. See `ClientSettings` for the settings."""
        config = Config.of(servers, **settings)
        self._connection = Connection(config)
        self._namespace = config.namespace
        self._consistency = config.consistency
        self._combiner = Combiner(self._connection)

    @property
    def state(self) -> ConnectionState:
        """Whether the client is connected to a node. See also the setting `on_state_change`."""
        return self._connection.state

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    async def close(self, *, timeout: Span = CLOSE_SECONDS) -> None:
        """Closes any open publishers and consumers, and then the connections.

        If they cannot finish within `timeout`, a warning is logged. Close them first to get an exception instead.
        """
        await self._connection.close(span_us(timeout, "timeout") / 1e6)

    async def info(self) -> ServerInfo:
        """Returns the server's version, identity and limits."""
        info = await self._connection.call(rpc.SERVER_INFO, admin.GetServerInfoRequest())
        return ServerInfo(
            version=info.version,
            cluster=info.cluster,
            node=info.node_name,
            alarms=tuple(info.alarms),
            servers=tuple(node.client_address for node in info.nodes),
            limits=dict(info.limits),
        )

    async def whoami(self) -> Identity:
        """Returns the user that this client is authenticated as, with its roles and grants."""
        return Identity.of(await self._connection.call(rpc.WHO_AM_I, access_pb2.WhoAmIRequest()))

    # ---- publishing

    async def publish(
        self,
        subject: str,
        payload: Bytes = b"",
        *,
        key: Bytes | None = None,
        id: str | None = None,
        headers: Headers | None = None,
        event_time: datetime | None = None,
        ttl: Span | None = None,
        rollup: Rollup | None = None,
        stream: str = "",
        expect_last_sequence: int | None = None,
        expect_last_subject_sequence: int | None = None,
        expect_subject: str | None = None,
        timeout: Span | None = None,
        **schedule: Unpack[Schedule],
    ) -> Ack:
        """Publishes a message, and returns when a quorum has fsynced it. Concurrent calls share requests.

        Without `stream`, the subject selects the stream. With an `id`, the call is retried after an unknown outcome.
        `timeout` bounds the whole call, including retries.

        The `expect_` arguments make the publish conditional. `expect_last_sequence` must equal the last sequence of the
        shard, and `expect_last_subject_sequence` that of the subject (0 if it has no message). `expect_subject` applies
        the latter check to another subject, or to a filter such as `order.17.*`.
        """
        check_schedule(schedule, "publish")
        message = Message(
            subject, payload, key=key, id=id, headers=headers, event_time=event_time, ttl=ttl, rollup=rollup, **schedule
        )
        expect = expectation(subject, expect_last_sequence, expect_last_subject_sequence, expect_subject)
        if tracer := self._connection.config.tracer:
            with tracer.sending(stream, message) as traced:
                return await with_timeout(self._combiner.publish(stream, traced, expect), timeout)
        return await with_timeout(self._combiner.publish(stream, message, expect), timeout)

    async def publish_atomic(
        self,
        stream: str,
        messages: Iterable[Message],
        *,
        expect: Mapping[str, int] | None = None,
        expect_last_sequence: int | None = None,
    ) -> list[Ack]:
        """Stores 1 to 1,000 messages at consecutive sequences, or stores none of them.

        The subjects may differ, but all messages must map to the same shard. `expect` maps subjects to the required
        sequence of their last message (0 if there must be none). Messages without an ID are assigned one, so that the
        call can be retried after an unknown outcome.
        """
        batch = uuid.uuid4().hex
        request = publish_pb2.PublishRequest(stream=stream, atomic=True)
        for number, message in enumerate(messages):
            proto = message.to_proto()
            if message.id is None:
                proto.message_id = f"{batch}-{number}"
            request.messages.append(proto)
        if expect_last_sequence is not None:
            request.expect.last_sequence = expect_last_sequence
        for subject, sequence in (expect or {}).items():
            request.expect.subjects.add(subject=subject, last_sequence=sequence)
        return await publish_request(self._connection, request)

    async def increment(self, stream: str, subject: str, by: int = 1) -> int:
        """Adds `by` to the counter of a subject, exactly once, and returns the new total.

        The stream must have been created with `counters`. After a retry, the total includes any increments that other
        clients made between the attempts.
        """
        message = Message(subject, id=uuid.uuid4().hex, headers={"Mainstem-Increment": str(by)})
        request = publish_pb2.PublishRequest(stream=stream, messages=[message.to_proto()])
        return (await call_publish(self._connection, request)).acks[0].total

    async def publish_many(self, stream: str, messages: Messages) -> list[Ack]:
        """Publishes messages in batches, without duplicates, and returns their acks in the same order.

        If some messages are rejected, the others are still sent. The first error is then raised, and its `outcomes`
        holds the ack or error of each message. If the cluster stays unavailable, iteration of `messages` stops early.
        """
        async with self.publisher(stream) as publisher:
            return await publisher.publish_many(messages)

    def publisher(
        self,
        stream: str,
        *,
        compression: Compression = "none",
        batch_bytes: int = 256 << 10,
        memory_bytes: int = 64 << 20,
        retry_for: Span = 60.0,
        producer_id: int | None = None,
        producer_epoch: int | None = None,
    ) -> Publisher:
        """Returns a batching, pipelined publisher for one stream.

        `memory_bytes` limits the unacknowledged messages. At the limit, `send` and `publish` wait. `retry_for` is the
        time without progress after which the publisher fails. Pass `producer_id` to take over from an
        earlier publisher, and a higher `producer_epoch` to fence it.
        """
        return Publisher(
            self._connection,
            stream,
            compression=compression,
            batch_bytes=batch_bytes,
            memory_bytes=memory_bytes,
            retry_for=retry_seconds(retry_for),
            producer_id=producer_id,
            producer_epoch=producer_epoch,
        )

    # ---- reading

    def read(
        self,
        stream: str,
        *,
        start: StartAt | None = None,
        follow: bool = False,
        filters: str | Iterable[str] = (),
        shards: Iterable[int] = (),
        retry_for: Span = 60.0,
    ) -> Reader:
        """Returns a reader that iterates over a stream from `start` (default: the beginning) to its current end.

        With `follow`, it waits for new messages instead of ending. `filters` selects subjects, such as `orders.*.eu` or
        `orders.>`.
        """
        return Reader(
            self._connection,
            stream,
            start=start,
            follow=follow,
            filters=filters,
            shards=shards,
            retry_for=retry_seconds(retry_for),
        )

    async def get(self, stream: str, sequence: int, *, shard: int = 0) -> StoredMessage:
        """Returns the message with this sequence. Raises `MessageNotFound` if it is not stored."""
        return await self._get(
            stream, read_pb2.GetRequest(sequence=read_pb2.GetBySequence(shard=shard, sequence=sequence))
        )

    async def get_last(self, stream: str, subject: str, *, from_writer: bool = False) -> StoredMessage | None:
        """Returns the last message on this subject or filter, or None. All matches must map to the same shard.

        With `from_writer`, the stream's writer serves the read, whatever the client's `consistency` is.
        """
        by = read_pb2.GetLastBySubject(subject=subject)
        try:
            return await self._get(stream, read_pb2.GetRequest(last_by_subject=by), from_writer=from_writer)
        except MessageNotFound:
            return None

    async def get_last_of(self, stream: str, subjects: Iterable[str]) -> dict[str, StoredMessage]:
        """Returns the last message on each of these subjects or filters. Those without a message are omitted."""
        found: dict[str, StoredMessage] = {}
        left = list(subjects)
        while left:
            by = [read_pb2.GetBy(last_by_subject=read_pb2.GetLastBySubject(subject=subject)) for subject in left[:1000]]
            request = read_pb2.GetManyRequest(
                namespace=self._namespace, stream=stream, messages=by, consistency=self._consistency
            )
            response = await self._connection.call(rpc.GET_MANY, request, stream=stream)
            if response.HasField("leader"):
                self._connection.follow(stream, response.leader)
            for subject, result in zip(left, response.results, strict=False):
                if result.HasField("message"):
                    found[subject] = StoredMessage.from_proto(result.message, response.stale)
                elif result.missing.reason != "NO_MESSAGE":
                    missing = result.missing
                    raise error_of(missing.message, missing.reason, "cannot_work", missing.code)
            left = left[len(response.results) :]
        return found

    async def get_next(self, stream: str, subject: str, sequence: int = 1, *, shard: int = 0) -> StoredMessage | None:
        """Returns the first message at or after `sequence` that matches the `subject` filter, or None."""
        by = read_pb2.GetNextBySubject(shard=shard, sequence=sequence, subject=subject)
        try:
            return await self._get(stream, read_pb2.GetRequest(next_by_subject=by))
        except MessageNotFound:
            return None

    async def get_first(self, stream: str, time: datetime, *, shard: int = 0) -> StoredMessage | None:
        """Returns the first message that was stored at or after `time`, or None."""
        request = read_pb2.GetRequest(first_at_time=read_pb2.GetFirstAtTime(shard=shard, time_us=microseconds_of(time)))
        try:
            return await self._get(stream, request)
        except MessageNotFound:
            return None

    async def subjects(self, stream: str, filters: str | Iterable[str] = ()) -> list[SubjectInfo]:
        """Lists the subjects that have messages, with their counts. `filters` restricts the list."""
        request = read_pb2.ListSubjectsRequest(
            namespace=self._namespace, stream=stream, filters=filters_of(filters), consistency=self._consistency
        )
        found: list[SubjectInfo] = []
        while True:
            page = await self._connection.call(rpc.LIST_SUBJECTS, request, stream=stream)
            found += (SubjectInfo(one.subject, one.shard, one.messages, one.first, one.last) for one in page.subjects)
            if not page.next:
                return found
            request.after = page.next

    async def _get(self, stream: str, request: read_pb2.GetRequest, *, from_writer: bool = False) -> StoredMessage:
        consistency = "CONSISTENCY_WRITER" if from_writer else self._consistency
        request.MergeFrom(read_pb2.GetRequest(namespace=self._namespace, stream=stream, consistency=consistency))
        response = await self._connection.call(rpc.GET, request, stream=stream)
        if response.HasField("leader"):
            self._connection.follow(stream, response.leader)
        return StoredMessage.from_proto(response.message, response.stale)

    # ---- streams

    async def create_stream(self, name: str, **settings: Unpack[NewStreamSettings]) -> StreamInfo:
        """Creates a stream. Succeeds if an identical stream exists."""
        spec, _ = stream_spec(self._namespace, name, settings)
        request = admin.CreateStreamRequest(spec=spec, request_id=_request_id())
        return StreamInfo.of((await self._connection.call(rpc.CREATE_STREAM, request)).stream)

    async def ensure_stream(self, name: str, **settings: Unpack[NewStreamSettings]) -> StreamInfo:
        """Like `create_stream`, but applies the settings that have changed since the last call, and keeps other edits.

        Fails if that needs a fixed setting or deletes messages, or if an operator has removed the subjects.

        An edit needs the grant `manage`. New subjects and metadata are added to the existing ones, and a stream that
        has gained shards still matches. The call fails at a mirror if it needs a change, and while it declares a
        setting that a restore has disabled. A stream from before cluster version 7 keeps its settings at the first
        call.
        """
        spec, _ = stream_spec(self._namespace, name, settings)
        request = admin.CreateStreamRequest(spec=spec, request_id=_request_id())
        return StreamInfo.of((await self._connection.call(rpc.ENSURE_STREAM, request)).stream)

    async def update_stream(
        self, name: str, *, expected_revision: int | None = None, **settings: Unpack[StreamSettings]
    ) -> StreamInfo:
        """Changes the given settings of a stream. With `expected_revision`, fails unless it has that revision."""
        spec, paths = stream_spec(self._namespace, name, settings)
        request = admin.UpdateStreamRequest(
            spec=spec,
            update_mask=FieldMask(paths=paths),
            expected_revision=expected_revision,
            request_id=_request_id(),
        )
        return StreamInfo.of((await self._connection.call(rpc.UPDATE_STREAM, request)).stream)

    async def delete_stream(self, name: str, *, grace: Span | None = None) -> None:
        """Deletes a stream. `undelete_stream` can restore it within the `grace` period (default: one hour)."""
        request = admin.DeleteStreamRequest(namespace=self._namespace, name=name, request_id=_request_id())
        if grace is not None:
            request.grace_us = span_us(grace, "grace")
        await self._connection.call(rpc.DELETE_STREAM, request)

    async def undelete_stream(self, name: str) -> StreamInfo:
        """Restores a deleted stream."""
        request = admin.UndeleteStreamRequest(namespace=self._namespace, name=name, request_id=_request_id())
        return StreamInfo.of((await self._connection.call(rpc.UNDELETE_STREAM, request)).stream)

    async def stream(self, name: str) -> StreamInfo:
        """Returns a stream and the state of its shards."""
        request = admin.GetStreamRequest(namespace=self._namespace, name=name)
        return StreamInfo.of((await self._connection.call(rpc.GET_STREAM, request)).stream)

    async def streams(self, prefix: str = "", *, removed: bool = False) -> list[StreamInfo]:
        """Lists the streams whose name starts with `prefix`. `removed` adds deleted streams that can be restored."""
        request = admin.ListStreamsRequest(
            namespace=self._namespace, page_size=1_000, name_prefix=prefix, include_removed=removed
        )
        found: list[StreamInfo] = []
        while True:
            page = await self._connection.call(rpc.LIST_STREAMS, request)
            found += map(StreamInfo.of, page.streams)
            request.page_token = page.next_page_token
            if not request.page_token:
                return found

    async def purge(
        self,
        stream: str,
        *,
        filter: str | None = None,
        before_sequence: int | None = None,
        keep: int | None = None,
        shards: Iterable[int] | None = None,
    ) -> int:
        """Deletes messages, and returns how many.

        Without `before_sequence` or `keep` (the last N of each shard), it deletes all messages that match the `filter`.
        An empty `filter` or list of `shards` is an error: omit the argument to select everything.
        """
        shards = None if shards is None else list(shards)
        if filter == "" or shards == []:
            raise invalid(f"{'filter' if filter == '' else 'shards'} is empty: omit it to purge without that condition")
        request = admin.PurgeStreamRequest(
            namespace=self._namespace,
            name=stream,
            filter=filter,
            before_sequence=before_sequence,
            keep=keep,
            shards=shards,
            request_id=_request_id(),
        )
        # Only a purge bounded by a sequence is idempotent.
        repeat = Repeat.SAFE if before_sequence is not None else Repeat.UNSAFE
        return (await self._connection.call(rpc.PURGE_STREAM, request, repeat=repeat)).purged_messages

    async def delete_message(self, stream: str, sequence: int, *, shard: int = 0) -> bool:
        """Deletes a single message. Returns False if no message has this sequence."""
        request = admin.PurgeStreamRequest(
            namespace=self._namespace, name=stream, only_sequence=sequence, shards=[shard], request_id=_request_id()
        )
        response = await self._connection.call(rpc.PURGE_STREAM, request)
        return response.purged_messages > 0

    # ---- buckets

    def bucket(self, name: str) -> Bucket:
        """Returns a handle to a key-value bucket, without checking that it exists."""
        return Bucket(self, self._connection, name)

    async def create_bucket(self, name: str, **settings: Unpack[BucketSettings]) -> Bucket:
        """Creates a bucket and returns it. Succeeds if an identical bucket exists."""
        await create_bucket(self, name, settings)
        return self.bucket(name)

    async def ensure_bucket(self, name: str, **settings: Unpack[BucketSettings]) -> Bucket:
        """Like `create_bucket`, but treats an existing bucket as `ensure_stream` treats a stream."""
        try:
            await self.create_bucket(name, **settings)
        except MainstemError as error:
            if error.reason != "STREAM_DIFFERS":
                raise
        await self.ensure_stream(stream_of(name), **stream_settings(name, settings))
        return self.bucket(name)

    async def buckets(self) -> list[str]:
        """Lists the names of all buckets."""
        return [stream.name.removeprefix(STREAM_PREFIX) for stream in await self.streams(STREAM_PREFIX)]

    async def set_bucket_history(self, name: str, history: int) -> None:
        """Changes how many revisions of each key a bucket keeps, 1-64. Lowering it deletes the older revisions."""
        if not 1 <= history <= 64:
            raise invalid(f"history must be 1-64, and is {history}")
        await self.update_stream(stream_of(name), max_per_subject=history)

    async def delete_bucket(self, name: str) -> None:
        """Deletes a bucket with all its values."""
        await self.delete_stream(stream_of(name))

    # ---- consumers

    def consumer(
        self,
        stream: str,
        name: str,
        *,
        prefetch: int = 100,
        retry_for: Span | None = None,
        priority: int = 0,
        min_behind: int = 0,
        min_ack_pending: int = 0,
        client_name: str | None = None,
        batch_acks: bool = False,
    ) -> Consumer[Delivery]:
        """Returns a client of an existing consumer.

        With `batch_acks`, `ack()` on a fetched message returns immediately, as it does in a session. The acks are
        batched in the background, and `flush` and `close` wait for them.

        These arguments apply to sessions, but not to `fetch`:

        - `prefetch`: the maximum number of messages buffered in this client or in flight to it.
        - `retry_for`: how long a session is reopened. Default: 60 seconds, and no limit while a reachable mirror
          has the consumer and the stream's writer is unreachable.
        - `priority`: this client receives messages only while no client with a lower number accepts any.
        - `min_behind`, `min_ack_pending`: this client receives messages from a shard only while at least this many are
          undelivered or unacknowledged, respectively.
        - `client_name`: the name shown to operators. Default: the program name and process ID.
        """
        program = os.path.basename(sys.argv[0] if sys.argv else "")[:20]
        options = ConsumerOptions(
            stream=stream,
            name=name,
            prefetch=prefetch,
            retry_for=None if retry_for is None else retry_seconds(retry_for),
            batch_acks=batch_acks,
            priority=priority,
            min_behind=min_behind,
            min_ack_pending=min_ack_pending,
            client_name=f"{program}:{os.getpid()}" if client_name is None else client_name,
        )
        return Consumer(self._connection, options, Delivery)

    async def create_consumer(self, stream: str, name: str, **settings: Unpack[NewConsumerSettings]) -> ConsumerInfo:
        """Creates a consumer. Succeeds if an identical consumer exists."""
        return await self._declare_consumer(stream, name, settings, ensure=False)

    async def ensure_consumer(self, stream: str, name: str, **settings: Unpack[NewConsumerSettings]) -> ConsumerInfo:
        """Like `create_consumer`, but applies the settings that changed since the last call, and keeps other edits.

        Fails if that deletes messages, or needs a setting that cannot be edited: the start, ack policy or sharing.
        """
        return await self._declare_consumer(stream, name, settings, ensure=True)

    async def _declare_consumer(
        self, stream: str, name: str, settings: NewConsumerSettings, *, ensure: bool
    ) -> ConsumerInfo:
        spec, _ = consumer_spec(self._namespace, stream, name, settings)
        request = wire.CreateConsumerRequest(spec=spec, ensure=ensure)
        response = await self._connection.call(rpc.CREATE_CONSUMER, request)
        return ConsumerInfo.of(response.consumer)

    async def update_consumer(self, stream: str, name: str, **settings: Unpack[ConsumerSettings]) -> ConsumerInfo:
        """Changes the given settings of a consumer."""
        spec, paths = consumer_spec(self._namespace, stream, name, settings)
        request = wire.UpdateConsumerRequest(spec=spec, paths=paths)
        return ConsumerInfo.of((await self._connection.call(rpc.UPDATE_CONSUMER, request)).consumer)

    async def consumer_info(self, stream: str, name: str) -> ConsumerInfo:
        """Returns a consumer's settings and progress."""
        request = wire.GetConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        return ConsumerInfo.of((await self._connection.call(rpc.GET_CONSUMER, request)).consumer)

    async def consumers(self, stream: str) -> list[ConsumerInfo]:
        """Lists the consumers of a stream."""
        request = wire.ListConsumersRequest(namespace=self._namespace, stream=stream)
        found: list[ConsumerInfo] = []
        while True:
            page = await self._connection.call(rpc.LIST_CONSUMERS, request)
            found += map(ConsumerInfo.of, page.consumers)
            request.after = page.next
            if not request.after:
                return found

    async def delete_consumer(self, stream: str, name: str) -> None:
        """Deletes a consumer."""
        # Pin the ID, so that a retry cannot delete a newer consumer with the same name.
        which = wire.GetConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        known = (await self._connection.call(rpc.GET_CONSUMER, which)).consumer
        request = wire.DeleteConsumerRequest(namespace=self._namespace, stream=stream, name=name, id=known.id)
        await self._connection.call(rpc.DELETE_CONSUMER, request)

    async def release_consumer(self, stream: str, name: str) -> str | None:
        """Revokes an exclusive consumer from its active client and assigns it to the client that has waited longest.

        Returns the name of the previous holder, if any.
        """
        request = wire.ReleaseConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        return (await self._connection.call(rpc.RELEASE_CONSUMER, request, repeat=Repeat.UNSAFE)).holder or None

    async def reset_consumer(self, stream: str, name: str, start: StartAt | None = None) -> ConsumerInfo:
        """Discards all delivery state and restarts the consumer at `start` (default: its original start position)."""
        # Pin the revision, so that a retry cannot skip messages published after the first attempt.
        which = wire.GetConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        known = (await self._connection.call(rpc.GET_CONSUMER, which)).consumer
        request = wire.ResetConsumerRequest(
            namespace=self._namespace,
            stream=stream,
            name=name,
            start=None if start is None else Start.of(start).at,
            revision=known.revision,
        )
        return ConsumerInfo.of((await self._connection.call(rpc.RESET_CONSUMER, request)).consumer)

    async def dead_letters(self, stream: str, name: str) -> list[DeadLetter]:
        """Lists the messages that reached `max_deliver` or were terminated with `term`."""
        request = wire.ListDeadLettersRequest(namespace=self._namespace, stream=stream, name=name, max_messages=1_000)
        found: list[DeadLetter] = []
        while True:
            page = await self._connection.call(rpc.LIST_DEAD_LETTERS, request)
            for letter in page.letters:
                found.append(DeadLetter.from_proto(letter.message))
                found[-1].attempt, found[-1].reason = letter.attempt, letter.reason
            if not page.HasField("next"):
                return found
            request.after.CopyFrom(page.next)

    async def settle_dead_letters(
        self, stream: str, name: str, letters: Iterable[StoredMessage] | None = None, *, drop: bool = False
    ) -> int:
        """Redelivers dead letters, or discards them if `drop` is set. Returns the number affected.

        Without `letters`, it applies to all dead letters.
        """
        letters = None if letters is None else list(letters)
        if letters == []:
            return 0
        request = wire.SettleDeadLettersRequest(
            namespace=self._namespace,
            stream=stream,
            name=name,
            letters=[wire.MessagePosition(shard=m.shard, sequence=m.sequence) for m in letters or ()],
            drop=drop,
            all=letters is None,
        )
        return (await self._connection.call(rpc.SETTLE_DEAD_LETTERS, request, repeat=Repeat.UNSAFE)).settled

    # ---- mirrors

    async def create_mirror(self, stream: str, cluster: str, *, replicas: int = 0) -> MirrorInfo:
        """Mirrors a stream of a linked cluster. Succeeds if the mirror exists. Default replicas: as in the origin."""
        request = gateway_pb2.CreateMirrorRequest(
            namespace=self._namespace, name=stream, cluster=cluster, replicas=replicas, request_id=_request_id()
        )
        return MirrorInfo.of((await self._connection.call(rpc.CREATE_MIRROR, request)).mirror)

    async def mirrors(self) -> list[MirrorInfo]:
        """Lists the streams that another cluster writes or used to write."""
        request = gateway_pb2.ListMirrorsRequest(namespace=self._namespace)
        return [MirrorInfo.of(mirror) for mirror in (await self._connection.call(rpc.LIST_MIRRORS, request)).mirrors]

    async def promote_mirror(self, stream: str, *, force: bool = False) -> MirrorInfo:
        """Makes this cluster the stream's writer.

        With `force`, the current writer is not contacted, and messages that were not mirrored yet remain only there.
        """
        request = gateway_pb2.PromoteMirrorRequest(namespace=self._namespace, name=stream, force=force)
        return MirrorInfo.of((await self._connection.call(rpc.PROMOTE_MIRROR, request, repeat=Repeat.UNSAFE)).mirror)

    async def rejoin_mirror(self, stream: str) -> Rejoined:
        """Makes a stream that was taken over a mirror of its new writer. A diverged copy is kept under another name."""
        request = gateway_pb2.RejoinMirrorRequest(namespace=self._namespace, name=stream)
        return Rejoined.of(await self._connection.call(rpc.REJOIN_MIRROR, request, repeat=Repeat.UNSAFE))


def _request_id() -> str:
    return uuid.uuid4().hex
