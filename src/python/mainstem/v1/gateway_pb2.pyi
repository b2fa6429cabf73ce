from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RemoteRight(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REMOTE_RIGHT_UNSPECIFIED: _ClassVar[RemoteRight]
    REMOTE_RIGHT_READ: _ClassVar[RemoteRight]
    REMOTE_RIGHT_PUBLISH: _ClassVar[RemoteRight]
    REMOTE_RIGHT_ADMIN: _ClassVar[RemoteRight]
    REMOTE_RIGHT_MIRROR: _ClassVar[RemoteRight]
    REMOTE_RIGHT_TAKE_OVER: _ClassVar[RemoteRight]
    REMOTE_RIGHT_MESSAGES: _ClassVar[RemoteRight]

class LinkState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINK_STATE_UNSPECIFIED: _ClassVar[LinkState]
    LINK_STATE_UP: _ClassVar[LinkState]
    LINK_STATE_DOWN: _ClassVar[LinkState]
    LINK_STATE_REFUSED: _ClassVar[LinkState]
    LINK_STATE_PAUSED: _ClassVar[LinkState]
    LINK_STATE_NOT_CALLED: _ClassVar[LinkState]

class MirrorRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MIRROR_ROLE_UNSPECIFIED: _ClassVar[MirrorRole]
    MIRROR_ROLE_WRITER: _ClassVar[MirrorRole]
    MIRROR_ROLE_MIRROR: _ClassVar[MirrorRole]
    MIRROR_ROLE_FENCED: _ClassVar[MirrorRole]
    MIRROR_ROLE_HANDING_OVER: _ClassVar[MirrorRole]
    MIRROR_ROLE_ASIDE: _ClassVar[MirrorRole]

class CopyCompleteness(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COPY_COMPLETENESS_UNSPECIFIED: _ClassVar[CopyCompleteness]
    COPY_COMPLETENESS_COMPLETE: _ClassVar[CopyCompleteness]
    COPY_COMPLETENESS_UNCHECKED: _ClassVar[CopyCompleteness]
    COPY_COMPLETENESS_NEVER_COMPLETE: _ClassVar[CopyCompleteness]
    COPY_COMPLETENESS_MISSING_MESSAGES: _ClassVar[CopyCompleteness]
REMOTE_RIGHT_UNSPECIFIED: RemoteRight
REMOTE_RIGHT_READ: RemoteRight
REMOTE_RIGHT_PUBLISH: RemoteRight
REMOTE_RIGHT_ADMIN: RemoteRight
REMOTE_RIGHT_MIRROR: RemoteRight
REMOTE_RIGHT_TAKE_OVER: RemoteRight
REMOTE_RIGHT_MESSAGES: RemoteRight
LINK_STATE_UNSPECIFIED: LinkState
LINK_STATE_UP: LinkState
LINK_STATE_DOWN: LinkState
LINK_STATE_REFUSED: LinkState
LINK_STATE_PAUSED: LinkState
LINK_STATE_NOT_CALLED: LinkState
MIRROR_ROLE_UNSPECIFIED: MirrorRole
MIRROR_ROLE_WRITER: MirrorRole
MIRROR_ROLE_MIRROR: MirrorRole
MIRROR_ROLE_FENCED: MirrorRole
MIRROR_ROLE_HANDING_OVER: MirrorRole
MIRROR_ROLE_ASIDE: MirrorRole
COPY_COMPLETENESS_UNSPECIFIED: CopyCompleteness
COPY_COMPLETENESS_COMPLETE: CopyCompleteness
COPY_COMPLETENESS_UNCHECKED: CopyCompleteness
COPY_COMPLETENESS_NEVER_COMPLETE: CopyCompleteness
COPY_COMPLETENESS_MISSING_MESSAGES: CopyCompleteness

class Remote(_message.Message):
    __slots__ = ("name", "addresses", "rights", "paused", "cluster_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    RIGHTS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    rights: _containers.RepeatedScalarFieldContainer[RemoteRight]
    paused: bool
    cluster_id: str
    def __init__(self, name: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ..., rights: _Optional[_Iterable[_Union[RemoteRight, str]]] = ..., paused: bool = ..., cluster_id: _Optional[str] = ...) -> None: ...

class SetRemoteRequest(_message.Message):
    __slots__ = ("remote", "renew", "request_id")
    REMOTE_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    remote: Remote
    renew: bool
    request_id: str
    def __init__(self, remote: _Optional[_Union[Remote, _Mapping]] = ..., renew: bool = ..., request_id: _Optional[str] = ...) -> None: ...

class SetRemoteResponse(_message.Message):
    __slots__ = ("remote",)
    REMOTE_FIELD_NUMBER: _ClassVar[int]
    remote: Remote
    def __init__(self, remote: _Optional[_Union[Remote, _Mapping]] = ...) -> None: ...

class RemoveRemoteRequest(_message.Message):
    __slots__ = ("name", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: str
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class RemoveRemoteResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRemotesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRemotesResponse(_message.Message):
    __slots__ = ("cluster", "cluster_id", "remotes", "refused", "silent_nodes")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REMOTES_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    cluster_id: str
    remotes: _containers.RepeatedCompositeFieldContainer[RemoteStatus]
    refused: _containers.RepeatedCompositeFieldContainer[RefusedCaller]
    silent_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[str] = ..., cluster_id: _Optional[str] = ..., remotes: _Optional[_Iterable[_Union[RemoteStatus, _Mapping]]] = ..., refused: _Optional[_Iterable[_Union[RefusedCaller, _Mapping]]] = ..., silent_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class RemoteStatus(_message.Message):
    __slots__ = ("remote", "links")
    REMOTE_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    remote: Remote
    links: _containers.RepeatedCompositeFieldContainer[GatewayLink]
    def __init__(self, remote: _Optional[_Union[Remote, _Mapping]] = ..., links: _Optional[_Iterable[_Union[GatewayLink, _Mapping]]] = ...) -> None: ...

class GatewayLink(_message.Message):
    __slots__ = ("node", "state", "reason", "address", "round_trip_us", "since_us", "connects", "calls", "open_calls", "remote_nodes")
    NODE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_US_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    CONNECTS_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    OPEN_CALLS_FIELD_NUMBER: _ClassVar[int]
    REMOTE_NODES_FIELD_NUMBER: _ClassVar[int]
    node: str
    state: LinkState
    reason: str
    address: str
    round_trip_us: int
    since_us: int
    connects: int
    calls: int
    open_calls: int
    remote_nodes: int
    def __init__(self, node: _Optional[str] = ..., state: _Optional[_Union[LinkState, str]] = ..., reason: _Optional[str] = ..., address: _Optional[str] = ..., round_trip_us: _Optional[int] = ..., since_us: _Optional[int] = ..., connects: _Optional[int] = ..., calls: _Optional[int] = ..., open_calls: _Optional[int] = ..., remote_nodes: _Optional[int] = ...) -> None: ...

class CreateMirrorRequest(_message.Message):
    __slots__ = ("namespace", "name", "cluster", "replicas", "placement", "request_id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    cluster: str
    replicas: int
    placement: _types_pb2.Placement
    request_id: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., cluster: _Optional[str] = ..., replicas: _Optional[int] = ..., placement: _Optional[_Union[_types_pb2.Placement, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class CreateMirrorResponse(_message.Message):
    __slots__ = ("mirror",)
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    mirror: Mirror
    def __init__(self, mirror: _Optional[_Union[Mirror, _Mapping]] = ...) -> None: ...

class ListMirrorsRequest(_message.Message):
    __slots__ = ("namespace", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class ListMirrorsResponse(_message.Message):
    __slots__ = ("mirrors", "silent_nodes", "sources")
    MIRRORS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    mirrors: _containers.RepeatedCompositeFieldContainer[Mirror]
    silent_nodes: _containers.RepeatedScalarFieldContainer[str]
    sources: _containers.RepeatedCompositeFieldContainer[GatheredSource]
    def __init__(self, mirrors: _Optional[_Iterable[_Union[Mirror, _Mapping]]] = ..., silent_nodes: _Optional[_Iterable[str]] = ..., sources: _Optional[_Iterable[_Union[GatheredSource, _Mapping]]] = ...) -> None: ...

class PromoteMirrorRequest(_message.Message):
    __slots__ = ("namespace", "name", "force", "ignore_standby")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    IGNORE_STANDBY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    force: bool
    ignore_standby: bool
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., force: bool = ..., ignore_standby: bool = ...) -> None: ...

class PromoteMirrorResponse(_message.Message):
    __slots__ = ("mirror",)
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    mirror: Mirror
    def __init__(self, mirror: _Optional[_Union[Mirror, _Mapping]] = ...) -> None: ...

class RejoinMirrorRequest(_message.Message):
    __slots__ = ("namespace", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class RejoinMirrorResponse(_message.Message):
    __slots__ = ("mirror", "aside", "aside_messages", "aside_from", "discarded_messages")
    class AsideFromEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    ASIDE_FIELD_NUMBER: _ClassVar[int]
    ASIDE_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    ASIDE_FROM_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    mirror: Mirror
    aside: str
    aside_messages: int
    aside_from: _containers.ScalarMap[int, int]
    discarded_messages: int
    def __init__(self, mirror: _Optional[_Union[Mirror, _Mapping]] = ..., aside: _Optional[str] = ..., aside_messages: _Optional[int] = ..., aside_from: _Optional[_Mapping[int, int]] = ..., discarded_messages: _Optional[int] = ...) -> None: ...

class DetachMirrorRequest(_message.Message):
    __slots__ = ("namespace", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class DetachMirrorResponse(_message.Message):
    __slots__ = ("mirror",)
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    mirror: Mirror
    def __init__(self, mirror: _Optional[_Union[Mirror, _Mapping]] = ...) -> None: ...

class Mirror(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "role", "cluster", "epoch", "shards", "promoting")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PROMOTING_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    role: MirrorRole
    cluster: str
    epoch: int
    shards: _containers.RepeatedCompositeFieldContainer[MirrorShard]
    promoting: bool
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., role: _Optional[_Union[MirrorRole, str]] = ..., cluster: _Optional[str] = ..., epoch: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[MirrorShard, _Mapping]]] = ..., promoting: bool = ...) -> None: ...

class MirrorShard(_message.Message):
    __slots__ = ("index", "tail", "origin_tail", "behind_us", "problem", "heard_us", "behind_bytes", "consumers", "has_acknowledged", "completeness", "unused", "diverged_at")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_TAIL_FIELD_NUMBER: _ClassVar[int]
    BEHIND_US_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    HEARD_US_FIELD_NUMBER: _ClassVar[int]
    BEHIND_BYTES_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    HAS_ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    COMPLETENESS_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_AT_FIELD_NUMBER: _ClassVar[int]
    index: int
    tail: int
    origin_tail: int
    behind_us: int
    problem: str
    heard_us: int
    behind_bytes: int
    consumers: MirrorConsumers
    has_acknowledged: bool
    completeness: CopyCompleteness
    unused: int
    diverged_at: int
    def __init__(self, index: _Optional[int] = ..., tail: _Optional[int] = ..., origin_tail: _Optional[int] = ..., behind_us: _Optional[int] = ..., problem: _Optional[str] = ..., heard_us: _Optional[int] = ..., behind_bytes: _Optional[int] = ..., consumers: _Optional[_Union[MirrorConsumers, _Mapping]] = ..., has_acknowledged: bool = ..., completeness: _Optional[_Union[CopyCompleteness, str]] = ..., unused: _Optional[int] = ..., diverged_at: _Optional[int] = ...) -> None: ...

class MirrorConsumers(_message.Message):
    __slots__ = ("followed", "behind_us", "conflicts")
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    BEHIND_US_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    followed: int
    behind_us: int
    conflicts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, followed: _Optional[int] = ..., behind_us: _Optional[int] = ..., conflicts: _Optional[_Iterable[str]] = ...) -> None: ...

class GatheredSource(_message.Message):
    __slots__ = ("namespace", "name", "source", "missing", "problem", "skipped", "processed_below", "has_gap", "has_remainder")
    class ProcessedBelowEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    PROCESSED_BELOW_FIELD_NUMBER: _ClassVar[int]
    HAS_GAP_FIELD_NUMBER: _ClassVar[int]
    HAS_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    source: _types_pb2.StreamSource
    missing: int
    problem: str
    skipped: int
    processed_below: _containers.ScalarMap[int, int]
    has_gap: bool
    has_remainder: bool
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., source: _Optional[_Union[_types_pb2.StreamSource, _Mapping]] = ..., missing: _Optional[int] = ..., problem: _Optional[str] = ..., skipped: _Optional[int] = ..., processed_below: _Optional[_Mapping[int, int]] = ..., has_gap: bool = ..., has_remainder: bool = ...) -> None: ...

class RefusedCaller(_message.Message):
    __slots__ = ("cluster", "reason", "time_us", "node")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    reason: str
    time_us: int
    node: str
    def __init__(self, cluster: _Optional[str] = ..., reason: _Optional[str] = ..., time_us: _Optional[int] = ..., node: _Optional[str] = ...) -> None: ...
