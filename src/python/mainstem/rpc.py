"""The methods of the protocol that this package calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from google.protobuf.message import Message

from mainstem.v1 import access_pb2 as access
from mainstem.v1 import admin_pb2 as admin
from mainstem.v1 import consumer_pb2 as consumer
from mainstem.v1 import delivery_pb2 as delivery
from mainstem.v1 import gateway_pb2 as gateway
from mainstem.v1 import key_value_pb2 as kv
from mainstem.v1 import publish_pb2 as publish
from mainstem.v1 import read_pb2 as read

Q = TypeVar("Q", bound=Message)
A = TypeVar("A", bound=Message)


@dataclass(frozen=True)
class Unary(Generic[Q, A]):
    """A method with one request and one response."""

    path: str
    request: type[Q]
    answer: type[A]


@dataclass(frozen=True)
class Streaming(Generic[Q, A]):
    """A bidirectional streaming method."""

    path: str
    request: type[Q]
    answer: type[A]


_V1 = "/mainstem.v1."
_STREAMS, _CONSUMERS = _V1 + "StreamService/", _V1 + "ConsumerService/"
_GATEWAY = _V1 + "GatewayService/"

SERVER_INFO = Unary(_V1 + "ServerService/GetServerInfo", admin.GetServerInfoRequest, admin.GetServerInfoResponse)
WHO_AM_I = Unary(_V1 + "AccessService/WhoAmI", access.WhoAmIRequest, access.WhoAmIResponse)
RENEW_SESSIONS = Unary(_V1 + "AccessService/RenewSessions", access.RenewSessionsRequest, access.RenewSessionsResponse)

CREATE_STREAM = Unary(_STREAMS + "CreateStream", admin.CreateStreamRequest, admin.CreateStreamResponse)
ENSURE_STREAM = Unary(_STREAMS + "EnsureStream", admin.CreateStreamRequest, admin.CreateStreamResponse)
GET_STREAM = Unary(_STREAMS + "GetStream", admin.GetStreamRequest, admin.GetStreamResponse)
LIST_STREAMS = Unary(_STREAMS + "ListStreams", admin.ListStreamsRequest, admin.ListStreamsResponse)
UPDATE_STREAM = Unary(_STREAMS + "UpdateStream", admin.UpdateStreamRequest, admin.UpdateStreamResponse)
DELETE_STREAM = Unary(_STREAMS + "DeleteStream", admin.DeleteStreamRequest, admin.DeleteStreamResponse)
UNDELETE_STREAM = Unary(_STREAMS + "UndeleteStream", admin.UndeleteStreamRequest, admin.UndeleteStreamResponse)
PURGE_STREAM = Unary(_STREAMS + "PurgeStream", admin.PurgeStreamRequest, admin.PurgeStreamResponse)

CREATE_MIRROR = Unary(_GATEWAY + "CreateMirror", gateway.CreateMirrorRequest, gateway.CreateMirrorResponse)
LIST_MIRRORS = Unary(_GATEWAY + "ListMirrors", gateway.ListMirrorsRequest, gateway.ListMirrorsResponse)
PROMOTE_MIRROR = Unary(_GATEWAY + "PromoteMirror", gateway.PromoteMirrorRequest, gateway.PromoteMirrorResponse)
REJOIN_MIRROR = Unary(_GATEWAY + "RejoinMirror", gateway.RejoinMirrorRequest, gateway.RejoinMirrorResponse)

PUBLISH = Unary(_V1 + "PublishService/Publish", publish.PublishRequest, publish.PublishResponse)
PUBLISH_SESSION = Streaming(
    _V1 + "PublishService/PublishSession", publish.PublishSessionRequest, publish.PublishSessionResponse
)

GET = Unary(_V1 + "ReadService/Get", read.GetRequest, read.GetResponse)
GET_MANY = Unary(_V1 + "ReadService/GetMany", read.GetManyRequest, read.GetManyResponse)
LIST_SUBJECTS = Unary(_V1 + "ReadService/ListSubjects", read.ListSubjectsRequest, read.ListSubjectsResponse)
READ_SESSION = Streaming(_V1 + "ReadService/ReadSession", read.ReadSessionRequest, read.ReadSessionResponse)

_KEY_VALUE = _V1 + "KeyValueService/"
CREATE_BUCKET = Unary(_KEY_VALUE + "CreateBucket", kv.CreateBucketRequest, kv.CreateBucketResponse)
PUT_KEY = Unary(_KEY_VALUE + "Put", kv.PutKeyRequest, kv.PutKeyResponse)
ACQUIRE_LOCK = Unary(_KEY_VALUE + "AcquireLock", kv.AcquireLockRequest, kv.AcquireLockResponse)
RENEW_LOCK = Unary(_KEY_VALUE + "RenewLock", kv.RenewLockRequest, kv.RenewLockResponse)
RELEASE_LOCK = Unary(_KEY_VALUE + "ReleaseLock", kv.ReleaseLockRequest, kv.ReleaseLockResponse)

CREATE_CONSUMER = Unary(_CONSUMERS + "CreateConsumer", consumer.CreateConsumerRequest, consumer.CreateConsumerResponse)
GET_CONSUMER = Unary(_CONSUMERS + "GetConsumer", consumer.GetConsumerRequest, consumer.GetConsumerResponse)
LIST_CONSUMERS = Unary(_CONSUMERS + "ListConsumers", consumer.ListConsumersRequest, consumer.ListConsumersResponse)
UPDATE_CONSUMER = Unary(_CONSUMERS + "UpdateConsumer", consumer.UpdateConsumerRequest, consumer.UpdateConsumerResponse)
DELETE_CONSUMER = Unary(_CONSUMERS + "DeleteConsumer", consumer.DeleteConsumerRequest, consumer.DeleteConsumerResponse)
RESET_CONSUMER = Unary(_CONSUMERS + "ResetConsumer", consumer.ResetConsumerRequest, consumer.ResetConsumerResponse)
RELEASE_CONSUMER = Unary(
    _CONSUMERS + "ReleaseConsumer", consumer.ReleaseConsumerRequest, consumer.ReleaseConsumerResponse
)
LIST_DEAD_LETTERS = Unary(
    _CONSUMERS + "ListDeadLetters", consumer.ListDeadLettersRequest, consumer.ListDeadLettersResponse
)
SETTLE_DEAD_LETTERS = Unary(
    _CONSUMERS + "SettleDeadLetters", consumer.SettleDeadLettersRequest, consumer.SettleDeadLettersResponse
)
PULL = Unary(_V1 + "DeliveryService/Pull", delivery.PullRequest, delivery.PullResponse)
SETTLE = Unary(_V1 + "DeliveryService/Settle", delivery.SettleRequest, delivery.SettleResponse)
CONSUME_SESSION = Streaming(
    _CONSUMERS + "ConsumeSession", consumer.ConsumeSessionRequest, consumer.ConsumeSessionResponse
)


def limit_wait(request: Message, remaining: float) -> float:
    """Sets the wait of a long poll to the remaining seconds, and returns them. Other requests are unchanged."""
    remaining = max(remaining, 0.0)
    if isinstance(request, delivery.PullRequest):
        request.wait_us = round(remaining * 1e6)
    elif isinstance(request, kv.AcquireLockRequest):
        # A retry keeps its place among the waiters.
        wait_us = round(remaining * 1e6)
        request.waited_us += max(request.wait_us - wait_us, 0)
        request.wait_us = wait_us
    return remaining


def prepare_retry(request: Message) -> None:
    """Updates a request after a failed attempt."""
    if isinstance(request, delivery.PullRequest):
        request.retry += 1
