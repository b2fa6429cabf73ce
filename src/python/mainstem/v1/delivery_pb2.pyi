from mainstem.v1 import consumer_pb2 as _consumer_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PullRequest(_message.Message):
    __slots__ = ("namespace", "stream", "consumer", "max_messages", "max_bytes", "wait_us", "request_id", "retry", "resume_token")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAIT_US_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    stream: str
    consumer: str
    max_messages: int
    max_bytes: int
    wait_us: int
    request_id: int
    retry: int
    resume_token: bytes
    def __init__(self, namespace: _Optional[str] = ..., stream: _Optional[str] = ..., consumer: _Optional[str] = ..., max_messages: _Optional[int] = ..., max_bytes: _Optional[int] = ..., wait_us: _Optional[int] = ..., request_id: _Optional[int] = ..., retry: _Optional[int] = ..., resume_token: _Optional[bytes] = ...) -> None: ...

class PullResponse(_message.Message):
    __slots__ = ("messages", "behind", "resume_token", "failover")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FAILOVER_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[PulledMessage]
    behind: int
    resume_token: bytes
    failover: _consumer_pb2.ConsumeFailover
    def __init__(self, messages: _Optional[_Iterable[_Union[PulledMessage, _Mapping]]] = ..., behind: _Optional[int] = ..., resume_token: _Optional[bytes] = ..., failover: _Optional[_Union[_consumer_pb2.ConsumeFailover, _Mapping]] = ...) -> None: ...

class PulledMessage(_message.Message):
    __slots__ = ("delivery", "ack_token")
    DELIVERY_FIELD_NUMBER: _ClassVar[int]
    ACK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    delivery: _consumer_pb2.Delivery
    ack_token: str
    def __init__(self, delivery: _Optional[_Union[_consumer_pb2.Delivery, _Mapping]] = ..., ack_token: _Optional[str] = ...) -> None: ...

class SettleRequest(_message.Message):
    __slots__ = ("acks",)
    ACKS_FIELD_NUMBER: _ClassVar[int]
    acks: _containers.RepeatedCompositeFieldContainer[TokenAck]
    def __init__(self, acks: _Optional[_Iterable[_Union[TokenAck, _Mapping]]] = ...) -> None: ...

class TokenAck(_message.Message):
    __slots__ = ("token", "kind", "delay_us", "reason")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DELAY_US_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    token: str
    kind: _consumer_pb2.AckKind
    delay_us: int
    reason: str
    def __init__(self, token: _Optional[str] = ..., kind: _Optional[_Union[_consumer_pb2.AckKind, str]] = ..., delay_us: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class SettleResponse(_message.Message):
    __slots__ = ("stale",)
    STALE_FIELD_NUMBER: _ClassVar[int]
    stale: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stale: _Optional[_Iterable[int]] = ...) -> None: ...
