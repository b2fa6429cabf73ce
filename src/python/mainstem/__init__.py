"""The Python client for Mainstem: publish, read, consume and administer streams.

`Client` is blocking. `mainstem.aio.Client` has the same methods for asyncio.
"""

from mainstem import aio
from mainstem.admin import ConsumerInfo, ServerInfo, ShardInfo, Source, StreamInfo, StreamLimits, SubjectInfo
from mainstem.blocking import Bucket, Client, Consumer, Delivery, Lock, Publisher, Reader, Subscription, Watch
from mainstem.bucket import Entry
from mainstem.config import ConnectionState
from mainstem.consumer import DeadLetter
from mainstem.errors import (
    AlreadyExists,
    Closed,
    ConsumerNotFound,
    ExpectationFailed,
    InvalidArgument,
    LockLost,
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
from mainstem.messages import Ack, HeaderList, Message, Start, StoredMessage

__all__ = [
    "Ack",
    "AlreadyExists",
    "Bucket",
    "Client",
    "Closed",
    "ConnectionState",
    "Consumer",
    "ConsumerInfo",
    "ConsumerNotFound",
    "DeadLetter",
    "Delivery",
    "Entry",
    "ExpectationFailed",
    "HeaderList",
    "InvalidArgument",
    "Lock",
    "LockLost",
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
    "StreamLimits",
    "StreamNotFound",
    "SubjectInfo",
    "Subscription",
    "TimedOut",
    "Truncated",
    "Unavailable",
    "Unsupported",
    "Watch",
    "aio",
]
