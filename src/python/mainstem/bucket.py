"""Key-value buckets. A bucket is a stream in which the last message of a key's subject is its value."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Literal, TypedDict

from mainstem import rpc
from mainstem.admin import NewStreamSettings, stream_spec
from mainstem.connection import Connection, Repeat, after_all
from mainstem.errors import (
    ExpectationFailed,
    MainstemError,
    MessageNotFound,
    Retry,
    StreamNotFound,
    Truncated,
    closed,
    invalid,
)
from mainstem.lock import Lock
from mainstem.messages import (
    SUBJECT_BYTES_MAX,
    Bytes,
    Message,
    Rollup,
    Span,
    StartAt,
    StoredMessage,
    bytes_of,
    span_us,
    time_of,
)
from mainstem.publisher import expectation
from mainstem.reader import Reader, Sequential
from mainstem.tasks import Retries
from mainstem.v1 import admin_pb2, key_value_pb2, read_pb2

if TYPE_CHECKING:
    from mainstem.aio import Client

STREAM_PREFIX = "KV_"
_OPERATION, _MARKER_REASON = "KV-Operation", "Mainstem-Marker-Reason"
_MARKER_TTL = 3_600
# The size of the marker that replaces an expired value.
_MARKER_BYTES = 512
_COMPACT_CONCURRENCY = 64
# How long a watch keeps restarting without completing a snapshot.
_RESYNC_SECONDS = 60.0

_NAME = re.compile(r"[A-Za-z0-9_-]+")
_TOKEN = r"[^\s\x00-\x1f\x7f-\x9f*>.]+"
_KEY = re.compile(rf"{_TOKEN}(\.{_TOKEN})*")
_PATTERN = re.compile(rf"(({_TOKEN}|\*)\.)*({_TOKEN}|\*|>)")


class BucketSettings(TypedDict, total=False):
    """The settings of a new bucket."""

    history: int
    """The number of revisions kept for each key, 1-64. Default: 1."""
    replicas: int
    shards: int
    max_age: Span | None
    """Values expire after this time."""
    marker_ttl: Span | None
    """How long watchers can see that a key was deleted or has expired; at least a second. Default: an hour."""
    max_value_bytes: int | None
    """The size limit of a value, including its key."""
    durability: Literal["quorum", "mirrored"]
    """With "mirrored", writes and locks also wait for a standby region."""


def stream_of(bucket: str) -> str:
    if not _NAME.fullmatch(bucket):
        raise invalid(f"{bucket!r} is not a valid bucket name: use letters, digits, '-' and '_'")
    return STREAM_PREFIX + bucket


def stream_settings(bucket: str, settings: BucketSettings) -> NewStreamSettings:
    """Returns the settings of the stream that stores a bucket."""
    for setting in settings.keys() - BucketSettings.__annotations__.keys():
        raise TypeError(f"a bucket has no setting {setting!r}")
    history = settings.get("history", 1)
    if not 1 <= history <= 64:
        raise invalid(f"history must be 1-64, and is {history}")
    size, marker_ttl = settings.get("max_value_bytes"), settings.get("marker_ttl")
    if marker_ttl is None and (size is None or size >= _MARKER_BYTES):
        marker_ttl = _MARKER_TTL
    stream = NewStreamSettings(
        subjects=f"$KV.{bucket}.>",
        replicas=settings.get("replicas", 0),
        shards=settings.get("shards", 0),
        max_per_subject=history,
        duplicate_window=60,
        duplicate_ids_max=1_000_000,
        allow_ttl=True,
        allow_rollup=True,
        delete_marker_ttl=marker_ttl,
        max_age=settings.get("max_age"),
        max_message_bytes=size,
    )
    if "durability" in settings:
        stream["durability"] = settings["durability"]
    return stream


async def create_bucket(client: Client, name: str, settings: BucketSettings) -> None:
    stream, of_stream = stream_of(name), stream_settings(name, settings)
    spec, _ = stream_spec(client._namespace, stream, of_stream)
    if spec.HasField("delete_marker_ttl_us"):
        request = key_value_pb2.CreateBucketRequest(
            namespace=spec.namespace,
            bucket=name,
            history=spec.max_per_subject,
            replicas=spec.replicas,
            shards=spec.shards,
            max_age_us=spec.limits.max_age_us if spec.limits.HasField("max_age_us") else None,
            marker_ttl_us=spec.delete_marker_ttl_us,
            max_value_bytes=settings.get("max_value_bytes"),
            durability=spec.durability,
        )
        await client._connection.call(rpc.CREATE_BUCKET, request)
    else:
        # The service does not create buckets that are too small for expiry markers.
        await client.create_stream(stream, **of_stream)


@dataclass(frozen=True)
class Entry:
    """One revision of a key."""

    key: str
    value: bytes | None
    """None: the key was deleted or has expired."""
    revision: int
    """Increases with each change of the key. 0: a watch inferred the deletion after its marker had expired."""
    time_us: int
    stale: bool = field(default=False, compare=False, repr=False)
    """Whether a mirror has answered the get, so that the writer may have a newer revision."""

    @property
    def time(self) -> datetime:
        """When the revision was stored."""
        return time_of(self.time_us)


class Bucket:
    """Keys and values. Created by `Client.bucket`.

    A key consists of tokens separated by dots, without spaces or wildcards. Every write is retried safely.
    """

    def __init__(self, client: Client, connection: Connection, name: str) -> None:
        self.name = name
        self.stream = stream_of(name)
        self._client = client
        self._connection = connection
        self._prefix = f"$KV.{name}."

    def _subject(self, key: str) -> str:
        if not _KEY.fullmatch(key):
            raise invalid(f"{key!r} is not a valid key: use tokens separated by dots, without spaces, '*' or '>'")
        if len((self._prefix + key).encode(errors="replace")) > SUBJECT_BYTES_MAX:
            allowed = SUBJECT_BYTES_MAX - len(self._prefix)
            raise invalid(f"the key {key!r} is too long: this bucket allows {allowed} bytes")
        return self._prefix + key

    def _filter(self, keys: str) -> str:
        if not _PATTERN.fullmatch(keys):
            raise invalid(f"{keys!r} is neither a key nor a pattern such as 'shop.*' or '>'")
        return self._prefix + keys

    @contextlib.contextmanager
    def _naming_bucket(self) -> Iterator[None]:
        """Makes the error of a missing stream name the bucket."""
        try:
            yield
        except StreamNotFound as error:
            error.message = error.message.replace(f'no stream "{self.stream}"', f'no bucket "{self.name}"')
            error.args = (error.message,)
            raise

    def _entry(self, message: StoredMessage) -> Entry:
        is_marker = _OPERATION in message.headers or _MARKER_REASON in message.headers
        key = message.subject.removeprefix(self._prefix)
        return Entry(
            key, None if is_marker else message.payload, message.sequence, message.append_time_us, message.stale
        )

    async def last_entry(self, key: str, *, from_writer: bool = False) -> Entry | None:
        """Returns the latest revision of a key, which may be a deletion."""
        with self._naming_bucket():
            message = await self._client.get_last(self.stream, self._subject(key), from_writer=from_writer)
        return None if message is None else self._entry(message)

    async def _last_entry_since(self, key: str, actual: int | None) -> Entry | None:
        """Like `last_entry`, but reads from the writer if a mirror has not received the revision `actual` yet."""
        entry = await self.last_entry(key)
        if (entry.revision if entry else 0) >= (actual or 0):
            return entry
        namespace = self._client._namespace
        describe = admin_pb2.GetStreamRequest(namespace=namespace, name=self.stream)
        writer = (await self._connection.call(rpc.GET_STREAM, describe)).stream.written_in
        if not writer:
            # The revision has expired or was purged.
            return entry
        by = read_pb2.GetLastBySubject(subject=self._subject(key))
        request = read_pb2.GetRequest(namespace=namespace, stream=self.stream, last_by_subject=by)
        try:
            response = await self._connection.linked(writer).call(rpc.GET, request)
        except MessageNotFound:
            return None
        return self._entry(StoredMessage.from_proto(response.message))

    async def get(self, key: str, *, from_writer: bool = False) -> Entry | None:
        """Returns the current value of a key, or None. With `from_writer`, the bucket's writer serves the read."""
        entry = await self.last_entry(key, from_writer=from_writer)
        return None if entry is None or entry.value is None else entry

    async def put(self, key: str, value: Bytes, *, ttl: Span | None = None) -> int:
        """Sets a value and returns its revision. A value with a `ttl` expires, and replaces the key's history."""
        return await self._write(key, value, None, ttl=ttl)

    async def create(self, key: str, value: Bytes, *, ttl: Span | None = None) -> int:
        """Like `put`, but raises `ExpectationFailed` if the key has a value."""
        self._subject(key)
        request = key_value_pb2.PutKeyRequest(
            namespace=self._client._namespace,
            bucket=self.name,
            key=key,
            value=bytes_of(value, "value"),
            if_revision=0,
            ttl_us=None if ttl is None else span_us(ttl, "ttl"),
            request_id=uuid.uuid4().hex,
        )
        try:
            return (await self._connection.call(rpc.PUT_KEY, request, repeat=Repeat.BY_ID, stream=self.stream)).revision
        except MainstemError as error:
            # Unlike the service, this library accepts a TTL in a bucket without expiry markers.
            if error.reason != "HEADER_NOT_ALLOWED":
                raise
        revision, retries = 0, Retries(self._connection.config.retry_for)
        while True:
            try:
                return await self._write(key, value, revision, ttl=ttl)
            except ExpectationFailed as error:
                # The key may have a delete marker, which can expire at any time.
                entry = await self._last_entry_since(key, error.actual)
                if error.retry is Retry.MAY_HAVE_HAPPENED or (entry and entry.value is not None):
                    raise
                revision = entry.revision if entry else 0
                await asyncio.sleep(retries.next(error))

    async def update(self, key: str, value: Bytes, revision: int, *, ttl: Span | None = None) -> int:
        """Like `put`, but raises `ExpectationFailed` (see its `actual`) unless the key is at this revision."""
        if not isinstance(revision, int):
            raise TypeError(f"the revision is an int, not {type(revision).__name__}")
        return await self._write(key, value, revision, ttl=ttl)

    async def delete(self, key: str, *, revision: int | None = None) -> None:
        """Deletes a key. With `revision`, fails unless the key is at that revision."""
        await self._write(key, b"", revision, operation="DEL")

    async def purge(self, key: str) -> None:
        """Deletes a key and its history."""
        marker = await self._write(key, b"", None, operation="DEL")
        try:
            await self._client.purge(self.stream, filter=self._subject(key), before_sequence=marker)
        except MainstemError as error:
            # The key is deleted even if its history remains.
            raise after_all(error, Repeat.BY_ID, may_have=True) from None

    async def _write(
        self, key: str, value: Bytes, revision: int | None, *, ttl: Span | None = None, operation: str = ""
    ) -> int:
        # Without the rollup, an older value would reappear when this one expires.
        rollup: Rollup | None = None if ttl is None else "subject"
        message = Message(
            self._subject(key),
            value,
            id=uuid.uuid4().hex,
            headers={_OPERATION: operation} if operation else None,
            ttl=ttl,
            rollup=rollup,
        )
        # `Client.publish` would store trace headers with the value.
        expect = expectation(message.subject, None, revision, None)
        with self._naming_bucket():
            ack = await self._client._combiner.publish(self.stream, message, expect)
        # A retried write has no sequence if it was already replaced. Any outdated revision is equivalent then.
        return ack.sequence or 1

    async def history(self, key: str) -> list[Entry]:
        """Returns the retained revisions of a key, oldest first, including deletions."""
        async with Watch(self, self._subject(key), history=True, follow=False) as watch:
            return [entry async for entry in watch]

    async def keys(self, keys: str = ">") -> list[str]:
        """Returns the keys that have a value and match the pattern, in sorted order."""
        async with Watch(self, self._filter(keys), follow=False) as watch:
            has_value = {entry.key: entry.value is not None async for entry in watch}
        return sorted(key for key, exists in has_value.items() if exists)

    async def compact(self) -> int:
        """Removes the history and markers of deleted keys, and returns their number. The markers expire in a second."""
        markers: dict[str, int] = {}
        async with Watch(self, self._filter(">"), history=True, follow=False) as watch:
            async for entry in watch:
                if entry.value is None:
                    markers[entry.key] = entry.revision
                else:
                    markers.pop(entry.key, None)

        async def remove(key: str, revision: int) -> bool:
            with contextlib.suppress(ExpectationFailed):
                return bool(await self._write(key, b"", revision, ttl=1, operation="PURGE"))
            return False

        removed, pairs = 0, list(markers.items())
        for at in range(0, len(pairs), _COMPACT_CONCURRENCY):
            removed += sum(await asyncio.gather(*(remove(*pair) for pair in pairs[at : at + _COMPACT_CONCURRENCY])))
        return removed

    def watch(self, keys: str = ">", *, from_now: bool = False, history: bool = False) -> Watch:
        """Returns a watch that yields the current values of the matching keys, and then every change.

        `from_now` skips the current values and reports changes from the moment the watch connects. `history` starts
        with every retained revision instead.
        """
        if from_now and history:
            raise invalid("from_now and history exclude each other")
        return Watch(self, self._filter(keys), from_now=from_now, history=history)

    def lock(self, name: str, *, lease: Span = 10) -> Lock:
        """Returns a lock that is stored under this key. Acquire it with `with` or `acquire`."""
        self._subject(name)
        return Lock(self, self._connection, name, lease)


class Watch(Sequential[Entry]):
    """Iterates over the values and changes of a bucket. Created by `Bucket.watch`.

    The entry of a deleted key has the value None. If the watch may have missed a deletion, it reloads the values, and
    reports the missing keys with revision 0. With `from_now` or `history`, it fails with `BAD_CURSOR` if a forced
    promotion loses changes that it has delivered.
    """

    def __init__(
        self, bucket: Bucket, subjects: str, *, from_now: bool = False, history: bool = False, follow: bool = True
    ) -> None:
        super().__init__(bucket._connection, bucket.stream, follow=follow)
        self._bucket = bucket
        self._subjects = subjects
        self._history = history
        self._starts_with_values = not from_now and not history
        # The reported revision of each key that has a value, for resynchronising.
        self._revisions: dict[str, int] = {}
        # Until the reader has caught up: the reported keys that it has not confirmed. Afterwards None.
        self._unconfirmed: set[str] | None = set()
        self._resyncs = Retries(_RESYNC_SECONDS)
        self._reader = self._read("new" if from_now else "beginning")

    def _read(self, start: StartAt, replaces: Reader | None = None) -> Reader:
        watch = read_pb2.ReadWatch(history=self._history)
        return Reader(
            self._connection,
            self.stream,
            start=start,
            follow=self._follow,
            filters=[self._subjects],
            watch=watch,
            replaces=replaces,
        )

    async def __aenter__(self) -> Watch:
        await self.open()
        return self

    def __aiter__(self) -> Watch:
        self._begin_loop()
        return self

    async def open(self) -> None:
        with self._bucket._naming_bucket():
            await self._reader.open()

    def stop(self) -> None:
        self._stopped = True
        self._reader.stop()

    async def close(self) -> None:
        self._closed = True
        self._buffer.clear()
        await self._reader.close()

    async def fill(self, timeout: float | None = None, *, until_caught_up: bool = False) -> bool:
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            if self._closed:
                raise closed("watch")
            if self._stopped or self._buffer:
                return not self._stopped
            self._caught_up = self._unconfirmed is None
            if self._caught_up and (until_caught_up or not self._follow):
                return False
            try:
                left = None if end is None else max(end - time.monotonic(), 0.0)
                with self._bucket._naming_bucket():
                    has_messages = await self._reader.fill(left, until_caught_up=not self._caught_up)
            except Truncated:
                # A later message describes each revision that was replaced or has expired.
                continue
            except MainstemError as error:
                if error.reason not in ("WATCH_EXPIRED", "BAD_CURSOR") or not self._starts_with_values:
                    raise
                if error.reason == "BAD_CURSOR":
                    # A forced region failover lost changes. Their revisions are reused, so report every value again.
                    self._revisions = dict.fromkeys(self._revisions, 0)
                # A deletion may have been missed, so the current values are compared with the reported ones.
                self._unconfirmed, self._reader = set(self._revisions), self._read("beginning", self._reader)
                await asyncio.sleep(min(self._resyncs.next(error), math.inf if left is None else left))
                continue
            if has_messages:
                while message := self._reader.take():
                    entry = self._bucket._entry(message)
                    if not self._starts_with_values:
                        self._buffer.append(entry)
                    # Compaction replaces the marker of a key whose deletion was already reported.
                    elif entry.key in self._revisions or message.header(_OPERATION) != b"PURGE":
                        self._report(entry)
            elif self._reader.caught_up and not self._caught_up:
                self._finish_snapshot()
            else:
                return False

    def _report(self, entry: Entry) -> None:
        if self._unconfirmed:
            self._unconfirmed.discard(entry.key)
        if entry.value is None:
            self._revisions.pop(entry.key, None)
        elif self._revisions.get(entry.key) == entry.revision:
            return
        else:
            self._revisions[entry.key] = entry.revision
        self._buffer.append(entry)

    def _finish_snapshot(self) -> None:
        self._resyncs.reset()
        missing, self._unconfirmed = sorted(self._unconfirmed or ()), None
        for key in missing:
            self._report(Entry(key, None, 0, 0))
