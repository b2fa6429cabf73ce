"""The blocking client. It wraps the asyncio client, which runs on a background thread."""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import threading
import time
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent import futures
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from mainstem import aio, consumer, reader
from mainstem.bridge import CallbackThreads, blocking, closing, run, run_close, running_loop, wrapping
from mainstem.bucket import Entry
from mainstem.config import DEFAULT_SERVER, ConnectionState
from mainstem.errors import InvalidArgument, MainstemError, closed, timed_out
from mainstem.messages import Ack, Message, Span, StoredMessage, check_schedule, seconds_of, span_us
from mainstem.publisher import Messages
from mainstem.subscription import ErrorHandler
from mainstem.tasks import Live, Mutex, holds_mutex
from mainstem.v1.consumer_pb2 import ACK_KIND_DONE

if TYPE_CHECKING:
    from typing import Concatenate

    from opentelemetry.context import Context
    from typing_extensions import ParamSpec, Self, Unpack

    from mainstem.bucket import BucketSettings
    from mainstem.config import ClientSettings

    P = ParamSpec("P")

T = TypeVar("T")

_OUTBOX_MESSAGES = 1_000
_MESSAGE_FIELDS = frozenset(inspect.signature(Message).parameters)


def _publish_many(publish: Callable[[Messages], Coroutine[Any, Any, list[Ack]]], messages: Messages) -> list[Ack]:
    """Iterates over a lazy source in the caller's thread, because the source may block or use a blocking client."""
    if isinstance(messages, (Sequence, AsyncIterable)):
        return run(publish(messages))
    loop, slots, taken = running_loop(), threading.Semaphore(0), 0
    # A message, the end of the source, or its exception.
    outbox: asyncio.Queue[list[Message] | Exception] = asyncio.Queue()

    async def queued() -> AsyncIterator[Message]:
        # Start reading only once the session is open, so that a failed open leaves the source untouched.
        slots.release(_OUTBOX_MESSAGES)
        while isinstance(one := await outbox.get(), list):
            if not one:
                return
            slots.release()
            yield one[0]
        raise one

    source = iter(messages)
    future = asyncio.run_coroutine_threadsafe(publish(queued()), loop)
    future.add_done_callback(lambda _: slots.release())
    try:
        last: list[Message] | Exception = []
        try:
            while slots.acquire() and not future.done() and (one := list(itertools.islice(source, 1))):
                loop.call_soon_threadsafe(outbox.put_nowait, [_copy(one[0])])
                taken += 1
        except Exception as source_error:
            last = source_error
        loop.call_soon_threadsafe(outbox.put_nowait, last)
        error = future.exception()
        if isinstance(error, MainstemError) and error.outcomes:
            error.outcomes = [*error.outcomes, *[closed("publisher")] * (taken - len(error.outcomes))]
        return future.result()
    finally:
        future.cancel()


def _copy(message: Message) -> Message:
    """Copies a message, because the source may modify it later. Other objects are left for the publisher to reject."""
    if not isinstance(message, Message):
        return message
    return Message.trusted(
        message.subject, message.payload, message.key, message.id, message.headers, message.event_time_us
    )


def queueing(make: Callable[P, Message]) -> Callable[Concatenate[Any, P], None]:
    """Builds a method that queues a message without waiting for its ack."""

    def send(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        if kwargs:
            check_schedule({name: None for name in kwargs if name not in _MESSAGE_FIELDS}, "send")
        self._queue(make(*args, **kwargs))

    send.__doc__ = aio.Publisher.send.__doc__
    return send


class Delivery(consumer.Delivered):
    """A message delivered by a consumer. It is redelivered unless it is acknowledged."""

    __slots__ = ()

    @property
    def _aio(self) -> Delivery:
        return self

    def ack(self, *, confirm: bool = False) -> None:
        feed = self._tie.feed
        if confirm or not feed.acks_in_background:
            run(consumer.ack(self, confirm=confirm))
        else:
            feed.post(feed.settle(self, ACK_KIND_DONE), running_loop())

    ack.__doc__ = consumer.ack.__doc__
    nak = blocking(consumer.nak)
    in_progress = blocking(consumer.in_progress)
    term = blocking(consumer.term)


class Publisher(Live):
    """A batching, pipelined publisher for one stream. Created by `Client.publisher`.

    Batches are sent without waiting for earlier acks, and each shard stores its messages in order. After a connection
    failure, unacknowledged batches are resent and deduplicated by the server.

    A publisher that is still open when its client closes, or when the program exits, logs a warning and gets a few
    seconds to finish. If the server has lost the producer's state, after a long outage or a forced promotion,
    unacknowledged messages fail with `PRODUCER_FORGOTTEN`, and their outcome is unknown.
    """

    def __init__(self, publisher: aio.Publisher) -> None:
        self._publisher = publisher
        self.stream = publisher.stream
        self._tracer = publisher._connection.config.tracer
        # Each message has its caller's trace context, because one task sends for all callers.
        self._outbox: deque[tuple[Message, Context | None]] = deque()
        self._lock = Mutex()
        self._is_started = False
        self._sending: futures.Future[None] | None = None
        # The error that discarded the outbox. The next `send` raises it, in case the program never flushes.
        self._dropped: Exception | None = None
        publisher.before_end = self._sent

    @property
    def _aio(self) -> aio.Publisher:
        """Waits until the outbox has been handed to the asyncio publisher, and returns that publisher."""
        while (sending := self._sending) is not None:
            sending.result()
        return self._publisher

    def _queue(self, message: Message) -> None:
        self._publisher.check_open()
        if not self._is_started:
            # Python 3.12.0 to 3.12.2 crash if gRPC first starts in `atexit`, where an unclosed publisher is flushed.
            run(self._publisher._connection.start())
            self._is_started = True
        # Queue the message, so that one wake-up of the event loop thread serves many messages.
        with self._lock:
            dropped, self._dropped = self._dropped, None
            if dropped:
                raise dropped
            self._outbox.append((message, self._tracer.current_context() if self._tracer else None))
            if self._sending is None:
                self._sending = asyncio.run_coroutine_threadsafe(self._send(), running_loop())
        if len(self._outbox) > _OUTBOX_MESSAGES:
            _ = self._aio

    async def _send(self) -> None:
        while True:
            with self._lock:
                if not self._outbox:
                    self._sending = None
                    return
                message, parent = self._outbox.popleft()
            try:
                await self._publisher.push(message, parent=parent)
            except Exception as error:
                self._publisher.note_failure(error)
                if not isinstance(error, InvalidArgument):
                    # The publisher has stopped or cannot be opened.
                    with self._lock:
                        self._outbox.clear()
                        self._dropped = error

    async def _sent(self) -> None:
        while (sending := self._sending) is not None:
            await asyncio.wrap_future(sending)

    @property
    def producer_id(self) -> int | None:
        """The ID with which a later publisher can take over from this one. Set once the publisher is open."""
        return self._publisher.producer_id

    @property
    def producer_epoch(self) -> int | None:
        return self._publisher.producer_epoch

    def __enter__(self) -> Publisher:
        self.open()
        return self

    __exit__ = blocking(aio.Publisher.__aexit__)
    open = blocking(aio.Publisher.open)
    publish = blocking(aio.Publisher.publish)
    send = queueing(Message)
    flush = blocking(aio.Publisher.flush)

    def close(self, *, timeout: Span | None = None) -> None:
        if holds_mutex():
            # A signal handler has interrupted `send`, so the event loop cannot proceed until the handler returns.
            asyncio.run_coroutine_threadsafe(self._close_later(timeout), running_loop())
            return
        if timeout is not None:
            end = time.monotonic() + span_us(timeout, "timeout") / 1e6
            if (sending := self._sending) is not None and futures.wait([sending], end - time.monotonic()).not_done:
                self._publisher.note_failure(timed_out("the last messages were not stored in time"))
            timeout = max(end - time.monotonic(), 0.0)
        run((self._aio if timeout is None else self._publisher).close(timeout=timeout))

    close.__doc__ = aio.Publisher.close.__doc__

    async def _close_later(self, timeout: Span | None) -> None:
        await self._sent()
        try:
            await self._publisher.close(timeout=timeout)
        except MainstemError as error:
            self._publisher.note_failure(error)

    def publish_many(self, messages: Messages) -> list[Ack]:
        return _publish_many(self._aio.publish_many, messages)

    publish_many.__doc__ = aio.Publisher.publish_many.__doc__


class Subscription(Live):
    """Handlers running on background threads. Created by `subscribe`; it owns the consumer, reader or watch.

    Exceptions of the handler and recoverable errors go to `on_error`, or else to the log, and the subscription
    continues. Other errors end it, and `wait` raises them.
    """

    def __init__(self, subscription: aio.Subscription) -> None:
        self._aio = subscription

    def __enter__(self) -> Subscription:
        return self

    def stop(self) -> None:
        """Starts no more handlers. Can be called from any thread, a handler or a signal handler."""
        self._aio.stop()

    __exit__ = blocking(aio.Subscription.__aexit__)
    wait = blocking(aio.Subscription.wait)
    close = closing(aio.Subscription.close)


class _Sequential(Live, Generic[T]):
    def __init__(self, inner: reader.Sequential[T]) -> None:
        self._aio = inner
        self.stream = inner.stream

    @property
    def caught_up(self) -> bool:
        """Whether everything that was stored when reading began has been returned."""
        return self._aio.caught_up

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()

    def open(self) -> None:
        """Connects. The first read does the same."""
        run(self._aio.open())

    def close(self) -> None:
        run_close(self._aio.close())

    def stop(self) -> None:
        """Ends iteration. Can be called from any thread or a signal handler."""
        self._aio.stop()

    def __iter__(self) -> Self:
        self._aio._begin_loop()
        return self

    def __next__(self) -> T:
        while (item := self._aio.take()) is None:
            if not run(self._aio._fill_in_loop()):
                raise StopIteration
        return item

    def next(self, timeout: Span | None = None) -> T | None:
        """Waits for the next item. Returns None after the `timeout`, at the end, or after `stop`."""
        item = self._aio.take()
        if item is None and run(self._aio.fill(seconds_of(timeout, "timeout"))):
            return self._aio.take()
        return item

    def until_caught_up(self) -> Iterator[T]:
        """Iterates until `caught_up`. Iterating over the object itself then continues with new items."""
        while not self.caught_up and run(self._aio.fill(until_caught_up=True)):
            yield from iter(self._aio.take, None)

    def subscribe(self, handler: Callable[[T], object], *, on_error: ErrorHandler | None = None) -> Subscription:
        """Calls `handler` for each item on a background thread."""
        threads = CallbackThreads(1)
        return Subscription(run(self._aio.subscribe(threads.wrap(handler), on_error=threads.wrap(on_error))))


class Reader(_Sequential[StoredMessage]):
    """Iterates over the messages of a stream, in order within each shard. Created by `Client.read`.

    If messages were deleted before the reader reached them, it raises `Truncated` once. The next call continues after
    the gap. If a forced promotion loses messages that the reader has read, it fails with `BAD_CURSOR`.
    """

    _aio: aio.Reader

    @property
    def cursor(self) -> bytes:
        """The position after the last returned message, for `Start.cursor`. Empty before the reader has connected."""
        return self._aio.cursor


class Watch(_Sequential[Entry]):
    """Iterates over the values and changes of a bucket. Created by `Bucket.watch`.

    The entry of a deleted key has the value None. If the watch may have missed a deletion, it reloads the values, and
    reports the missing keys with revision 0. With `from_now` or `history`, it fails with `BAD_CURSOR` if a forced
    promotion loses changes that it has delivered.
    """


class Output(Live):
    __doc__ = aio.Output.__doc__

    def __init__(self, output: aio.Output) -> None:
        self._aio = output
        self.stream = output.stream

    publish_and_ack = blocking(aio.Output.publish_and_ack)


class Consumer(Live):
    """A client of a consumer, with at-least-once delivery. Created by `Client.consumer`.

    Iteration, `next` and `subscribe` keep a session open, on which messages arrive as they are stored. `fetch` requests
    a batch without a session.

    Prefetched messages are released, without using up an attempt, if their ack wait is about to expire, the node shuts
    down, or the consumer is paused or changed. If the stream's region is lost, a session logs a warning and waits for a
    promotion, but `fetch` fails after the client's `retry_for`.
    """

    def __init__(self, inner: aio.Consumer[Any]) -> None:
        self._aio = inner.delivering(Delivery)
        self.stream = inner.stream
        self.name = inner.name

    def __enter__(self) -> Consumer:
        return self

    __exit__ = blocking(aio.Consumer.__aexit__)

    def __iter__(self) -> Consumer:
        aiter(self._aio)
        return self

    def __next__(self) -> Delivery:
        """Waits for the next message. A running loop ends when the consumer is stopped or closed."""
        message = self._aio.take() or run(self._aio._step(threading.get_ident()))
        if message is None:
            raise StopIteration
        return message

    def next(self, timeout: Span | None = None) -> Delivery | None:
        """Waits for the next message. Returns None after the `timeout`, or if the consumer is stopped."""
        return self._aio.take() or run(self._aio._next(timeout, threading.get_ident()))

    def subscribe(
        self, handler: Callable[[Delivery], object], *, concurrency: int = 1, on_error: ErrorHandler | None = None
    ) -> Subscription:
        threads = CallbackThreads(concurrency)
        work = self._aio.subscribe(threads.wrap(handler), concurrency=concurrency, on_error=threads.wrap(on_error))
        return Subscription(run(work))

    def stop(self) -> None:
        self._aio.stop()

    def output(self, stream: str, *, within: Span = 3_600) -> Output:
        return Output(run(self._aio.output(stream, within=within)))

    def process_span(self, message: Message) -> AbstractContextManager[None]:
        return self._aio.process_span(message)

    process_span.__doc__ = aio.Consumer.process_span.__doc__
    output.__doc__ = aio.Consumer.output.__doc__
    subscribe.__doc__ = aio.Consumer.subscribe.__doc__
    stop.__doc__ = aio.Consumer.stop.__doc__
    fetch = blocking(aio.Consumer[Delivery].fetch)
    ack = blocking(aio.Consumer[Delivery].ack)
    flush = blocking(aio.Consumer[Delivery].flush)
    close = closing(aio.Consumer[Delivery].close)


class Lock(Live):
    __doc__ = aio.Lock.__doc__

    def __init__(self, lock: aio.Lock) -> None:
        self._aio = lock
        self.name = lock.name

    @property
    def token(self) -> int:
        """Higher than the token of every earlier holder; 0 before the lock is acquired."""
        return self._aio.token

    @property
    def is_held(self) -> bool:
        """Whether the lock is acquired and its lease has been renewed in time."""
        return self._aio.is_held

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    __exit__ = blocking(aio.Lock.__aexit__)
    acquire = blocking(aio.Lock.acquire)
    wait_lost = blocking(aio.Lock.wait_lost)
    release = blocking(aio.Lock.release)


class Bucket(Live):
    __doc__ = aio.Bucket.__doc__

    def __init__(self, bucket: aio.Bucket) -> None:
        self._aio = bucket
        self.name = bucket.name
        self.stream = bucket.stream

    get = blocking(aio.Bucket.get)
    last_entry = blocking(aio.Bucket.last_entry)
    put = blocking(aio.Bucket.put)
    create = blocking(aio.Bucket.create)
    update = blocking(aio.Bucket.update)
    delete = blocking(aio.Bucket.delete)
    purge = blocking(aio.Bucket.purge)
    history = blocking(aio.Bucket.history)
    keys = blocking(aio.Bucket.keys)
    compact = blocking(aio.Bucket.compact)
    watch = wrapping(aio.Bucket.watch, Watch)
    lock = wrapping(aio.Bucket.lock, Lock)


class Client(Live):
    """A blocking client for one cluster. It connects on first use and reconnects automatically.

    ```
    with Client("127.0.0.1:7411") as client:
        client.publish("orders.eu", b"hello")
    ```
    """

    def __init__(self, servers: str | Iterable[str] = DEFAULT_SERVER, **settings: Unpack[ClientSettings]) -> None:
        """`servers` is the HOST:PORT of one or more nodes. See `ClientSettings` for the settings."""
        if callback := settings.get("on_state_change"):
            settings["on_state_change"] = functools.partial(CallbackThreads(1).post, callback)
        self._aio = aio.Client(servers, **settings)

    @property
    def state(self) -> ConnectionState:
        """Whether the client is connected to a node. See also the setting `on_state_change`."""
        return self._aio.state

    def __enter__(self) -> Client:
        return self

    __exit__ = blocking(aio.Client.__aexit__)
    close = closing(aio.Client.close)
    info = blocking(aio.Client.info)
    whoami = blocking(aio.Client.whoami)

    def publish_many(self, stream: str, messages: Messages) -> list[Ack]:
        return _publish_many(functools.partial(self._aio.publish_many, stream), messages)

    publish_many.__doc__ = aio.Client.publish_many.__doc__
    publish = blocking(aio.Client.publish)
    publish_atomic = blocking(aio.Client.publish_atomic)
    increment = blocking(aio.Client.increment)
    publisher = wrapping(aio.Client.publisher, Publisher)

    read = wrapping(aio.Client.read, Reader)
    get = blocking(aio.Client.get)
    get_last = blocking(aio.Client.get_last)
    get_last_of = blocking(aio.Client.get_last_of)
    get_next = blocking(aio.Client.get_next)
    get_first = blocking(aio.Client.get_first)
    subjects = blocking(aio.Client.subjects)

    create_stream = blocking(aio.Client.create_stream)
    ensure_stream = blocking(aio.Client.ensure_stream)
    update_stream = blocking(aio.Client.update_stream)
    delete_stream = blocking(aio.Client.delete_stream)
    undelete_stream = blocking(aio.Client.undelete_stream)
    stream = blocking(aio.Client.stream)
    streams = blocking(aio.Client.streams)
    purge = blocking(aio.Client.purge)
    delete_message = blocking(aio.Client.delete_message)

    def create_bucket(self, name: str, **settings: Unpack[BucketSettings]) -> Bucket:
        """Creates a bucket and returns it. Succeeds if an identical bucket exists."""
        return Bucket(run(self._aio.create_bucket(name, **settings)))

    def ensure_bucket(self, name: str, **settings: Unpack[BucketSettings]) -> Bucket:
        return Bucket(run(self._aio.ensure_bucket(name, **settings)))

    ensure_bucket.__doc__ = aio.Client.ensure_bucket.__doc__
    bucket = wrapping(aio.Client.bucket, Bucket)
    buckets = blocking(aio.Client.buckets)
    set_bucket_history = blocking(aio.Client.set_bucket_history)
    delete_bucket = blocking(aio.Client.delete_bucket)

    consumer = wrapping(aio.Client.consumer, Consumer)
    create_consumer = blocking(aio.Client.create_consumer)
    ensure_consumer = blocking(aio.Client.ensure_consumer)
    update_consumer = blocking(aio.Client.update_consumer)
    consumer_info = blocking(aio.Client.consumer_info)
    consumers = blocking(aio.Client.consumers)
    delete_consumer = blocking(aio.Client.delete_consumer)
    release_consumer = blocking(aio.Client.release_consumer)
    reset_consumer = blocking(aio.Client.reset_consumer)
    dead_letters = blocking(aio.Client.dead_letters)
    settle_dead_letters = blocking(aio.Client.settle_dead_letters)

    create_mirror = blocking(aio.Client.create_mirror)
    mirrors = blocking(aio.Client.mirrors)
    promote_mirror = blocking(aio.Client.promote_mirror)
    rejoin_mirror = blocking(aio.Client.rejoin_mirror)
