"""The Python client for Mainstem: publish, read, consume and administer streams.

`Client` is blocking. `mainstem.aio.Client` has the same methods for asyncio.
"""

from importlib import metadata as _metadata

from mainstem import aio
from mainstem.access import Grant, Identity
from mainstem.admin import ConsumerInfo, ServerInfo, ShardInfo, Source, StreamInfo, StreamLimits, SubjectInfo
from mainstem.blocking import Bucket, Client, Consumer, Delivery, Lock, Output, Publisher, Reader, Subscription, Watch
from mainstem.bucket import Entry
from mainstem.config import ConnectionState
from mainstem.consumer import DeadLetter
from mainstem.errors import (
    AccessDenied,
    AlreadyExists,
    Closed,
    ConsumerNotFound,
    ExpectationFailed,
    InvalidArgument,
    LockLost,
    MainstemError,
    MessageNotFound,
    NotFound,
    PermissionDenied,
    ProducerFenced,
    Retry,
    StreamFull,
    StreamNotFound,
    TimedOut,
    Truncated,
    Unauthenticated,
    Unavailable,
    Unsupported,
)
from mainstem.messages import Ack, HeaderList, Message, Start, StoredMessage
from mainstem.mirrors import MirrorInfo, Rejoined

try:
    __version__ = _metadata.version("mainstem")
except _metadata.PackageNotFoundError:
    # The package was imported from a source directory.
    __version__ = "0+unknown"

__all__ = [
    "AccessDenied",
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
    "Grant",
    "HeaderList",
    "Identity",
    "InvalidArgument",
    "Lock",
    "LockLost",
    "MainstemError",
    "Message",
    "MessageNotFound",
    "MirrorInfo",
    "NotFound",
    "Output",
    "PermissionDenied",
    "ProducerFenced",
    "Publisher",
    "Reader",
    "Rejoined",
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
    "Unauthenticated",
    "Unavailable",
    "Unsupported",
    "Watch",
    "aio",
]
