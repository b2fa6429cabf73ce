from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class VerifyDataRequest(_message.Message):
    __slots__ = ("start",)
    START_FIELD_NUMBER: _ClassVar[int]
    start: bool
    def __init__(self, start: bool = ...) -> None: ...

class VerifyDataResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeVerification]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeVerification, _Mapping]]] = ...) -> None: ...

class NodeVerification(_message.Message):
    __slots__ = ("node_name", "error", "started", "running", "verified_bytes", "percent", "repaired_batches", "damaged_batches", "damaged")
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    STARTED_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    PERCENT_FIELD_NUMBER: _ClassVar[int]
    REPAIRED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    node_name: str
    error: str
    started: bool
    running: bool
    verified_bytes: int
    percent: int
    repaired_batches: int
    damaged_batches: int
    damaged: _containers.RepeatedCompositeFieldContainer[DamagedBatch]
    def __init__(self, node_name: _Optional[str] = ..., error: _Optional[str] = ..., started: bool = ..., running: bool = ..., verified_bytes: _Optional[int] = ..., percent: _Optional[int] = ..., repaired_batches: _Optional[int] = ..., damaged_batches: _Optional[int] = ..., damaged: _Optional[_Iterable[_Union[DamagedBatch, _Mapping]]] = ...) -> None: ...

class DamagedBatch(_message.Message):
    __slots__ = ("shard_id", "namespace", "stream", "shard", "first_sequence", "last_sequence", "lost", "object", "object_state")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    OBJECT_FIELD_NUMBER: _ClassVar[int]
    OBJECT_STATE_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    namespace: str
    stream: str
    shard: int
    first_sequence: int
    last_sequence: int
    lost: bool
    object: str
    object_state: str
    def __init__(self, shard_id: _Optional[int] = ..., namespace: _Optional[str] = ..., stream: _Optional[str] = ..., shard: _Optional[int] = ..., first_sequence: _Optional[int] = ..., last_sequence: _Optional[int] = ..., lost: bool = ..., object: _Optional[str] = ..., object_state: _Optional[str] = ...) -> None: ...

class AcceptLossRequest(_message.Message):
    __slots__ = ("shard_id", "first_sequence", "object")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    OBJECT_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_sequence: int
    object: str
    def __init__(self, shard_id: _Optional[int] = ..., first_sequence: _Optional[int] = ..., object: _Optional[str] = ...) -> None: ...

class AcceptLossResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class VerifyTierRequest(_message.Message):
    __slots__ = ("shard_id", "sequence", "lists_problems")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LISTS_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    sequence: int
    lists_problems: bool
    def __init__(self, shard_id: _Optional[int] = ..., sequence: _Optional[int] = ..., lists_problems: bool = ...) -> None: ...

class VerifyTierResponse(_message.Message):
    __slots__ = ("next", "verified_bytes", "percent", "damaged", "problems")
    NEXT_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    PERCENT_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    next: VerifyTierRequest
    verified_bytes: int
    percent: int
    damaged: _containers.RepeatedCompositeFieldContainer[DamagedBatch]
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, next: _Optional[_Union[VerifyTierRequest, _Mapping]] = ..., verified_bytes: _Optional[int] = ..., percent: _Optional[int] = ..., damaged: _Optional[_Iterable[_Union[DamagedBatch, _Mapping]]] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...
