from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATE_UNSPECIFIED: _ClassVar[NodeState]
    NODE_STATE_ACTIVE: _ClassVar[NodeState]
    NODE_STATE_DRAINING: _ClassVar[NodeState]
    NODE_STATE_REMOVED: _ClassVar[NodeState]
    NODE_STATE_MAINTENANCE: _ClassVar[NodeState]

class ReplicaState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLICA_STATE_UNSPECIFIED: _ClassVar[ReplicaState]
    REPLICA_STATE_CURRENT: _ClassVar[ReplicaState]
    REPLICA_STATE_LAGGING: _ClassVar[ReplicaState]
    REPLICA_STATE_OFFLINE: _ClassVar[ReplicaState]
    REPLICA_STATE_DAMAGED: _ClassVar[ReplicaState]
    REPLICA_STATE_NOT_RUNNING: _ClassVar[ReplicaState]
    REPLICA_STATE_WAITING: _ClassVar[ReplicaState]

class ReplicaChangeReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLICA_CHANGE_REASON_UNSPECIFIED: _ClassVar[ReplicaChangeReason]
    REPLICA_CHANGE_REASON_HEAL: _ClassVar[ReplicaChangeReason]
    REPLICA_CHANGE_REASON_SCALE: _ClassVar[ReplicaChangeReason]
    REPLICA_CHANGE_REASON_DRAIN: _ClassVar[ReplicaChangeReason]
    REPLICA_CHANGE_REASON_MOVE: _ClassVar[ReplicaChangeReason]
    REPLICA_CHANGE_REASON_BALANCE: _ClassVar[ReplicaChangeReason]

class ProblemKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PROBLEM_KIND_UNSPECIFIED: _ClassVar[ProblemKind]
    PROBLEM_KIND_NODE_SILENT: _ClassVar[ProblemKind]
    PROBLEM_KIND_LEADERLESS: _ClassVar[ProblemKind]
    PROBLEM_KIND_NO_QUORUM: _ClassVar[ProblemKind]
    PROBLEM_KIND_UNDER_REPLICATED: _ClassVar[ProblemKind]
    PROBLEM_KIND_DAMAGED: _ClassVar[ProblemKind]
    PROBLEM_KIND_ALARM: _ClassVar[ProblemKind]
NODE_STATE_UNSPECIFIED: NodeState
NODE_STATE_ACTIVE: NodeState
NODE_STATE_DRAINING: NodeState
NODE_STATE_REMOVED: NodeState
NODE_STATE_MAINTENANCE: NodeState
REPLICA_STATE_UNSPECIFIED: ReplicaState
REPLICA_STATE_CURRENT: ReplicaState
REPLICA_STATE_LAGGING: ReplicaState
REPLICA_STATE_OFFLINE: ReplicaState
REPLICA_STATE_DAMAGED: ReplicaState
REPLICA_STATE_NOT_RUNNING: ReplicaState
REPLICA_STATE_WAITING: ReplicaState
REPLICA_CHANGE_REASON_UNSPECIFIED: ReplicaChangeReason
REPLICA_CHANGE_REASON_HEAL: ReplicaChangeReason
REPLICA_CHANGE_REASON_SCALE: ReplicaChangeReason
REPLICA_CHANGE_REASON_DRAIN: ReplicaChangeReason
REPLICA_CHANGE_REASON_MOVE: ReplicaChangeReason
REPLICA_CHANGE_REASON_BALANCE: ReplicaChangeReason
PROBLEM_KIND_UNSPECIFIED: ProblemKind
PROBLEM_KIND_NODE_SILENT: ProblemKind
PROBLEM_KIND_LEADERLESS: ProblemKind
PROBLEM_KIND_NO_QUORUM: ProblemKind
PROBLEM_KIND_UNDER_REPLICATED: ProblemKind
PROBLEM_KIND_DAMAGED: ProblemKind
PROBLEM_KIND_ALARM: ProblemKind

class GetClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterResponse(_message.Message):
    __slots__ = ("cluster_id", "name", "version", "cluster_version", "revision", "meta", "nodes", "live_nodes", "streams", "shards", "groups", "answered_by", "settings", "cluster_version_known", "held_back_by", "default_settings")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    META_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LIVE_NODES_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_BY_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_KNOWN_FIELD_NUMBER: _ClassVar[int]
    HELD_BACK_BY_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    name: str
    version: str
    cluster_version: int
    revision: int
    meta: GroupReport
    nodes: int
    live_nodes: int
    streams: int
    shards: int
    groups: int
    answered_by: int
    settings: ClusterSettings
    cluster_version_known: int
    held_back_by: _containers.RepeatedScalarFieldContainer[int]
    default_settings: ClusterSettings
    def __init__(self, cluster_id: _Optional[str] = ..., name: _Optional[str] = ..., version: _Optional[str] = ..., cluster_version: _Optional[int] = ..., revision: _Optional[int] = ..., meta: _Optional[_Union[GroupReport, _Mapping]] = ..., nodes: _Optional[int] = ..., live_nodes: _Optional[int] = ..., streams: _Optional[int] = ..., shards: _Optional[int] = ..., groups: _Optional[int] = ..., answered_by: _Optional[int] = ..., settings: _Optional[_Union[ClusterSettings, _Mapping]] = ..., cluster_version_known: _Optional[int] = ..., held_back_by: _Optional[_Iterable[int]] = ..., default_settings: _Optional[_Union[ClusterSettings, _Mapping]] = ...) -> None: ...

class ClusterSettings(_message.Message):
    __slots__ = ("meta_voters_max", "replace_after_us", "moves_per_node_max")
    META_VOTERS_MAX_FIELD_NUMBER: _ClassVar[int]
    REPLACE_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    MOVES_PER_NODE_MAX_FIELD_NUMBER: _ClassVar[int]
    meta_voters_max: int
    replace_after_us: int
    moves_per_node_max: int
    def __init__(self, meta_voters_max: _Optional[int] = ..., replace_after_us: _Optional[int] = ..., moves_per_node_max: _Optional[int] = ...) -> None: ...

class ListNodesRequest(_message.Message):
    __slots__ = ("include_removed", "patience_us")
    INCLUDE_REMOVED_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_US_FIELD_NUMBER: _ClassVar[int]
    include_removed: bool
    patience_us: int
    def __init__(self, include_removed: bool = ..., patience_us: _Optional[int] = ...) -> None: ...

class ListNodesResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    def __init__(self, nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("node_id", "name", "zone", "tags", "state", "live", "incarnation", "client_address", "peer_address", "replicas", "leaders", "bytes", "version", "meta_role", "registered_us", "restarted_us", "last_heard_us", "silence", "alarms", "replicas_coming", "replicas_leaving", "free_bytes", "used_bytes", "cluster_version_max")
    class TagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LIVE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    META_ROLE_FIELD_NUMBER: _ClassVar[int]
    REGISTERED_US_FIELD_NUMBER: _ClassVar[int]
    RESTARTED_US_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_US_FIELD_NUMBER: _ClassVar[int]
    SILENCE_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_COMING_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_LEAVING_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_MAX_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    zone: str
    tags: _containers.ScalarMap[str, str]
    state: NodeState
    live: bool
    incarnation: int
    client_address: str
    peer_address: str
    replicas: int
    leaders: int
    bytes: int
    version: str
    meta_role: str
    registered_us: int
    restarted_us: int
    last_heard_us: int
    silence: str
    alarms: _containers.RepeatedScalarFieldContainer[str]
    replicas_coming: int
    replicas_leaving: int
    free_bytes: int
    used_bytes: int
    cluster_version_max: int
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., zone: _Optional[str] = ..., tags: _Optional[_Mapping[str, str]] = ..., state: _Optional[_Union[NodeState, str]] = ..., live: bool = ..., incarnation: _Optional[int] = ..., client_address: _Optional[str] = ..., peer_address: _Optional[str] = ..., replicas: _Optional[int] = ..., leaders: _Optional[int] = ..., bytes: _Optional[int] = ..., version: _Optional[str] = ..., meta_role: _Optional[str] = ..., registered_us: _Optional[int] = ..., restarted_us: _Optional[int] = ..., last_heard_us: _Optional[int] = ..., silence: _Optional[str] = ..., alarms: _Optional[_Iterable[str]] = ..., replicas_coming: _Optional[int] = ..., replicas_leaving: _Optional[int] = ..., free_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., cluster_version_max: _Optional[int] = ...) -> None: ...

class GetReportRequest(_message.Message):
    __slots__ = ("namespace", "stream", "shards", "page_size", "page_token", "patience_us", "page_only")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_US_FIELD_NUMBER: _ClassVar[int]
    PAGE_ONLY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    page_size: int
    page_token: str
    patience_us: int
    page_only: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., patience_us: _Optional[int] = ..., page_only: bool = ...) -> None: ...

class GetReportResponse(_message.Message):
    __slots__ = ("shards", "groups", "summary", "problems", "silent_nodes", "time_us", "revision", "next_page_token", "moves", "meta", "answered_by")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    META_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_BY_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[ShardReport]
    groups: _containers.RepeatedCompositeFieldContainer[GroupReport]
    summary: ReportSummary
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    silent_nodes: _containers.RepeatedCompositeFieldContainer[SilentNode]
    time_us: int
    revision: int
    next_page_token: str
    moves: _containers.RepeatedCompositeFieldContainer[ShardMoveReport]
    meta: GroupReport
    answered_by: int
    def __init__(self, shards: _Optional[_Iterable[_Union[ShardReport, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[GroupReport, _Mapping]]] = ..., summary: _Optional[_Union[ReportSummary, _Mapping]] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., silent_nodes: _Optional[_Iterable[_Union[SilentNode, _Mapping]]] = ..., time_us: _Optional[int] = ..., revision: _Optional[int] = ..., next_page_token: _Optional[str] = ..., moves: _Optional[_Iterable[_Union[ShardMoveReport, _Mapping]]] = ..., meta: _Optional[_Union[GroupReport, _Mapping]] = ..., answered_by: _Optional[int] = ...) -> None: ...

class ReportSummary(_message.Message):
    __slots__ = ("shards", "groups", "leaderless_shards", "leaderless_groups", "under_replicated_shards", "under_replicated_groups", "changes", "moves", "nodes", "live_nodes", "no_quorum_groups", "maintenance_nodes", "draining_nodes")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_SHARDS_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_GROUPS_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LIVE_NODES_FIELD_NUMBER: _ClassVar[int]
    NO_QUORUM_GROUPS_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_NODES_FIELD_NUMBER: _ClassVar[int]
    DRAINING_NODES_FIELD_NUMBER: _ClassVar[int]
    shards: int
    groups: int
    leaderless_shards: int
    leaderless_groups: int
    under_replicated_shards: int
    under_replicated_groups: int
    changes: int
    moves: int
    nodes: int
    live_nodes: int
    no_quorum_groups: int
    maintenance_nodes: int
    draining_nodes: int
    def __init__(self, shards: _Optional[int] = ..., groups: _Optional[int] = ..., leaderless_shards: _Optional[int] = ..., leaderless_groups: _Optional[int] = ..., under_replicated_shards: _Optional[int] = ..., under_replicated_groups: _Optional[int] = ..., changes: _Optional[int] = ..., moves: _Optional[int] = ..., nodes: _Optional[int] = ..., live_nodes: _Optional[int] = ..., no_quorum_groups: _Optional[int] = ..., maintenance_nodes: _Optional[int] = ..., draining_nodes: _Optional[int] = ...) -> None: ...

class ShardReport(_message.Message):
    __slots__ = ("namespace", "stream", "stream_id", "index", "shard_id", "group_id", "leader_node", "floor", "tail", "messages", "bytes", "last_time_us", "leaderless", "under_replicated", "replicas_wanted", "moving")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_WANTED_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    stream_id: str
    index: int
    shard_id: int
    group_id: int
    leader_node: int
    floor: int
    tail: int
    messages: int
    bytes: int
    last_time_us: int
    leaderless: bool
    under_replicated: bool
    replicas_wanted: int
    moving: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., stream_id: _Optional[str] = ..., index: _Optional[int] = ..., shard_id: _Optional[int] = ..., group_id: _Optional[int] = ..., leader_node: _Optional[int] = ..., floor: _Optional[int] = ..., tail: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., last_time_us: _Optional[int] = ..., leaderless: bool = ..., under_replicated: bool = ..., replicas_wanted: _Optional[int] = ..., moving: bool = ...) -> None: ...

class GroupReport(_message.Message):
    __slots__ = ("group_id", "pooled", "shards", "leader_node", "leader_replica", "term", "leader_since_us", "replicas", "voters", "learners", "quorum_have", "quorum_need", "last_quorum_ack_us", "leaderless", "under_replicated", "replicas_wanted", "change", "formed", "epoch", "bytes")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    POOLED_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_FIELD_NUMBER: _ClassVar[int]
    LEADER_REPLICA_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_SINCE_US_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    QUORUM_HAVE_FIELD_NUMBER: _ClassVar[int]
    QUORUM_NEED_FIELD_NUMBER: _ClassVar[int]
    LAST_QUORUM_ACK_US_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_WANTED_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    FORMED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    pooled: bool
    shards: int
    leader_node: int
    leader_replica: int
    term: int
    leader_since_us: int
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaReport]
    voters: int
    learners: int
    quorum_have: int
    quorum_need: int
    last_quorum_ack_us: int
    leaderless: bool
    under_replicated: bool
    replicas_wanted: int
    change: ReplicaChangeReport
    formed: bool
    epoch: int
    bytes: int
    def __init__(self, group_id: _Optional[int] = ..., pooled: bool = ..., shards: _Optional[int] = ..., leader_node: _Optional[int] = ..., leader_replica: _Optional[int] = ..., term: _Optional[int] = ..., leader_since_us: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[ReplicaReport, _Mapping]]] = ..., voters: _Optional[int] = ..., learners: _Optional[int] = ..., quorum_have: _Optional[int] = ..., quorum_need: _Optional[int] = ..., last_quorum_ack_us: _Optional[int] = ..., leaderless: bool = ..., under_replicated: bool = ..., replicas_wanted: _Optional[int] = ..., change: _Optional[_Union[ReplicaChangeReport, _Mapping]] = ..., formed: bool = ..., epoch: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class ReplicaReport(_message.Message):
    __slots__ = ("replica_id", "node_id", "node_name", "state", "leader", "voter", "lag_entries", "last_ack_us", "offline_since_us", "snapshot_bytes", "lag_bytes", "lag_us", "snapshot_total_bytes", "snapshot_bytes_per_second")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    LAG_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LAST_ACK_US_FIELD_NUMBER: _ClassVar[int]
    OFFLINE_SINCE_US_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_US_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    replica_id: int
    node_id: int
    node_name: str
    state: ReplicaState
    leader: bool
    voter: bool
    lag_entries: int
    last_ack_us: int
    offline_since_us: int
    snapshot_bytes: int
    lag_bytes: int
    lag_us: int
    snapshot_total_bytes: int
    snapshot_bytes_per_second: int
    def __init__(self, replica_id: _Optional[int] = ..., node_id: _Optional[int] = ..., node_name: _Optional[str] = ..., state: _Optional[_Union[ReplicaState, str]] = ..., leader: bool = ..., voter: bool = ..., lag_entries: _Optional[int] = ..., last_ack_us: _Optional[int] = ..., offline_since_us: _Optional[int] = ..., snapshot_bytes: _Optional[int] = ..., lag_bytes: _Optional[int] = ..., lag_us: _Optional[int] = ..., snapshot_total_bytes: _Optional[int] = ..., snapshot_bytes_per_second: _Optional[int] = ...) -> None: ...

class ReplicaChangeReport(_message.Message):
    __slots__ = ("reason", "why", "started_us", "add_nodes", "remove_nodes", "waiting_for", "ready", "bytes_left", "bytes_per_second")
    REASON_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    ADD_NODES_FIELD_NUMBER: _ClassVar[int]
    REMOVE_NODES_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    BYTES_LEFT_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    reason: ReplicaChangeReason
    why: str
    started_us: int
    add_nodes: _containers.RepeatedScalarFieldContainer[int]
    remove_nodes: _containers.RepeatedScalarFieldContainer[int]
    waiting_for: str
    ready: bool
    bytes_left: int
    bytes_per_second: int
    def __init__(self, reason: _Optional[_Union[ReplicaChangeReason, str]] = ..., why: _Optional[str] = ..., started_us: _Optional[int] = ..., add_nodes: _Optional[_Iterable[int]] = ..., remove_nodes: _Optional[_Iterable[int]] = ..., waiting_for: _Optional[str] = ..., ready: bool = ..., bytes_left: _Optional[int] = ..., bytes_per_second: _Optional[int] = ...) -> None: ...

class ShardMoveReport(_message.Message):
    __slots__ = ("shard_id", "stream", "from_group", "to_group", "step", "started_us", "namespace", "index")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FROM_GROUP_FIELD_NUMBER: _ClassVar[int]
    TO_GROUP_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    stream: str
    from_group: int
    to_group: int
    step: str
    started_us: int
    namespace: str
    index: int
    def __init__(self, shard_id: _Optional[int] = ..., stream: _Optional[str] = ..., from_group: _Optional[int] = ..., to_group: _Optional[int] = ..., step: _Optional[str] = ..., started_us: _Optional[int] = ..., namespace: _Optional[str] = ..., index: _Optional[int] = ...) -> None: ...

class Problem(_message.Message):
    __slots__ = ("kind", "text", "next", "node_id", "group_id", "overdue_backup")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_BACKUP_FIELD_NUMBER: _ClassVar[int]
    kind: ProblemKind
    text: str
    next: str
    node_id: int
    group_id: int
    overdue_backup: str
    def __init__(self, kind: _Optional[_Union[ProblemKind, str]] = ..., text: _Optional[str] = ..., next: _Optional[str] = ..., node_id: _Optional[int] = ..., group_id: _Optional[int] = ..., overdue_backup: _Optional[str] = ...) -> None: ...

class SilentNode(_message.Message):
    __slots__ = ("node_id", "name", "reason", "last_heard_us")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_US_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    reason: str
    last_heard_us: int
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., reason: _Optional[str] = ..., last_heard_us: _Optional[int] = ...) -> None: ...

class WatchEventsRequest(_message.Message):
    __slots__ = ("interval_us",)
    INTERVAL_US_FIELD_NUMBER: _ClassVar[int]
    interval_us: int
    def __init__(self, interval_us: _Optional[int] = ...) -> None: ...

class ClusterEvent(_message.Message):
    __slots__ = ("time_us", "text", "watching", "leader", "node_up", "node_down", "node_state", "change_started", "change_ended", "problem", "solved", "settings")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    WATCHING_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    NODE_UP_FIELD_NUMBER: _ClassVar[int]
    NODE_DOWN_FIELD_NUMBER: _ClassVar[int]
    NODE_STATE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_STARTED_FIELD_NUMBER: _ClassVar[int]
    CHANGE_ENDED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SOLVED_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    text: str
    watching: Watching
    leader: LeaderChanged
    node_up: NodeUp
    node_down: NodeDown
    node_state: NodeStateChanged
    change_started: ChangeStarted
    change_ended: ChangeEnded
    problem: ProblemAppeared
    solved: ProblemSolved
    settings: SettingsChanged
    def __init__(self, time_us: _Optional[int] = ..., text: _Optional[str] = ..., watching: _Optional[_Union[Watching, _Mapping]] = ..., leader: _Optional[_Union[LeaderChanged, _Mapping]] = ..., node_up: _Optional[_Union[NodeUp, _Mapping]] = ..., node_down: _Optional[_Union[NodeDown, _Mapping]] = ..., node_state: _Optional[_Union[NodeStateChanged, _Mapping]] = ..., change_started: _Optional[_Union[ChangeStarted, _Mapping]] = ..., change_ended: _Optional[_Union[ChangeEnded, _Mapping]] = ..., problem: _Optional[_Union[ProblemAppeared, _Mapping]] = ..., solved: _Optional[_Union[ProblemSolved, _Mapping]] = ..., settings: _Optional[_Union[SettingsChanged, _Mapping]] = ...) -> None: ...

class Watching(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class LeaderChanged(_message.Message):
    __slots__ = ("group_id", "term", "leader_node", "former_leader_node")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_FIELD_NUMBER: _ClassVar[int]
    FORMER_LEADER_NODE_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    term: int
    leader_node: int
    former_leader_node: int
    def __init__(self, group_id: _Optional[int] = ..., term: _Optional[int] = ..., leader_node: _Optional[int] = ..., former_leader_node: _Optional[int] = ...) -> None: ...

class NodeUp(_message.Message):
    __slots__ = ("node_id", "name", "incarnation")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    incarnation: int
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., incarnation: _Optional[int] = ...) -> None: ...

class NodeDown(_message.Message):
    __slots__ = ("node_id", "name", "reason")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    reason: str
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class NodeStateChanged(_message.Message):
    __slots__ = ("node_id", "name", "state")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    state: NodeState
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., state: _Optional[_Union[NodeState, str]] = ...) -> None: ...

class ChangeStarted(_message.Message):
    __slots__ = ("group_id", "change")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    change: ReplicaChangeReport
    def __init__(self, group_id: _Optional[int] = ..., change: _Optional[_Union[ReplicaChangeReport, _Mapping]] = ...) -> None: ...

class ChangeEnded(_message.Message):
    __slots__ = ("group_id",)
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    def __init__(self, group_id: _Optional[int] = ...) -> None: ...

class ProblemAppeared(_message.Message):
    __slots__ = ("problem",)
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    problem: Problem
    def __init__(self, problem: _Optional[_Union[Problem, _Mapping]] = ...) -> None: ...

class ProblemSolved(_message.Message):
    __slots__ = ("problem",)
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    problem: Problem
    def __init__(self, problem: _Optional[_Union[Problem, _Mapping]] = ...) -> None: ...

class SettingsChanged(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: ClusterSettings
    def __init__(self, settings: _Optional[_Union[ClusterSettings, _Mapping]] = ...) -> None: ...

class ShardAddress(_message.Message):
    __slots__ = ("namespace", "stream", "index")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    index: int
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., index: _Optional[int] = ...) -> None: ...

class StepDownRequest(_message.Message):
    __slots__ = ("shard", "group_id", "to_node")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    shard: ShardAddress
    group_id: int
    to_node: str
    def __init__(self, shard: _Optional[_Union[ShardAddress, _Mapping]] = ..., group_id: _Optional[int] = ..., to_node: _Optional[str] = ...) -> None: ...

class StepDownResponse(_message.Message):
    __slots__ = ("group_id", "from_node", "to_node", "term", "took_us")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    TOOK_US_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    from_node: int
    to_node: int
    term: int
    took_us: int
    def __init__(self, group_id: _Optional[int] = ..., from_node: _Optional[int] = ..., to_node: _Optional[int] = ..., term: _Optional[int] = ..., took_us: _Optional[int] = ...) -> None: ...

class MoveReplicaRequest(_message.Message):
    __slots__ = ("shard", "group_id", "from_node", "to_node", "whole_group", "request_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    WHOLE_GROUP_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    shard: ShardAddress
    group_id: int
    from_node: str
    to_node: str
    whole_group: bool
    request_id: str
    def __init__(self, shard: _Optional[_Union[ShardAddress, _Mapping]] = ..., group_id: _Optional[int] = ..., from_node: _Optional[str] = ..., to_node: _Optional[str] = ..., whole_group: bool = ..., request_id: _Optional[str] = ...) -> None: ...

class MoveReplicaResponse(_message.Message):
    __slots__ = ("group_id", "change")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    change: ReplicaChangeReport
    def __init__(self, group_id: _Optional[int] = ..., change: _Optional[_Union[ReplicaChangeReport, _Mapping]] = ...) -> None: ...

class DrainNodeRequest(_message.Message):
    __slots__ = ("node", "request_id", "leaders_only")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEADERS_ONLY_FIELD_NUMBER: _ClassVar[int]
    node: str
    request_id: str
    leaders_only: bool
    def __init__(self, node: _Optional[str] = ..., request_id: _Optional[str] = ..., leaders_only: bool = ...) -> None: ...

class DrainNodeResponse(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class UndrainNodeRequest(_message.Message):
    __slots__ = ("node", "request_id")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    node: str
    request_id: str
    def __init__(self, node: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class UndrainNodeResponse(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node", "force", "accept_loss", "request_id")
    NODE_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    node: str
    force: bool
    accept_loss: bool
    request_id: str
    def __init__(self, node: _Optional[str] = ..., force: bool = ..., accept_loss: bool = ..., request_id: _Optional[str] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class PlanRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PlanResponse(_message.Message):
    __slots__ = ("actions", "silent_nodes")
    ACTIONS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    actions: _containers.RepeatedCompositeFieldContainer[PlannedAction]
    silent_nodes: _containers.RepeatedCompositeFieldContainer[SilentNode]
    def __init__(self, actions: _Optional[_Iterable[_Union[PlannedAction, _Mapping]]] = ..., silent_nodes: _Optional[_Iterable[_Union[SilentNode, _Mapping]]] = ...) -> None: ...

class PlannedAction(_message.Message):
    __slots__ = ("action", "why", "blocked_by", "group_id", "no_node")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_BY_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    NO_NODE_FIELD_NUMBER: _ClassVar[int]
    action: str
    why: str
    blocked_by: str
    group_id: int
    no_node: bool
    def __init__(self, action: _Optional[str] = ..., why: _Optional[str] = ..., blocked_by: _Optional[str] = ..., group_id: _Optional[int] = ..., no_node: bool = ...) -> None: ...

class ListClientsRequest(_message.Message):
    __slots__ = ("filter",)
    FILTER_FIELD_NUMBER: _ClassVar[int]
    filter: str
    def __init__(self, filter: _Optional[str] = ...) -> None: ...

class ListClientsResponse(_message.Message):
    __slots__ = ("clients", "omitted", "silent_nodes")
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    clients: _containers.RepeatedCompositeFieldContainer[ConnectedClient]
    omitted: int
    silent_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, clients: _Optional[_Iterable[_Union[ConnectedClient, _Mapping]]] = ..., omitted: _Optional[int] = ..., silent_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class ConnectedClient(_message.Message):
    __slots__ = ("id", "node", "protocol", "user", "address", "name", "connected_us", "sessions", "consumers", "token_subject")
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_US_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    id: str
    node: str
    protocol: str
    user: str
    address: str
    name: str
    connected_us: int
    sessions: int
    consumers: _containers.RepeatedCompositeFieldContainer[ClientConsumer]
    token_subject: str
    def __init__(self, id: _Optional[str] = ..., node: _Optional[str] = ..., protocol: _Optional[str] = ..., user: _Optional[str] = ..., address: _Optional[str] = ..., name: _Optional[str] = ..., connected_us: _Optional[int] = ..., sessions: _Optional[int] = ..., consumers: _Optional[_Iterable[_Union[ClientConsumer, _Mapping]]] = ..., token_subject: _Optional[str] = ...) -> None: ...

class ClientConsumer(_message.Message):
    __slots__ = ("namespace", "stream", "name", "held", "ranges")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    held: int
    ranges: _containers.RepeatedCompositeFieldContainer[HeldRange]
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., held: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[HeldRange, _Mapping]]] = ...) -> None: ...

class HeldRange(_message.Message):
    __slots__ = ("shard", "sequence", "count")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    count: int
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class DisconnectClientRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class DisconnectClientResponse(_message.Message):
    __slots__ = ("client",)
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    client: ConnectedClient
    def __init__(self, client: _Optional[_Union[ConnectedClient, _Mapping]] = ...) -> None: ...
