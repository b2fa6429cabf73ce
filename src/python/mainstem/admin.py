"""Settings and status types of streams and consumers."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict

from mainstem.errors import InvalidArgument, invalid
from mainstem.messages import Span, Start, StartAt, microseconds_of, span_us, time_of
from mainstem.reader import filters_of
from mainstem.v1 import consumer_pb2 as consumer
from mainstem.v1 import types_pb2 as types

PartitionBy = str | Iterable[int]


@dataclass(frozen=True)
class Source:
    """Another stream whose messages are copied into a stream, each exactly once."""

    stream: str
    filter: str = ""
    """Copies only messages whose subject matches. Default: all messages."""
    subject: str = ""
    """The subject of the copies, where `*` and `>` stand for the filter's matches. Default: unchanged."""
    cluster: str = ""
    """The linked cluster that has the source stream. Default: this cluster."""


@dataclass(frozen=True)
class SubjectInfo:
    """The messages of one subject in one shard."""

    subject: str
    shard: int
    messages: int
    first_sequence: int
    last_sequence: int


class StreamSettings(TypedDict, total=False):
    """Stream settings that can be changed after creation. None removes a limit."""

    description: str
    subjects: str | Iterable[str]
    r"""The subject filters of the stream, as a list or separated by commas. Default: its name and `NAME.>`.

    In text, `\,` is a literal comma.
    """
    max_age: Span | None
    max_bytes: int | None
    """The size limit of each shard."""
    max_messages: int | None
    """The message limit of each shard."""
    max_message_bytes: int | None
    discard: Literal["old", "new", "new-per-subject"]
    """The policy at a limit: "old" deletes the oldest messages, and "new" rejects new ones.

    "new-per-subject" also rejects a message whose subject already has `max_per_subject` messages.
    """
    sealed: Literal[True]
    """Makes the stream permanently immutable. Only valid in an update."""
    deny_delete: Literal[True]
    """Permanently forbids deleting single messages."""
    deny_purge: Literal[True]
    """Permanently forbids purges."""
    duplicate_window: Span
    """How long message IDs are remembered for deduplication."""
    duplicate_ids_max: int
    replicas: int
    metadata: Mapping[str, str]
    zones: Iterable[str]
    """Places replicas only on nodes in these zones."""
    tags: Mapping[str, str]
    """Places replicas only on nodes with these tags."""
    sources: Iterable[Source]
    durability: Literal["quorum", "mirrored"]
    """With "mirrored", an ack also waits until a standby region has stored the message."""
    standby: str
    """The linked cluster for which mirrored acks wait. Default: the first one that mirrors the stream."""
    compression: Literal["none", "lz4", "zstd"]
    """Compresses the batches that nodes build. Readers need the extra of the same name."""
    explicit_shards: bool
    """Lets producers choose the shard. Kafka producers need this if there are several shards."""
    compact_after: Span | None
    """Deletes the earlier messages of a subject once a newer one has this age. To enable it later, also set
    `compact_by_key`."""
    compact_by_key: bool
    """Makes compaction compare keys instead of subjects. Cannot be undone."""
    tombstone_ttl: Span | None
    """Removes a delete marker this long after its compaction."""
    kafka_topic: str
    """The name for Kafka clients, which has dots in place of some underscores of the stream's name."""
    local_age: Span | None
    """Offloads older messages to the cluster's tier."""
    local_bytes: int | None
    """Offloads the oldest messages beyond this size per shard to the cluster's tier."""
    allow_rollup: bool
    """Allows messages with `rollup`, which replace earlier messages."""
    allow_schedules: bool
    """Allows scheduled messages."""
    allow_ttl: bool
    """Allows messages with a `ttl`."""
    delete_marker_ttl: Span | None
    """The TTL of the delete marker that is stored when the last message on a subject expires."""
    max_per_subject: int
    """Keeps only the newest N messages of each subject. 0: no limit. Lowering it deletes the older messages."""


class NewStreamSettings(StreamSettings, total=False):
    """All stream settings, including those that are fixed at creation."""

    shards: int
    partition_by: PartitionBy
    """The part of a message that selects its shard: "subject", "key", or token positions: `[1, 3]` or "tokens:1,3"."""
    dedicated: bool
    retention: Literal["limits", "interest", "work-queue"]
    """"interest" also deletes a message once every consumer has acknowledged it, and "work-queue" once one has."""
    counters: bool
    """Makes each subject a counter. See `Client.increment`."""
    transform: tuple[str, str]
    """A filter and the subject under which matching messages are stored, e.g. `("hits.*", "hits.by-page.*")`."""
    first_sequence: int
    """The sequence of each shard's first message. Default: 1."""


_LIMITS = {"max_bytes", "max_messages", "max_message_bytes"}
_PLAIN_STREAM_SETTINGS = {
    "allow_rollup",
    "allow_schedules",
    "allow_ttl",
    "compact_by_key",
    "counters",
    "dedicated",
    "deny_delete",
    "deny_purge",
    "description",
    "duplicate_ids_max",
    "explicit_shards",
    "first_sequence",
    "kafka_topic",
    "max_per_subject",
    "replicas",
    "sealed",
    "shards",
    "standby",
}
_DURABILITY = {"quorum": types.DURABILITY_QUORUM_SYNCED, "mirrored": types.DURABILITY_MIRRORED}
_COMPRESSION = {"none": types.COMPRESSION_UNSPECIFIED, "lz4": types.COMPRESSION_LZ4, "zstd": types.COMPRESSION_ZSTD}
_RETENTION = {
    "limits": types.RETENTION_POLICY_LIMITS,
    "interest": types.RETENTION_POLICY_INTEREST,
    "work-queue": types.RETENTION_POLICY_WORK_QUEUE,
}
_DISCARD = {
    "old": types.DISCARD_POLICY_OLD,
    "new": types.DISCARD_POLICY_NEW,
    "new-per-subject": types.DISCARD_POLICY_NEW,
}


@contextlib.contextmanager
def _errors_for(setting: str, value: object) -> Iterator[None]:
    """Adds the name of the setting to protobuf's errors."""
    try:
        yield
    except InvalidArgument:
        raise
    except ValueError as error:
        hint = ": use None for no limit" if setting in (*_LIMITS, "max_deliver") else ""
        raise invalid(f"{setting}={value!r} is out of range{hint}") from error
    except TypeError as error:
        raise TypeError(f"{setting}={value!r} has the wrong type: {error}") from error


def _list_of(value: str | Iterable[Any], setting: str) -> list[Any]:
    """Splits text at its commas, as the command line does. A backslash before a comma makes it literal."""
    if not isinstance(value, str):
        return list(value)
    entries = [entry.strip().replace("\\,", ",") for entry in re.split(r"(?<!\\),", value)]
    if not all(entries):
        raise invalid(f"{setting}={value!r} has an empty entry")
    return entries


def stream_spec(namespace: str, name: str, settings: Mapping[str, Any]) -> tuple[types.StreamSpec, list[str]]:
    """Returns a spec with these settings, and the field paths that they set."""
    spec, paths = types.StreamSpec(namespace=namespace, name=name), []
    for setting, value in settings.items():
        path = setting
        if setting in _PLAIN_STREAM_SETTINGS:
            with _errors_for(setting, value):
                setattr(spec, setting, value)
        elif setting in _LIMITS:
            path = f"limits.{setting}"
            if value is not None:
                with _errors_for(setting, value):
                    setattr(spec.limits, setting, value)
        elif setting == "subjects":
            spec.subjects[:] = _list_of(value, setting)
        elif setting == "max_age":
            path = "limits.max_age_us"
            if value is not None:
                spec.limits.max_age_us = span_us(value, setting)
        elif setting == "discard":
            path = "limits.discard"
            if value not in _DISCARD:
                raise invalid(f"discard is one of {', '.join(_DISCARD)}, not {value!r}")
            spec.limits.discard = _DISCARD[value]
            if value == "new-per-subject":
                spec.discard_new_per_subject = True
                paths.append("discard_new_per_subject")
        elif setting == "duplicate_window":
            path = "duplicate_window_us"
            spec.duplicate_window_us = span_us(value, setting)
        elif setting in ("compact_after", "delete_marker_ttl", "local_age", "tombstone_ttl"):
            path = f"{setting}_us"
            if value is not None:
                setattr(spec, path, span_us(value, setting))
        elif setting == "local_bytes":
            if value is not None:
                with _errors_for(setting, value):
                    spec.local_bytes = value
        elif setting == "metadata":
            spec.metadata.update(value)
        elif setting in ("zones", "tags"):
            path = "placement"
            if setting == "zones":
                spec.placement.zones[:] = _list_of(value, setting)
            else:
                spec.placement.tags.update(value)
        elif setting == "retention":
            if value not in _RETENTION:
                raise invalid(f"retention is one of {', '.join(_RETENTION)}, not {value!r}")
            spec.retention = _RETENTION[value]
        elif setting == "durability":
            if value not in _DURABILITY:
                raise invalid(f"durability is one of {', '.join(_DURABILITY)}, not {value!r}")
            spec.durability = _DURABILITY[value]
        elif setting == "compression":
            if value not in _COMPRESSION:
                raise invalid(f"compression is one of {', '.join(_COMPRESSION)}, not {value!r}")
            spec.compression = _COMPRESSION[value]
        elif setting == "sources":
            spec.sources.extend(_sources(value))
        elif setting == "transform":
            spec.transform.filter, spec.transform.subject = value
        elif setting == "partition_by":
            spec.partitioning.CopyFrom(_partitioning(value))
        else:
            raise TypeError(f"a stream has no setting {setting!r}")
        if path not in paths:
            paths.append(path)
    return spec, paths


def _sources(given: object) -> list[types.StreamSource]:
    sources: list[Any] = list(given) if isinstance(given, Iterable) else [given]
    if not all(isinstance(source, Source) for source in sources):
        raise TypeError(f"sources is a list such as [Source('orders')], or [] for none, not {given!r}")
    return [types.StreamSource(**asdict(source)) for source in sources]


def _partitioning(by: PartitionBy) -> types.Partitioning:
    if by == "subject":
        return types.Partitioning(subject=types.BySubject())
    if by == "key":
        return types.Partitioning(key=types.ByKey())
    if isinstance(by, str):
        if not re.fullmatch(r"tokens: *[0-9]+( *, *[0-9]+)*", by):
            raise invalid(f"partition_by is 'subject', 'key' or positions of tokens such as [2], not {by!r}")
        by = [int(position) for position in by.removeprefix("tokens:").split(",")]
    return types.Partitioning(subject_tokens=types.BySubjectTokens(positions=by))


@dataclass(frozen=True)
class ShardInfo:
    """One shard of a stream: the unit of ordering."""

    index: int
    first_sequence: int
    """The first retained sequence. Equals `next_sequence` when the shard is empty."""
    next_sequence: int
    messages: int
    bytes: int


@dataclass(frozen=True)
class StreamLimits:
    """The limits of a stream, named as in `create_stream`. None: no limit."""

    max_age: timedelta | None
    max_bytes: int | None
    max_messages: int | None
    max_message_bytes: int | None
    max_per_subject: int | None
    discard: Literal["old", "new", "new-per-subject"]


@dataclass(frozen=True)
class StreamInfo:
    """A stream's settings and current state."""

    name: str
    id: str
    subjects: tuple[str, ...]
    description: str
    replicas: int
    metadata: Mapping[str, str]
    revision: int
    created: datetime
    removed: bool
    shards: tuple[ShardInfo, ...]
    proto: types.Stream = field(repr=False)
    """The full response from the server."""

    @property
    def messages(self) -> int:
        return sum(shard.messages for shard in self.shards)

    @property
    def bytes(self) -> int:
        return sum(shard.bytes for shard in self.shards)

    @property
    def sources(self) -> tuple[Source, ...]:
        return tuple(Source(s.stream, s.filter, s.subject, s.cluster) for s in self.proto.spec.sources)

    @property
    def limits(self) -> StreamLimits:
        spec = self.proto.spec
        limits = spec.limits
        discard: Literal["old", "new", "new-per-subject"] = "old"
        if limits.discard == types.DISCARD_POLICY_NEW:
            discard = "new-per-subject" if spec.discard_new_per_subject else "new"
        return StreamLimits(
            max_age=timedelta(microseconds=limits.max_age_us) if limits.HasField("max_age_us") else None,
            max_bytes=limits.max_bytes if limits.HasField("max_bytes") else None,
            max_messages=limits.max_messages if limits.HasField("max_messages") else None,
            max_message_bytes=limits.max_message_bytes if limits.HasField("max_message_bytes") else None,
            max_per_subject=spec.max_per_subject or None,
            discard=discard,
        )

    @property
    def retention(self) -> str:
        """`limits`, `interest` or `work-queue`."""
        return next((name for name, value in _RETENTION.items() if value == self.proto.spec.retention), "limits")

    @property
    def duplicate_window(self) -> timedelta:
        return timedelta(microseconds=self.proto.spec.duplicate_window_us)

    @property
    def sealed(self) -> bool:
        return self.proto.spec.sealed

    @classmethod
    def of(cls, stream: types.Stream) -> StreamInfo:
        spec = stream.spec
        return cls(
            name=spec.name,
            id=stream.stream_id,
            subjects=tuple(spec.subjects),
            description=spec.description,
            replicas=spec.replicas,
            metadata=dict(spec.metadata),
            revision=stream.revision,
            created=time_of(stream.created_us),
            removed=stream.state == types.STREAM_STATE_REMOVED,
            shards=tuple(ShardInfo(s.index, s.floor, s.tail, s.messages, s.bytes) for s in stream.shards),
            proto=stream,
        )


class ConsumerSettings(TypedDict, total=False):
    """Consumer settings that can be changed after creation."""

    description: str
    ack_wait: Span
    """A message that is not acknowledged within this time is redelivered. Default: 30 seconds."""
    backoff: str | Iterable[Span]
    """The delay after each failed attempt, as a list or separated by commas. The last value repeats.

    A value above `ack_wait` is also that attempt's ack wait.
    """
    max_deliver: int | None
    """A message becomes a dead letter after this many failed deliveries. Default: no limit."""
    max_ack_pending: int
    """Delivery from a shard pauses while this many of its messages are unacknowledged."""
    bytes_per_second: int
    """The rate limit across all clients. Each shard gets an equal share. 0: no limit."""
    replay: Literal["instant", "original"]
    """"instant" delivers as fast as possible, and "original" at the intervals at which the messages were stored."""
    inactive: Span | None
    """Deletes the consumer after it has been unused for this long. None: never."""
    paused_until: datetime | None
    """Nothing is delivered before this time."""
    metadata: Mapping[str, str]
    filters: str | Iterable[str]
    """A message is delivered if it matches any filter. Default: all messages. An update keeps the position."""
    headers_only: bool
    strict_order: bool
    """An exclusive consumer delivers one message per shard at a time, and a new session awaits its ack wait."""


class NewConsumerSettings(ConsumerSettings, total=False):
    """All consumer settings, including those that are fixed at creation."""

    start: StartAt | Literal["last-per-subject"]
    """The start position. Default: the beginning of the stream."""
    ack: Literal["explicit", "all", "none"]
    """"explicit" requires an ack for each message, "all" makes acks cumulative, and "none" requires no acks."""
    sharing: Literal["shared", "exclusive", "keyed"]
    """How the sessions share the messages. See `exclusive` and `keyed`, which select the same modes."""
    exclusive: bool
    """One session receives all messages in order. A failed message is retried before the later ones of its shard."""
    keyed: bool
    """The sessions share the messages, but each subject or key goes to one session at a time, in order."""
    last_per_subject: bool
    """Starts with the last message on each subject and continues with new ones. Cannot be combined with `start`."""


ACK_WAIT_US = 30_000_000
_PLAIN_CONSUMER_SETTINGS = {
    "bytes_per_second",
    "description",
    "headers_only",
    "last_per_subject",
    "max_ack_pending",
    "max_deliver",
    "strict_order",
}
_REPLAY = {"instant": consumer.REPLAY_POLICY_INSTANT, "original": consumer.REPLAY_POLICY_ORIGINAL}
_SHARING = {
    "shared": consumer.CONSUMER_SHARING_SHARED,
    "exclusive": consumer.CONSUMER_SHARING_EXCLUSIVE,
    "keyed": consumer.CONSUMER_SHARING_KEYED,
}
_ACK = {"explicit": consumer.ACK_POLICY_EXPLICIT, "all": consumer.ACK_POLICY_ALL, "none": consumer.ACK_POLICY_NONE}


def consumer_spec(
    namespace: str, stream: str, name: str, settings: Mapping[str, Any]
) -> tuple[consumer.ConsumerSpec, list[str]]:
    """Returns a spec with these settings, and the field paths that they set."""
    spec, paths = consumer.ConsumerSpec(namespace=namespace, stream=stream, name=name), []
    for setting, value in settings.items():
        path = setting
        if setting in _PLAIN_CONSUMER_SETTINGS:
            with _errors_for(setting, value):
                setattr(spec, setting, 0 if value is None and setting == "max_deliver" else value)
        elif setting == "start" and value == "last-per-subject":
            path, spec.last_per_subject = "last_per_subject", True
        elif setting == "start":
            spec.start.CopyFrom(Start.of(value).at)
        elif setting == "filters":
            spec.filters[:] = filters_of(value)
        elif setting == "ack":
            if value not in _ACK:
                raise invalid(f"ack is 'explicit', 'all' or 'none', not {value!r}")
            spec.ack = _ACK[value]
        elif setting == "replay":
            if value not in _REPLAY:
                raise invalid(f"replay is 'instant' or 'original', not {value!r}")
            spec.replay = _REPLAY[value]
        elif setting in ("sharing", "exclusive", "keyed"):
            path, spec.sharing = "sharing", _SHARING[_sharing(settings)]
        elif setting == "metadata":
            spec.metadata.update(value)
        elif setting in ("ack_wait", "backoff", "inactive", "paused_until"):
            path = f"{setting}_us"
            if setting == "backoff":
                spec.backoff_us[:] = [span_us(span, setting) for span in _list_of(value, setting)]
            elif value is not None:
                setattr(spec, path, microseconds_of(value) if setting == "paused_until" else span_us(value, setting))
        else:
            raise TypeError(f"a consumer has no setting {setting!r}")
        paths.append(path)
    return spec, paths


def _sharing(settings: Mapping[str, Any]) -> str:
    """Returns the mode that `sharing`, `exclusive` and `keyed` select together."""
    flags = {mode: value for mode, value in settings.items() if mode in ("exclusive", "keyed")}
    if "sharing" not in settings:
        return next((mode for mode in reversed(flags) if flags[mode]), "shared")
    sharing: str = settings["sharing"]
    if sharing not in _SHARING:
        raise invalid(f"sharing is one of {', '.join(_SHARING)}, not {sharing!r}")
    for mode, value in flags.items():
        if bool(value) != (mode == sharing):
            raise invalid(f"sharing={sharing!r} contradicts {mode}={value!r}")
    return sharing


@dataclass(frozen=True)
class ConsumerInfo:
    """A consumer's settings and progress."""

    name: str
    stream: str
    description: str
    created: datetime
    filters: tuple[str, ...]
    """Empty: all messages."""
    ack_wait: timedelta
    max_deliver: int | None
    """None: no limit."""
    pending: int
    """Messages that are delivered but unacknowledged."""
    behind: int
    """Undelivered messages of the stream, ignoring the filters. See `backlog`."""
    dead_letters: int
    proto: consumer.Consumer = field(repr=False)
    """The full response from the server."""

    @property
    def backlog(self) -> int | None:
        """Undelivered messages that match the filters. None: a shard's leader is unreachable, or the server is old."""
        shards = self.proto.shards
        return sum(shard.backlog for shard in shards) if all(shard.HasField("backlog") for shard in shards) else None

    @property
    def backlog_is_upper_bound(self) -> bool:
        """The server stopped counting early, so `backlog` includes messages that may not match."""
        return any(shard.backlog_is_upper_bound for shard in self.proto.shards)

    @property
    def skipped(self) -> int:
        """Messages that a limit or a purge deleted before their delivery. Not counted with filters or schedules."""
        return sum(shard.skipped for shard in self.proto.shards)

    @classmethod
    def of(cls, found: consumer.Consumer) -> ConsumerInfo:
        shards = found.shards
        return cls(
            name=found.spec.name,
            stream=found.spec.stream,
            description=found.spec.description,
            created=time_of(found.created_us),
            filters=tuple(found.spec.filters),
            ack_wait=timedelta(microseconds=found.spec.ack_wait_us or ACK_WAIT_US),
            max_deliver=found.spec.max_deliver or None,
            pending=sum(shard.pending for shard in shards),
            behind=sum(max(shard.tail - shard.next - shard.unused, 0) for shard in shards),
            dead_letters=sum(shard.dead_letters for shard in shards),
            proto=found,
        )


@dataclass(frozen=True)
class ServerInfo:
    """A server's version, identity and limits."""

    version: str
    cluster: str
    node: str
    alarms: tuple[str, ...]
    """The active alarms. Empty if the node is healthy."""
    servers: tuple[str, ...]
    """Addresses of the cluster's nodes."""
    limits: Mapping[str, int]
