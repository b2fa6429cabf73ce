from google.protobuf import field_mask_pb2 as _field_mask_pb2
from mainstem.v1 import access_pb2 as _access_pb2
from mainstem.v1 import consumer_pb2 as _consumer_pb2
from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateStreamRequest(_message.Message):
    __slots__ = ("spec", "request_id")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    spec: _types_pb2.StreamSpec
    request_id: str
    def __init__(self, spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class CreateStreamResponse(_message.Message):
    __slots__ = ("stream", "existed")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    existed: bool
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ..., existed: bool = ...) -> None: ...

class GetStreamRequest(_message.Message):
    __slots__ = ("namespace", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class GetStreamResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class ListStreamsRequest(_message.Message):
    __slots__ = ("namespace", "page_size", "page_token", "name_prefix", "include_removed", "subject")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    NAME_PREFIX_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_REMOVED_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    page_size: int
    page_token: str
    name_prefix: str
    include_removed: bool
    subject: str
    def __init__(self, namespace: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., name_prefix: _Optional[str] = ..., include_removed: bool = ..., subject: _Optional[str] = ...) -> None: ...

class ListStreamsResponse(_message.Message):
    __slots__ = ("streams", "next_page_token")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedCompositeFieldContainer[_types_pb2.Stream]
    next_page_token: str
    def __init__(self, streams: _Optional[_Iterable[_Union[_types_pb2.Stream, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UpdateStreamRequest(_message.Message):
    __slots__ = ("spec", "update_mask", "expected_revision", "request_id", "stream_id")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    spec: _types_pb2.StreamSpec
    update_mask: _field_mask_pb2.FieldMask
    expected_revision: int
    request_id: str
    stream_id: str
    def __init__(self, spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ..., expected_revision: _Optional[int] = ..., request_id: _Optional[str] = ..., stream_id: _Optional[str] = ...) -> None: ...

class UpdateStreamResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class DeleteStreamRequest(_message.Message):
    __slots__ = ("namespace", "name", "grace_us", "expected_revision", "request_id", "stream_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRACE_US_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    grace_us: int
    expected_revision: int
    request_id: str
    stream_id: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., grace_us: _Optional[int] = ..., expected_revision: _Optional[int] = ..., request_id: _Optional[str] = ..., stream_id: _Optional[str] = ...) -> None: ...

class DeleteStreamResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class UndeleteStreamRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "request_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    request_id: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class UndeleteStreamResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class PurgeStreamRequest(_message.Message):
    __slots__ = ("namespace", "name", "shards", "before_sequence", "keep", "only_sequence", "filter", "request_id", "stream_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    ONLY_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    before_sequence: int
    keep: int
    only_sequence: int
    filter: str
    request_id: str
    stream_id: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., before_sequence: _Optional[int] = ..., keep: _Optional[int] = ..., only_sequence: _Optional[int] = ..., filter: _Optional[str] = ..., request_id: _Optional[str] = ..., stream_id: _Optional[str] = ...) -> None: ...

class PurgeStreamResponse(_message.Message):
    __slots__ = ("purged_messages",)
    PURGED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    purged_messages: int
    def __init__(self, purged_messages: _Optional[int] = ...) -> None: ...

class GetServerInfoRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetServerInfoResponse(_message.Message):
    __slots__ = ("version", "cluster", "cluster_id", "node_id", "node_name", "incarnation", "started_us", "time_us", "features", "limits", "alarms", "nodes", "cluster_version", "catalog_problem")
    class LimitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    CATALOG_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    version: str
    cluster: str
    cluster_id: str
    node_id: int
    node_name: str
    incarnation: int
    started_us: int
    time_us: int
    features: _containers.RepeatedScalarFieldContainer[str]
    limits: _containers.ScalarMap[str, int]
    alarms: _containers.RepeatedScalarFieldContainer[str]
    nodes: _containers.RepeatedCompositeFieldContainer[_types_pb2.ServerNode]
    cluster_version: int
    catalog_problem: str
    def __init__(self, version: _Optional[str] = ..., cluster: _Optional[str] = ..., cluster_id: _Optional[str] = ..., node_id: _Optional[int] = ..., node_name: _Optional[str] = ..., incarnation: _Optional[int] = ..., started_us: _Optional[int] = ..., time_us: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., limits: _Optional[_Mapping[str, int]] = ..., alarms: _Optional[_Iterable[str]] = ..., nodes: _Optional[_Iterable[_Union[_types_pb2.ServerNode, _Mapping]]] = ..., cluster_version: _Optional[int] = ..., catalog_problem: _Optional[str] = ...) -> None: ...

class Specs(_message.Message):
    __slots__ = ("stream", "consumer", "grants")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.StreamSpec
    consumer: _consumer_pb2.ConsumerSpec
    grants: _containers.RepeatedCompositeFieldContainer[_access_pb2.Grant]
    def __init__(self, stream: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., consumer: _Optional[_Union[_consumer_pb2.ConsumerSpec, _Mapping]] = ..., grants: _Optional[_Iterable[_Union[_access_pb2.Grant, _Mapping]]] = ...) -> None: ...
