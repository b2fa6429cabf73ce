"""Reading a stream. After a lost connection a reader goes on where it was."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import TypeVar

from mainstem import rpc
from mainstem.batch import decode_batch
from mainstem.connection import Connection, Live, Session, away, may_repeat
from mainstem.errors import MainstemError, Retry, Truncated, closed, invalid, lost
from mainstem.messages import Start, StartAt, StoredMessage, cursor_ahead
from mainstem.v1 import read_pb2

_ReadSession = Session[read_pb2.ReadSessionRequest, read_pb2.ReadSessionResponse]

S = TypeVar("S", bound=StoredMessage)

_CREDIT = read_pb2.ReadCredit(messages=100_000, bytes=8 << 20)
# The server sends a heartbeat every 5 s.
_IDLE_TIMEOUT = 6.0


def filters_of(filters: str | Iterable[str]) -> list[str]:
    """Subject filters, given as one or several."""
    return [filters] if isinstance(filters, str) else list(filters)


class Credit:
    """Counts what was received, and says when to grant it again: often enough that the server never waits."""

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
    """The messages that a frame delivers, with their places."""
    decoded = decode_batch(frame.batch, kind)
    base, offsets, below = frame.base_sequence, frame.sequence_offsets, frame.skip_below
    if offsets:
        places = [(base + offset, message) for offset, message in zip(offsets, decoded, strict=False)]
    else:
        absent = set(frame.absent)
        places = list(enumerate((m for at, m in enumerate(decoded) if at not in absent), base))
    found = []
    for sequence, message in places:
        if sequence >= below:
            message.place(frame.shard, sequence, frame.append_time_us)
            found.append(message)
    if len(found) != frame.messages:
        raise MainstemError(
            f"a batch should deliver {frame.messages} messages, and has {len(found)}", reason="BAD_ANSWER"
        )
    return found


class Reader(Live):
    """Iterates over the messages of a stream, in the order of each shard. Made by `Client.read`."""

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
    ) -> None:
        start = Start.of("beginning" if start is None else start)
        if not follow and start.at.HasField("new"):
            raise invalid("there is nothing to read from Start.new() to the end of the stream: add follow=True")
        self.stream = stream
        self._connection = connection
        self._open = read_pb2.ReadOpen(
            namespace=connection.config.namespace,
            stream=stream,
            shards=shards,
            start=start.at,
            filters=filters_of(filters),
            credit=_CREDIT,
            stop_at_tail=not follow,
        )
        self._is_from_beginning = start.at.HasField("beginning")
        self._retry_for = retry_for
        self._identity: tuple[str, int] | None = None
        self._ahead = dict(start.ahead)
        self._next = dict(start.ahead)
        self._beginnings: dict[int, int] = {}
        self._cursor = start.at.cursor
        self._before = self._cursor
        self._buffer: deque[StoredMessage] = deque()
        self._session: _ReadSession | None = None
        self._credit = Credit(_CREDIT)
        self._caught_up = self._ended = self._closed = False

    @property
    def cursor(self) -> bytes:
        """Where to go on after the last message that was returned: give it to `Start.cursor`.

        Empty: nothing was read yet.
        """
        if not self._buffer:
            return cursor_ahead(self._cursor, self._ahead)
        message = self._buffer[0]
        return cursor_ahead(self._before, {**self._ahead, message.shard: message.sequence})

    async def __aenter__(self) -> Reader:
        if self._session is None:
            await self._connect()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    def __aiter__(self) -> Reader:
        return self

    async def __anext__(self) -> StoredMessage:
        """The next message.

        Messages that were removed before this reader came to them raise one `Truncated`; the next call goes on behind
        them.
        """
        if not self._buffer and not await self.fill():
            raise StopAsyncIteration
        return self._buffer.popleft()

    def take(self) -> StoredMessage | None:
        """A message that has arrived already."""
        return self._buffer.popleft() if self._buffer else None

    async def close(self) -> None:
        self._closed = True
        self._buffer.clear()
        if self._session:
            self._connection.check_loop()
            self._session.cancel()
            self._session = None

    async def fill(self) -> bool:
        """Waits for messages. False: the end of the stream is reached."""
        self._connection.check_loop()
        while not self._buffer:
            if self._closed:
                raise closed("reader")
            if self._ended:
                return False
            if self._session is None:
                await self._connect()
            session = self._session
            assert session is not None
            try:
                answer = await session.receive(_IDLE_TIMEOUT)
                if answer is not None:
                    await self._take(session, answer)
                elif self._caught_up and self._open.stop_at_tail:
                    self._ended = True
                else:
                    raise session.failed(lost("the server ended the session"))
            except Truncated:
                raise
            except MainstemError as error:
                session.cancel()
                self._session = None
                if not may_repeat(error):
                    raise
        return True

    async def _connect(self) -> None:
        def first() -> read_pb2.ReadSessionRequest:
            return read_pb2.ReadSessionRequest(open=self._open)

        if self._cursor:
            self._open.start.cursor = self._cursor
        session, answer = await self._connection.open(rpc.READ_SESSION, first, self.stream, self._retry_for)
        opened = answer.opened
        identity = (opened.stream_id, opened.epoch)
        if self._identity not in (None, identity):
            session.cancel()
            raise MainstemError(
                f"the stream {self.stream} is not the one that was read: it was removed and created again",
                reason="STREAM_REPLACED",
            )
        if self._identity is None and self._is_from_beginning:
            self._beginnings = {position.shard: position.sequence for position in opened.positions}
        self._identity = identity
        for position in opened.positions:
            self._next.setdefault(position.shard, position.sequence)
        self._cursor = self._cursor or opened.cursor
        self._credit, self._caught_up, self._session = Credit(_CREDIT), False, session

    async def _take(self, session: _ReadSession, answer: read_pb2.ReadSessionResponse) -> None:
        kind = answer.WhichOneof("frame")
        if kind == "batch":
            frame = answer.batch
            credit = self._credit.use(frame.messages, len(frame.batch))
            if credit:
                await session.send(read_pb2.ReadSessionRequest(credit=credit))
            messages = messages_of(frame, StoredMessage)
            # A repeated session can begin in the middle of what was returned before.
            following = self._next.get(frame.shard, 0)
            self._buffer.extend(message for message in messages if message.sequence >= following)
            if messages:
                self._next[frame.shard] = max(following, messages[-1].sequence + 1)
            self._ahead.pop(frame.shard, None)
            self._before, self._cursor, self._caught_up = self._cursor, frame.cursor, False
        elif kind == "caught_up":
            self._ahead.clear()
            self._caught_up, self._cursor = True, answer.caught_up.cursor
        elif kind == "truncated":
            self._truncated(answer.truncated)
        elif kind == "go_away":
            self._cursor = answer.go_away.cursor or self._cursor
            raise session.failed(away(answer))
        elif kind == "nodes":
            self._connection.take_nodes(answer.nodes.nodes)

    def _truncated(self, gone: read_pb2.Truncated) -> None:
        shard, end = gone.shard, gone.to
        begin = max(getattr(gone, "from"), self._next.get(shard, 0))
        self._cursor = gone.cursor or self._cursor
        if begin >= end:
            return
        self._next[shard] = end
        if self._beginnings.get(shard) == begin:
            # Reading begins at the first message that is stored, whichever that is by now.
            self._beginnings[shard] = end
            return
        error = Truncated(
            f"messages {begin}-{end - 1} of shard {shard} are no longer stored; reading goes on behind them",
            reason="TRUNCATED",
            retry=Retry.CANNOT_WORK,
        )
        error.shard, error.first, error.last = shard, begin, end - 1
        raise error
