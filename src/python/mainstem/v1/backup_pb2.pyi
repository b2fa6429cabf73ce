from mainstem.v1 import access_pb2 as _access_pb2
from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackupPiece(_message.Message):
    __slots__ = ("data", "range")
    DATA_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    range: BackupRange
    def __init__(self, data: _Optional[bytes] = ..., range: _Optional[_Union[BackupRange, _Mapping]] = ...) -> None: ...

class BackupRange(_message.Message):
    __slots__ = ("first", "end", "first_time_us", "last_time_us", "messages", "starts_shard")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    STARTS_SHARD_FIELD_NUMBER: _ClassVar[int]
    first: int
    end: int
    first_time_us: int
    last_time_us: int
    messages: int
    starts_shard: bool
    def __init__(self, first: _Optional[int] = ..., end: _Optional[int] = ..., first_time_us: _Optional[int] = ..., last_time_us: _Optional[int] = ..., messages: _Optional[int] = ..., starts_shard: bool = ...) -> None: ...

class ExportShardRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "shard", "cursor", "continuation", "piece_bytes")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    PIECE_BYTES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    shard: int
    cursor: bytes
    continuation: bytes
    piece_bytes: int
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., shard: _Optional[int] = ..., cursor: _Optional[bytes] = ..., continuation: _Optional[bytes] = ..., piece_bytes: _Optional[int] = ...) -> None: ...

class ExportShardResponse(_message.Message):
    __slots__ = ("piece", "cursor", "start", "done")
    PIECE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    piece: BackupPiece
    cursor: bytes
    start: ExportStart
    done: ExportedShard
    def __init__(self, piece: _Optional[_Union[BackupPiece, _Mapping]] = ..., cursor: _Optional[bytes] = ..., start: _Optional[_Union[ExportStart, _Mapping]] = ..., done: _Optional[_Union[ExportedShard, _Mapping]] = ...) -> None: ...

class ExportStart(_message.Message):
    __slots__ = ("incremental", "tail", "messages", "bytes")
    INCREMENTAL_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    incremental: bool
    tail: int
    messages: int
    bytes: int
    def __init__(self, incremental: bool = ..., tail: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., **kwargs) -> None: ...

class ExportedShard(_message.Message):
    __slots__ = ("floor", "tail", "messages", "continuation", "consumers", "overtaken")
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    OVERTAKEN_FIELD_NUMBER: _ClassVar[int]
    floor: int
    tail: int
    messages: int
    continuation: bytes
    consumers: int
    overtaken: int
    def __init__(self, floor: _Optional[int] = ..., tail: _Optional[int] = ..., messages: _Optional[int] = ..., continuation: _Optional[bytes] = ..., consumers: _Optional[int] = ..., overtaken: _Optional[int] = ...) -> None: ...

class ExportUsersRequest(_message.Message):
    __slots__ = ("page_token", "carried")
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CARRIED_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    carried: bool
    def __init__(self, page_token: _Optional[str] = ..., carried: bool = ...) -> None: ...

class ExportUsersResponse(_message.Message):
    __slots__ = ("users", "next_page_token")
    USERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[_access_pb2.User]
    next_page_token: str
    def __init__(self, users: _Optional[_Iterable[_Union[_access_pb2.User, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AccessBackup(_message.Message):
    __slots__ = ("users", "roles", "quotas", "carried_users", "issuers")
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    CARRIED_USERS_FIELD_NUMBER: _ClassVar[int]
    ISSUERS_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[_access_pb2.User]
    roles: _containers.RepeatedCompositeFieldContainer[_access_pb2.Role]
    quotas: _containers.RepeatedCompositeFieldContainer[_access_pb2.NamespaceQuota]
    carried_users: _containers.RepeatedCompositeFieldContainer[_access_pb2.User]
    issuers: _containers.RepeatedCompositeFieldContainer[_access_pb2.Issuer]
    def __init__(self, users: _Optional[_Iterable[_Union[_access_pb2.User, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[_access_pb2.Role, _Mapping]]] = ..., quotas: _Optional[_Iterable[_Union[_access_pb2.NamespaceQuota, _Mapping]]] = ..., carried_users: _Optional[_Iterable[_Union[_access_pb2.User, _Mapping]]] = ..., issuers: _Optional[_Iterable[_Union[_access_pb2.Issuer, _Mapping]]] = ...) -> None: ...

class BeginRestoreRequest(_message.Message):
    __slots__ = ("spec", "restore_key", "keep_settings", "original")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    RESTORE_KEY_FIELD_NUMBER: _ClassVar[int]
    KEEP_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    spec: _types_pb2.StreamSpec
    restore_key: str
    keep_settings: bool
    original: _types_pb2.Stream
    def __init__(self, spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., restore_key: _Optional[str] = ..., keep_settings: bool = ..., original: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class BeginRestoreResponse(_message.Message):
    __slots__ = ("stream", "tails", "disabled_settings", "resumed", "finished")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    TAILS_FIELD_NUMBER: _ClassVar[int]
    DISABLED_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    tails: _containers.RepeatedScalarFieldContainer[int]
    disabled_settings: _containers.RepeatedScalarFieldContainer[str]
    resumed: bool
    finished: bool
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ..., tails: _Optional[_Iterable[int]] = ..., disabled_settings: _Optional[_Iterable[str]] = ..., resumed: bool = ..., finished: bool = ...) -> None: ...

class RestoreShardRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "shard", "pieces", "until_us", "after")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    shard: int
    pieces: _containers.RepeatedCompositeFieldContainer[BackupPiece]
    until_us: int
    after: int
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., shard: _Optional[int] = ..., pieces: _Optional[_Iterable[_Union[BackupPiece, _Mapping]]] = ..., until_us: _Optional[int] = ..., after: _Optional[int] = ...) -> None: ...

class RestoreShardResponse(_message.Message):
    __slots__ = ("tail", "reached_until", "leader")
    TAIL_FIELD_NUMBER: _ClassVar[int]
    REACHED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    tail: int
    reached_until: bool
    leader: _types_pb2.ShardLeader
    def __init__(self, tail: _Optional[int] = ..., reached_until: bool = ..., leader: _Optional[_Union[_types_pb2.ShardLeader, _Mapping]] = ...) -> None: ...

class FinishRestoreRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "shards")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    shards: _containers.RepeatedCompositeFieldContainer[RestoredShard]
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., shards: _Optional[_Iterable[_Union[RestoredShard, _Mapping]]] = ...) -> None: ...

class RestoredShard(_message.Message):
    __slots__ = ("tail", "messages")
    TAIL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    tail: int
    messages: int
    def __init__(self, tail: _Optional[int] = ..., messages: _Optional[int] = ...) -> None: ...

class FinishRestoreResponse(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: _types_pb2.Stream
    def __init__(self, stream: _Optional[_Union[_types_pb2.Stream, _Mapping]] = ...) -> None: ...

class BackupRecord(_message.Message):
    __slots__ = ("name", "target", "run", "interval_us", "streams", "bytes", "finished_us")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_US_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FINISHED_US_FIELD_NUMBER: _ClassVar[int]
    name: str
    target: str
    run: str
    interval_us: int
    streams: int
    bytes: int
    finished_us: int
    def __init__(self, name: _Optional[str] = ..., target: _Optional[str] = ..., run: _Optional[str] = ..., interval_us: _Optional[int] = ..., streams: _Optional[int] = ..., bytes: _Optional[int] = ..., finished_us: _Optional[int] = ...) -> None: ...

class RecordBackupRequest(_message.Message):
    __slots__ = ("backup", "request_id")
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    backup: BackupRecord
    request_id: str
    def __init__(self, backup: _Optional[_Union[BackupRecord, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class RecordBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBackupsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBackupsResponse(_message.Message):
    __slots__ = ("backups", "overdue")
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_FIELD_NUMBER: _ClassVar[int]
    backups: _containers.RepeatedCompositeFieldContainer[BackupRecord]
    overdue: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, backups: _Optional[_Iterable[_Union[BackupRecord, _Mapping]]] = ..., overdue: _Optional[_Iterable[str]] = ...) -> None: ...

class ForgetBackupRequest(_message.Message):
    __slots__ = ("name", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: str
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class ForgetBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConvertNatsStreamRequest(_message.Message):
    __slots__ = ("namespace", "config", "consumers")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    config: str
    consumers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[str] = ..., config: _Optional[str] = ..., consumers: _Optional[_Iterable[str]] = ...) -> None: ...

class ConvertNatsStreamResponse(_message.Message):
    __slots__ = ("spec",)
    SPEC_FIELD_NUMBER: _ClassVar[int]
    spec: _types_pb2.StreamSpec
    def __init__(self, spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ...) -> None: ...

class ImportNatsRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "range", "floor", "consumers", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    range: NatsRange
    floor: int
    consumers: NatsConsumers
    dry_run: NatsDryRun
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., range: _Optional[_Union[NatsRange, _Mapping]] = ..., floor: _Optional[int] = ..., consumers: _Optional[_Union[NatsConsumers, _Mapping]] = ..., dry_run: _Optional[_Union[NatsDryRun, _Mapping]] = ...) -> None: ...

class NatsDryRun(_message.Message):
    __slots__ = ("config", "replicas", "restore_key")
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_KEY_FIELD_NUMBER: _ClassVar[int]
    config: str
    replicas: int
    restore_key: str
    def __init__(self, config: _Optional[str] = ..., replicas: _Optional[int] = ..., restore_key: _Optional[str] = ...) -> None: ...

class NatsRange(_message.Message):
    __slots__ = ("first", "end", "messages")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    first: int
    end: int
    messages: _containers.RepeatedCompositeFieldContainer[NatsMessage]
    def __init__(self, first: _Optional[int] = ..., end: _Optional[int] = ..., messages: _Optional[_Iterable[_Union[NatsMessage, _Mapping]]] = ...) -> None: ...

class NatsMessage(_message.Message):
    __slots__ = ("sequence", "time", "subject", "headers", "payload")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    time: str
    subject: str
    headers: bytes
    payload: bytes
    def __init__(self, sequence: _Optional[int] = ..., time: _Optional[str] = ..., subject: _Optional[str] = ..., headers: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

class NatsConsumers(_message.Message):
    __slots__ = ("infos",)
    INFOS_FIELD_NUMBER: _ClassVar[int]
    infos: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, infos: _Optional[_Iterable[str]] = ...) -> None: ...

class ConvertKafkaTopicRequest(_message.Message):
    __slots__ = ("namespace", "topic", "partitions", "replication_factor", "settings", "inherited_settings", "groups", "restore_key")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class InheritedSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    INHERITED_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_KEY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    topic: str
    partitions: int
    replication_factor: int
    settings: _containers.ScalarMap[str, str]
    inherited_settings: _containers.ScalarMap[str, str]
    groups: _containers.RepeatedScalarFieldContainer[str]
    restore_key: str
    def __init__(self, namespace: _Optional[str] = ..., topic: _Optional[str] = ..., partitions: _Optional[int] = ..., replication_factor: _Optional[int] = ..., settings: _Optional[_Mapping[str, str]] = ..., inherited_settings: _Optional[_Mapping[str, str]] = ..., groups: _Optional[_Iterable[str]] = ..., restore_key: _Optional[str] = ...) -> None: ...

class ConvertKafkaTopicResponse(_message.Message):
    __slots__ = ("spec", "problems")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    spec: _types_pb2.StreamSpec
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, spec: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...

class ImportKafkaRequest(_message.Message):
    __slots__ = ("namespace", "name", "stream_id", "partition", "records", "start_offset", "groups", "expected_groups", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    stream_id: str
    partition: int
    records: KafkaRecords
    start_offset: int
    groups: KafkaGroups
    expected_groups: KafkaGroups
    dry_run: _types_pb2.StreamSpec
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., stream_id: _Optional[str] = ..., partition: _Optional[int] = ..., records: _Optional[_Union[KafkaRecords, _Mapping]] = ..., start_offset: _Optional[int] = ..., groups: _Optional[_Union[KafkaGroups, _Mapping]] = ..., expected_groups: _Optional[_Union[KafkaGroups, _Mapping]] = ..., dry_run: _Optional[_Union[_types_pb2.StreamSpec, _Mapping]] = ...) -> None: ...

class KafkaRecords(_message.Message):
    __slots__ = ("first_offset", "end_offset", "batches", "leader_epoch")
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    first_offset: int
    end_offset: int
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    leader_epoch: int
    def __init__(self, first_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., batches: _Optional[_Iterable[bytes]] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class KafkaGroups(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[KafkaGroupOffset]
    def __init__(self, groups: _Optional[_Iterable[_Union[KafkaGroupOffset, _Mapping]]] = ...) -> None: ...

class KafkaGroupOffset(_message.Message):
    __slots__ = ("group", "offset", "metadata")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    group: str
    offset: int
    metadata: str
    def __init__(self, group: _Optional[str] = ..., offset: _Optional[int] = ..., metadata: _Optional[str] = ...) -> None: ...

class ImportKafkaResponse(_message.Message):
    __slots__ = ("end_offset", "leader", "rejected", "problems", "bytes", "leader_epoch")
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    end_offset: int
    leader: _types_pb2.ShardLeader
    rejected: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    bytes: int
    leader_epoch: int
    def __init__(self, end_offset: _Optional[int] = ..., leader: _Optional[_Union[_types_pb2.ShardLeader, _Mapping]] = ..., rejected: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., bytes: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...
