from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TierJobKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TIER_JOB_KIND_UNSPECIFIED: _ClassVar[TierJobKind]
    TIER_JOB_KIND_ERASE: _ClassVar[TierJobKind]
    TIER_JOB_KIND_RECALL: _ClassVar[TierJobKind]
TIER_JOB_KIND_UNSPECIFIED: TierJobKind
TIER_JOB_KIND_ERASE: TierJobKind
TIER_JOB_KIND_RECALL: TierJobKind

class StoredShardId(_message.Message):
    __slots__ = ("location", "cluster_id", "shard_id")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    location: str
    cluster_id: str
    shard_id: int
    def __init__(self, location: _Optional[str] = ..., cluster_id: _Optional[str] = ..., shard_id: _Optional[int] = ...) -> None: ...

class StoredShard(_message.Message):
    __slots__ = ("id", "cluster_name", "stream_id", "spec", "index", "described_us", "stored_bytes", "end", "first_time_us", "deletions_known_us", "known_tail", "is_listed", "is_shared", "first_shard_id", "original")
    ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    DESCRIBED_US_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    DELETIONS_KNOWN_US_FIELD_NUMBER: _ClassVar[int]
    KNOWN_TAIL_FIELD_NUMBER: _ClassVar[int]
    IS_LISTED_FIELD_NUMBER: _ClassVar[int]
    IS_SHARED_FIELD_NUMBER: _ClassVar[int]
    FIRST_SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    id: StoredShardId
    cluster_name: str
    stream_id: str
    spec: _types_pb2.StreamSpec
    index: int
    described_us: int
    stored_bytes: int
    end: int
    first_time_us: int
    deletions_known_us: int
    known_tail: int
    is_listed: bool
    is_shared: bool
    first_shard_id: int
    original: _types_pb2.Stream
    def __init__(self, id: _Optional[_Union[StoredShardId, _Mapping]] = ..., cluster_name: _Optional[str] = ..., stream_id: _Optional[str] = ..., spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., index: _Optional[int] = ..., described_us: _Optional[int] = ..., stored_bytes: _Optional[int] = ..., end: _Optional[int] = ..., first_time_us: _Optional[int] = ..., deletions_known_us: _Optional[int] = ..., known_tail: _Optional[int] = ..., is_listed: bool = ..., is_shared: bool = ..., first_shard_id: _Optional[int] = ..., original: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class ListStoredShardsRequest(_message.Message):
    __slots__ = ("after",)
    AFTER_FIELD_NUMBER: _ClassVar[int]
    after: StoredShardId
    def __init__(self, after: _Optional[_Union[StoredShardId, _Mapping]] = ...) -> None: ...

class ListStoredShardsResponse(_message.Message):
    __slots__ = ("shards",)
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[StoredShard]
    def __init__(self, shards: _Optional[_Iterable[_Union[StoredShard, _Mapping]]] = ...) -> None: ...

class RestoreStoredShardRequest(_message.Message):
    __slots__ = ("source", "namespace", "name", "stream_id", "shard", "after", "accept_loss")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    source: StoredShardId
    namespace: str
    name: str
    stream_id: str
    shard: int
    after: str
    accept_loss: bool
    def __init__(self, source: _Optional[_Union[StoredShardId, _Mapping]] = ..., namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., shard: _Optional[int] = ..., after: _Optional[str] = ..., accept_loss: bool = ...) -> None: ...

class RestoreStoredShardResponse(_message.Message):
    __slots__ = ("done", "after", "tail", "bytes", "skipped")
    DONE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    done: bool
    after: str
    tail: int
    bytes: int
    skipped: _containers.RepeatedCompositeFieldContainer[SkippedSequences]
    def __init__(self, done: bool = ..., after: _Optional[str] = ..., tail: _Optional[int] = ..., bytes: _Optional[int] = ..., skipped: _Optional[_Iterable[_Union[SkippedSequences, _Mapping]]] = ...) -> None: ...

class SkippedSequences(_message.Message):
    __slots__ = ("first", "last")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class DeleteStoredShardRequest(_message.Message):
    __slots__ = ("shard", "force")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    shard: StoredShardId
    force: bool
    def __init__(self, shard: _Optional[_Union[StoredShardId, _Mapping]] = ..., force: bool = ...) -> None: ...

class DeleteStoredShardResponse(_message.Message):
    __slots__ = ("done",)
    DONE_FIELD_NUMBER: _ClassVar[int]
    done: bool
    def __init__(self, done: bool = ...) -> None: ...

class RunTierJobRequest(_message.Message):
    __slots__ = ("kind", "shard_id", "job_id", "stream_id")
    KIND_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    kind: TierJobKind
    shard_id: int
    job_id: int
    stream_id: str
    def __init__(self, kind: _Optional[_Union[TierJobKind, str]] = ..., shard_id: _Optional[int] = ..., job_id: _Optional[int] = ..., stream_id: _Optional[str] = ...) -> None: ...

class RunTierJobResponse(_message.Message):
    __slots__ = ("done",)
    DONE_FIELD_NUMBER: _ClassVar[int]
    done: bool
    def __init__(self, done: bool = ...) -> None: ...

class MoveTierRequest(_message.Message):
    __slots__ = ("location", "shard_id", "sequence", "accept_loss", "move_id")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    MOVE_ID_FIELD_NUMBER: _ClassVar[int]
    location: str
    shard_id: int
    sequence: int
    accept_loss: bool
    move_id: int
    def __init__(self, location: _Optional[str] = ..., shard_id: _Optional[int] = ..., sequence: _Optional[int] = ..., accept_loss: bool = ..., move_id: _Optional[int] = ...) -> None: ...

class MoveTierResponse(_message.Message):
    __slots__ = ("next", "bytes", "skipped")
    NEXT_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    next: MoveTierRequest
    bytes: int
    skipped: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, next: _Optional[_Union[MoveTierRequest, _Mapping]] = ..., bytes: _Optional[int] = ..., skipped: _Optional[_Iterable[str]] = ...) -> None: ...

class UnsetTierRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UnsetTierResponse(_message.Message):
    __slots__ = ("folder",)
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    folder: str
    def __init__(self, folder: _Optional[str] = ...) -> None: ...
