from mainstem.v1 import gateway_pb2 as _gateway_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RegionStreamState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REGION_STREAM_STATE_UNSPECIFIED: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_MIRRORED: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_STALLED: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_PENDING: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_UNPROTECTED: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_SWITCHING: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_WRITTEN_HERE: _ClassVar[RegionStreamState]
    REGION_STREAM_STATE_TAKEN_OVER: _ClassVar[RegionStreamState]
REGION_STREAM_STATE_UNSPECIFIED: RegionStreamState
REGION_STREAM_STATE_MIRRORED: RegionStreamState
REGION_STREAM_STATE_STALLED: RegionStreamState
REGION_STREAM_STATE_PENDING: RegionStreamState
REGION_STREAM_STATE_UNPROTECTED: RegionStreamState
REGION_STREAM_STATE_SWITCHING: RegionStreamState
REGION_STREAM_STATE_WRITTEN_HERE: RegionStreamState
REGION_STREAM_STATE_TAKEN_OVER: RegionStreamState

class RegionPolicy(_message.Message):
    __slots__ = ("cluster", "patterns", "exclusions", "replicas", "mirrored_patterns")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    MIRRORED_PATTERNS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    patterns: _containers.RepeatedScalarFieldContainer[str]
    exclusions: _containers.RepeatedScalarFieldContainer[str]
    replicas: int
    mirrored_patterns: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[str] = ..., patterns: _Optional[_Iterable[str]] = ..., exclusions: _Optional[_Iterable[str]] = ..., replicas: _Optional[int] = ..., mirrored_patterns: _Optional[_Iterable[str]] = ...) -> None: ...

class ProtectRegionRequest(_message.Message):
    __slots__ = ("cluster", "patterns", "exclusions", "replicas", "request_id", "mirrored")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    MIRRORED_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    patterns: _containers.RepeatedScalarFieldContainer[str]
    exclusions: _containers.RepeatedScalarFieldContainer[str]
    replicas: int
    request_id: str
    mirrored: bool
    def __init__(self, cluster: _Optional[str] = ..., patterns: _Optional[_Iterable[str]] = ..., exclusions: _Optional[_Iterable[str]] = ..., replicas: _Optional[int] = ..., request_id: _Optional[str] = ..., mirrored: bool = ...) -> None: ...

class ProtectRegionResponse(_message.Message):
    __slots__ = ("policy",)
    POLICY_FIELD_NUMBER: _ClassVar[int]
    policy: RegionPolicy
    def __init__(self, policy: _Optional[_Union[RegionPolicy, _Mapping]] = ...) -> None: ...

class UnprotectRegionRequest(_message.Message):
    __slots__ = ("cluster", "patterns", "all", "request_id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    patterns: _containers.RepeatedScalarFieldContainer[str]
    all: bool
    request_id: str
    def __init__(self, cluster: _Optional[str] = ..., patterns: _Optional[_Iterable[str]] = ..., all: bool = ..., request_id: _Optional[str] = ...) -> None: ...

class UnprotectRegionResponse(_message.Message):
    __slots__ = ("policy",)
    POLICY_FIELD_NUMBER: _ClassVar[int]
    policy: RegionPolicy
    def __init__(self, policy: _Optional[_Union[RegionPolicy, _Mapping]] = ...) -> None: ...

class GetRegionStatusRequest(_message.Message):
    __slots__ = ("cluster", "patterns", "exclusions", "offline")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIONS_FIELD_NUMBER: _ClassVar[int]
    OFFLINE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    patterns: _containers.RepeatedScalarFieldContainer[str]
    exclusions: _containers.RepeatedScalarFieldContainer[str]
    offline: bool
    def __init__(self, cluster: _Optional[str] = ..., patterns: _Optional[_Iterable[str]] = ..., exclusions: _Optional[_Iterable[str]] = ..., offline: bool = ...) -> None: ...

class GetRegionStatusResponse(_message.Message):
    __slots__ = ("regions", "silent_nodes")
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    regions: _containers.RepeatedCompositeFieldContainer[RegionStatus]
    silent_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, regions: _Optional[_Iterable[_Union[RegionStatus, _Mapping]]] = ..., silent_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class RegionStatus(_message.Message):
    __slots__ = ("cluster", "policy", "streams", "listed_us", "problem", "enforces_durability", "outdated_clusters")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    LISTED_US_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ENFORCES_DURABILITY_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_CLUSTERS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    policy: RegionPolicy
    streams: _containers.RepeatedCompositeFieldContainer[RegionStream]
    listed_us: int
    problem: str
    enforces_durability: bool
    outdated_clusters: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[str] = ..., policy: _Optional[_Union[RegionPolicy, _Mapping]] = ..., streams: _Optional[_Iterable[_Union[RegionStream, _Mapping]]] = ..., listed_us: _Optional[int] = ..., problem: _Optional[str] = ..., enforces_durability: bool = ..., outdated_clusters: _Optional[_Iterable[str]] = ...) -> None: ...

class RegionStream(_message.Message):
    __slots__ = ("namespace", "name", "state", "reason", "in_policy", "created_here", "written_there", "behind_messages", "behind_us", "last_contact_us", "has_acknowledged", "mirrored_durability", "completeness", "awaits_tier", "former_copy")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IN_POLICY_FIELD_NUMBER: _ClassVar[int]
    CREATED_HERE_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_THERE_FIELD_NUMBER: _ClassVar[int]
    BEHIND_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BEHIND_US_FIELD_NUMBER: _ClassVar[int]
    LAST_CONTACT_US_FIELD_NUMBER: _ClassVar[int]
    HAS_ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    MIRRORED_DURABILITY_FIELD_NUMBER: _ClassVar[int]
    COMPLETENESS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_TIER_FIELD_NUMBER: _ClassVar[int]
    FORMER_COPY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    state: RegionStreamState
    reason: str
    in_policy: bool
    created_here: bool
    written_there: bool
    behind_messages: int
    behind_us: int
    last_contact_us: int
    has_acknowledged: bool
    mirrored_durability: bool
    completeness: _gateway_pb2.CopyCompleteness
    awaits_tier: bool
    former_copy: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., state: _Optional[_Union[RegionStreamState, str]] = ..., reason: _Optional[str] = ..., in_policy: bool = ..., created_here: bool = ..., written_there: bool = ..., behind_messages: _Optional[int] = ..., behind_us: _Optional[int] = ..., last_contact_us: _Optional[int] = ..., has_acknowledged: bool = ..., mirrored_durability: bool = ..., completeness: _Optional[_Union[_gateway_pb2.CopyCompleteness, str]] = ..., awaits_tier: bool = ..., former_copy: _Optional[str] = ...) -> None: ...

class LowerDurabilityRequest(_message.Message):
    __slots__ = ("standby", "patterns", "hold_us", "dry_run")
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    HOLD_US_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    standby: str
    patterns: _containers.RepeatedScalarFieldContainer[str]
    hold_us: int
    dry_run: bool
    def __init__(self, standby: _Optional[str] = ..., patterns: _Optional[_Iterable[str]] = ..., hold_us: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class LowerDurabilityResponse(_message.Message):
    __slots__ = ("streams", "failures")
    class FailuresEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedScalarFieldContainer[str]
    failures: _containers.ScalarMap[str, str]
    def __init__(self, streams: _Optional[_Iterable[str]] = ..., failures: _Optional[_Mapping[str, str]] = ...) -> None: ...
