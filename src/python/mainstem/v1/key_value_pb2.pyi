from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WatchStart(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WATCH_START_UNSPECIFIED: _ClassVar[WatchStart]
    WATCH_START_HISTORY: _ClassVar[WatchStart]
    WATCH_START_NEW: _ClassVar[WatchStart]
WATCH_START_UNSPECIFIED: WatchStart
WATCH_START_HISTORY: WatchStart
WATCH_START_NEW: WatchStart

class KeyEntry(_message.Message):
    __slots__ = ("key", "value", "revision", "time_us", "deleted")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    revision: int
    time_us: int
    deleted: bool
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., time_us: _Optional[int] = ..., deleted: bool = ...) -> None: ...

class CreateBucketRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "history", "replicas", "shards", "max_age_us", "marker_ttl_us", "max_value_bytes", "durability", "ensure")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_US_FIELD_NUMBER: _ClassVar[int]
    MARKER_TTL_US_FIELD_NUMBER: _ClassVar[int]
    MAX_VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    ENSURE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    history: int
    replicas: int
    shards: int
    max_age_us: int
    marker_ttl_us: int
    max_value_bytes: int
    durability: _types_pb2.Durability
    ensure: bool
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., history: _Optional[int] = ..., replicas: _Optional[int] = ..., shards: _Optional[int] = ..., max_age_us: _Optional[int] = ..., marker_ttl_us: _Optional[int] = ..., max_value_bytes: _Optional[int] = ..., durability: _Optional[_Union[_types_pb2.Durability, str]] = ..., ensure: bool = ...) -> None: ...

class CreateBucketResponse(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: bool = ...) -> None: ...

class GetKeyRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class GetKeyResponse(_message.Message):
    __slots__ = ("entry", "stale")
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    entry: KeyEntry
    stale: bool
    def __init__(self, entry: _Optional[_Union[KeyEntry, _Mapping]] = ..., stale: bool = ...) -> None: ...

class PutKeyRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "value", "if_revision", "if_exists", "ttl_us", "request_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    TTL_US_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    value: bytes
    if_revision: int
    if_exists: bool
    ttl_us: int
    request_id: str
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., value: _Optional[bytes] = ..., if_revision: _Optional[int] = ..., if_exists: bool = ..., ttl_us: _Optional[int] = ..., request_id: _Optional[str] = ...) -> None: ...

class PutKeyResponse(_message.Message):
    __slots__ = ("revision", "durability")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    revision: int
    durability: _types_pb2.Durability
    def __init__(self, revision: _Optional[int] = ..., durability: _Optional[_Union[_types_pb2.Durability, str]] = ...) -> None: ...

class DeleteKeyRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "if_revision", "if_exists", "request_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    if_revision: int
    if_exists: bool
    request_id: str
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., if_revision: _Optional[int] = ..., if_exists: bool = ..., request_id: _Optional[str] = ...) -> None: ...

class DeleteKeyResponse(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "filter", "after", "page_size", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    filter: str
    after: str
    page_size: int
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., filter: _Optional[str] = ..., after: _Optional[str] = ..., page_size: _Optional[int] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "next")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[str]
    next: str
    def __init__(self, keys: _Optional[_Iterable[str]] = ..., next: _Optional[str] = ...) -> None: ...

class WatchKeysRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "filter", "start", "cursor", "consistency")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    filter: str
    start: WatchStart
    cursor: bytes
    consistency: _types_pb2.Consistency
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., filter: _Optional[str] = ..., start: _Optional[_Union[WatchStart, str]] = ..., cursor: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ...) -> None: ...

class WatchKeysResponse(_message.Message):
    __slots__ = ("entries", "cursor", "caught_up")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[KeyEntry]
    cursor: bytes
    caught_up: bool
    def __init__(self, entries: _Optional[_Iterable[_Union[KeyEntry, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., caught_up: bool = ...) -> None: ...

class AcquireLockRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "lease_us", "wait_us", "request_id", "waited_us")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_US_FIELD_NUMBER: _ClassVar[int]
    WAIT_US_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WAITED_US_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    lease_us: int
    wait_us: int
    request_id: str
    waited_us: int
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., lease_us: _Optional[int] = ..., wait_us: _Optional[int] = ..., request_id: _Optional[str] = ..., waited_us: _Optional[int] = ...) -> None: ...

class AcquireLockResponse(_message.Message):
    __slots__ = ("lock_id", "fencing_token", "lease_us", "waited_us")
    LOCK_ID_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_US_FIELD_NUMBER: _ClassVar[int]
    WAITED_US_FIELD_NUMBER: _ClassVar[int]
    lock_id: str
    fencing_token: int
    lease_us: int
    waited_us: int
    def __init__(self, lock_id: _Optional[str] = ..., fencing_token: _Optional[int] = ..., lease_us: _Optional[int] = ..., waited_us: _Optional[int] = ...) -> None: ...

class RenewLockRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "lock_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LOCK_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    lock_id: str
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., lock_id: _Optional[str] = ...) -> None: ...

class RenewLockResponse(_message.Message):
    __slots__ = ("lease_us",)
    LEASE_US_FIELD_NUMBER: _ClassVar[int]
    lease_us: int
    def __init__(self, lease_us: _Optional[int] = ...) -> None: ...

class ReleaseLockRequest(_message.Message):
    __slots__ = ("namespace", "bucket", "key", "lock_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LOCK_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    bucket: str
    key: str
    lock_id: str
    def __init__(self, namespace: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., lock_id: _Optional[str] = ...) -> None: ...

class ReleaseLockResponse(_message.Message):
    __slots__ = ("released",)
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    released: bool
    def __init__(self, released: bool = ...) -> None: ...
