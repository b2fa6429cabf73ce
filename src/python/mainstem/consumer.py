"""Consumers: the cluster tracks which messages were delivered and which were acknowledged."""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from mainstem.buffer import Delivered
from mainstem.connection import Connection
from mainstem.dispatcher import Dispatcher
from mainstem.errors import Closed, MainstemError, invalid
from mainstem.feed import ConsumerOptions
from mainstem.messages import Message, Span, seconds_of, span_us
from mainstem.output import Output, check_window
from mainstem.subscription import ErrorHandler, Subscription
from mainstem.tasks import CLOSE_SECONDS, Live, UnusableCallback, check_callback, invoke
from mainstem.v1 import consumer_pb2 as wire

__all__ = ["Consumer", "DeadLetter", "Delivered", "Delivery"]

E = TypeVar("E", bound=Delivered)
if TYPE_CHECKING:
    import typing_extensions

    D = typing_extensions.TypeVar("D", bound=Delivered, default="Delivery")
else:
    D = TypeVar("D", bound=Delivered)

# The redelivery delay after a handler's exception, if the consumer has no back-off.
_HANDLER_RETRY_DELAY = 1.0
_NO_SPAN = nullcontext()


class Tie(Live):
    """Shared by a consumer and its messages. When all of them are gone, no ack can follow, so the session ends."""

    def __init__(self, feed: Dispatcher[Any]) -> None:
        self.feed = feed

    def __del__(self) -> None:
        self.feed.abandon()


async def ack(message: Delivered, *, confirm: bool = False) -> None:
    """Acknowledges the message, so that it is not redelivered.

    With `confirm`, waits until a quorum has stored the ack. Otherwise the ack is sent in the background, repeated after
    a lost connection, and confirmed by `flush` or `close`. After `fetch` it always waits, unless the consumer was
    opened with `batch_acks=True`.
    """
    feed = message._tie.feed
    if confirm or not feed.acks_in_background:
        await feed.answer([message], wire.ACK_KIND_DONE, confirm=confirm)
    else:
        feed.check_loop()
        feed.queue(feed.settle(message, wire.ACK_KIND_DONE))


async def nak(message: Delivered, delay: Span | None = None, *, reason: str = "") -> None:
    """Requests redelivery after `delay`. Default: the consumer's back-off for this attempt, or no delay.

    If this was the last allowed attempt, the dead letter has the first 256 bytes of the reason.
    """
    delay_us = message.retry_delay_us if delay is None else span_us(delay, "delay")
    await message._tie.feed.answer([message], wire.ACK_KIND_RETURN, delay_us=delay_us, reason=_shortened(reason))


async def in_progress(message: Delivered) -> None:
    """Restarts the ack wait."""
    await message._tie.feed.answer([message], wire.ACK_KIND_IN_PROGRESS)


async def term(message: Delivered, reason: str = "") -> None:
    """Makes the message a dead letter, with the first 256 bytes of the reason."""
    await message._tie.feed.answer([message], wire.ACK_KIND_DEAD, reason=_shortened(reason))


def _shortened(reason: str) -> str:
    if not isinstance(reason, str):
        raise TypeError(f"the reason is a str, not {type(reason).__name__}: pass str(reason)")
    return reason[:256].encode(errors="replace").decode()


class DeadLetter(Delivered):
    """A message that is no longer delivered."""

    __slots__ = ("reason",)

    reason: str
    """The reason given to `term` or to the last `nak`, such as a handler's exception; may be empty."""

    def _fields(self) -> tuple[str, ...]:
        return *super()._fields(), "reason"


class Delivery(Delivered):
    """A message delivered by a consumer. It is redelivered unless it is acknowledged."""

    __slots__ = ()

    ack = ack
    nak = nak
    in_progress = in_progress
    term = term


class Consumer(Live, Generic[D]):
    """A client of a consumer, with at-least-once delivery. Created by `Client.consumer`.

    Iteration, `next` and `subscribe` keep a session open, on which messages arrive as they are stored. `fetch` requests
    a batch without a session.

    Prefetched messages are released, without using up an attempt, if their ack wait is about to expire, the node shuts
    down, or the consumer is paused or changed. If the stream's region is lost, a session logs a warning and waits for a
    promotion, but `fetch` fails after the client's `retry_for`.
    """

    def __init__(self, connection: Connection, options: ConsumerOptions, kind: type[D]) -> None:
        self.stream = options.stream
        self.name = options.name
        self._connection = connection
        self._feed = Dispatcher(connection, options, kind)
        self._tie = Tie(self._feed)
        self._in_loop = False

    def delivering(self, kind: type[E]) -> Consumer[E]:
        """A new handle for the same consumer, with messages of another class."""
        return Consumer(self._connection, self._feed.options, kind)

    def __del__(self) -> None:
        feed: Dispatcher[D] | None = getattr(self, "_feed", None)
        if feed and feed.has_session:
            feed.stop()
            warnings.warn(
                f"the consumer {self.name} of {self.stream} was not closed: close it, or use `with`",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    async def __aenter__(self) -> Consumer[D]:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.close()
        except MainstemError:
            # The original exception is more informative.
            if error is None:
                raise

    def __aiter__(self) -> Consumer[D]:
        self._in_loop = not self._feed.is_closed
        return self

    async def __anext__(self) -> D:
        """Waits for the next message. A running loop ends when the consumer is stopped or closed."""
        message = await self._step(asyncio.current_task())
        if message is None:
            raise StopAsyncIteration
        return message

    async def _step(self, worker: object) -> D | None:
        try:
            return await self._next(None, worker)
        except Closed:
            if self._in_loop:
                return None
            raise

    async def next(self, timeout: Span | None = None) -> D | None:
        """Waits for the next message. Returns None after the `timeout`, or if the consumer is stopped.

        After the `timeout`, None requires that every shard has reported that it has no message. The call waits for an
        unavailable shard, and raises `Unavailable` after the consumer's `retry_for`.
        """
        return await self._next(timeout, asyncio.current_task())

    async def _next(self, timeout: Span | None, worker: object) -> D | None:
        message = await self._feed.next(seconds_of(timeout, "timeout"), worker)
        return None if message is None else self._given(message)

    def take(self) -> D | None:
        """Returns a prefetched message or None, without waiting. Can be called from any thread."""
        message = self._feed.take(threading.get_ident())
        return None if message is None else self._given(message)

    def _given(self, message: D) -> D:
        message._tie = self._tie
        return message

    async def fetch(self, count: int = 1, *, wait: Span = 5) -> list[D]:
        """Returns up to `count` messages, waiting up to `wait` for the first one.

        The list is empty if no message arrives or the consumer is stopped.
        """
        return [self._given(message) for message in await self._feed.fetch(count, span_us(wait, "wait") / 1e6)]

    async def subscribe(
        self, handler: Callable[[D], object], *, concurrency: int = 1, on_error: ErrorHandler | None = None
    ) -> Subscription:
        """Calls `handler` for each message in the background, up to `concurrency` at a time.

        Unless the handler settles the message itself, it is acknowledged when the handler returns. If the handler
        raises an exception, it is redelivered after the consumer's back-off, or after a second without one.
        A running handler keeps its message beyond the ack wait, provided that it does not block the event loop.

        If the handler returns a future, the future's outcome counts. A result that has not run, such as a generator, or
        an awaitable in the blocking client, ends the subscription with a `TypeError`, and the attempt does not count.
        """
        check_callback(handler)

        async def handle(message: D) -> None:
            try:
                with self._feed.keeping(message), self.process_span(message):
                    await invoke(handler, message, waits_for_futures=True)
            except Exception as error:
                if isinstance(error, UnusableCallback):
                    await self._feed.fail(message, error)
                if error is self._feed.failure:
                    # The subscription reports it when it requests the next message.
                    return
                if not message.is_settled:
                    delay = None if message.retry_delay_us else _HANDLER_RETRY_DELAY
                    await nak(message, delay, reason=f"{type(error).__name__}: {error}")
                raise
            if not message.is_settled:
                await ack(message)

        def describe(message: D) -> str:
            position = f"shard {message.shard}, sequence {message.sequence}"
            return f" (consumer {self.name}, {position}, attempt {message.attempt})"

        return Subscription(self._connection, self, handle, on_error, concurrency, describe)

    def process_span(self, message: Message) -> AbstractContextManager[None]:
        """Returns a context manager that runs its block in a `process` span, as `subscribe` runs a handler.

        The span continues the message's trace. Without the client's setting `tracing`, there is no span.
        """
        tracer = self._connection.config.tracer
        return tracer.processing(self.stream, self.name, message) if tracer else _NO_SPAN

    async def output(self, stream: str, *, within: Span = 3_600) -> Output:
        """Returns an output, which stores the results of each message once in `stream`.

        `within` is the longest time for which a message may fail, or no worker may run. Raises an error unless the
        stream's duplicate window covers that time and the consumer's redelivery delay.
        """
        await check_window(self._connection, self.stream, self.name, stream, span_us(within, "within"))
        return Output(self._connection, self._tie, stream)

    async def ack(self, messages: Iterable[Delivered], *, confirm: bool = False) -> None:
        """Acknowledges several messages in one call, such as the result of `fetch`.

        Skips the messages on which `nak` or `term` was called.
        """
        done = [one for one in _own(messages, self._tie) if one._settled_as in (None, wire.ACK_KIND_DONE)]
        await self._feed.answer(done, wire.ACK_KIND_DONE, confirm=confirm)

    async def flush(self) -> None:
        """Waits until a quorum has stored every ack."""
        await self._feed.flush()

    def stop(self) -> None:
        """Ends iteration and `fetch`. Messages that the application has received can still be acknowledged.

        Can be called from any thread or a signal handler.
        """
        self._feed.stop()

    async def close(self, *, timeout: Span = CLOSE_SECONDS) -> None:
        """Waits until a quorum has stored every ack, and ends the session.

        The session's unacknowledged messages are redelivered to other clients immediately. Raises an error if acks are
        not confirmed within `timeout`, in which case their messages may be redelivered.
        """
        await self._feed.close(span_us(timeout, "timeout") / 1e6)


def _own(messages: Iterable[Delivered], tie: Tie) -> Sequence[Delivered]:
    own = list(messages)
    for message in own:
        if not isinstance(message, Delivered):
            raise TypeError(f"ack takes messages of the consumer, not {type(message).__name__}")
        if message._tie is not tie:
            raise invalid("the message belongs to another consumer")
    return own
