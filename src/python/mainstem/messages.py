"""Messages, acks and start positions, and conversions of times and durations."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex, TypedDict, TypeVar, overload

from mainstem.errors import invalid
from mainstem.v1 import read_pb2
from mainstem.v1 import types_pb2 as types

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

Bytes = bytes | bytearray | memoryview | str
"""A payload, key or header value. Text is encoded as UTF-8."""
Headers = Mapping[str, Bytes] | Iterable[tuple[str, Bytes]]
"""Headers of a message to publish. Pairs can repeat a name."""
Span = timedelta | float | int | str
"""A duration. Numbers are seconds, and text is written as on the command line: "250ms", "1h30m" or "7d"."""
Rollup = Literal["subject", "all"]
"""The earlier messages that a rollup replaces: those on its subject, or all in the stream."""

T = TypeVar("T")

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MICROSECOND = timedelta(microseconds=1)
SUBJECT_BYTES_MAX = 2_048
HEADERS_MAX = 64
_U64_MAX = (1 << 64) - 1
_NOT_IN_SUBJECTS = re.compile(r"[\s\x00-\x1f\x7f-\x9f*>]")
_UNIT_SECONDS = {
    unit: seconds
    for units, seconds in (
        ("ns nsec nanos", 1e-9),
        ("us µs usec", 1e-6),
        ("ms msec millis", 1e-3),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hrs hour hours", 3_600),
        ("d day days", 86_400),
        ("w wk wks week weeks", 604_800),
        ("M month months", 2_630_016),
        ("y yr yrs year years", 31_557_600),
    )
    for unit in units.split()
}
_DURATION_TERM = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-zµ]+)")


def time_of(microseconds: int) -> datetime:
    """Converts microseconds since the Unix epoch to a UTC datetime."""
    return _EPOCH + timedelta(microseconds=microseconds)


def microseconds_of(time: datetime) -> int:
    """The inverse of `time_of`."""
    if not isinstance(time, datetime):
        raise TypeError(f"a time is a datetime, not {type(time).__name__}")
    if time.tzinfo is None:
        raise invalid("the time has no time zone: write datetime.now(timezone.utc) or add tzinfo")
    if time < _EPOCH:
        raise invalid("the time must not be before 1970")
    return (time - _EPOCH) // _MICROSECOND


def span_us(span: Span, what: str) -> int:
    """Converts a duration to microseconds. `what` names the argument in error messages."""
    if isinstance(span, str):
        span = _parse_duration(span, what)
    if not isinstance(span, (timedelta, float, int)) or isinstance(span, bool):
        raise TypeError(f"{what} is a number of seconds, a timedelta or text such as '10m', not {type(span).__name__}")
    seconds = span.total_seconds() if isinstance(span, timedelta) else span
    if not 0 <= seconds <= _U64_MAX / 1e6:
        raise invalid(f"{what} must not be negative or infinite, and is {span}")
    # The largest allowed float rounds up to 2**64.
    return min(round(seconds * 1_000_000), _U64_MAX)


def _parse_duration(text: str, what: str) -> float:
    """Returns the seconds of a duration in the syntax of the command line."""
    if text == "0":
        return 0.0
    terms = _DURATION_TERM.findall(text)
    if not terms or _DURATION_TERM.sub("", text).strip() or any(unit not in _UNIT_SECONDS for _, unit in terms):
        raise invalid(f"{what} must be a duration such as '250ms', '10m', '1h30m' or '7d', and is {text!r}")
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in terms)


def retry_seconds(retry_for: Span) -> float:
    """Converts the `retry_for` of a session. Unlike other durations, it may be infinite."""
    return span_us(retry_for, "retry_for") / 1e6 if isinstance(retry_for, (str, timedelta)) else retry_for


def seconds_of(span: Span | None, what: str) -> float | None:
    """Converts an optional duration to seconds."""
    return None if span is None else span_us(span, what) / 1e6


class HeaderList(tuple[Any, ...]):
    """The headers of a message: a tuple of (name, value) pairs that can also be read like a mapping.

    As in `dict(pairs)`, the last value of a repeated name wins. Iteration yields the pairs.
    """

    __slots__ = ()

    if TYPE_CHECKING:

        def __iter__(self) -> Iterator[tuple[str, bytes]]: ...

    @overload
    def __getitem__(self, key: str) -> bytes: ...
    @overload
    def __getitem__(self, key: SupportsIndex) -> tuple[str, bytes]: ...
    @overload
    def __getitem__(self, key: slice) -> tuple[tuple[str, bytes], ...]: ...
    def __getitem__(self, key: str | SupportsIndex | slice) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)
        if values := self.get_all(key):
            return values[-1]
        raise KeyError(key)

    def __contains__(self, item: object) -> bool:
        return any(name == item for name, _ in self) if isinstance(item, str) else super().__contains__(item)

    @overload
    def get(self, name: str) -> bytes | None: ...
    @overload
    def get(self, name: str, default: T) -> bytes | T: ...
    def get(self, name: str, default: object = None) -> object:
        values = self.get_all(name)
        return values[-1] if values else default

    def get_all(self, name: str) -> list[bytes]:
        """Every value of this name, in order."""
        return [value for found, value in self if found == name]

    def keys(self) -> list[str]:
        return list(dict(iter(self)))

    def values(self) -> list[bytes]:
        return list(dict(iter(self)).values())

    def items(self) -> list[tuple[str, bytes]]:
        return list(dict(iter(self)).items())


_NO_HEADERS = HeaderList()


def bytes_of(value: Bytes, what: str) -> bytes:
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        return _utf8(value, what)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"the {what} must be bytes or str, not {type(value).__name__}: encode it, such as with json.dumps")


def _utf8(text: str, what: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise invalid(f"the {what} cannot be encoded as UTF-8: {error}", "BAD_MESSAGE") from error


def _name(text: str, what: str, bytes_max: int = 255) -> str:
    if not isinstance(text, str):
        raise TypeError(f"the {what} must be str, not {type(text).__name__}")
    size = len(_utf8(text, what))
    if not 0 < size <= bytes_max:
        raise invalid(f"the {what} has {size} bytes; it must have 1-{bytes_max}", "BAD_MESSAGE")
    return text


def _subject(text: str) -> str:
    _name(text, "subject", SUBJECT_BYTES_MAX)
    bad = _NOT_IN_SUBJECTS.search(text)
    if bad:
        why = f"{bad.group()!r} at position {bad.start()}: wildcards, spaces and control characters are not allowed"
    elif text[0] == "." or text[-1] == "." or ".." in text:
        why = "an empty token: tokens separated by dots must not be empty"
    else:
        return text
    raise invalid(f"the subject {text!r} has {why}", "BAD_MESSAGE")


class Schedule(TypedDict, total=False):
    """The delivery time of a scheduled message. The stream needs `allow_schedules`."""

    delay: Span | None
    """After this delay."""
    at: datetime | None
    """At this time. Together with `every`: the time of the first delivery."""
    every: Span | None
    """Repeatedly, at this interval. It needs a `target`."""
    target: str | None
    """The subject under which the message is delivered."""


def check_schedule(schedule: Mapping[str, object], function: str) -> None:
    """Rejects unknown keyword arguments in the name of the function that the application called."""
    for name in schedule:
        if name not in Schedule.__annotations__:
            hint = ": the message id is `id`" if name in ("msg_id", "message_id") else ""
            raise TypeError(f"{function}() got an unexpected keyword argument {name!r}{hint}")


def _schedule_headers(
    delay: Span | None = None, at: datetime | None = None, every: Span | None = None, target: str | None = None
) -> tuple[tuple[str, bytes], ...]:
    times = []
    if delay is not None:
        times.append(b"in %dus" % span_us(delay, "delay"))
    first = b"" if at is None else time_of(microseconds_of(at)).isoformat().encode()
    if every is not None:
        times.append(b"every %dus" % span_us(every, "every") + (first and b" from " + first))
    elif first:
        times.append(b"at " + first)
    if len(times) > 1:
        raise invalid("delay cannot be combined with at or every", "BAD_MESSAGE")
    headers = [("Mainstem-Schedule", time) for time in times]
    if target is not None:
        headers.append(("Mainstem-Schedule-Target", _subject(target).encode()))
    return tuple(headers)


class Message:
    """A message to publish."""

    __slots__ = ("event_time_us", "headers", "id", "key", "payload", "subject")

    subject: str
    payload: bytes
    key: bytes | None
    """The partition key, which selects the shard on a stream that is partitioned by key."""
    id: str | None
    """The deduplication ID. A message with the same ID is not stored again within the deduplication window."""
    headers: HeaderList
    event_time_us: int | None

    def __init__(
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
        **schedule: Unpack[Schedule],
    ) -> None:
        """`ttl` makes the message expire, and requires `allow_ttl` on the stream.

        `rollup` replaces the earlier messages on the "subject", or "all" earlier messages of a single-shard stream. It
        requires `allow_rollup`.
        """
        self.subject = _subject(subject)
        self.payload = bytes_of(payload, "payload")
        self.key = None if key is None else bytes_of(key, "key")
        if self.key is not None and not 0 < len(self.key) <= 1_024:
            raise invalid(f"the key has {len(self.key)} bytes; it must have 1-1024", "BAD_MESSAGE")
        self.id = None if id is None else _name(id, "message id")
        pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
        checked = [(_name(name, "name of a header"), bytes_of(value, "header")) for name, value in pairs]
        if ttl is not None:
            checked.append(("Mainstem-TTL", b"%dus" % span_us(ttl, "ttl")))
        if rollup is not None:
            checked.append(("Mainstem-Rollup", bytes_of(rollup, "rollup")))
        if schedule:
            check_schedule(schedule, "Message")
            checked += _schedule_headers(**schedule)
        if len(checked) > HEADERS_MAX:
            raise invalid(f"the message has {len(checked)} headers; at most {HEADERS_MAX} are allowed", "BAD_MESSAGE")
        self.headers = HeaderList(checked) if checked else _NO_HEADERS
        self.event_time_us = None if event_time is None else microseconds_of(event_time)

    @classmethod
    def trusted(
        cls,
        subject: str,
        payload: bytes,
        key: bytes | None = None,
        id: str | None = None,
        headers: tuple[tuple[str, bytes], ...] = (),
        event_time_us: int | None = None,
    ) -> Self:
        """Creates a message from fields that have already been validated."""
        message = cls.__new__(cls)
        message.subject = subject
        message.payload = payload
        message.key = key
        message.id = id
        message.headers = HeaderList(headers) if headers else _NO_HEADERS
        message.event_time_us = event_time_us
        return message

    @property
    def event_time(self) -> datetime | None:
        """The application-defined timestamp."""
        return None if self.event_time_us is None else time_of(self.event_time_us)

    def header(self, name: str) -> bytes | None:
        """Returns the value of the first header with this name."""
        return next((value for found, value in self.headers if found == name), None)

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self._fields())

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        fields = ((name, getattr(self, name)) for name in self._fields())
        return f"{type(self).__name__}({', '.join(f'{n}={v!r}' for n, v in fields if v not in (None, ()))})"

    def _fields(self) -> tuple[str, ...]:
        return "subject", "payload", "key", "id", "headers", "event_time_us"

    def to_proto(self) -> types.Message:
        return types.Message(
            subject=self.subject,
            payload=self.payload,
            headers=[types.Header(name=name, value=value) for name, value in self.headers],
            key=self.key,
            message_id=self.id,
            event_time_us=self.event_time_us,
        )


class StoredMessage(Message):
    """A stored message and its position."""

    __slots__ = ("append_time_us", "sequence", "shard", "stale")

    shard: int
    """Index of the shard in the stream, from 0."""
    sequence: int
    """The position in the shard, starting at 1."""
    append_time_us: int
    stale: bool
    """Whether a mirror has answered the get, so that the writer may have a newer message."""

    @property
    def append_time(self) -> datetime:
        """When the message was stored."""
        return time_of(self.append_time_us)

    def _fields(self) -> tuple[str, ...]:
        return ("shard", "sequence", *super()._fields(), "append_time_us")

    @classmethod
    def from_proto(cls, stored: types.StoredMessage, stale: bool = False) -> Self:
        message = stored.message
        found = cls.trusted(
            message.subject,
            message.payload,
            message.key if message.HasField("key") else None,
            message.message_id if message.HasField("message_id") else None,
            tuple((header.name, header.value) for header in message.headers),
            message.event_time_us if message.HasField("event_time_us") else None,
        )
        found.place(stored.shard, stored.sequence, stored.append_time_us)
        found.stale = stale
        return found

    def place(self, shard: int, sequence: int, append_time_us: int) -> None:
        self.shard = shard
        self.sequence = sequence
        self.append_time_us = append_time_us
        self.stale = False


@dataclass(frozen=True)
class Ack:
    """Confirms that a quorum has fsynced a message."""

    stream_id: str
    shard: int
    sequence: int | None
    """The position in the shard. None if the server no longer knows it, as for some duplicates."""
    duplicate: bool
    """Whether the message was skipped because its ID had already been stored."""
    append_time_us: int
    epoch: int = 1
    """For a write to a bucket, higher after each restore and forced promotion. Always 1 from a `Publisher`."""
    mirrored: bool = False
    """Whether a quorum in the standby region has fsynced the message too."""

    @property
    def append_time(self) -> datetime:
        return time_of(self.append_time_us)


_AHEAD_MAGIC = b"ahead"
_AHEAD_COUNT = struct.Struct("<5sH")
_AHEAD = struct.Struct("<IQ")


@dataclass(frozen=True)
class Start:
    """The position at which reading starts in each shard. Create it with a class method, such as `Start.last(10)`."""

    at: read_pb2.StartPosition
    ahead: tuple[tuple[int, int], ...] = ()
    """Shards in which the reader was ahead of `at`, and the next sequence there."""

    @classmethod
    def of(cls, start: StartAt) -> Start:
        """Converts a sequence, "beginning" or "new" to a `Start`."""
        if isinstance(start, Start):
            return start
        if isinstance(start, int) and not isinstance(start, bool):
            return cls.sequence(start)
        if start == "new":
            return cls.new()
        if start == "beginning":
            return cls.beginning()
        raise invalid(
            f"start is 'beginning', 'new', a sequence, or made with Start, such as Start.last(10), not {start!r}"
        )

    @classmethod
    def beginning(cls) -> Start:
        """Starts at the first retained message."""
        return cls(read_pb2.StartPosition(beginning=read_pb2.Beginning()))

    @classmethod
    def new(cls) -> Start:
        """Starts with the next message that is published."""
        return cls(read_pb2.StartPosition(new=read_pb2.New()))

    @classmethod
    def sequence(cls, sequence: int) -> Start:
        """Starts at this sequence in each shard."""
        return cls(read_pb2.StartPosition(sequence=_unsigned(sequence, "sequence")))

    @classmethod
    def time(cls, time: datetime) -> Start:
        """Starts at the first message that was stored at or after this time."""
        return cls(read_pb2.StartPosition(time_us=microseconds_of(time)))

    @classmethod
    def last(cls, count: int) -> Start:
        """Starts with the last `count` messages of each shard, counted before filters."""
        return cls(read_pb2.StartPosition(last=_unsigned(count, "count")))

    @classmethod
    def cursor(cls, cursor: bytes) -> Start:
        """Resumes at the `cursor` of an earlier reader of the same stream."""
        if not isinstance(cursor, bytes) or not cursor:
            raise invalid("a cursor must be the non-empty bytes returned by `reader.cursor`")
        if not cursor.startswith(_AHEAD_MAGIC):
            return cls(read_pb2.StartPosition(cursor=cursor))
        try:
            _, count = _AHEAD_COUNT.unpack_from(cursor)
            end = _AHEAD_COUNT.size + count * _AHEAD.size
            ahead = tuple(_AHEAD.iter_unpack(cursor[_AHEAD_COUNT.size : end]))
        except struct.error as error:
            raise invalid("the cursor is damaged", "BAD_CURSOR") from error
        return cls(read_pb2.StartPosition(cursor=cursor[end:]), ahead)


StartAt = Start | int | Literal["beginning", "new"]
"""A start position. An integer is a sequence."""


def cursor_ahead(cursor: bytes, ahead: Mapping[int, int]) -> bytes:
    """Combines the server's cursor, which points at a batch boundary, with the reader's positions beyond it."""
    if not ahead:
        return cursor
    return b"".join(
        (_AHEAD_COUNT.pack(_AHEAD_MAGIC, len(ahead)), *(_AHEAD.pack(*place) for place in ahead.items()), cursor)
    )


def _unsigned(value: int, what: str) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"the {what} is a whole number, not {type(value).__name__}")
    if not 0 <= value <= _U64_MAX:
        raise invalid(f"the {what} is out of range: {value}")
    return value
