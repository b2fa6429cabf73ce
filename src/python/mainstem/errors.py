"""The errors of the client. Each says what went wrong (`reason`) and whether to try again (`retry`)."""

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
    """Whether a failed operation happened, and so whether to try again."""

    DID_NOT_HAPPEN = "did_not_happen"
    """Nothing was changed: try again."""
    MAY_HAVE_HAPPENED = "may_have_happened"
    """The outcome is unknown: try again only with the same message id, or if repeating does no harm."""
    CANNOT_WORK = "cannot_work"
    """The request has to change first."""

    __str__ = str.__str__


class MainstemError(Exception):
    """A failed operation. Every error that this package raises on purpose is one."""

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
        """A stable word; docs/reference/errors.md lists those of the server."""
        self.retry = retry
        self.metadata: Mapping[str, str] = dict(metadata or {})
        """What the server adds, such as `leader` and `actual`."""
        self.code = code
        """The gRPC status code, if a server or a connection is the cause."""
        self.outcomes: Sequence[object] = ()
        """Set by `publish_many`: the ack or the error of each message."""

    def __str__(self) -> str:
        return f"{self.message} [{self.reason}]"

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.message, self.__dict__)

    def copy(self, *, retry: Retry | None = None, message: str | None = None) -> MainstemError:
        """The same error with another retry class or text."""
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
    """A value makes no sense: the client or the server refused it."""


class NotFound(MainstemError):
    """There is no such thing."""


class StreamNotFound(NotFound):
    """There is no such stream, or none that takes the subject."""


class MessageNotFound(NotFound):
    """The message was never there, or is no longer stored."""


class ConsumerNotFound(NotFound):
    """There is no such consumer."""


class AlreadyExists(MainstemError):
    """Something else has the name, or the subjects."""


class ExpectationFailed(MainstemError):
    """The condition of a publish did not hold; `actual` is the sequence that was found."""

    @property
    def actual(self) -> int | None:
        found = self.metadata.get("actual")
        return None if found is None else int(found)


class StreamFull(MainstemError):
    """The stream has reached a limit and discards new messages."""


class ProducerFenced(MainstemError):
    """Another publisher with a higher epoch has taken over."""


class LockLost(MainstemError):
    """The lease of a lock ended before the lock was released, so another client may have held it meanwhile."""


class Truncated(MainstemError):
    """Messages were removed before they were read. Reading can go on behind them."""

    shard: int
    first: int
    last: int


class Unavailable(MainstemError):
    """No server answers, or none can serve the request now."""


class TimedOut(MainstemError, TimeoutError):
    """There was no answer in time."""


class Unsupported(MainstemError):
    """The server does not know the request: it may be older than the client."""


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
    StatusCode.UNAVAILABLE: Unavailable,
    StatusCode.DEADLINE_EXCEEDED: TimedOut,
    StatusCode.UNIMPLEMENTED: Unsupported,
}
# An answer that Mainstem did not give says with these codes that the request itself is refused.
_REFUSALS = {
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.ALREADY_EXISTS,
    StatusCode.PERMISSION_DENIED,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.OUT_OF_RANGE,
    StatusCode.UNIMPLEMENTED,
    StatusCode.UNAUTHENTICATED,
}
# gRPC found no connection for the call, so it was not sent.
_NEVER_SENT = ("failed to connect to all addresses", "connections to all backends failing")
_CODES = {code.value[0]: code for code in StatusCode}


def error_of(
    message: str, reason: str, retry: str, code: StatusCode | int, metadata: Mapping[str, str] | None = None
) -> MainstemError:
    """An error of the class that its reason or code has."""
    if isinstance(code, int):
        code = _CODES.get(code, StatusCode.UNKNOWN)
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code, MainstemError)
    try:
        known = Retry(retry)
    except ValueError:
        known = Retry.MAY_HAVE_HAPPENED
    return kind(message, reason=reason, retry=known, metadata=metadata, code=code)


def error_of_rpc(error: grpc.aio.AioRpcError) -> MainstemError:
    """The error that a failed call stands for."""
    code, message = error.code(), error.details() or "the call failed"
    for key, value in error.trailing_metadata() or ():
        if key == _DETAILS and isinstance(value, bytes):
            for detail in Status.FromString(value).details:
                if detail.type_url.endswith("google.rpc.ErrorInfo"):
                    info = ErrorInfo.FromString(detail.value)
                    if info.domain == _DOMAIN:
                        metadata = dict(info.metadata)
                        return error_of(message, info.reason, metadata.get("retry", ""), code, metadata)
    if code is StatusCode.UNAVAILABLE and message.startswith(_NEVER_SENT):
        return error_of(message, "UNREACHABLE", Retry.DID_NOT_HAPPEN, code)
    retry = Retry.CANNOT_WORK if code in _REFUSALS else Retry.MAY_HAVE_HAPPENED
    reason = {StatusCode.UNAVAILABLE: _CONNECTION_LOST, StatusCode.DEADLINE_EXCEEDED: _TIMED_OUT}.get(code, code.name)
    return error_of(message, reason, retry, code)


def invalid(message: str, reason: str = "BAD_ARGUMENT") -> InvalidArgument:
    """A value that the client refuses by itself."""
    return InvalidArgument(message, reason=reason)


def lost(message: str, retry: Retry = Retry.MAY_HAVE_HAPPENED) -> Unavailable:
    """A connection that ended."""
    return Unavailable(message, reason=_CONNECTION_LOST, retry=retry, code=StatusCode.UNAVAILABLE)


def timed_out(message: str) -> TimedOut:
    """An answer that did not come."""
    return TimedOut(message, reason=_TIMED_OUT, retry=Retry.MAY_HAVE_HAPPENED, code=StatusCode.DEADLINE_EXCEEDED)


def closed(what: str, retry: Retry = Retry.CANNOT_WORK) -> Closed:
    """Something that is used after its end."""
    return Closed(f"the {what} is closed", reason="CLOSED", retry=retry)
