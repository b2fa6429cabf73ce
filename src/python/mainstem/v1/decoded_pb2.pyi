from mainstem.v1 import consumer_pb2 as _consumer_pb2
from mainstem.v1 import read_pb2 as _read_pb2
from mainstem.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WorkRequest(_message.Message):
    __slots__ = ("open", "result")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    open: WorkOpen
    result: JobResult
    def __init__(self, open: _Optional[_Union[WorkOpen, _Mapping]] = ..., result: _Optional[_Union[JobResult, _Mapping]] = ...) -> None: ...

class WorkOpen(_message.Message):
    __slots__ = ("namespace", "stream", "consumer", "concurrency", "client")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    consumer: str
    concurrency: int
    client: str
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., consumer: _Optional[str] = ..., concurrency: _Optional[int] = ..., client: _Optional[str] = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("id", "message", "attempt", "ack_token")
    ID_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    ACK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    id: int
    message: _types_pb2.StoredMessage
    attempt: int
    ack_token: str
    def __init__(self, id: _Optional[int] = ..., message: _Optional[_Union[_types_pb2.StoredMessage, _Mapping]] = ..., attempt: _Optional[int] = ..., ack_token: _Optional[str] = ...) -> None: ...

class JobResult(_message.Message):
    __slots__ = ("id", "error", "dead", "retry_after_us", "stopping")
    ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    STOPPING_FIELD_NUMBER: _ClassVar[int]
    id: int
    error: str
    dead: bool
    retry_after_us: int
    stopping: bool
    def __init__(self, id: _Optional[int] = ..., error: _Optional[str] = ..., dead: bool = ..., retry_after_us: _Optional[int] = ..., stopping: bool = ...) -> None: ...

class TailRequest(_message.Message):
    __slots__ = ("namespace", "stream", "shards", "start", "filters", "stop_at_tail", "consistency", "watch")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    STOP_AT_TAIL_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    start: _read_pb2.StartPosition
    filters: _containers.RepeatedScalarFieldContainer[str]
    stop_at_tail: bool
    consistency: _types_pb2.Consistency
    watch: _read_pb2.ReadWatch
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., start: _Optional[_Union[_read_pb2.StartPosition, _Mapping]] = ..., filters: _Optional[_Iterable[str]] = ..., stop_at_tail: bool = ..., consistency: _Optional[_Union[_types_pb2.Consistency, str]] = ..., watch: _Optional[_Union[_read_pb2.ReadWatch, _Mapping]] = ...) -> None: ...

class TailResponse(_message.Message):
    __slots__ = ("messages", "cursor", "caught_up", "truncated", "opened")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[_types_pb2.StoredMessage]
    cursor: bytes
    caught_up: bool
    truncated: _read_pb2.Truncated
    opened: _read_pb2.ReadOpened
    def __init__(self, messages: _Optional[_Iterable[_Union[_types_pb2.StoredMessage, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., caught_up: bool = ..., truncated: _Optional[_Union[_read_pb2.Truncated, _Mapping]] = ..., opened: _Optional[_Union[_read_pb2.ReadOpened, _Mapping]] = ...) -> None: ...

class DecodedConsumeResponse(_message.Message):
    __slots__ = ("deliveries", "keys", "age_us", "opened", "acked", "go_away")
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    AGE_US_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    ACKED_FIELD_NUMBER: _ClassVar[int]
    GO_AWAY_FIELD_NUMBER: _ClassVar[int]
    deliveries: _containers.RepeatedCompositeFieldContainer[_consumer_pb2.Delivery]
    keys: _containers.RepeatedScalarFieldContainer[int]
    age_us: int
    opened: _consumer_pb2.ConsumeOpened
    acked: _consumer_pb2.ConsumeAcked
    go_away: _consumer_pb2.ConsumeGoAway
    def __init__(self, deliveries: _Optional[_Iterable[_Union[_consumer_pb2.Delivery, _Mapping]]] = ..., keys: _Optional[_Iterable[int]] = ..., age_us: _Optional[int] = ..., opened: _Optional[_Union[_consumer_pb2.ConsumeOpened, _Mapping]] = ..., acked: _Optional[_Union[_consumer_pb2.ConsumeAcked, _Mapping]] = ..., go_away: _Optional[_Union[_consumer_pb2.ConsumeGoAway, _Mapping]] = ...) -> None: ...
