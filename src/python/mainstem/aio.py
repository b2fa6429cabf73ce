"""The asyncio client. `mainstem.Client` has the same methods, and waits for their results."""

from __future__ import annotations

import os
import sys
import uuid
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from google.protobuf.field_mask_pb2 import FieldMask

from mainstem import rpc
from mainstem.admin import ConsumerInfo, ServerInfo, StreamInfo, SubjectInfo, consumer_spec, stream_spec
from mainstem.batch import Compression
from mainstem.connection import CLOSE_SECONDS, DEFAULT_SERVER, Config, Connection, Live, Repeat
from mainstem.consumer import Consumer, DeadLetter, Delivery
from mainstem.errors import MessageNotFound, error_of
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
    microseconds_of,
    span_us,
)
from mainstem.publisher import Messages, Publisher, expectation
from mainstem.reader import Reader, filters_of
from mainstem.v1 import admin_pb2 as admin
from mainstem.v1 import consumer_pb2 as wire
from mainstem.v1 import publish_pb2, read_pb2

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from mainstem.admin import ConsumerSettings, NewConsumerSettings, NewStreamSettings, StreamSettings
    from mainstem.connection import ClientSettings
    from mainstem.messages import Schedule

__all__ = ["Client", "Consumer", "Delivery", "Publisher", "Reader"]


class Client(Live):
    """Publishes, reads, and administers streams. Connects when it is first used, and again whenever it has to.

    ```
    async with Client("127.0.0.1:7411") as client:
        await client.publish("orders.eu", b"hello")
    ```
    """

    def __init__(self, servers: str | Iterable[str] = DEFAULT_SERVER, **settings: Unpack[ClientSettings]) -> None:
        """`servers`: HOST:PORT of any nodes of the cluster. `ClientSettings` tells the settings."""
        config = Config.of(servers, **settings)
        self._connection = Connection(config)
        self._namespace = config.namespace

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    async def close(self, *, timeout: Span = CLOSE_SECONDS) -> None:
        """Ends the connections, and before them the publishers and consumers that are still open.

        If those cannot finish within the `timeout`, a warning is logged. Close them before to get an error.
        """
        await self._connection.close(span_us(timeout, "timeout") / 1e6)

    async def info(self) -> ServerInfo:
        """What the server says of itself."""
        info = await self._connection.call(rpc.SERVER_INFO, admin.GetServerInfoRequest())
        return ServerInfo(
            version=info.version,
            cluster=info.cluster,
            node=info.node_name,
            alarms=tuple(info.alarms),
            servers=tuple(node.client_address for node in info.nodes),
            limits=dict(info.limits),
        )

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
        **schedule: Unpack[Schedule],
    ) -> Ack:
        """Publishes a message, and returns when it is on the disks of a quorum.

        Without a `stream`, the one that takes the subject gets it. With an `id`, the call is repeated by itself while
        its outcome is unknown. `expect_last_sequence`: store the message only if this is the last sequence of its
        shard; `expect_last_subject_sequence`: of its subject (0: there is none).
        """
        message = Message(
            subject, payload, key=key, id=id, headers=headers, event_time=event_time, ttl=ttl, rollup=rollup, **schedule
        )
        expect = expectation(subject, expect_last_sequence, expect_last_subject_sequence)
        request = publish_pb2.PublishRequest(
            namespace=self._namespace, stream=stream, messages=[message.to_proto()], expect=expect
        )

        def again(seconds: float) -> None:
            request.first_sent_us_ago = int(seconds * 1e6)

        repeat = Repeat.BY_ID if id is not None and expect is None else Repeat.UNSAFE
        answer = await self._connection.call(rpc.PUBLISH, request, repeat=repeat, stream=stream, again=again)
        if answer.HasField("leader"):
            self._connection.follow(stream, answer.leader)
        ack = answer.acks[0]
        return Ack(answer.stream_id, ack.shard, ack.sequence or None, ack.duplicate, ack.append_time_us)

    async def publish_atomic(
        self,
        stream: str,
        messages: Iterable[Message],
        *,
        expect: Mapping[str, int] | None = None,
        expect_last_sequence: int | None = None,
    ) -> list[Ack]:
        """Stores all of these messages (1-1,000), one behind the other, or none.

        They may have different subjects, but all must go to one shard: on a stream of one shard they do. `expect` has
        subjects, and for each the sequence of its last message (0: there is none). Messages without an id get one, so
        that the call is repeated while its outcome is unknown.
        """
        batch = uuid.uuid4().hex
        request = publish_pb2.PublishRequest(namespace=self._namespace, stream=stream, atomic=True)
        for number, message in enumerate(messages):
            proto = message.to_proto()
            if message.id is None:
                proto.message_id = f"{batch}-{number}"
            request.messages.append(proto)
        if expect_last_sequence is not None:
            request.expect.last_sequence = expect_last_sequence
        for subject, sequence in (expect or {}).items():
            request.expect.subjects.add(subject=subject, last_sequence=sequence)

        def again(seconds: float) -> None:
            request.first_sent_us_ago = int(seconds * 1e6)

        answer = await self._connection.call(
            rpc.PUBLISH, request, repeat=Repeat.BY_ID, stream=stream, again=again, newer="an atomic publish"
        )
        if answer.HasField("leader"):
            self._connection.follow(stream, answer.leader)
        return [
            Ack(answer.stream_id, ack.shard, ack.sequence or None, ack.duplicate, ack.append_time_us)
            for ack in answer.acks
        ]

    async def increment(self, stream: str, subject: str, by: int = 1) -> int:
        """Adds to the counter of a subject, once, and returns its new total.

        The stream was created with `counters`. If the call had to be repeated, what others have added meanwhile is in
        the total.
        """
        message = Message(subject, id=uuid.uuid4().hex, headers={"Mainstem-Increment": str(by)})
        request = publish_pb2.PublishRequest(namespace=self._namespace, stream=stream, messages=[message.to_proto()])

        def again(seconds: float) -> None:
            request.first_sent_us_ago = int(seconds * 1e6)

        answer = await self._connection.call(
            rpc.PUBLISH, request, repeat=Repeat.BY_ID, stream=stream, again=again, newer="a counter"
        )
        return answer.acks[0].total

    async def publish_many(self, stream: str, messages: Messages) -> list[Ack]:
        """Publishes messages in batches, each stored once, and returns their acks in the same order.

        All are sent, also if some are refused. Then the first error is raised; its `outcomes` has the ack or the
        error of each message. If the cluster is away for too long, no more are taken from `messages`.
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
        retry_for: float = 60.0,
        producer_id: int | None = None,
        producer_epoch: int | None = None,
    ) -> Publisher:
        """Publishes a steady flow to one stream.

        `memory_bytes`: how much may wait for acks; then `send` and `publish` wait. `retry_for`: how long a message is
        sent again without success before the publisher gives up. With `producer_id` it goes on in place of an earlier
        one; a higher `producer_epoch` makes sure that the earlier one stores nothing more.
        """
        return Publisher(
            self._connection,
            stream,
            compression=compression,
            batch_bytes=batch_bytes,
            memory_bytes=memory_bytes,
            retry_for=retry_for,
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
        retry_for: float = 60.0,
    ) -> Reader:
        """Iterates over the messages of a stream: from its beginning, if there is no other `start`, to its end.

        With `follow` it waits for new messages instead of ending. `filters`: only subjects that match one of them,
        such as `orders.*.eu` or `orders.>`.
        """
        return Reader(
            self._connection,
            stream,
            start=start,
            follow=follow,
            filters=filters,
            shards=shards,
            retry_for=retry_for,
        )

    async def get(self, stream: str, sequence: int, *, shard: int = 0) -> StoredMessage:
        """The message with this sequence. Raises `MessageNotFound` if it is not stored."""
        return await self._get(
            stream, read_pb2.GetRequest(sequence=read_pb2.GetBySequence(shard=shard, sequence=sequence))
        )

    async def get_last(self, stream: str, subject: str) -> StoredMessage | None:
        """The last message with this subject; None: there is none."""
        request = read_pb2.GetRequest(last_by_subject=read_pb2.GetLastBySubject(subject=subject))
        try:
            return await self._get(stream, request)
        except MessageNotFound:
            return None

    async def get_last_of(self, stream: str, subjects: Iterable[str]) -> dict[str, StoredMessage]:
        """The last message with each of these subjects, in few calls. Subjects without one are left out."""
        found: dict[str, StoredMessage] = {}
        left = list(subjects)
        while left:
            by = [read_pb2.GetBy(last_by_subject=read_pb2.GetLastBySubject(subject=subject)) for subject in left[:1000]]
            request = read_pb2.GetManyRequest(namespace=self._namespace, stream=stream, messages=by)
            answer = await self._connection.call(rpc.GET_MANY, request, stream=stream)
            if answer.HasField("leader"):
                self._connection.follow(stream, answer.leader)
            for subject, result in zip(left, answer.results, strict=False):
                if result.HasField("message"):
                    found[subject] = StoredMessage.from_proto(result.message)
                elif result.missing.reason != "NO_MESSAGE":
                    missing = result.missing
                    raise error_of(missing.message, missing.reason, "cannot_work", missing.code)
            left = left[len(answer.results) :]
        return found

    async def get_next(self, stream: str, subject: str, sequence: int = 1, *, shard: int = 0) -> StoredMessage | None:
        """The first message from this sequence on whose subject matches (`orders.*`); None: there is none yet."""
        by = read_pb2.GetNextBySubject(shard=shard, sequence=sequence, subject=subject)
        try:
            return await self._get(stream, read_pb2.GetRequest(next_by_subject=by))
        except MessageNotFound:
            return None

    async def get_first(self, stream: str, time: datetime, *, shard: int = 0) -> StoredMessage | None:
        """The first message that was stored at or after this time; None: there is none."""
        request = read_pb2.GetRequest(first_at_time=read_pb2.GetFirstAtTime(shard=shard, time_us=microseconds_of(time)))
        try:
            return await self._get(stream, request)
        except MessageNotFound:
            return None

    async def subjects(self, stream: str, filters: str | Iterable[str] = ()) -> list[SubjectInfo]:
        """The subjects that have messages, or those that match one of the filters, with their counts."""
        request = read_pb2.ListSubjectsRequest(namespace=self._namespace, stream=stream, filters=filters_of(filters))
        found: list[SubjectInfo] = []
        while True:
            page = await self._connection.call(rpc.LIST_SUBJECTS, request, stream=stream)
            found += (SubjectInfo(one.subject, one.shard, one.messages, one.first, one.last) for one in page.subjects)
            if not page.next:
                return found
            request.after = page.next

    async def _get(self, stream: str, request: read_pb2.GetRequest) -> StoredMessage:
        request.namespace, request.stream = self._namespace, stream
        answer = await self._connection.call(rpc.GET, request, stream=stream)
        if answer.HasField("leader"):
            self._connection.follow(stream, answer.leader)
        return StoredMessage.from_proto(answer.message)

    # ---- streams

    async def create_stream(self, name: str, **settings: Unpack[NewStreamSettings]) -> StreamInfo:
        """Creates a stream. Creating the identical one again succeeds."""
        spec, _ = stream_spec(self._namespace, name, settings)
        request = admin.CreateStreamRequest(spec=spec, request_id=_request_id())
        # Retention by limits and a first sequence of 1 are what an older server does anyway.
        newer = ", ".join(
            field.name
            for field, value in spec.ListFields()
            if field.number >= spec.SOURCES_FIELD_NUMBER
            and (field.name not in ("retention", "first_sequence") or value > 1)
        )
        return StreamInfo.of((await self._connection.call(rpc.CREATE_STREAM, request, newer=newer)).stream)

    async def update_stream(
        self, name: str, *, expected_revision: int | None = None, **settings: Unpack[StreamSettings]
    ) -> StreamInfo:
        """Changes these settings of a stream. With `expected_revision`: only if nobody else has changed it since."""
        spec, paths = stream_spec(self._namespace, name, settings)
        request = admin.UpdateStreamRequest(
            spec=spec,
            update_mask=FieldMask(paths=paths),
            expected_revision=expected_revision,
            request_id=_request_id(),
        )
        return StreamInfo.of((await self._connection.call(rpc.UPDATE_STREAM, request)).stream)

    async def delete_stream(self, name: str, *, grace: Span | None = None) -> None:
        """Removes a stream.

        `undelete_stream` brings it back within the `grace` period: an hour, unless told otherwise.
        """
        request = admin.DeleteStreamRequest(namespace=self._namespace, name=name, request_id=_request_id())
        if grace is not None:
            request.grace_us = span_us(grace, "grace")
        await self._connection.call(rpc.DELETE_STREAM, request)

    async def undelete_stream(self, name: str) -> StreamInfo:
        """Brings a removed stream back."""
        request = admin.UndeleteStreamRequest(namespace=self._namespace, name=name, request_id=_request_id())
        return StreamInfo.of((await self._connection.call(rpc.UNDELETE_STREAM, request)).stream)

    async def stream(self, name: str) -> StreamInfo:
        """One stream, with the state of its shards."""
        request = admin.GetStreamRequest(namespace=self._namespace, name=name)
        return StreamInfo.of((await self._connection.call(rpc.GET_STREAM, request)).stream)

    async def streams(self, prefix: str = "", *, removed: bool = False) -> list[StreamInfo]:
        """All streams whose names begin so; with `removed` also those that can be brought back."""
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
        filter: str = "",
        before_sequence: int | None = None,
        keep: int | None = None,
        shards: Iterable[int] = (),
    ) -> int:
        """Removes messages, and returns how many.

        Without `before_sequence` or `keep` (the last so many of each shard): all, or all that match the `filter`.
        """
        request = admin.PurgeStreamRequest(
            namespace=self._namespace,
            name=stream,
            filter=filter,
            before_sequence=before_sequence,
            keep=keep,
            shards=shards,
            request_id=_request_id(),
        )
        # A second purge would remove what came after the first.
        repeat = Repeat.SAFE if before_sequence is not None else Repeat.UNSAFE
        return (await self._connection.call(rpc.PURGE_STREAM, request, repeat=repeat)).purged_messages

    async def delete_message(self, stream: str, sequence: int, *, shard: int = 0) -> bool:
        """Removes a single message. False: there is none with this sequence."""
        request = admin.PurgeStreamRequest(
            namespace=self._namespace, name=stream, only_sequence=sequence, shards=[shard], request_id=_request_id()
        )
        answer = await self._connection.call(rpc.PURGE_STREAM, request, newer="removing a single message")
        return answer.purged_messages > 0

    # ---- consumers

    def consumer(
        self,
        stream: str,
        name: str,
        *,
        prefetch: int = 100,
        retry_for: float = 60.0,
        priority: int = 0,
        min_behind: int = 0,
        min_ack_pending: int = 0,
        client_name: str | None = None,
    ) -> Consumer[Delivery]:
        """The messages of a consumer.

        `prefetch`: how many may be on their way to this client, before it handles them.

        `priority`: clients with a lower number come first. This one gets messages only while none of those takes any.

        `min_behind`, `min_ack_pending`: this client helps out. It gets messages of a shard only while there are at
        least so many that no client has got yet, or while at least so many are not acknowledged.

        `client_name`: the name that operators see. Default: the program, and the number of its process.

        These four are for sessions: `fetch` goes without them.
        """
        program = os.path.basename(sys.argv[0] if sys.argv else "")[:20]
        opening = wire.ConsumeOpen(
            priority=priority,
            min_behind=min_behind,
            min_ack_pending=min_ack_pending,
            client=f"{program}:{os.getpid()}" if client_name is None else client_name,
        )
        return Consumer(
            self._connection, stream, name, Delivery, prefetch=prefetch, retry_for=retry_for, opening=opening
        )

    async def create_consumer(self, stream: str, name: str, **settings: Unpack[NewConsumerSettings]) -> ConsumerInfo:
        """Creates a consumer. Creating the identical one again succeeds."""
        spec, _ = consumer_spec(self._namespace, stream, name, settings)
        request = wire.CreateConsumerRequest(spec=spec)
        return ConsumerInfo.of((await self._connection.call(rpc.CREATE_CONSUMER, request)).consumer)

    async def update_consumer(self, stream: str, name: str, **settings: Unpack[ConsumerSettings]) -> ConsumerInfo:
        """Changes these settings of a consumer."""
        spec, paths = consumer_spec(self._namespace, stream, name, settings)
        request = wire.UpdateConsumerRequest(spec=spec, paths=paths)
        return ConsumerInfo.of((await self._connection.call(rpc.UPDATE_CONSUMER, request)).consumer)

    async def consumer_info(self, stream: str, name: str) -> ConsumerInfo:
        """One consumer, and how far it is."""
        request = wire.GetConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        return ConsumerInfo.of((await self._connection.call(rpc.GET_CONSUMER, request)).consumer)

    async def consumers(self, stream: str) -> list[ConsumerInfo]:
        """All consumers of a stream."""
        request = wire.ListConsumersRequest(namespace=self._namespace, stream=stream)
        found: list[ConsumerInfo] = []
        while True:
            page = await self._connection.call(rpc.LIST_CONSUMERS, request)
            found += map(ConsumerInfo.of, page.consumers)
            request.after = page.next
            if not request.after:
                return found

    async def delete_consumer(self, stream: str, name: str) -> None:
        """Removes a consumer."""
        # A call that is repeated must not remove one that was created since.
        which = wire.GetConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        known = (await self._connection.call(rpc.GET_CONSUMER, which)).consumer
        request = wire.DeleteConsumerRequest(namespace=self._namespace, stream=stream, name=name, id=known.id)
        await self._connection.call(rpc.DELETE_CONSUMER, request)

    async def release_consumer(self, stream: str, name: str) -> str | None:
        """Takes an exclusive consumer from the client that has it, and gives it to the one that has waited longest.

        Returns who had it.
        """
        request = wire.ReleaseConsumerRequest(namespace=self._namespace, stream=stream, name=name)
        return (await self._connection.call(rpc.RELEASE_CONSUMER, request, repeat=Repeat.UNSAFE)).holder or None

    async def reset_consumer(self, stream: str, name: str, start: StartAt | None = None) -> ConsumerInfo:
        """Forgets what was delivered and acknowledged, and begins again: where it began, or at `start`."""
        # A call that is repeated must not skip what was published since.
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
        """Messages that were delivered as often as allowed, or given up with `term`."""
        request = wire.ListDeadLettersRequest(namespace=self._namespace, stream=stream, name=name)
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
        self, stream: str, name: str, letters: Sequence[StoredMessage] | None = None, *, drop: bool = False
    ) -> int:
        """Delivers dead letters again, or forgets them with `drop`.

        Without `letters`: all. Returns how many there were.
        """
        if letters is not None and not letters:
            return 0
        request = wire.SettleDeadLettersRequest(
            namespace=self._namespace,
            stream=stream,
            name=name,
            letters=[wire.MessagePosition(shard=m.shard, sequence=m.sequence) for m in letters or ()],
            drop=drop,
        )
        return (await self._connection.call(rpc.SETTLE_DEAD_LETTERS, request, repeat=Repeat.UNSAFE)).settled


def _request_id() -> str:
    return uuid.uuid4().hex
