"""The client's exceptions. Each has a stable `reason` and a `retry` class."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum

import grpc
from grpc import StatusCode

from mainstem.wire.status_pb2 import ErrorInfo, Status

_DOMAIN = "mainstem.dev"
_DETAILS = "grpc-status-details-bin"
_CONNECTION_LOST = "CONNECTION_LOST"
_TIMED_OUT = "TIMED_OUT"


class Retry(str, Enum):
    """Whether a failed operation may have taken effect, and whether a retry can succeed."""

    DID_NOT_HAPPEN = "did_not_happen"
    """The operation had no effect and is safe to retry."""
    MAY_HAVE_HAPPENED = "may_have_happened"
    """The outcome is unknown. Retry only with the same message ID, or if the operation is idempotent."""
    CANNOT_WORK = "cannot_work"
    """The request cannot succeed unless it is changed."""

    __str__ = str.__str__


class MainstemError(Exception):
    """A failed operation. This is the base class of the package's exceptions."""

    def __init__(
        self,
        message: str,
        *,
        reason: str,
        retry: Retry = Retry.CANNOT_WORK,
        metadata: Mapping[str, str] | None = None,
        code: StatusCode | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason
        """A stable, machine-readable reason. The server's reasons are listed in docs/reference/errors.md."""
        self.retry = retry
        self.metadata: Mapping[str, str] = dict(metadata or {})
        """Details from the server, such as `leader`, `actual`, and the `field` of an invalid setting."""
        self.code = code
        """The gRPC status code, if a server or a connection is the cause."""
        self.outcomes: Sequence[object] = ()
        """Set by `publish_many`: the ack or the error of each message."""

    def __str__(self) -> str:
        return f"{self.message} [{self.reason}]"

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.message, self.__dict__)

    def copy(self, *, retry: Retry | None = None, message: str | None = None) -> MainstemError:
        """Returns a copy, optionally with another retry class or message."""
        same = _restore(type(self), message or self.message, self.__dict__)
        same.message = message or self.message
        same.retry = retry or self.retry
        return same


def _restore(kind: type[MainstemError], message: str, state: dict[str, object]) -> MainstemError:
    error = kind.__new__(kind, message)
    error.args = (message,)
    error.__dict__.update(state)
    return error


class InvalidArgument(MainstemError, ValueError):
    """The client or the server rejected an invalid value."""


class NotFound(MainstemError):
    """The resource does not exist."""


class StreamNotFound(NotFound):
    """The stream does not exist, or no stream matches the subject."""


class MessageNotFound(NotFound):
    """The message never existed or is no longer stored."""


class ConsumerNotFound(NotFound):
    """The consumer does not exist."""


class AlreadyExists(MainstemError):
    """The name or the subjects are already in use."""


class ExpectationFailed(MainstemError):
    """A precondition of a publish failed. `actual` is the actual sequence."""

    @property
    def actual(self) -> int | None:
        found = self.metadata.get("actual")
        return None if found is None else int(found)


class StreamFull(MainstemError):
    """The stream has reached a limit and its discard policy rejects new messages."""


class ProducerFenced(MainstemError):
    """Another publisher with a higher epoch has taken over."""


class LockLost(MainstemError):
    """The lease expired before the lock was released, so another client may have held the lock."""


class Truncated(MainstemError):
    """Messages were deleted before they were read. Reading can continue after the gap."""

    shard: int
    first: int
    last: int


class AccessDenied(MainstemError):
    """The server rejected the client's credential or request. The client never retries it.

    A revocation also ends open sessions. A publisher stops, and its unacknowledged messages fail with
    `MAY_HAVE_HAPPENED`. A reader or a watch first returns the messages that it has received, and a consumer drops
    them. A lock is lost at its next renewal.
    """


class Unauthenticated(AccessDenied):
    """The API key is unknown, revoked or expired, or the cluster requires a credential and the client has none."""


class PermissionDenied(AccessDenied):
    """The user has no grant that allows the request."""


class Unavailable(MainstemError):
    """No server is reachable, or none can serve the request at the moment."""


class TimedOut(MainstemError, TimeoutError):
    """The operation timed out."""


class Unsupported(MainstemError):
    """The server does not support the request. It may be older than the client."""


class Closed(MainstemError):
    """The client, publisher or reader was closed."""


_BY_REASON: dict[str, type[MainstemError]] = {
    "STREAM_NOT_FOUND": StreamNotFound,
    "STREAM_REMOVED": StreamNotFound,
    "NO_STREAM_FOR_SUBJECT": StreamNotFound,
    "CONSUMER_NOT_FOUND": ConsumerNotFound,
    "NO_MESSAGE": MessageNotFound,
    "DELETED": MessageNotFound,
    "NOT_RETAINED": MessageNotFound,
    "EXPECTATION_FAILED": ExpectationFailed,
    "STREAM_FULL": StreamFull,
    "PRODUCER_FENCED": ProducerFenced,
    _CONNECTION_LOST: Unavailable,
}
_BY_CODE: dict[StatusCode, type[MainstemError]] = {
    StatusCode.INVALID_ARGUMENT: InvalidArgument,
    StatusCode.NOT_FOUND: NotFound,
    StatusCode.ALREADY_EXISTS: AlreadyExists,
    StatusCode.UNAUTHENTICATED: Unauthenticated,
    StatusCode.PERMISSION_DENIED: PermissionDenied,
    StatusCode.UNAVAILABLE: Unavailable,
    StatusCode.DEADLINE_EXCEEDED: TimedOut,
    StatusCode.UNIMPLEMENTED: Unsupported,
}
# Codes that mean a permanent rejection when the status did not come from Mainstem.
_PERMANENT_CODES = {
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.ALREADY_EXISTS,
    StatusCode.PERMISSION_DENIED,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.OUT_OF_RANGE,
    StatusCode.UNIMPLEMENTED,
    StatusCode.UNAUTHENTICATED,
}
_CODES = {code.value[0]: code for code in StatusCode}


def error_of(
    message: str, reason: str, retry: str, code: StatusCode | int, metadata: Mapping[str, str] | None = None
) -> MainstemError:
    """Creates an exception of the class that corresponds to the reason or code."""
    if isinstance(code, int):
        code = _CODES.get(code, StatusCode.UNKNOWN)
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code, MainstemError)
    try:
        known = Retry(retry)
    except ValueError:
        known = Retry.MAY_HAVE_HAPPENED
    return kind(message, reason=reason, retry=known, metadata=metadata, code=code)


def _was_never_sent(code: StatusCode, message: str) -> bool:
    """Returns whether gRPC found no connection for the call. grpcio reports this only as text."""
    prefixes = ("failed to connect to all addresses", "connections to all backends failing")
    return code is StatusCode.UNAVAILABLE and message.startswith(prefixes)


def error_of_rpc(error: grpc.aio.AioRpcError, address: str = "this address") -> MainstemError:
    """Converts a gRPC error of the server at `address`."""
    code, message = error.code(), error.details() or "the call failed"
    for key, value in error.trailing_metadata() or ():
        if key == _DETAILS and isinstance(value, bytes):
            for detail in Status.FromString(value).details:
                if detail.type_url.endswith("google.rpc.ErrorInfo"):
                    info = ErrorInfo.FromString(detail.value)
                    if info.domain == _DOMAIN:
                        metadata = dict(info.metadata)
                        return error_of(message, info.reason, metadata.get("retry", ""), code, metadata)
    if _was_never_sent(code, message):
        return error_of(message, "UNREACHABLE", Retry.DID_NOT_HAPPEN, code)
    if code is StatusCode.UNIMPLEMENTED:
        cause = "the address is not a client port, or the server is too old"
        original = f" ({message})" if error.details() else ""
        message = f"the server at {address} does not implement this call: {cause}{original}"
    retry = Retry.CANNOT_WORK if code in _PERMANENT_CODES else Retry.MAY_HAVE_HAPPENED
    reason = {StatusCode.UNAVAILABLE: _CONNECTION_LOST, StatusCode.DEADLINE_EXCEEDED: _TIMED_OUT}.get(code, code.name)
    return error_of(message, reason, retry, code)


def invalid(message: str, reason: str = "BAD_ARGUMENT") -> InvalidArgument:
    """Creates the error for a value that the client rejects locally."""
    return InvalidArgument(message, reason=reason)


def lost(message: str, retry: Retry = Retry.MAY_HAVE_HAPPENED) -> Unavailable:
    """Creates the error for a lost connection."""
    return Unavailable(message, reason=_CONNECTION_LOST, retry=retry, code=StatusCode.UNAVAILABLE)


def timed_out(message: str) -> TimedOut:
    """Creates the error for a timeout."""
    return TimedOut(message, reason=_TIMED_OUT, retry=Retry.MAY_HAVE_HAPPENED, code=StatusCode.DEADLINE_EXCEEDED)


def closed(what: str, retry: Retry = Retry.CANNOT_WORK) -> Closed:
    """Creates the error for using a closed object."""
    return Closed(f"the {what} is closed", reason="CLOSED", retry=retry)
