from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class QuarantineCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    QUARANTINE_CAUSE_UNSPECIFIED: _ClassVar[QuarantineCause]
    QUARANTINE_CAUSE_UNKNOWN_STREAM: _ClassVar[QuarantineCause]
    QUARANTINE_CAUSE_UNKNOWN_GROUP: _ClassVar[QuarantineCause]
    QUARANTINE_CAUSE_UNKNOWN_REPLICA: _ClassVar[QuarantineCause]
QUARANTINE_CAUSE_UNSPECIFIED: QuarantineCause
QUARANTINE_CAUSE_UNKNOWN_STREAM: QuarantineCause
QUARANTINE_CAUSE_UNKNOWN_GROUP: QuarantineCause
QUARANTINE_CAUSE_UNKNOWN_REPLICA: QuarantineCause

class QuarantinedShard(_message.Message):
    __slots__ = ("shard_id", "group_id", "node_id", "node_name", "cause", "stream_id", "index", "namespace", "stream_name", "messages", "bytes", "floor", "tail", "last_time_us", "unapplied_entries", "dropped")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_NAME_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    UNAPPLIED_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    group_id: int
    node_id: int
    node_name: str
    cause: QuarantineCause
    stream_id: str
    index: int
    namespace: str
    stream_name: str
    messages: int
    bytes: int
    floor: int
    tail: int
    last_time_us: int
    unapplied_entries: int
    dropped: bool
    def __init__(self, shard_id: _Optional[int] = ..., group_id: _Optional[int] = ..., node_id: _Optional[int] = ..., node_name: _Optional[str] = ..., cause: _Optional[_Union[QuarantineCause, str]] = ..., stream_id: _Optional[str] = ..., index: _Optional[int] = ..., namespace: _Optional[str] = ..., stream_name: _Optional[str] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., floor: _Optional[int] = ..., tail: _Optional[int] = ..., last_time_us: _Optional[int] = ..., unapplied_entries: _Optional[int] = ..., dropped: bool = ...) -> None: ...

class ListQuarantinedRequest(_message.Message):
    __slots__ = ("shard_id",)
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    def __init__(self, shard_id: _Optional[int] = ...) -> None: ...

class ListQuarantinedResponse(_message.Message):
    __slots__ = ("shards", "unresponsive_nodes", "omitted")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNRESPONSIVE_NODES_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[QuarantinedShard]
    unresponsive_nodes: _containers.RepeatedScalarFieldContainer[str]
    omitted: int
    def __init__(self, shards: _Optional[_Iterable[_Union[QuarantinedShard, _Mapping]]] = ..., unresponsive_nodes: _Optional[_Iterable[str]] = ..., omitted: _Optional[int] = ...) -> None: ...

class ReadQuarantinedRequest(_message.Message):
    __slots__ = ("shard_id", "node_id", "from_sequence")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    node_id: int
    from_sequence: int
    def __init__(self, shard_id: _Optional[int] = ..., node_id: _Optional[int] = ..., from_sequence: _Optional[int] = ...) -> None: ...

class ReadQuarantinedResponse(_message.Message):
    __slots__ = ("messages", "next_sequence")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[_types_pb2.StoredMessage]
    next_sequence: int
    def __init__(self, messages: _Optional[_Iterable[_Union[_types_pb2.StoredMessage, _Mapping]]] = ..., next_sequence: _Optional[int] = ...) -> None: ...

class DropQuarantinedRequest(_message.Message):
    __slots__ = ("shard_id", "group_id")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    group_id: int
    def __init__(self, shard_id: _Optional[int] = ..., group_id: _Optional[int] = ...) -> None: ...

class DropQuarantinedResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
