from mainstem.v1 import read_pb2 as _read_pb2
from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReplayPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLAY_POLICY_UNSPECIFIED: _ClassVar[ReplayPolicy]
    REPLAY_POLICY_INSTANT: _ClassVar[ReplayPolicy]
    REPLAY_POLICY_ORIGINAL: _ClassVar[ReplayPolicy]

class AckPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACK_POLICY_UNSPECIFIED: _ClassVar[AckPolicy]
    ACK_POLICY_EXPLICIT: _ClassVar[AckPolicy]
    ACK_POLICY_ALL: _ClassVar[AckPolicy]
    ACK_POLICY_NONE: _ClassVar[AckPolicy]

class ConsumerSharing(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSUMER_SHARING_UNSPECIFIED: _ClassVar[ConsumerSharing]
    CONSUMER_SHARING_SHARED: _ClassVar[ConsumerSharing]
    CONSUMER_SHARING_EXCLUSIVE: _ClassVar[ConsumerSharing]
    CONSUMER_SHARING_KEYED: _ClassVar[ConsumerSharing]

class AckKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACK_KIND_UNSPECIFIED: _ClassVar[AckKind]
    ACK_KIND_DONE: _ClassVar[AckKind]
    ACK_KIND_RETURN: _ClassVar[AckKind]
    ACK_KIND_IN_PROGRESS: _ClassVar[AckKind]
    ACK_KIND_DEAD: _ClassVar[AckKind]
    ACK_KIND_UNUSED: _ClassVar[AckKind]
REPLAY_POLICY_UNSPECIFIED: ReplayPolicy
REPLAY_POLICY_INSTANT: ReplayPolicy
REPLAY_POLICY_ORIGINAL: ReplayPolicy
ACK_POLICY_UNSPECIFIED: AckPolicy
ACK_POLICY_EXPLICIT: AckPolicy
ACK_POLICY_ALL: AckPolicy
ACK_POLICY_NONE: AckPolicy
CONSUMER_SHARING_UNSPECIFIED: ConsumerSharing
CONSUMER_SHARING_SHARED: ConsumerSharing
CONSUMER_SHARING_EXCLUSIVE: ConsumerSharing
CONSUMER_SHARING_KEYED: ConsumerSharing
ACK_KIND_UNSPECIFIED: AckKind
ACK_KIND_DONE: AckKind
ACK_KIND_RETURN: AckKind
ACK_KIND_IN_PROGRESS: AckKind
ACK_KIND_DEAD: AckKind
ACK_KIND_UNUSED: AckKind

class ConsumerSpec(_message.Message):
    __slots__ = ("namespace", "stream", "name", "description", "start", "filters", "ack", "ack_wait_us", "backoff_us", "max_deliver", "max_ack_pending", "sharing", "headers_only", "inactive_us", "paused_until_us", "metadata", "last_per_subject", "bytes_per_second", "replay", "independent_ack_wait", "strict_order", "kafka_group")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    ACK_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    BACKOFF_US_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    MAX_ACK_PENDING_FIELD_NUMBER: _ClassVar[int]
    SHARING_FIELD_NUMBER: _ClassVar[int]
    HEADERS_ONLY_FIELD_NUMBER: _ClassVar[int]
    INACTIVE_US_FIELD_NUMBER: _ClassVar[int]
    PAUSED_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    LAST_PER_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    REPLAY_FIELD_NUMBER: _ClassVar[int]
    INDEPENDENT_ACK_WAIT_FIELD_NUMBER: _ClassVar[int]
    STRICT_ORDER_FIELD_NUMBER: _ClassVar[int]
    KAFKA_GROUP_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    description: str
    start: _read_pb2.StartPosition
    filters: _containers.RepeatedScalarFieldContainer[str]
    ack: AckPolicy
    ack_wait_us: int
    backoff_us: _containers.RepeatedScalarFieldContainer[int]
    max_deliver: int
    max_ack_pending: int
    sharing: ConsumerSharing
    headers_only: bool
    inactive_us: int
    paused_until_us: int
    metadata: _containers.ScalarMap[str, str]
    last_per_subject: bool
    bytes_per_second: int
    replay: ReplayPolicy
    independent_ack_wait: bool
    strict_order: bool
    kafka_group: str
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., description: _Optional[str] = ..., start: _Optional[_Union[_read_pb2.StartPosition, _Mapping]] = ..., filters: _Optional[_Iterable[str]] = ..., ack: _Optional[_Union[AckPolicy, str]] = ..., ack_wait_us: _Optional[int] = ..., backoff_us: _Optional[_Iterable[int]] = ..., max_deliver: _Optional[int] = ..., max_ack_pending: _Optional[int] = ..., sharing: _Optional[_Union[ConsumerSharing, str]] = ..., headers_only: bool = ..., inactive_us: _Optional[int] = ..., paused_until_us: _Optional[int] = ..., metadata: _Optional[_Mapping[str, str]] = ..., last_per_subject: bool = ..., bytes_per_second: _Optional[int] = ..., replay: _Optional[_Union[ReplayPolicy, str]] = ..., independent_ack_wait: bool = ..., strict_order: bool = ..., kafka_group: _Optional[str] = ...) -> None: ...

class Consumer(_message.Message):
    __slots__ = ("spec", "id", "revision", "created_us", "shards", "reset_revision")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    RESET_REVISION_FIELD_NUMBER: _ClassVar[int]
    spec: ConsumerSpec
    id: int
    revision: int
    created_us: int
    shards: _containers.RepeatedCompositeFieldContainer[ConsumerShard]
    reset_revision: int
    def __init__(self, spec: _Optional[_Union[ConsumerSpec, _Mapping]] = ..., id: _Optional[int] = ..., revision: _Optional[int] = ..., created_us: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[ConsumerShard, _Mapping]]] = ..., reset_revision: _Optional[int] = ...) -> None: ...

class ConsumerShard(_message.Message):
    __slots__ = ("index", "next", "ack_floor", "pending", "delivered", "acknowledged", "dead_letters", "tail", "sessions", "silent", "holder", "ack_times", "backlog", "backlog_is_upper_bound", "skipped", "undelivered", "first_undelivered", "redelivered", "oldest_pending", "last_activity_us", "unused")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    ACK_FLOOR_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    SILENT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    ACK_TIMES_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_IS_UPPER_BOUND_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    UNDELIVERED_FIELD_NUMBER: _ClassVar[int]
    FIRST_UNDELIVERED_FIELD_NUMBER: _ClassVar[int]
    REDELIVERED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_PENDING_FIELD_NUMBER: _ClassVar[int]
    LAST_ACTIVITY_US_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    index: int
    next: int
    ack_floor: int
    pending: int
    delivered: int
    acknowledged: int
    dead_letters: int
    tail: int
    sessions: int
    silent: bool
    holder: str
    ack_times: _containers.RepeatedScalarFieldContainer[int]
    backlog: int
    backlog_is_upper_bound: bool
    skipped: int
    undelivered: int
    first_undelivered: int
    redelivered: int
    oldest_pending: _containers.RepeatedCompositeFieldContainer[PendingMessage]
    last_activity_us: int
    unused: int
    def __init__(self, index: _Optional[int] = ..., next: _Optional[int] = ..., ack_floor: _Optional[int] = ..., pending: _Optional[int] = ..., delivered: _Optional[int] = ..., acknowledged: _Optional[int] = ..., dead_letters: _Optional[int] = ..., tail: _Optional[int] = ..., sessions: _Optional[int] = ..., silent: bool = ..., holder: _Optional[str] = ..., ack_times: _Optional[_Iterable[int]] = ..., backlog: _Optional[int] = ..., backlog_is_upper_bound: bool = ..., skipped: _Optional[int] = ..., undelivered: _Optional[int] = ..., first_undelivered: _Optional[int] = ..., redelivered: _Optional[int] = ..., oldest_pending: _Optional[_Iterable[_Union[PendingMessage, _Mapping]]] = ..., last_activity_us: _Optional[int] = ..., unused: _Optional[int] = ...) -> None: ...

class PendingMessage(_message.Message):
    __slots__ = ("sequence", "attempts", "since_us", "is_held", "due_us", "last_error")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    IS_HELD_FIELD_NUMBER: _ClassVar[int]
    DUE_US_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    attempts: int
    since_us: int
    is_held: bool
    due_us: int
    last_error: str
    def __init__(self, sequence: _Optional[int] = ..., attempts: _Optional[int] = ..., since_us: _Optional[int] = ..., is_held: bool = ..., due_us: _Optional[int] = ..., last_error: _Optional[str] = ...) -> None: ...

class CreateConsumerRequest(_message.Message):
    __slots__ = ("spec", "ensure")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    ENSURE_FIELD_NUMBER: _ClassVar[int]
    spec: ConsumerSpec
    ensure: bool
    def __init__(self, spec: _Optional[_Union[ConsumerSpec, _Mapping]] = ..., ensure: bool = ...) -> None: ...

class CreateConsumerResponse(_message.Message):
    __slots__ = ("consumer", "existed")
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    consumer: Consumer
    existed: bool
    def __init__(self, consumer: _Optional[_Union[Consumer, _Mapping]] = ..., existed: bool = ...) -> None: ...

class GetConsumerRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class GetConsumerResponse(_message.Message):
    __slots__ = ("consumer",)
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    consumer: Consumer
    def __init__(self, consumer: _Optional[_Union[Consumer, _Mapping]] = ...) -> None: ...

class ListConsumersRequest(_message.Message):
    __slots__ = ("namespace", "stream", "after", "page_size")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    after: str
    page_size: int
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., after: _Optional[str] = ..., page_size: _Optional[int] = ...) -> None: ...

class ListConsumersResponse(_message.Message):
    __slots__ = ("consumers", "next")
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    consumers: _containers.RepeatedCompositeFieldContainer[Consumer]
    next: str
    def __init__(self, consumers: _Optional[_Iterable[_Union[Consumer, _Mapping]]] = ..., next: _Optional[str] = ...) -> None: ...

class UpdateConsumerRequest(_message.Message):
    __slots__ = ("spec", "paths", "expected_revision")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    PATHS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    spec: ConsumerSpec
    paths: _containers.RepeatedScalarFieldContainer[str]
    expected_revision: int
    def __init__(self, spec: _Optional[_Union[ConsumerSpec, _Mapping]] = ..., paths: _Optional[_Iterable[str]] = ..., expected_revision: _Optional[int] = ...) -> None: ...

class UpdateConsumerResponse(_message.Message):
    __slots__ = ("consumer",)
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    consumer: Consumer
    def __init__(self, consumer: _Optional[_Union[Consumer, _Mapping]] = ...) -> None: ...

class DeleteConsumerRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name", "id")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    id: int
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., id: _Optional[int] = ...) -> None: ...

class DeleteConsumerResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResetConsumerRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name", "start", "revision")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    start: _read_pb2.StartPosition
    revision: int
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., start: _Optional[_Union[_read_pb2.StartPosition, _Mapping]] = ..., revision: _Optional[int] = ...) -> None: ...

class ResetConsumerResponse(_message.Message):
    __slots__ = ("consumer",)
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    consumer: Consumer
    def __init__(self, consumer: _Optional[_Union[Consumer, _Mapping]] = ...) -> None: ...

class ReleaseConsumerRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class ReleaseConsumerResponse(_message.Message):
    __slots__ = ("holder",)
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    holder: str
    def __init__(self, holder: _Optional[str] = ...) -> None: ...

class ListDeadLettersRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name", "after", "max_messages")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    after: MessagePosition
    max_messages: int
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., after: _Optional[_Union[MessagePosition, _Mapping]] = ..., max_messages: _Optional[int] = ...) -> None: ...

class ListDeadLettersResponse(_message.Message):
    __slots__ = ("letters", "next")
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    letters: _containers.RepeatedCompositeFieldContainer[Delivery]
    next: MessagePosition
    def __init__(self, letters: _Optional[_Iterable[_Union[Delivery, _Mapping]]] = ..., next: _Optional[_Union[MessagePosition, _Mapping]] = ...) -> None: ...

class SettleDeadLettersRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name", "letters", "drop", "all")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    DROP_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    letters: _containers.RepeatedCompositeFieldContainer[MessagePosition]
    drop: bool
    all: bool
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., letters: _Optional[_Iterable[_Union[MessagePosition, _Mapping]]] = ..., drop: bool = ..., all: bool = ...) -> None: ...

class SettleDeadLettersResponse(_message.Message):
    __slots__ = ("settled",)
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    settled: int
    def __init__(self, settled: _Optional[int] = ...) -> None: ...

class SettlePendingRequest(_message.Message):
    __slots__ = ("namespace", "stream", "name", "position", "kind", "reason")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    name: str
    position: MessagePosition
    kind: AckKind
    reason: str
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., name: _Optional[str] = ..., position: _Optional[_Union[MessagePosition, _Mapping]] = ..., kind: _Optional[_Union[AckKind, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class SettlePendingResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MessagePosition(_message.Message):
    __slots__ = ("shard", "sequence")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("shard", "sequence", "count", "kind", "delay_us", "session", "attempt", "reason")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DELAY_US_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    shard: int
    sequence: int
    count: int
    kind: AckKind
    delay_us: int
    session: int
    attempt: int
    reason: str
    def __init__(self, shard: _Optional[int] = ..., sequence: _Optional[int] = ..., count: _Optional[int] = ..., kind: _Optional[_Union[AckKind, str]] = ..., delay_us: _Optional[int] = ..., session: _Optional[int] = ..., attempt: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("message", "attempt", "reason", "retry_delay_us")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_US_FIELD_NUMBER: _ClassVar[int]
    message: _types_pb2.StoredMessage
    attempt: int
    reason: str
    retry_delay_us: int
    def __init__(self, message: _Optional[_Union[_types_pb2.StoredMessage, _Mapping]] = ..., attempt: _Optional[int] = ..., reason: _Optional[str] = ..., retry_delay_us: _Optional[int] = ...) -> None: ...

class ConsumeSessionRequest(_message.Message):
    __slots__ = ("open", "credit", "acks", "await_idle")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    AWAIT_IDLE_FIELD_NUMBER: _ClassVar[int]
    open: ConsumeOpen
    credit: _read_pb2.ReadCredit
    acks: ConsumeAcks
    await_idle: ConsumeAwaitIdle
    def __init__(self, open: _Optional[_Union[ConsumeOpen, _Mapping]] = ..., credit: _Optional[_Union[_read_pb2.ReadCredit, _Mapping]] = ..., acks: _Optional[_Union[ConsumeAcks, _Mapping]] = ..., await_idle: _Optional[_Union[ConsumeAwaitIdle, _Mapping]] = ...) -> None: ...

class ConsumeAwaitIdle(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConsumeOpen(_message.Message):
    __slots__ = ("namespace", "stream", "consumer", "credit", "priority", "min_behind", "min_ack_pending", "client", "prefer_leader", "resume_token")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    MIN_BEHIND_FIELD_NUMBER: _ClassVar[int]
    MIN_ACK_PENDING_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PREFER_LEADER_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    consumer: str
    credit: _read_pb2.ReadCredit
    priority: int
    min_behind: int
    min_ack_pending: int
    client: str
    prefer_leader: bool
    resume_token: bytes
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., consumer: _Optional[str] = ..., credit: _Optional[_Union[_read_pb2.ReadCredit, _Mapping]] = ..., priority: _Optional[int] = ..., min_behind: _Optional[int] = ..., min_ack_pending: _Optional[int] = ..., client: _Optional[str] = ..., prefer_leader: bool = ..., resume_token: _Optional[bytes] = ...) -> None: ...

class ConsumeAcks(_message.Message):
    __slots__ = ("acks", "number", "stop")
    ACKS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    acks: _containers.RepeatedCompositeFieldContainer[Ack]
    number: int
    stop: bool
    def __init__(self, acks: _Optional[_Iterable[_Union[Ack, _Mapping]]] = ..., number: _Optional[int] = ..., stop: bool = ...) -> None: ...

class ConsumeSessionResponse(_message.Message):
    __slots__ = ("opened", "batch", "acked", "heartbeat", "go_away", "nodes")
    OPENED_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ACKED_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    GO_AWAY_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    opened: ConsumeOpened
    batch: ConsumeBatch
    acked: ConsumeAcked
    heartbeat: ConsumeHeartbeat
    go_away: ConsumeGoAway
    nodes: _types_pb2.ServerNodes
    def __init__(self, opened: _Optional[_Union[ConsumeOpened, _Mapping]] = ..., batch: _Optional[_Union[ConsumeBatch, _Mapping]] = ..., acked: _Optional[_Union[ConsumeAcked, _Mapping]] = ..., heartbeat: _Optional[_Union[ConsumeHeartbeat, _Mapping]] = ..., go_away: _Optional[_Union[ConsumeGoAway, _Mapping]] = ..., nodes: _Optional[_Union[_types_pb2.ServerNodes, _Mapping]] = ...) -> None: ...

class ConsumeOpened(_message.Message):
    __slots__ = ("stream_id", "consumer", "session", "reports_idle", "resume_token", "failover")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REPORTS_IDLE_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FAILOVER_FIELD_NUMBER: _ClassVar[int]
    stream_id: str
    consumer: Consumer
    session: int
    reports_idle: bool
    resume_token: bytes
    failover: ConsumeFailover
    def __init__(self, stream_id: _Optional[str] = ..., consumer: _Optional[_Union[Consumer, _Mapping]] = ..., session: _Optional[int] = ..., reports_idle: bool = ..., resume_token: _Optional[bytes] = ..., failover: _Optional[_Union[ConsumeFailover, _Mapping]] = ...) -> None: ...

class ConsumeFailover(_message.Message):
    __slots__ = ("common_below",)
    COMMON_BELOW_FIELD_NUMBER: _ClassVar[int]
    common_below: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, common_below: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumeBatch(_message.Message):
    __slots__ = ("batch", "attempt", "age_us", "retry_delay_us", "keys")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    AGE_US_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_US_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    batch: _read_pb2.ReadBatch
    attempt: int
    age_us: int
    retry_delay_us: int
    keys: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, batch: _Optional[_Union[_read_pb2.ReadBatch, _Mapping]] = ..., attempt: _Optional[int] = ..., age_us: _Optional[int] = ..., retry_delay_us: _Optional[int] = ..., keys: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumeAcked(_message.Message):
    __slots__ = ("through", "shard", "shard_through")
    THROUGH_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SHARD_THROUGH_FIELD_NUMBER: _ClassVar[int]
    through: int
    shard: int
    shard_through: int
    def __init__(self, through: _Optional[int] = ..., shard: _Optional[int] = ..., shard_through: _Optional[int] = ...) -> None: ...

class ConsumeHeartbeat(_message.Message):
    __slots__ = ("time_us", "is_idle")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    IS_IDLE_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    is_idle: bool
    def __init__(self, time_us: _Optional[int] = ..., is_idle: bool = ...) -> None: ...

class ConsumeGoAway(_message.Message):
    __slots__ = ("reason", "addresses")
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    reason: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, reason: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ...) -> None: ...
