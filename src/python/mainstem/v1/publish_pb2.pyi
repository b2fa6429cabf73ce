from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RetryClass(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RETRY_CLASS_UNSPECIFIED: _ClassVar[RetryClass]
    RETRY_CLASS_DID_NOT_HAPPEN: _ClassVar[RetryClass]
    RETRY_CLASS_MAY_HAVE_HAPPENED: _ClassVar[RetryClass]
    RETRY_CLASS_CANNOT_WORK: _ClassVar[RetryClass]
RETRY_CLASS_UNSPECIFIED: RetryClass
RETRY_CLASS_DID_NOT_HAPPEN: RetryClass
RETRY_CLASS_MAY_HAVE_HAPPENED: RetryClass
RETRY_CLASS_CANNOT_WORK: RetryClass

class Expectation(_message.Message):
    __slots__ = ("last_sequence", "subject", "subjects")
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    last_sequence: int
    subject: SubjectExpectation
    subjects: _containers.RepeatedCompositeFieldContainer[SubjectExpectation]
    def __init__(self, last_sequence: _Optional[int] = ..., subject: _Optional[_Union[SubjectExpectation, _Mapping]] = ..., subjects: _Optional[_Iterable[_Union[SubjectExpectation, _Mapping]]] = ...) -> None: ...

class SubjectExpectation(_message.Message):
    __slots__ = ("subject", "last_sequence")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    subject: str
    last_sequence: int
    def __init__(self, subject: _Optional[str] = ..., last_sequence: _Optional[int] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("namespace", "stream", "messages", "expect", "first_sent_us_ago", "atomic")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    EXPECT_FIELD_NUMBER: _ClassVar[int]
    FIRST_SENT_US_AGO_FIELD_NUMBER: _ClassVar[int]
    ATOMIC_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    messages: _containers.RepeatedCompositeFieldContainer[_types_pb2.Message]
    expect: Expectation
    first_sent_us_ago: int
    atomic: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., messages: _Optional[_Iterable[_Union[_types_pb2.Message, _Mapping]]] = ..., expect: _Optional[_Union[Expectation, _Mapping]] = ..., first_sent_us_ago: _Optional[int] = ..., atomic: bool = ...) -> None: ...

class PublishResponse(_message.Message):
    __slots__ = ("stream_id", "epoch", "acks", "durability", "leader")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    stream_id: str
    epoch: int
    acks: _containers.RepeatedCompositeFieldContainer[MessageAck]
    durability: _types_pb2.Durability
    leader: _types_pb2.ShardLeader
    def __init__(self, stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., acks: _Optional[_Iterable[_Union[MessageAck, _Mapping]]] = ..., durability: _Optional[_Union[_types_pb2.Durability, str]] = ..., leader: _Optional[_Union[_types_pb2.ShardLeader, _Mapping]] = ...) -> None: ...

class MessageAck(_message.Message):
    __slots__ = ("shard", "sequence", "duplicate", "append_time_us", "term", "tail", "total")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_US_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    duplicate: bool
    append_time_us: int
    term: int
    tail: int
    total: int
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ..., duplicate: bool = ..., append_time_us: _Optional[int] = ..., term: _Optional[int] = ..., tail: _Optional[int] = ..., total: _Optional[int] = ...) -> None: ...

class PublishSessionRequest(_message.Message):
    __slots__ = ("open", "batch", "done")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    open: PublishOpen
    batch: PublishBatch
    done: PublishDone
    def __init__(self, open: _Optional[_Union[PublishOpen, _Mapping]] = ..., batch: _Optional[_Union[PublishBatch, _Mapping]] = ..., done: _Optional[_Union[PublishDone, _Mapping]] = ...) -> None: ...

class PublishOpen(_message.Message):
    __slots__ = ("namespace", "stream", "producer_id", "producer_epoch", "some_shards")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SOME_SHARDS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    producer_id: int
    producer_epoch: int
    some_shards: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ..., some_shards: bool = ...) -> None: ...

class PublishDone(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PublishBatch(_message.Message):
    __slots__ = ("shard", "map_epoch", "producer_sequence", "batch", "expect", "divisible")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    MAP_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    EXPECT_FIELD_NUMBER: _ClassVar[int]
    DIVISIBLE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    map_epoch: int
    producer_sequence: int
    batch: bytes
    expect: Expectation
    divisible: bool
    def __init__(self, shard: _Optional[int] = ..., map_epoch: _Optional[int] = ..., producer_sequence: _Optional[int] = ..., batch: _Optional[bytes] = ..., expect: _Optional[_Union[Expectation, _Mapping]] = ..., divisible: bool = ...) -> None: ...

class PublishSessionResponse(_message.Message):
    __slots__ = ("opened", "ack", "error", "go_away", "window", "map", "leaders", "nodes")
    OPENED_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    GO_AWAY_FIELD_NUMBER: _ClassVar[int]
    WINDOW_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    opened: PublishOpened
    ack: BatchAck
    error: BatchError
    go_away: PublishGoAway
    window: PublishWindow
    map: _types_pb2.ShardMap
    leaders: ShardLeaders
    nodes: _types_pb2.ServerNodes
    def __init__(self, opened: _Optional[_Union[PublishOpened, _Mapping]] = ..., ack: _Optional[_Union[BatchAck, _Mapping]] = ..., error: _Optional[_Union[BatchError, _Mapping]] = ..., go_away: _Optional[_Union[PublishGoAway, _Mapping]] = ..., window: _Optional[_Union[PublishWindow, _Mapping]] = ..., map: _Optional[_Union[_types_pb2.ShardMap, _Mapping]] = ..., leaders: _Optional[_Union[ShardLeaders, _Mapping]] = ..., nodes: _Optional[_Union[_types_pb2.ServerNodes, _Mapping]] = ...) -> None: ...

class PublishOpened(_message.Message):
    __slots__ = ("stream_id", "epoch", "spec", "map", "producer_id", "producer_epoch", "window", "batch_bytes_max", "last_producer_sequence", "leaders", "node_id", "unanswered_shards", "copy_id")
    class LastProducerSequenceEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WINDOW_FIELD_NUMBER: _ClassVar[int]
    BATCH_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    LAST_PRODUCER_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    COPY_ID_FIELD_NUMBER: _ClassVar[int]
    stream_id: str
    epoch: int
    spec: _types_pb2.StreamSpec
    map: _types_pb2.ShardMap
    producer_id: int
    producer_epoch: int
    window: PublishWindow
    batch_bytes_max: int
    last_producer_sequence: _containers.ScalarMap[int, int]
    leaders: _containers.RepeatedCompositeFieldContainer[_types_pb2.ShardLeader]
    node_id: int
    unanswered_shards: _containers.RepeatedScalarFieldContainer[int]
    copy_id: str
    def __init__(self, stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., map: _Optional[_Union[_types_pb2.ShardMap, _Mapping]] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ..., window: _Optional[_Union[PublishWindow, _Mapping]] = ..., batch_bytes_max: _Optional[int] = ..., last_producer_sequence: _Optional[_Mapping[int, int]] = ..., leaders: _Optional[_Iterable[_Union[_types_pb2.ShardLeader, _Mapping]]] = ..., node_id: _Optional[int] = ..., unanswered_shards: _Optional[_Iterable[int]] = ..., copy_id: _Optional[str] = ...) -> None: ...

class ShardLeaders(_message.Message):
    __slots__ = ("leaders",)
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    leaders: _containers.RepeatedCompositeFieldContainer[_types_pb2.ShardLeader]
    def __init__(self, leaders: _Optional[_Iterable[_Union[_types_pb2.ShardLeader, _Mapping]]] = ...) -> None: ...

class PublishWindow(_message.Message):
    __slots__ = ("batches", "bytes")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    batches: int
    bytes: int
    def __init__(self, batches: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class BatchAck(_message.Message):
    __slots__ = ("shard", "producer_sequence", "first", "last", "tail", "term", "append_time_us", "duplicates", "duplicate", "durability")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_US_FIELD_NUMBER: _ClassVar[int]
    DUPLICATES_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    shard: int
    producer_sequence: int
    first: int
    last: int
    tail: int
    term: int
    append_time_us: int
    duplicates: _containers.RepeatedScalarFieldContainer[int]
    duplicate: bool
    durability: _types_pb2.Durability
    def __init__(self, shard: _Optional[int] = ..., producer_sequence: _Optional[int] = ..., first: _Optional[int] = ..., last: _Optional[int] = ..., tail: _Optional[int] = ..., term: _Optional[int] = ..., append_time_us: _Optional[int] = ..., duplicates: _Optional[_Iterable[int]] = ..., duplicate: bool = ..., durability: _Optional[_Union[_types_pb2.Durability, str]] = ...) -> None: ...

class BatchError(_message.Message):
    __slots__ = ("shard", "producer_sequence", "code", "reason", "message", "retry", "actual_sequence", "leader", "records", "cluster")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    producer_sequence: int
    code: int
    reason: str
    message: str
    retry: RetryClass
    actual_sequence: int
    leader: str
    records: _containers.RepeatedScalarFieldContainer[int]
    cluster: str
    def __init__(self, shard: _Optional[int] = ..., producer_sequence: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ..., message: _Optional[str] = ..., retry: _Optional[_Union[RetryClass, str]] = ..., actual_sequence: _Optional[int] = ..., leader: _Optional[str] = ..., records: _Optional[_Iterable[int]] = ..., cluster: _Optional[str] = ...) -> None: ...

class PublishGoAway(_message.Message):
    __slots__ = ("reason", "addresses")
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    reason: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, reason: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ...) -> None: ...
