"""Reading a stream. After a lost connection, a reader resumes without a gap or a duplicate."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Generic, TypeVar

from mainstem import rpc
from mainstem.batch import decode_batch
from mainstem.connection import Connection, may_repeat
from mainstem.errors import Closed, MainstemError, Retry, Truncated, closed, invalid, lost
from mainstem.messages import Span, Start, StartAt, StoredMessage, cursor_ahead, seconds_of
from mainstem.session import Session, away
from mainstem.subscription import ErrorHandler, Subscription
from mainstem.tasks import Live, Retries, call_in, check_callback, invoke, keep
from mainstem.v1 import admin_pb2, read_pb2

_ReadSession = Session[read_pb2.ReadSessionRequest, read_pb2.ReadSessionResponse]

S = TypeVar("S", bound=StoredMessage)
T = TypeVar("T")

_log = logging.getLogger(__name__)

_CREDIT = read_pb2.ReadCredit(messages=100_000, bytes=8 << 20)


def filters_of(filters: str | Iterable[str]) -> list[str]:
    """Subject filters, given as one or several. Text is not split, because programs match subjects with commas."""
    if not isinstance(filters, str):
        return list(filters)
    if "," in filters:
        _log.warning(
            "filters=%r is one filter that contains a comma: pass a list for several filters, or a list of one filter "
            "to avoid this warning",
            filters,
        )
    return [filters]


class Credit:
    """Returns used credit in quarters, so that the server never waits for it."""

    def __init__(self, whole: read_pb2.ReadCredit) -> None:
        self._whole = whole
        self._used = read_pb2.ReadCredit()

    def use(self, messages: int, size: int) -> read_pb2.ReadCredit | None:
        used = self._used
        used.messages += messages
        used.bytes += size
        if used.messages * 4 < self._whole.messages and used.bytes * 4 < self._whole.bytes:
            return None
        self._used = read_pb2.ReadCredit()
        return used


def messages_of(frame: read_pb2.ReadBatch, kind: type[S]) -> list[S]:
    """Decodes the messages that a frame delivers and assigns their sequences."""
    base, offsets, below = frame.base_sequence, frame.sequence_offsets, frame.skip_below
    places: Iterable[tuple[int, S]]
    if offsets:
        places = zip([base + offset for offset in offsets], decode_batch(frame.batch, kind), strict=False)
    elif absent := set(frame.absent):
        places = enumerate((m for at, m in enumerate(decode_batch(frame.batch, kind)) if at not in absent), base)
    else:
        # The server sends the whole batch to deliver its last messages.
        first = max(base, below)
        places = enumerate(decode_batch(frame.batch, kind, skip=first - base), first)
    found, shard, append_time_us = [], frame.shard, frame.append_time_us
    for sequence, message in places:
        if sequence >= below:
            message.place(shard, sequence, append_time_us)
            found.append(message)
    if len(found) != frame.messages:
        raise MainstemError(
            f"a batch should deliver {frame.messages} messages, and has {len(found)}", reason="BAD_ANSWER"
        )
    return found


class Sequential(Live, Generic[T]):
    """The interface that readers and watches share. Use each from one task or thread at a time."""

    stream: str

    def __init__(self, connection: Connection, stream: str, *, follow: bool) -> None:
        self.stream = stream
        self._connection = connection
        self._follow = follow
        self._buffer: deque[T] = deque()
        self._caught_up = self._stopped = self._closed = self._in_loop = False

    async def open(self) -> None:
        """Connects. The first read does the same."""
        raise NotImplementedError

    async def close(self) -> None:
        raise NotImplementedError

    async def fill(self, timeout: float | None = None, *, until_caught_up: bool = False) -> bool:
        """Waits until `take` has an item. Returns false at the end, after the timeout, or after `stop`."""
        raise NotImplementedError

    def stop(self) -> None:
        """Ends iteration. Can be called from any thread or a signal handler."""
        self._stopped = True

    @property
    def caught_up(self) -> bool:
        """Whether everything that was stored when reading began has been returned."""
        return self._caught_up

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    def _begin_loop(self) -> None:
        # A loop over a finite range must not appear complete when it was interrupted.
        self._in_loop = self._follow and not self._closed and not self._connection.is_closed

    async def _fill_in_loop(self) -> bool:
        try:
            return await self.fill()
        except Closed:
            if self._in_loop:
                return False
            raise

    async def __anext__(self) -> T:
        if (self._stopped or not self._buffer) and not await self._fill_in_loop():
            raise StopAsyncIteration
        return self._buffer.popleft()

    def take(self) -> T | None:
        """Returns an item that has already arrived, or None."""
        try:
            return None if self._stopped else self._buffer.popleft()
        except IndexError:
            return None

    async def next(self, timeout: Span | None = None) -> T | None:
        """Waits for the next item. Returns None after the `timeout`, at the end, or after `stop`."""
        return self.take() if await self.fill(seconds_of(timeout, "timeout")) else None

    async def until_caught_up(self) -> AsyncIterator[T]:
        """Iterates until `caught_up`. Iterating over the object itself then continues with new items."""
        while not self._caught_up and await self.fill(until_caught_up=True):
            yield self._buffer.popleft()

    async def subscribe(self, handler: Callable[[T], object], *, on_error: ErrorHandler | None = None) -> Subscription:
        """Calls `handler` for each item in the background, one at a time."""
        check_callback(handler)
        await self.open()
        return Subscription(self._connection, self, lambda item: invoke(handler, item), on_error)


class Reader(Sequential[StoredMessage]):
    """Iterates over the messages of a stream, in order within each shard. Created by `Client.read`.

    If messages were deleted before the reader reached them, it raises `Truncated` once. The next call continues after
    the gap. If a forced promotion loses messages that the reader has read, it fails with `BAD_CURSOR`.
    """

    def __init__(
        self,
        connection: Connection,
        stream: str,
        *,
        start: StartAt | None = None,
        follow: bool = False,
        filters: str | Iterable[str] = (),
        shards: Iterable[int] = (),
        retry_for: float = 60.0,
        watch: read_pb2.ReadWatch | None = None,
        replaces: Reader | None = None,
    ) -> None:
        start = Start.of("beginning" if start is None else start)
        if not follow and start.at.HasField("new"):
            raise invalid("there is nothing to read from Start.new() to the end of the stream: add follow=True")
        super().__init__(connection, stream, follow=follow)
        self._open = read_pb2.ReadOpen(
            namespace=connection.config.namespace,
            stream=stream,
            shards=shards,
            start=start.at,
            filters=filters_of(filters),
            credit=_CREDIT,
            stop_at_tail=not follow,
            consistency=connection.config.consistency,
            watch=watch,
            keep_open=True,
        )
        self._is_from_beginning = start.at.HasField("beginning")
        self._retry_for = retry_for
        self._reconnects = Retries(retry_for)
        self._identity: tuple[str, int] | None = None
        # The identity that the stream must have, because this reader continues the work of another.
        self._expected: tuple[str, int] | None = (replaces._identity or replaces._expected) if replaces else None
        self._ahead = dict(start.ahead)
        self._next = dict(start.ahead)
        self._beginnings: dict[int, int] = {}
        self._cursor = start.at.cursor
        self._before = self._cursor
        self._session: _ReadSession | None = None
        self._credit = Credit(_CREDIT)
        # A task of its own, so that a timeout or a cancellation cannot lose a frame.
        self._receiving: asyncio.Task[read_pb2.ReadSessionResponse] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def cursor(self) -> bytes:
        """The position after the last returned message, for `Start.cursor`. Empty before the reader has connected."""
        if not self._buffer:
            return cursor_ahead(self._cursor, self._ahead)
        message = self._buffer[0]
        return cursor_ahead(self._before, {**self._ahead, message.shard: message.sequence})

    async def __aenter__(self) -> Reader:
        await self.open()
        return self

    def __aiter__(self) -> Reader:
        self._begin_loop()
        return self

    async def open(self) -> None:
        if self._closed:
            raise closed("reader")
        if self._identity is None and self._receiving is None:
            await self._connect()

    def stop(self) -> None:
        self._stopped = True
        call_in(self._loop, self._disconnect)

    async def close(self) -> None:
        self._closed = True
        self._buffer.clear()
        if self._session or self._receiving:
            self._connection.check_loop()
            self._disconnect()

    def _disconnect(self) -> None:
        if self._receiving:
            self._receiving.cancel()
        if self._session:
            self._session.cancel()
        self._session = self._receiving = None

    async def fill(self, timeout: float | None = None, *, until_caught_up: bool = False) -> bool:
        self._connection.check_loop()
        self._loop = asyncio.get_running_loop()
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            if self._closed:
                raise closed("reader")
            if self._stopped or (self._caught_up and (until_caught_up or not self._follow)):
                return False
            if self._buffer:
                return True
            if self._receiving is None:
                self._receiving = keep(asyncio.create_task(self._receive()))
                # Retrieve the exception, because no caller may be waiting when the task fails.
                self._receiving.add_done_callback(lambda task: task.cancelled() or task.exception())
            task = self._receiving
            await asyncio.wait({task}, timeout=None if end is None else max(end - time.monotonic(), 0.0))
            if not task.done():
                return False
            if self._receiving is task:
                self._receiving = None
                self._apply(task.result())

    async def _receive(self) -> read_pb2.ReadSessionResponse:
        """The next frame. Reconnects as needed."""
        while True:
            session = self._session or await self._connect()
            try:
                response = await session.receive()
                if response is None:
                    raise session.failed(lost("the server closed the session"))
            except MainstemError as error:
                self._session = None
                if not may_repeat(error) and not await self._has_failed_over(error):
                    raise
                await asyncio.sleep(self._reconnects.next(error, since=session.opened_at))
                continue
            if response.HasField("batch"):
                self._reconnects.reset()
                credit = self._credit.use(response.batch.messages, len(response.batch.batch))
                if credit:
                    await session.send(read_pb2.ReadSessionRequest(credit=credit))
            elif response.HasField("go_away"):
                why, self._session = session.failed(away(response)), None
                await asyncio.sleep(self._reconnects.next(why, since=session.opened_at))
            return response

    async def _has_failed_over(self, error: MainstemError) -> bool:
        """Whether the session ended because another copy of the same stream now serves reads."""
        if error.reason != "STREAM_REMOVED" or self._identity is None:
            return error.reason == "STREAM_IS_MIRROR"
        # A rejoin replaces a diverged copy with a new mirror.
        request = admin_pb2.GetStreamRequest(namespace=self._open.namespace, name=self.stream)
        try:
            response = await self._connection.call(rpc.GET_STREAM, request)
        except MainstemError:
            return False
        return response.stream.stream_id == self._identity[0]

    async def _connect(self) -> _ReadSession:
        def first() -> read_pb2.ReadSessionRequest:
            return read_pb2.ReadSessionRequest(open=self._open)

        if self._cursor:
            self._open.start.cursor = self._cursor
        session, response = await self._connection.open(
            rpc.READ_SESSION, first, self.stream, self._retry_for, is_reconnect=self._identity is not None
        )
        opened = response.opened
        identity = (opened.stream_id, opened.epoch)
        if (self._identity or self._expected) not in (None, identity):
            session.cancel()
            raise MainstemError(
                f"the stream {self.stream} was deleted and recreated while it was being read",
                reason="STREAM_REPLACED",
            )
        if self._identity is None and self._is_from_beginning:
            self._beginnings = {position.shard: position.sequence for position in opened.positions}
        if self._identity is None and self._open.HasField("watch"):
            self._open.watch.snapshot_end.extend(opened.snapshot_end)
        self._identity = identity
        for position in opened.positions:
            self._next.setdefault(position.shard, position.sequence)
        self._cursor = self._cursor or opened.cursor
        self._credit, self._session = Credit(_CREDIT), session
        return session

    def _apply(self, response: read_pb2.ReadSessionResponse) -> None:
        kind = response.WhichOneof("frame")
        if kind == "batch":
            frame = response.batch
            try:
                messages = messages_of(frame, StoredMessage)
            except MainstemError:
                # The next call must read the batch again instead of skipping it.
                self._disconnect()
                raise
            # A new session may repeat messages that were already returned.
            following = self._next.get(frame.shard, 0)
            self._buffer.extend(message for message in messages if message.sequence >= following)
            if messages:
                self._next[frame.shard] = max(following, messages[-1].sequence + 1)
            self._ahead.pop(frame.shard, None)
            self._before, self._cursor = self._cursor, frame.cursor
        elif kind == "caught_up":
            self._ahead.clear()
            self._caught_up, self._cursor = True, response.caught_up.cursor
            if not self._follow:
                self._disconnect()
        elif kind == "truncated":
            self._truncated(response.truncated)
        elif kind == "go_away":
            self._cursor = response.go_away.cursor or self._cursor
        elif kind == "nodes":
            self._connection.take_nodes(response.nodes.nodes)

    def _truncated(self, gone: read_pb2.Truncated) -> None:
        shard, end = gone.shard, gone.to
        begin = max(getattr(gone, "from"), self._next.get(shard, 0))
        self._cursor = gone.cursor or self._cursor
        if begin >= end:
            return
        self._next[shard] = end
        if self._beginnings.get(shard) == begin:
            # A read from the beginning starts at whichever message is now the first.
            self._beginnings[shard] = end
            return
        error = Truncated(
            f"messages {begin}-{end - 1} of shard {shard} are no longer stored; reading continues after them",
            reason="TRUNCATED",
            retry=Retry.CANNOT_WORK,
        )
        error.shard, error.first, error.last = shard, begin, end - 1
        raise error
