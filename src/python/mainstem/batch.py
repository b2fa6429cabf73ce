"""The batch format and partitioning, as specified in docs/reference/batch.md."""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable, Sequence
from typing import Any, Literal, TypeVar
from zlib import crc32

import xxhash

from mainstem.errors import MainstemError, Retry, invalid
from mainstem.messages import Message
from mainstem.v1 import types_pb2 as types

M = TypeVar("M", bound=Message)
Compression = Literal["none", "lz4", "zstd"]

_HEAD = struct.Struct("<2sBBIIII")
_U16 = struct.Struct("<H")
_U32 = struct.Struct("<I")
_U64 = struct.Struct("<Q")
_RECORD = struct.Struct("<II")
HEADER_BYTES = _HEAD.size + _U32.size
RECORD_PREFIX_BYTES = _RECORD.size
RECORDS_MAX = 100_000
MESSAGE_BYTES_MAX = 4 << 20
SLOTS = 4_096
_BODY_BYTES_MAX = 16 << 20
_CODECS: tuple[Compression, ...] = ("none", "lz4", "zstd")
_KEY, _ID, _EVENT_TIME, _HEADERS, _LONG_SUBJECT = 1, 2, 4, 8, 16
_SHORT_SUBJECT_BYTES_MAX = 255


def encode_record(message: Message) -> bytes:
    """Encodes a message as a record, including its length and CRC."""
    subject = message.subject.encode()
    if len(subject) <= _SHORT_SUBJECT_BYTES_MAX:
        flags, fields = 0, [bytes((len(subject),)), subject]
    else:
        flags, fields = _LONG_SUBJECT, [_U16.pack(len(subject)), subject]
    if message.key is not None:
        flags |= _KEY
        fields += (_U16.pack(len(message.key)), message.key)
    if message.id is not None:
        flags |= _ID
        name = message.id.encode()
        fields += (bytes((len(name),)), name)
    if message.event_time_us is not None:
        flags |= _EVENT_TIME
        fields.append(_U64.pack(message.event_time_us))
    if message.headers:
        flags |= _HEADERS
        fields.append(_U16.pack(len(message.headers)))
        for header, value in message.headers:
            name = header.encode()
            fields += (bytes((len(name),)), name, _U32.pack(len(value)), value)
    content = b"".join((bytes((flags,)), *fields, message.payload))
    if len(content) > MESSAGE_BYTES_MAX:
        raise invalid(f"the message has {len(content)} bytes; at most 4 MiB are allowed", "MESSAGE_TOO_LARGE")
    return _RECORD.pack(len(content), crc32(content)) + content


def encode_batch(records: Sequence[bytes], compression: Compression = "none") -> bytes:
    """Builds a batch from encoded records."""
    body = b"".join(records)
    size, codec = len(body), 0
    if compression != "none":
        packed = _codec(compression).compress(body)
        if len(packed) < size:
            body, codec = packed, _CODECS.index(compression)
    version = 2 if any(record[RECORD_PREFIX_BYTES] & _LONG_SUBJECT for record in records) else 1
    head = _HEAD.pack(b"MB", version, codec, len(records), len(body), size, 0)
    return head + _U32.pack(crc32(body, crc32(head))) + body


def decode_batch(batch: bytes, kind: type[M], skip: int = 0) -> list[M]:
    """Decodes the messages of a batch, except the first `skip`. Raises BAD_BATCH if the batch is invalid."""
    try:
        return _decode(batch, kind, skip)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise _damaged(str(error)) from error


def _decode(batch: bytes, kind: type[M], skip: int) -> list[M]:
    magic, version, codec, count, stored, size, flags = _HEAD.unpack_from(batch)
    if magic != b"MB" or version not in (1, 2) or codec >= len(_CODECS) or flags:
        raise _damaged("its magic, version, codec or flags are unknown")
    if len(batch) != HEADER_BYTES + stored or size > _BODY_BYTES_MAX:
        raise _damaged("its length differs from the length in its header")
    body = memoryview(batch)[HEADER_BYTES:]
    if crc32(body, crc32(batch[: _HEAD.size])) != _U32.unpack_from(batch, _HEAD.size)[0]:
        raise _damaged("its checksum does not match")
    content = bytes(body) if codec == 0 else _decompress(_CODECS[codec], bytes(body), size)
    if len(content) != size:
        raise _damaged("its decompressed length differs from the length in its header")
    if not 0 < count <= RECORDS_MAX:
        raise _damaged("the number of records is out of range")
    messages, at, record_flags = [], 0, 0
    for position in range(count):
        length, checksum = _RECORD.unpack_from(content, at)
        at += RECORD_PREFIX_BYTES
        record = content[at : at + length]
        if len(record) != length or crc32(record) != checksum:
            raise _damaged("the checksum of a record does not match")
        if position >= skip:
            messages.append(_decode_record(record, kind))
        record_flags |= record[0]
        at += length
    if at != size:
        raise _damaged("it has trailing bytes")
    if version != (2 if record_flags & _LONG_SUBJECT else 1):
        raise _damaged("its version does not match its records")
    return messages


def _decode_record(record: bytes, kind: type[M]) -> M:
    flags, at, end = record[0], 2, 2 + record[1]
    if flags & _LONG_SUBJECT:
        at, end = 3, 3 + _U16.unpack_from(record, 1)[0]
        if end - at <= _SHORT_SUBJECT_BYTES_MAX:
            raise _damaged("a short subject has a two-byte length")
    subject = _take(record, at, end).decode()
    if not flags:
        return kind.trusted(subject, record[end:])
    if flags > _KEY | _ID | _EVENT_TIME | _HEADERS | _LONG_SUBJECT:
        raise _damaged("a record has unknown flags")
    key = name = event_time = None
    headers = []
    if flags & _KEY:
        at = end + 2
        end = at + _U16.unpack_from(record, end)[0]
        key = _take(record, at, end)
    if flags & _ID:
        at = end + 1
        end = at + record[end]
        name = _take(record, at, end).decode()
    if flags & _EVENT_TIME:
        event_time = _U64.unpack_from(record, end)[0]
        end += 8
    if flags & _HEADERS:
        count = _U16.unpack_from(record, end)[0]
        end += 2
        for _ in range(count):
            at = end + 1
            end = at + record[end]
            header = _take(record, at, end).decode()
            at = end + 4
            end = at + _U32.unpack_from(record, end)[0]
            headers.append((header, _take(record, at, end)))
    return kind.trusted(subject, record[end:], key, name, tuple(headers), event_time)


def _take(record: bytes, begin: int, end: int) -> bytes:
    if end > len(record):
        raise _damaged("a field runs past the end of its record")
    return record[begin:end]


def _damaged(why: str) -> MainstemError:
    return MainstemError(f"the batch is damaged: {why}", reason="BAD_BATCH", retry=Retry.CANNOT_WORK)


def _decompress(compression: Compression, body: bytes, size: int) -> bytes:
    codec = _codec(compression)
    try:
        plain: bytes = codec.decompress(body, size)
    except codec.errors as error:
        raise _damaged(f"its body cannot be decompressed: {error}") from error
    return plain


class _Lz4:
    def __init__(self) -> None:
        import lz4.block

        self._block = lz4.block
        self.errors: tuple[type[Exception], ...] = (lz4.block.LZ4BlockError, ValueError)

    def compress(self, body: bytes) -> bytes:
        packed: bytes = self._block.compress(body, store_size=False)
        return packed

    def decompress(self, body: bytes, size: int) -> bytes:
        plain: bytes = self._block.decompress(body, uncompressed_size=size)
        return plain


class _Zstd:
    def __init__(self) -> None:
        import zstandard

        self._zstd = zstandard
        self.errors: tuple[type[Exception], ...] = (zstandard.ZstdError,)

    def compress(self, body: bytes) -> bytes:
        packed: bytes = self._zstd.ZstdCompressor().compress(body)
        return packed

    def decompress(self, body: bytes, size: int) -> bytes:
        plain: bytes = self._zstd.ZstdDecompressor().decompress(body, max_output_size=size)
        return plain


_loaded: dict[str, Any] = {}


def _codec(compression: Compression) -> Any:
    """Returns a compression codec, importing its library on first use."""
    if compression not in _loaded:
        kinds = {"lz4": _Lz4, "zstd": _Zstd}
        if compression not in kinds:
            raise invalid(f"unknown compression {compression!r}: use none, lz4 or zstd")
        try:
            _loaded[compression] = kinds[compression]()
        except ImportError as error:
            raise MainstemError(
                f"{compression} is not installed: pip install 'mainstem[{compression}]'", reason="NO_CODEC"
            ) from error
    return _loaded[compression]


@functools.cache
def session_metadata() -> tuple[tuple[str, str], ...]:
    """Returns the gRPC metadata that declares the batch format version and the installed codecs."""
    installed = []
    for compression in _CODECS:
        try:
            check_compression(compression)
        except MainstemError:
            continue
        installed.append(compression)
    return (("mainstem-batch-version", "2"), ("mainstem-codecs", ",".join(installed)))


def check_compression(compression: Compression) -> None:
    """Raises an error if this codec is unknown or not installed."""
    if compression != "none":
        _codec(compression)


def slot_of(partition: bytes) -> int:
    """Returns the hash slot (0-4095) of a message's partition bytes."""
    return xxhash.xxh3_64_intdigest(partition) % SLOTS


def partition_of(partitioning: types.Partitioning, subject: str, key: bytes | None) -> bytes:
    """Returns the bytes of a message that determine its shard."""
    by = partitioning.WhichOneof("by")
    if by == "key":
        if key is None:
            raise invalid("the stream is partitioned by key, and the message has none", "BAD_MESSAGE")
        return key
    if by == "subject_tokens":
        tokens = subject.split(".")
        positions = partitioning.subject_tokens.positions
        return ".".join(tokens[p - 1] if p <= len(tokens) else "" for p in positions).encode()
    return subject.encode()


def stored_subject(transform: types.SubjectTransform, subject: str) -> str:
    """Applies a stream's subject transform."""
    tokens, matched, rest = subject.split("."), [], ""
    wanted = (transform.filter or ">").split(".")
    for place, token in enumerate(wanted):
        if token == ">" and place < len(tokens):
            rest = ".".join(tokens[place:])
            break
        if place >= len(tokens) or token not in ("*", tokens[place]):
            return subject
        if token == "*":
            matched.append(tokens[place])
    else:
        if len(tokens) != len(wanted):
            return subject
    stars = iter(matched)
    new = (next(stars) if token == "*" else rest if token == ">" else token for token in transform.subject.split("."))
    return ".".join(new)


class ShardMap:
    """Maps messages to shards."""

    def __init__(
        self, partitioning: types.Partitioning, ranges: types.ShardMap, transform: types.SubjectTransform | None = None
    ) -> None:
        self._transform = transform
        self.epoch = ranges.epoch
        self.table = _table(ranges.ranges)
        self.shards = max(self.table) + 1
        self._partitioning = partitioning
        self._alone = self.shards == 1 and partitioning.WhichOneof("by") != "key"

    def shard_of(self, message: Message) -> int:
        if self._alone:
            return 0
        subject = message.subject if self._transform is None else stored_subject(self._transform, message.subject)
        return self.table[slot_of(partition_of(self._partitioning, subject, message.key))]


def _table(ranges: Iterable[types.SlotRange]) -> list[int]:
    table: list[int] = []
    for run in ranges:
        if run.first != len(table):
            break
        table += [run.shard] * (run.last + 1 - run.first)
    if len(table) != SLOTS:
        raise MainstemError("the server sent a shard map with a gap", reason="BAD_ANSWER")
    return table
