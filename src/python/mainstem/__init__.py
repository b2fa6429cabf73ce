"""The Python client of Mainstem: publish, read, consume, and administer streams.

`Client` waits for its results; `mainstem.aio.Client` has the same methods for asyncio.
"""

from mainstem import aio
from mainstem.admin import ConsumerInfo, ServerInfo, ShardInfo, Source, StreamInfo, SubjectInfo
from mainstem.blocking import Client, Consumer, Delivery, Publisher, Reader
from mainstem.errors import (
    AlreadyExists,
    Closed,
    ConsumerNotFound,
    ExpectationFailed,
    InvalidArgument,
    MainstemError,
    MessageNotFound,
    NotFound,
    ProducerFenced,
    Retry,
    StreamFull,
    StreamNotFound,
    TimedOut,
    Truncated,
    Unavailable,
    Unsupported,
)
from mainstem.messages import Ack, Message, Start, StoredMessage

__all__ = [
    "Ack",
    "AlreadyExists",
    "Client",
    "Closed",
    "Consumer",
    "ConsumerInfo",
    "ConsumerNotFound",
    "Delivery",
    "ExpectationFailed",
    "InvalidArgument",
    "MainstemError",
    "Message",
    "MessageNotFound",
    "NotFound",
    "ProducerFenced",
    "Publisher",
    "Reader",
    "Retry",
    "ServerInfo",
    "ShardInfo",
    "Source",
    "Start",
    "StoredMessage",
    "StreamFull",
    "StreamInfo",
    "StreamNotFound",
    "SubjectInfo",
    "TimedOut",
    "Truncated",
    "Unavailable",
    "Unsupported",
    "aio",
]
