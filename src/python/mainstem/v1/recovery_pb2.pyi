from mainstem.v1 import access_pb2 as _access_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ShardRecoveryState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SHARD_RECOVERY_STATE_UNSPECIFIED: _ClassVar[ShardRecoveryState]
    SHARD_RECOVERY_STATE_PLANNED: _ClassVar[ShardRecoveryState]
    SHARD_RECOVERY_STATE_RECOVERING: _ClassVar[ShardRecoveryState]
    SHARD_RECOVERY_STATE_RECOVERED: _ClassVar[ShardRecoveryState]
    SHARD_RECOVERY_STATE_NO_REPLICA: _ClassVar[ShardRecoveryState]
SHARD_RECOVERY_STATE_UNSPECIFIED: ShardRecoveryState
SHARD_RECOVERY_STATE_PLANNED: ShardRecoveryState
SHARD_RECOVERY_STATE_RECOVERING: ShardRecoveryState
SHARD_RECOVERY_STATE_RECOVERED: ShardRecoveryState
SHARD_RECOVERY_STATE_NO_REPLICA: ShardRecoveryState

class RecoverRequest(_message.Message):
    __slots__ = ("lost_nodes", "accept_loss")
    LOST_NODES_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    lost_nodes: _containers.RepeatedScalarFieldContainer[str]
    accept_loss: bool
    def __init__(self, lost_nodes: _Optional[_Iterable[str]] = ..., accept_loss: bool = ...) -> None: ...

class RecoverResponse(_message.Message):
    __slots__ = ("lost_nodes", "catalog", "shards", "access_mode", "is_done", "unchecked_copies")
    class LostNodesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    LOST_NODES_FIELD_NUMBER: _ClassVar[int]
    CATALOG_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_MODE_FIELD_NUMBER: _ClassVar[int]
    IS_DONE_FIELD_NUMBER: _ClassVar[int]
    UNCHECKED_COPIES_FIELD_NUMBER: _ClassVar[int]
    lost_nodes: _containers.ScalarMap[int, str]
    catalog: CatalogRecovery
    shards: _containers.RepeatedCompositeFieldContainer[ShardRecovery]
    access_mode: _access_pb2.AccessMode
    is_done: bool
    unchecked_copies: _containers.RepeatedCompositeFieldContainer[UncheckedCopy]
    def __init__(self, lost_nodes: _Optional[_Mapping[int, str]] = ..., catalog: _Optional[_Union[CatalogRecovery, _Mapping]] = ..., shards: _Optional[_Iterable[_Union[ShardRecovery, _Mapping]]] = ..., access_mode: _Optional[_Union[_access_pb2.AccessMode, str]] = ..., is_done: bool = ..., unchecked_copies: _Optional[_Iterable[_Union[UncheckedCopy, _Mapping]]] = ...) -> None: ...

class CatalogRecovery(_message.Message):
    __slots__ = ("node", "contact_us")
    NODE_FIELD_NUMBER: _ClassVar[int]
    CONTACT_US_FIELD_NUMBER: _ClassVar[int]
    node: str
    contact_us: int
    def __init__(self, node: _Optional[str] = ..., contact_us: _Optional[int] = ...) -> None: ...

class ShardRecovery(_message.Message):
    __slots__ = ("namespace", "stream", "index", "shard_id", "state", "node", "last_sequence", "last_time_us", "next_sequence", "standby", "better_copies")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    NEXT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    BETTER_COPIES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    index: int
    shard_id: int
    state: ShardRecoveryState
    node: str
    last_sequence: int
    last_time_us: int
    next_sequence: int
    standby: str
    better_copies: _containers.RepeatedCompositeFieldContainer[BetterCopy]
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., index: _Optional[int] = ..., shard_id: _Optional[int] = ..., state: _Optional[_Union[ShardRecoveryState, str]] = ..., node: _Optional[str] = ..., last_sequence: _Optional[int] = ..., last_time_us: _Optional[int] = ..., next_sequence: _Optional[int] = ..., standby: _Optional[str] = ..., better_copies: _Optional[_Iterable[_Union[BetterCopy, _Mapping]]] = ...) -> None: ...

class BetterCopy(_message.Message):
    __slots__ = ("cluster", "last_sequence")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    last_sequence: int
    def __init__(self, cluster: _Optional[str] = ..., last_sequence: _Optional[int] = ...) -> None: ...

class UncheckedCopy(_message.Message):
    __slots__ = ("cluster", "problem")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    problem: str
    def __init__(self, cluster: _Optional[str] = ..., problem: _Optional[str] = ...) -> None: ...
