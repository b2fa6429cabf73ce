"""OpenTelemetry spans for publishing and processing, and W3C trace context in message headers.

This module needs the extra `opentelemetry`, so the client imports it only with `tracing=True`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from mainstem.batch import MESSAGE_BYTES_MAX, RECORD_PREFIX_BYTES, encode_record
from mainstem.errors import InvalidArgument, MainstemError
from mainstem.messages import HEADERS_MAX, Ack, Message, StoredMessage
from mainstem.v1 import publish_pb2, types_pb2

__all__ = ["trace_context"]

# The global propagator could add other headers, such as baggage, which the stream would store.
_PROPAGATOR = TraceContextTextMapPropagator()


def trace_context(message: Message) -> Context:
    """Returns the trace context in a message's headers. It is empty if `traceparent` is missing or malformed."""
    return _PROPAGATOR.extract(_trace_headers(message), Context())


def _trace_headers(message: Message) -> dict[str, str]:
    """Ignores the case of names, because HTTP and NATS clients may capitalise them."""
    return {
        name.lower(): value.decode("ascii", "replace")
        for name, value in message.headers
        if name.lower() in ("traceparent", "tracestate")
    }


class Tracer:
    """Creates the spans of a client with the global tracer provider."""

    def __init__(self) -> None:
        self._tracer = trace.get_tracer("mainstem")

    def current_context(self) -> Context:
        return context.get_current()

    @contextmanager
    def sending(
        self,
        stream: str,
        message: Message,
        bytes_max: int = MESSAGE_BYTES_MAX,
        waiter: asyncio.Future[Ack] | None = None,
        parent: Context | None = None,
    ) -> Iterator[Message]:
        """Starts a `send` span, and yields the message to publish. The span ends with `waiter`, or else the block."""
        span = self._start("send", trace.SpanKind.PRODUCER, stream, message, parent)
        with _ending(span, waiter):
            yield _inject(span, message, bytes_max)

    @contextmanager
    def sending_all(self, request: publish_pb2.PublishRequest) -> Iterator[None]:
        """Like `sending`, for each message of a request. The request is modified."""
        with ExitStack() as spans:
            for proto in request.messages:
                message = StoredMessage.from_proto(types_pb2.StoredMessage(message=proto))
                proto.CopyFrom(spans.enter_context(self.sending(request.stream, message)).to_proto())
            yield

    @contextmanager
    def processing(self, stream: str, consumer: str, message: Message) -> Iterator[None]:
        """Runs the block with a `process` span as the current span."""
        span = self._start("process", trace.SpanKind.CONSUMER, stream, message, trace_context(message), consumer)
        with _ending(span), trace.use_span(span, record_exception=False, set_status_on_exception=False):
            yield

    def _start(
        self,
        operation: str,
        kind: trace.SpanKind,
        stream: str,
        message: Message,
        parent: Context | None = None,
        consumer: str = "",
    ) -> trace.Span:
        attributes = {
            "messaging.system": "mainstem",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": stream,
            "messaging.consumer.group.name": consumer,
            "messaging.message.id": message.id,
            "mainstem.subject": message.subject,
        }
        name = f"{operation} {stream}" if stream else operation
        return self._tracer.start_span(name, parent, kind, {key: value for key, value in attributes.items() if value})


def _inject(span: trace.Span, message: Message, bytes_max: int) -> Message:
    """Returns a copy with the span's headers, unless the message has a `traceparent` or would exceed a limit."""
    if "traceparent" in _trace_headers(message):
        return message
    added: dict[str, str] = {}
    _PROPAGATOR.inject(added, trace.set_span_in_context(span))
    headers = (*message.headers, *((name, value.encode()) for name, value in added.items()))
    copy = Message.trusted(message.subject, message.payload, message.key, message.id, headers, message.event_time_us)
    with suppress(InvalidArgument):
        if len(headers) <= HEADERS_MAX and len(encode_record(copy)) - RECORD_PREFIX_BYTES <= bytes_max:
            return copy
    return message


@contextmanager
def _ending(span: trace.Span, waiter: asyncio.Future[Ack] | None = None) -> Iterator[None]:
    def end(outcome: asyncio.Future[Ack]) -> None:
        _end(span, asyncio.CancelledError() if outcome.cancelled() else outcome.exception())

    # Added before the block, so that the span has ended when the caller receives the ack.
    if waiter is not None:
        waiter.add_done_callback(end)
    try:
        yield
    except BaseException as error:
        if waiter is None or waiter.remove_done_callback(end):
            _end(span, error)
        raise
    if waiter is None:
        span.end()


def _end(span: trace.Span, error: BaseException | None) -> None:
    if isinstance(error, (Exception, asyncio.CancelledError)):
        span.set_attribute("error.type", error.reason if isinstance(error, MainstemError) else type(error).__qualname__)
        span.set_status(trace.Status(trace.StatusCode.ERROR, str(error)))
    span.end()
