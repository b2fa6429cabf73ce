from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DiscardPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DISCARD_POLICY_UNSPECIFIED: _ClassVar[DiscardPolicy]
    DISCARD_POLICY_OLD: _ClassVar[DiscardPolicy]
    DISCARD_POLICY_NEW: _ClassVar[DiscardPolicy]

class Durability(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DURABILITY_UNSPECIFIED: _ClassVar[Durability]
    DURABILITY_QUORUM_SYNCED: _ClassVar[Durability]
    DURABILITY_MIRRORED: _ClassVar[Durability]

class RetentionPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RETENTION_POLICY_UNSPECIFIED: _ClassVar[RetentionPolicy]
    RETENTION_POLICY_LIMITS: _ClassVar[RetentionPolicy]
    RETENTION_POLICY_INTEREST: _ClassVar[RetentionPolicy]
    RETENTION_POLICY_WORK_QUEUE: _ClassVar[RetentionPolicy]

class StreamState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STREAM_STATE_UNSPECIFIED: _ClassVar[StreamState]
    STREAM_STATE_CREATING: _ClassVar[StreamState]
    STREAM_STATE_ACTIVE: _ClassVar[StreamState]
    STREAM_STATE_REMOVED: _ClassVar[StreamState]

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_UNSPECIFIED: _ClassVar[Consistency]
    CONSISTENCY_LINEARIZABLE: _ClassVar[Consistency]
    CONSISTENCY_LOCAL: _ClassVar[Consistency]
    CONSISTENCY_WRITER: _ClassVar[Consistency]

class Compression(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPRESSION_UNSPECIFIED: _ClassVar[Compression]
    COMPRESSION_NONE: _ClassVar[Compression]
    COMPRESSION_LZ4: _ClassVar[Compression]
    COMPRESSION_ZSTD: _ClassVar[Compression]
DISCARD_POLICY_UNSPECIFIED: DiscardPolicy
DISCARD_POLICY_OLD: DiscardPolicy
DISCARD_POLICY_NEW: DiscardPolicy
DURABILITY_UNSPECIFIED: Durability
DURABILITY_QUORUM_SYNCED: Durability
DURABILITY_MIRRORED: Durability
RETENTION_POLICY_UNSPECIFIED: RetentionPolicy
RETENTION_POLICY_LIMITS: RetentionPolicy
RETENTION_POLICY_INTEREST: RetentionPolicy
RETENTION_POLICY_WORK_QUEUE: RetentionPolicy
STREAM_STATE_UNSPECIFIED: StreamState
STREAM_STATE_CREATING: StreamState
STREAM_STATE_ACTIVE: StreamState
STREAM_STATE_REMOVED: StreamState
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_LINEARIZABLE: Consistency
CONSISTENCY_LOCAL: Consistency
CONSISTENCY_WRITER: Consistency
COMPRESSION_UNSPECIFIED: Compression
COMPRESSION_NONE: Compression
COMPRESSION_LZ4: Compression
COMPRESSION_ZSTD: Compression

class Partitioning(_message.Message):
    __slots__ = ("subject", "subject_tokens", "key")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    subject: BySubject
    subject_tokens: BySubjectTokens
    key: ByKey
    def __init__(self, subject: _Optional[_Union[BySubject, _Mapping]] = ..., subject_tokens: _Optional[_Union[BySubjectTokens, _Mapping]] = ..., key: _Optional[_Union[ByKey, _Mapping]] = ...) -> None: ...

class BySubject(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BySubjectTokens(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, positions: _Optional[_Iterable[int]] = ...) -> None: ...

class ByKey(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Limits(_message.Message):
    __slots__ = ("max_age_us", "max_bytes", "max_messages", "max_message_bytes", "discard")
    MAX_AGE_US_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FIELD_NUMBER: _ClassVar[int]
    max_age_us: int
    max_bytes: int
    max_messages: int
    max_message_bytes: int
    discard: DiscardPolicy
    def __init__(self, max_age_us: _Optional[int] = ..., max_bytes: _Optional[int] = ..., max_messages: _Optional[int] = ..., max_message_bytes: _Optional[int] = ..., discard: _Optional[_Union[DiscardPolicy, str]] = ...) -> None: ...

class StreamSpec(_message.Message):
    __slots__ = ("namespace", "name", "description", "subjects", "partitioning", "shards", "replicas", "limits", "duplicate_window_us", "duplicate_ids_max", "metadata", "durability", "dedicated", "placement", "sources", "retention", "max_per_subject", "sealed", "deny_delete", "deny_purge", "discard_new_per_subject", "first_sequence", "counters", "transform", "allow_ttl", "delete_marker_ttl_us", "allow_rollup", "allow_schedules", "jetstream", "republish", "standby", "compression", "local_age_us", "local_bytes", "explicit_shards", "compact_after_us", "tombstone_ttl_us", "kafka_topic", "kafka_config", "compact_by_key", "hashed_shards", "key_prefix", "target_replicas")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class KafkaConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONING_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_WINDOW_US_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_IDS_MAX_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    DEDICATED_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    MAX_PER_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    DENY_DELETE_FIELD_NUMBER: _ClassVar[int]
    DENY_PURGE_FIELD_NUMBER: _ClassVar[int]
    DISCARD_NEW_PER_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    TRANSFORM_FIELD_NUMBER: _ClassVar[int]
    ALLOW_TTL_FIELD_NUMBER: _ClassVar[int]
    DELETE_MARKER_TTL_US_FIELD_NUMBER: _ClassVar[int]
    ALLOW_ROLLUP_FIELD_NUMBER: _ClassVar[int]
    ALLOW_SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    JETSTREAM_FIELD_NUMBER: _ClassVar[int]
    REPUBLISH_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    LOCAL_AGE_US_FIELD_NUMBER: _ClassVar[int]
    LOCAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    EXPLICIT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    COMPACT_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONE_TTL_US_FIELD_NUMBER: _ClassVar[int]
    KAFKA_TOPIC_FIELD_NUMBER: _ClassVar[int]
    KAFKA_CONFIG_FIELD_NUMBER: _ClassVar[int]
    COMPACT_BY_KEY_FIELD_NUMBER: _ClassVar[int]
    HASHED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    TARGET_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    description: str
    subjects: _containers.RepeatedScalarFieldContainer[str]
    partitioning: Partitioning
    shards: int
    replicas: int
    limits: Limits
    duplicate_window_us: int
    duplicate_ids_max: int
    metadata: _containers.ScalarMap[str, str]
    durability: Durability
    dedicated: bool
    placement: Placement
    sources: _containers.RepeatedCompositeFieldContainer[StreamSource]
    retention: RetentionPolicy
    max_per_subject: int
    sealed: bool
    deny_delete: bool
    deny_purge: bool
    discard_new_per_subject: bool
    first_sequence: int
    counters: bool
    transform: SubjectTransform
    allow_ttl: bool
    delete_marker_ttl_us: int
    allow_rollup: bool
    allow_schedules: bool
    jetstream: JetStreamSettings
    republish: Republish
    standby: str
    compression: Compression
    local_age_us: int
    local_bytes: int
    explicit_shards: bool
    compact_after_us: int
    tombstone_ttl_us: int
    kafka_topic: str
    kafka_config: _containers.ScalarMap[str, str]
    compact_by_key: bool
    hashed_shards: int
    key_prefix: str
    target_replicas: int
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., description: _Optional[str] = ..., subjects: _Optional[_Iterable[str]] = ..., partitioning: _Optional[_Union[Partitioning, _Mapping]] = ..., shards: _Optional[int] = ..., replicas: _Optional[int] = ..., limits: _Optional[_Union[Limits, _Mapping]] = ..., duplicate_window_us: _Optional[int] = ..., duplicate_ids_max: _Optional[int] = ..., metadata: _Optional[_Mapping[str, str]] = ..., durability: _Optional[_Union[Durability, str]] = ..., dedicated: bool = ..., placement: _Optional[_Union[Placement, _Mapping]] = ..., sources: _Optional[_Iterable[_Union[StreamSource, _Mapping]]] = ..., retention: _Optional[_Union[RetentionPolicy, str]] = ..., max_per_subject: _Optional[int] = ..., sealed: bool = ..., deny_delete: bool = ..., deny_purge: bool = ..., discard_new_per_subject: bool = ..., first_sequence: _Optional[int] = ..., counters: bool = ..., transform: _Optional[_Union[SubjectTransform, _Mapping]] = ..., allow_ttl: bool = ..., delete_marker_ttl_us: _Optional[int] = ..., allow_rollup: bool = ..., allow_schedules: bool = ..., jetstream: _Optional[_Union[JetStreamSettings, _Mapping]] = ..., republish: _Optional[_Union[Republish, _Mapping]] = ..., standby: _Optional[str] = ..., compression: _Optional[_Union[Compression, str]] = ..., local_age_us: _Optional[int] = ..., local_bytes: _Optional[int] = ..., explicit_shards: bool = ..., compact_after_us: _Optional[int] = ..., tombstone_ttl_us: _Optional[int] = ..., kafka_topic: _Optional[str] = ..., kafka_config: _Optional[_Mapping[str, str]] = ..., compact_by_key: bool = ..., hashed_shards: _Optional[int] = ..., key_prefix: _Optional[str] = ..., target_replicas: _Optional[int] = ...) -> None: ...

class JetStreamSettings(_message.Message):
    __slots__ = ("mirror", "starts")
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    STARTS_FIELD_NUMBER: _ClassVar[int]
    mirror: bool
    starts: _containers.RepeatedCompositeFieldContainer[SourceStart]
    def __init__(self, mirror: bool = ..., starts: _Optional[_Iterable[_Union[SourceStart, _Mapping]]] = ...) -> None: ...

class SourceStart(_message.Message):
    __slots__ = ("cluster", "stream", "filter", "sequence", "time_us", "resume_sequence")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    RESUME_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    stream: str
    filter: str
    sequence: int
    time_us: int
    resume_sequence: int
    def __init__(self, cluster: _Optional[str] = ..., stream: _Optional[str] = ..., filter: _Optional[str] = ..., sequence: _Optional[int] = ..., time_us: _Optional[int] = ..., resume_sequence: _Optional[int] = ...) -> None: ...

class Republish(_message.Message):
    __slots__ = ("source", "destination", "headers_only")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    HEADERS_ONLY_FIELD_NUMBER: _ClassVar[int]
    source: str
    destination: str
    headers_only: bool
    def __init__(self, source: _Optional[str] = ..., destination: _Optional[str] = ..., headers_only: bool = ...) -> None: ...

class SubjectTransform(_message.Message):
    __slots__ = ("filter", "subject")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    filter: str
    subject: str
    def __init__(self, filter: _Optional[str] = ..., subject: _Optional[str] = ...) -> None: ...

class StreamSource(_message.Message):
    __slots__ = ("cluster", "stream", "filter", "subject")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    stream: str
    filter: str
    subject: str
    def __init__(self, cluster: _Optional[str] = ..., stream: _Optional[str] = ..., filter: _Optional[str] = ..., subject: _Optional[str] = ...) -> None: ...

class Placement(_message.Message):
    __slots__ = ("zones", "tags")
    class TagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ZONES_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    zones: _containers.RepeatedScalarFieldContainer[str]
    tags: _containers.ScalarMap[str, str]
    def __init__(self, zones: _Optional[_Iterable[str]] = ..., tags: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Stream(_message.Message):
    __slots__ = ("spec", "stream_id", "epoch", "revision", "created_us", "state", "removed_until_us", "map", "shards", "written_in", "restoring", "durability_lowered", "next_standby", "owners", "retained_for", "copied_by", "awaited_copies", "declared_settings", "sources_with_copy")
    class DeclaredSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SPEC_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REMOVED_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_IN_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_LOWERED_FIELD_NUMBER: _ClassVar[int]
    NEXT_STANDBY_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    RETAINED_FOR_FIELD_NUMBER: _ClassVar[int]
    COPIED_BY_FIELD_NUMBER: _ClassVar[int]
    AWAITED_COPIES_FIELD_NUMBER: _ClassVar[int]
    DECLARED_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    SOURCES_WITH_COPY_FIELD_NUMBER: _ClassVar[int]
    spec: StreamSpec
    stream_id: str
    epoch: int
    revision: int
    created_us: int
    state: StreamState
    removed_until_us: int
    map: ShardMap
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    written_in: str
    restoring: bool
    durability_lowered: bool
    next_standby: str
    owners: _containers.RepeatedCompositeFieldContainer[StreamOwner]
    retained_for: _containers.RepeatedScalarFieldContainer[str]
    copied_by: _containers.RepeatedScalarFieldContainer[str]
    awaited_copies: _containers.RepeatedScalarFieldContainer[str]
    declared_settings: _containers.ScalarMap[str, int]
    sources_with_copy: _containers.RepeatedCompositeFieldContainer[StreamSource]
    def __init__(self, spec: _Optional[_Union[StreamSpec, _Mapping]] = ..., stream_id: _Optional[str] = ..., epoch: _Optional[int] = ..., revision: _Optional[int] = ..., created_us: _Optional[int] = ..., state: _Optional[_Union[StreamState, str]] = ..., removed_until_us: _Optional[int] = ..., map: _Optional[_Union[ShardMap, _Mapping]] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., written_in: _Optional[str] = ..., restoring: bool = ..., durability_lowered: bool = ..., next_standby: _Optional[str] = ..., owners: _Optional[_Iterable[_Union[StreamOwner, _Mapping]]] = ..., retained_for: _Optional[_Iterable[str]] = ..., copied_by: _Optional[_Iterable[str]] = ..., awaited_copies: _Optional[_Iterable[str]] = ..., declared_settings: _Optional[_Mapping[str, int]] = ..., sources_with_copy: _Optional[_Iterable[_Union[StreamSource, _Mapping]]] = ...) -> None: ...

class StreamOwner(_message.Message):
    __slots__ = ("setting", "user", "paused")
    SETTING_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    setting: str
    user: str
    paused: bool
    def __init__(self, setting: _Optional[str] = ..., user: _Optional[str] = ..., paused: bool = ...) -> None: ...

class ShardMap(_message.Message):
    __slots__ = ("epoch", "ranges")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    ranges: _containers.RepeatedCompositeFieldContainer[SlotRange]
    def __init__(self, epoch: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[SlotRange, _Mapping]]] = ...) -> None: ...

class SlotRange(_message.Message):
    __slots__ = ("first", "last", "shard")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    shard: int
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ..., shard: _Optional[int] = ...) -> None: ...

class Shard(_message.Message):
    __slots__ = ("index", "shard_id", "group_id", "leader_node", "term", "floor", "tail", "messages", "bytes", "first_time_us", "last_time_us", "replicas", "message_ids", "message_ids_max", "offloaded_bytes", "waiting_bytes", "stored_bytes")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_IDS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_IDS_MAX_FIELD_NUMBER: _ClassVar[int]
    OFFLOADED_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITING_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    index: int
    shard_id: int
    group_id: int
    leader_node: int
    term: int
    floor: int
    tail: int
    messages: int
    bytes: int
    first_time_us: int
    last_time_us: int
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    message_ids: int
    message_ids_max: int
    offloaded_bytes: int
    waiting_bytes: int
    stored_bytes: int
    def __init__(self, index: _Optional[int] = ..., shard_id: _Optional[int] = ..., group_id: _Optional[int] = ..., leader_node: _Optional[int] = ..., term: _Optional[int] = ..., floor: _Optional[int] = ..., tail: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., first_time_us: _Optional[int] = ..., last_time_us: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., message_ids: _Optional[int] = ..., message_ids_max: _Optional[int] = ..., offloaded_bytes: _Optional[int] = ..., waiting_bytes: _Optional[int] = ..., stored_bytes: _Optional[int] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("replica_id", "node_id", "leader", "state", "lag_entries", "lag_bytes", "lag_us", "node_name", "learner")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LAG_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_US_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    replica_id: int
    node_id: int
    leader: bool
    state: str
    lag_entries: int
    lag_bytes: int
    lag_us: int
    node_name: str
    learner: bool
    def __init__(self, replica_id: _Optional[int] = ..., node_id: _Optional[int] = ..., leader: bool = ..., state: _Optional[str] = ..., lag_entries: _Optional[int] = ..., lag_bytes: _Optional[int] = ..., lag_us: _Optional[int] = ..., node_name: _Optional[str] = ..., learner: bool = ...) -> None: ...

class ShardLeader(_message.Message):
    __slots__ = ("shard", "node_id", "address")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_id: int
    address: str
    def __init__(self, shard: _Optional[int] = ..., node_id: _Optional[int] = ..., address: _Optional[str] = ...) -> None: ...

class Freshness(_message.Message):
    __slots__ = ("shard", "node_id", "tail", "heard_ago_us", "unapplied_entries", "missing_bytes", "written_in", "node_name")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    HEARD_AGO_US_FIELD_NUMBER: _ClassVar[int]
    UNAPPLIED_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MISSING_BYTES_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_IN_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_id: int
    tail: int
    heard_ago_us: int
    unapplied_entries: int
    missing_bytes: int
    written_in: str
    node_name: str
    def __init__(self, shard: _Optional[int] = ..., node_id: _Optional[int] = ..., tail: _Optional[int] = ..., heard_ago_us: _Optional[int] = ..., unapplied_entries: _Optional[int] = ..., missing_bytes: _Optional[int] = ..., written_in: _Optional[str] = ..., node_name: _Optional[str] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: bytes
    def __init__(self, name: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class Message(_message.Message):
    __slots__ = ("subject", "payload", "headers", "key", "message_id", "event_time_us")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_US_FIELD_NUMBER: _ClassVar[int]
    subject: str
    payload: bytes
    headers: _containers.RepeatedCompositeFieldContainer[Header]
    key: bytes
    message_id: str
    event_time_us: int
    def __init__(self, subject: _Optional[str] = ..., payload: _Optional[bytes] = ..., headers: _Optional[_Iterable[_Union[Header, _Mapping]]] = ..., key: _Optional[bytes] = ..., message_id: _Optional[str] = ..., event_time_us: _Optional[int] = ...) -> None: ...

class StoredMessage(_message.Message):
    __slots__ = ("message", "shard", "sequence", "append_time_us")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_US_FIELD_NUMBER: _ClassVar[int]
    message: Message
    shard: int
    sequence: int
    append_time_us: int
    def __init__(self, message: _Optional[_Union[Message, _Mapping]] = ..., shard: _Optional[int] = ..., sequence: _Optional[int] = ..., append_time_us: _Optional[int] = ...) -> None: ...

class ServerNode(_message.Message):
    __slots__ = ("node_id", "name", "client_address", "zone")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    name: str
    client_address: str
    zone: str
    def __init__(self, node_id: _Optional[int] = ..., name: _Optional[str] = ..., client_address: _Optional[str] = ..., zone: _Optional[str] = ...) -> None: ...

class ServerNodes(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[ServerNode]
    def __init__(self, nodes: _Optional[_Iterable[_Union[ServerNode, _Mapping]]] = ...) -> None: ...
