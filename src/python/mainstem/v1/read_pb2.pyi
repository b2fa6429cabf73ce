from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ListSubjectsRequest(_message.Message):
    __slots__ = ("namespace", "stream", "filters", "after", "page_size", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    filters: _containers.RepeatedScalarFieldContainer[str]
    after: str
    page_size: int
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., filters: _Optional[_Iterable[str]] = ..., after: _Optional[str] = ..., page_size: _Optional[int] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class ListSubjectsResponse(_message.Message):
    __slots__ = ("subjects", "next")
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    subjects: _containers.RepeatedCompositeFieldContainer[SubjectMessages]
    next: str
    def __init__(self, subjects: _Optional[_Iterable[_Union[SubjectMessages, _Mapping]]] = ..., next: _Optional[str] = ...) -> None: ...

class SubjectMessages(_message.Message):
    __slots__ = ("subject", "shard", "messages", "first", "last")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    subject: str
    shard: int
    messages: int
    first: int
    last: int
    def __init__(self, subject: _Optional[str] = ..., shard: _Optional[int] = ..., messages: _Optional[int] = ..., first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("namespace", "stream", "sequence", "last_by_subject", "first_at_time", "next_by_subject", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_BY_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    FIRST_AT_TIME_FIELD_NUMBER: _ClassVar[int]
    NEXT_BY_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    sequence: GetBySequence
    last_by_subject: GetLastBySubject
    first_at_time: GetFirstAtTime
    next_by_subject: GetNextBySubject
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., sequence: _Optional[_Union[GetBySequence, _Mapping]] = ..., last_by_subject: _Optional[_Union[GetLastBySubject, _Mapping]] = ..., first_at_time: _Optional[_Union[GetFirstAtTime, _Mapping]] = ..., next_by_subject: _Optional[_Union[GetNextBySubject, _Mapping]] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class GetBySequence(_message.Message):
    __slots__ = ("shard", "sequence")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class GetLastBySubject(_message.Message):
    __slots__ = ("subject",)
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    subject: str
    def __init__(self, subject: _Optional[str] = ...) -> None: ...

class GetFirstAtTime(_message.Message):
    __slots__ = ("shard", "time_us")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    shard: int
    time_us: int
    def __init__(self, shard: _Optional[int] = ..., time_us: _Optional[int] = ...) -> None: ...

class GetNextBySubject(_message.Message):
    __slots__ = ("shard", "sequence", "subject")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    subject: str
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ..., subject: _Optional[str] = ...) -> None: ...

class GetManyRequest(_message.Message):
    __slots__ = ("namespace", "stream", "messages", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    messages: _containers.RepeatedCompositeFieldContainer[GetBy]
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., messages: _Optional[_Iterable[_Union[GetBy, _Mapping]]] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class GetBy(_message.Message):
    __slots__ = ("sequence", "last_by_subject", "first_at_time", "next_by_subject")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_BY_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    FIRST_AT_TIME_FIELD_NUMBER: _ClassVar[int]
    NEXT_BY_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    sequence: GetBySequence
    last_by_subject: GetLastBySubject
    first_at_time: GetFirstAtTime
    next_by_subject: GetNextBySubject
    def __init__(self, sequence: _Optional[_Union[GetBySequence, _Mapping]] = ..., last_by_subject: _Optional[_Union[GetLastBySubject, _Mapping]] = ..., first_at_time: _Optional[_Union[GetFirstAtTime, _Mapping]] = ..., next_by_subject: _Optional[_Union[GetNextBySubject, _Mapping]] = ...) -> None: ...

class GetManyResponse(_message.Message):
    __slots__ = ("results", "stream_id", "epoch", "leader", "stale")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[GetResult]
    stream_id: str
    epoch: int
    leader: _types_pb2.ShardLeader
    stale: bool
    def __init__(self, results: _Optional[_Iterable[_Union[GetResult, _Mapping]]] = ..., stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., leader: _Optional[_Union[_types_pb2.ShardLeader, _Mapping]] = ..., stale: bool = ...) -> None: ...

class GetResult(_message.Message):
    __slots__ = ("message", "missing")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    message: _types_pb2.StoredMessage
    missing: GetMissing
    def __init__(self, message: _Optional[_Union[_types_pb2.StoredMessage, _Mapping]] = ..., missing: _Optional[_Union[GetMissing, _Mapping]] = ...) -> None: ...

class GetMissing(_message.Message):
    __slots__ = ("reason", "message", "code")
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    reason: str
    message: str
    code: int
    def __init__(self, reason: _Optional[str] = ..., message: _Optional[str] = ..., code: _Optional[int] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("message", "stream_id", "epoch", "leader", "freshness", "stale")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    message: _types_pb2.StoredMessage
    stream_id: str
    epoch: int
    leader: _types_pb2.ShardLeader
    freshness: _types_pb2.Freshness
    stale: bool
    def __init__(self, message: _Optional[_Union[_types_pb2.StoredMessage, _Mapping]] = ..., stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., leader: _Optional[_Union[_types_pb2.ShardLeader, _Mapping]] = ..., freshness: _Optional[_Union[_types_pb2.Freshness, _Mapping]] = ..., stale: bool = ...) -> None: ...

class StartPosition(_message.Message):
    __slots__ = ("beginning", "new", "sequence", "time_us", "last", "cursor")
    BEGINNING_FIELD_NUMBER: _ClassVar[int]
    NEW_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    beginning: Beginning
    new: New
    sequence: int
    time_us: int
    last: int
    cursor: bytes
    def __init__(self, beginning: _Optional[_Union[Beginning, _Mapping]] = ..., new: _Optional[_Union[New, _Mapping]] = ..., sequence: _Optional[int] = ..., time_us: _Optional[int] = ..., last: _Optional[int] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class Beginning(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class New(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("namespace", "stream", "shards", "start", "filters", "max_messages", "max_bytes", "wait_us", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAIT_US_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    start: StartPosition
    filters: _containers.RepeatedScalarFieldContainer[str]
    max_messages: int
    max_bytes: int
    wait_us: int
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., start: _Optional[_Union[StartPosition, _Mapping]] = ..., filters: _Optional[_Iterable[str]] = ..., max_messages: _Optional[int] = ..., max_bytes: _Optional[int] = ..., wait_us: _Optional[int] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class FetchResponse(_message.Message):
    __slots__ = ("messages", "cursor", "caught_up", "stream_id", "epoch", "freshness", "truncated")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[_types_pb2.StoredMessage]
    cursor: bytes
    caught_up: bool
    stream_id: str
    epoch: int
    freshness: _containers.RepeatedCompositeFieldContainer[_types_pb2.Freshness]
    truncated: _containers.RepeatedCompositeFieldContainer[Truncated]
    def __init__(self, messages: _Optional[_Iterable[_Union[_types_pb2.StoredMessage, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., caught_up: bool = ..., stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., freshness: _Optional[_Iterable[_Union[_types_pb2.Freshness, _Mapping]]] = ..., truncated: _Optional[_Iterable[_Union[Truncated, _Mapping]]] = ...) -> None: ...

class ReadSessionRequest(_message.Message):
    __slots__ = ("open", "credit")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    open: ReadOpen
    credit: ReadCredit
    def __init__(self, open: _Optional[_Union[ReadOpen, _Mapping]] = ..., credit: _Optional[_Union[ReadCredit, _Mapping]] = ...) -> None: ...

class ReadOpen(_message.Message):
    __slots__ = ("namespace", "stream", "shards", "start", "filters", "credit", "stop_at_tail", "consistency", "watch", "keep_open")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    STOP_AT_TAIL_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    KEEP_OPEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    start: StartPosition
    filters: _containers.RepeatedScalarFieldContainer[str]
    credit: ReadCredit
    stop_at_tail: bool
    consistency: _types_pb2.Consistency
    watch: ReadWatch
    keep_open: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., start: _Optional[_Union[StartPosition, _Mapping]] = ..., filters: _Optional[_Iterable[str]] = ..., credit: _Optional[_Union[ReadCredit, _Mapping]] = ..., stop_at_tail: bool = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ..., watch: _Optional[_Union[ReadWatch, _Mapping]] = ..., keep_open: bool = ...) -> None: ...

class ReadWatch(_message.Message):
    __slots__ = ("snapshot_end", "history")
    SNAPSHOT_END_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    snapshot_end: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    history: bool
    def __init__(self, snapshot_end: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ..., history: bool = ...) -> None: ...

class ReadCredit(_message.Message):
    __slots__ = ("messages", "bytes")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    messages: int
    bytes: int
    def __init__(self, messages: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class ReadSessionResponse(_message.Message):
    __slots__ = ("opened", "batch", "caught_up", "heartbeat", "truncated", "go_away", "nodes")
    OPENED_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    GO_AWAY_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    opened: ReadOpened
    batch: ReadBatch
    caught_up: CaughtUp
    heartbeat: Heartbeat
    truncated: Truncated
    go_away: ReadGoAway
    nodes: _types_pb2.ServerNodes
    def __init__(self, opened: _Optional[_Union[ReadOpened, _Mapping]] = ..., batch: _Optional[_Union[ReadBatch, _Mapping]] = ..., caught_up: _Optional[_Union[CaughtUp, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., truncated: _Optional[_Union[Truncated, _Mapping]] = ..., go_away: _Optional[_Union[ReadGoAway, _Mapping]] = ..., nodes: _Optional[_Union[_types_pb2.ServerNodes, _Mapping]] = ...) -> None: ...

class ReadOpened(_message.Message):
    __slots__ = ("stream_id", "epoch", "positions", "cursor", "snapshot_end")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_END_FIELD_NUMBER: _ClassVar[int]
    stream_id: str
    epoch: int
    positions: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    cursor: bytes
    snapshot_end: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    def __init__(self, stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., positions: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., snapshot_end: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ...) -> None: ...

class ShardPosition(_message.Message):
    __slots__ = ("shard", "sequence")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class ReadBatch(_message.Message):
    __slots__ = ("shard", "base_sequence", "append_time_us", "term", "batch", "absent", "sequence_offsets", "skip_below", "messages", "cursor")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    BASE_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_US_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    SKIP_BELOW_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    shard: int
    base_sequence: int
    append_time_us: int
    term: int
    batch: bytes
    absent: _containers.RepeatedScalarFieldContainer[int]
    sequence_offsets: _containers.RepeatedScalarFieldContainer[int]
    skip_below: int
    messages: int
    cursor: bytes
    def __init__(self, shard: _Optional[int] = ..., base_sequence: _Optional[int] = ..., append_time_us: _Optional[int] = ..., term: _Optional[int] = ..., batch: _Optional[bytes] = ..., absent: _Optional[_Iterable[int]] = ..., sequence_offsets: _Optional[_Iterable[int]] = ..., skip_below: _Optional[int] = ..., messages: _Optional[int] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class CaughtUp(_message.Message):
    __slots__ = ("tails", "cursor", "freshness")
    TAILS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    tails: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    cursor: bytes
    freshness: _containers.RepeatedCompositeFieldContainer[_types_pb2.Freshness]
    def __init__(self, tails: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., freshness: _Optional[_Iterable[_Union[_types_pb2.Freshness, _Mapping]]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("tails", "time_us", "freshness")
    TAILS_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    tails: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    time_us: int
    freshness: _containers.RepeatedCompositeFieldContainer[_types_pb2.Freshness]
    def __init__(self, tails: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ..., time_us: _Optional[int] = ..., freshness: _Optional[_Iterable[_Union[_types_pb2.Freshness, _Mapping]]] = ...) -> None: ...

class Truncated(_message.Message):
    __slots__ = ("shard", "to", "cursor")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    shard: int
    to: int
    cursor: bytes
    def __init__(self, shard: _Optional[int] = ..., to: _Optional[int] = ..., cursor: _Optional[bytes] = ..., **kwargs) -> None: ...

class ReadGoAway(_message.Message):
    __slots__ = ("reason", "addresses", "cursor")
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    reason: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    cursor: bytes
    def __init__(self, reason: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ..., cursor: _Optional[bytes] = ...) -> None: ...
