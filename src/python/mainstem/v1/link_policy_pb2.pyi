from mainstem.v1 import region_pb2 as _region_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Sharing(_message.Message):
    __slots__ = ("names", "users")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    names: bool
    users: bool
    def __init__(self, names: bool = ..., users: bool = ...) -> None: ...

class SetLinkSharingRequest(_message.Message):
    __slots__ = ("cluster", "sharing", "request_id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SHARING_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sharing: Sharing
    request_id: str
    def __init__(self, cluster: _Optional[str] = ..., sharing: _Optional[_Union[Sharing, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class SetLinkSharingResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListLinkPoliciesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListLinkPoliciesResponse(_message.Message):
    __slots__ = ("links",)
    LINKS_FIELD_NUMBER: _ClassVar[int]
    links: _containers.RepeatedCompositeFieldContainer[LinkPolicy]
    def __init__(self, links: _Optional[_Iterable[_Union[LinkPolicy, _Mapping]]] = ...) -> None: ...

class LinkPolicy(_message.Message):
    __slots__ = ("cluster", "sharing")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SHARING_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sharing: Sharing
    def __init__(self, cluster: _Optional[str] = ..., sharing: _Optional[_Union[Sharing, _Mapping]] = ...) -> None: ...

class GetProtectionRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class GetProtectionResponse(_message.Message):
    __slots__ = ("policy", "streams", "problem")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    policy: _region_pb2.RegionPolicy
    streams: _containers.RepeatedCompositeFieldContainer[ProtectedStream]
    problem: str
    def __init__(self, policy: _Optional[_Union[_region_pb2.RegionPolicy, _Mapping]] = ..., streams: _Optional[_Iterable[_Union[ProtectedStream, _Mapping]]] = ..., problem: _Optional[str] = ...) -> None: ...

class ProtectedStream(_message.Message):
    __slots__ = ("namespace", "name", "mirrored", "in_failover")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    MIRRORED_FIELD_NUMBER: _ClassVar[int]
    IN_FAILOVER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    mirrored: bool
    in_failover: bool
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., mirrored: bool = ..., in_failover: bool = ...) -> None: ...

class RecordFailoverRequest(_message.Message):
    __slots__ = ("cluster", "streams", "patterns", "exclusions", "failback")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIONS_FIELD_NUMBER: _ClassVar[int]
    FAILBACK_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    streams: _containers.RepeatedCompositeFieldContainer[QualifiedStreamName]
    patterns: _containers.RepeatedScalarFieldContainer[str]
    exclusions: _containers.RepeatedScalarFieldContainer[str]
    failback: bool
    def __init__(self, cluster: _Optional[str] = ..., streams: _Optional[_Iterable[_Union[QualifiedStreamName, _Mapping]]] = ..., patterns: _Optional[_Iterable[str]] = ..., exclusions: _Optional[_Iterable[str]] = ..., failback: bool = ...) -> None: ...

class QualifiedStreamName(_message.Message):
    __slots__ = ("namespace", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class RecordFailoverResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EndFailoverRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class EndFailoverResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
