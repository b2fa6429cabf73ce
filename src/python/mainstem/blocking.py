"""The blocking client: the asyncio one on a thread of its own, which all blocking clients of a process share."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import itertools
import multiprocessing.util
import os
import threading
import time
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Sequence
from concurrent import futures
from typing import TYPE_CHECKING, Any, TypeVar

from mainstem import aio, consumer
from mainstem.connection import DEFAULT_SERVER, EXIT_SECONDS, Live, close_all
from mainstem.errors import InvalidArgument, MainstemError, closed, timed_out
from mainstem.messages import Ack, Message, Span, StoredMessage, span_us
from mainstem.publisher import Messages
from mainstem.v1.consumer_pb2 import ACK_KIND_DONE

if TYPE_CHECKING:
    from typing import Concatenate

    from typing_extensions import ParamSpec, Unpack

    from mainstem.connection import ClientSettings

    P = ParamSpec("P")

T = TypeVar("T")
W = TypeVar("W")

_OUTBOX_MESSAGES = 1_000

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


def _forget_loop() -> None:
    global _loop, _lock
    _loop, _lock = None, threading.Lock()


# A child process has none of its parent's threads.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_loop)


def _running_loop() -> asyncio.AbstractEventLoop:
    global _loop
    with _lock:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="mainstem", daemon=True).start()
            if multiprocessing.parent_process():
                # Such a process may end without `atexit`.
                multiprocessing.util.Finalize(None, _stop, exitpriority=0)
        return _loop


@atexit.register
def _stop() -> None:
    """Ends what the program has left open."""

    async def end() -> None:
        await close_all(EXIT_SECONDS)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=1)

    if _loop is not None:
        with contextlib.suppress(Exception):
            asyncio.run_coroutine_threadsafe(end(), _loop).result(EXIT_SECONDS + 3)


def run(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on the thread of the clients, and waits for its result."""
    future = asyncio.run_coroutine_threadsafe(work, _running_loop())
    try:
        return future.result()
    except BaseException:
        future.cancel()
        raise


def _publish_many(publish: Callable[[Messages], Coroutine[Any, Any, list[Ack]]], messages: Messages) -> list[Ack]:
    """Reads a lazy source in the caller's thread: it may wait, also for a blocking client."""
    if isinstance(messages, (Sequence, AsyncIterable)):
        return run(publish(messages))
    loop, room, taken = _running_loop(), threading.Semaphore(0), 0
    # A message, the end of the source, or its exception.
    outbox: asyncio.Queue[list[Message] | Exception] = asyncio.Queue()

    async def queued() -> AsyncIterator[Message]:
        # Not before the session is open: a call that did not happen leaves the source as it was.
        room.release(_OUTBOX_MESSAGES)
        while isinstance(one := await outbox.get(), list):
            if not one:
                return
            room.release()
            yield one[0]
        raise one

    source = iter(messages)
    future = asyncio.run_coroutine_threadsafe(publish(queued()), loop)
    future.add_done_callback(lambda _: room.release())
    try:
        last: list[Message] | Exception = []
        try:
            while room.acquire() and not future.done() and (one := list(itertools.islice(source, 1))):
                loop.call_soon_threadsafe(outbox.put_nowait, [_copy(one[0])])
                taken += 1
        except Exception as of_source:
            last = of_source
        loop.call_soon_threadsafe(outbox.put_nowait, last)
        error = future.exception()
        if isinstance(error, MainstemError) and error.outcomes:
            error.outcomes = [*error.outcomes, *[closed("publisher")] * (taken - len(error.outcomes))]
        return future.result()
    finally:
        future.cancel()


def _copy(message: Message) -> Message:
    """A source may change a message after it has given it. The publisher refuses what is no message."""
    if not isinstance(message, Message):
        return message
    return Message.trusted(
        message.subject, message.payload, message.key, message.id, message.headers, message.event_time_us
    )


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The same method for a blocking class, whose `_aio` is what it stands for."""

    def wait(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._aio, *args, **kwargs))

    functools.update_wrapper(wait, method)
    return wait


def wrapping(method: Callable[Concatenate[Any, P], T], kind: Callable[[T], W]) -> Callable[Concatenate[Any, P], W]:
    """The same method for a blocking class, with a result that blocks, too."""

    def make(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> W:
        return kind(method(self._aio, *args, **kwargs))

    functools.update_wrapper(make, method)
    return make


def queueing(make: Callable[P, Message]) -> Callable[Concatenate[Any, P], None]:
    """A method that gives a message to the publisher without waiting for its ack."""

    def send(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        self._queue(make(*args, **kwargs))

    send.__doc__ = aio.Publisher.send.__doc__
    return send


class Delivery(consumer.Delivered):
    """A message of a consumer. Each is acknowledged, or comes again."""

    __slots__ = ()

    @property
    def _aio(self) -> Delivery:
        return self

    def ack(self, *, confirm: bool = False) -> None:
        feed = self._tie.feed
        if confirm or not feed.has_session:
            run(consumer.ack(self, confirm=confirm))
        else:
            earlier = feed.settle(self, ACK_KIND_DONE)
            _running_loop().call_soon_threadsafe(feed.say, self, ACK_KIND_DONE, 0, earlier)

    ack.__doc__ = consumer.ack.__doc__
    nak = blocking(consumer.nak)
    in_progress = blocking(consumer.in_progress)
    term = blocking(consumer.term)


class Publisher(Live):
    """Publishes to one stream, many messages at a time. Made by `Client.publisher`.

    Messages are gathered into batches and sent without waiting for earlier ones; those of one shard are stored in their
    order. When the connection is lost, what is unanswered is sent again, and stored once.
    """

    def __init__(self, publisher: aio.Publisher) -> None:
        self._publisher = publisher
        self.stream = publisher.stream
        self._outbox: deque[Message] = deque()
        self._lock = threading.Lock()
        self._sending: futures.Future[None] | None = None
        # Why the outbox was dropped. The next `send` raises it, so that a program that never flushes does not go on.
        self._dropped: Exception | None = None
        publisher.before_end = self._sent

    @property
    def _aio(self) -> aio.Publisher:
        """The publisher, once it has everything that was sent before."""
        while (sending := self._sending) is not None:
            sending.result()
        return self._publisher

    def _queue(self, message: Message) -> None:
        self._publisher.check_open()
        # One wake-up of the other thread serves many messages.
        with self._lock:
            dropped, self._dropped = self._dropped, None
            if dropped:
                raise dropped
            self._outbox.append(message)
            if self._sending is None:
                self._sending = asyncio.run_coroutine_threadsafe(self._send(), _running_loop())
        if len(self._outbox) > _OUTBOX_MESSAGES:
            _ = self._aio

    async def _send(self) -> None:
        while True:
            with self._lock:
                if not self._outbox:
                    self._sending = None
                    return
                message = self._outbox.popleft()
            try:
                await self._publisher.push(message)
            except Exception as error:
                self._publisher.note_failure(error)
                if not isinstance(error, InvalidArgument):
                    # It has ended, or cannot be opened.
                    with self._lock:
                        self._outbox.clear()
                        self._dropped = error

    async def _sent(self) -> None:
        while (sending := self._sending) is not None:
            await asyncio.wrap_future(sending)

    @property
    def producer_id(self) -> int | None:
        """Give it to a later publisher that goes on in place of this one. Known once the publisher is open."""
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
        if timeout is not None:
            end = time.monotonic() + span_us(timeout, "timeout") / 1e6
            if (sending := self._sending) is not None and futures.wait([sending], end - time.monotonic()).not_done:
                self._publisher.note_failure(timed_out("the last messages were not stored in time"))
            timeout = max(end - time.monotonic(), 0.0)
        run((self._aio if timeout is None else self._publisher).close(timeout=timeout))

    close.__doc__ = aio.Publisher.close.__doc__

    def publish_many(self, messages: Messages) -> list[Ack]:
        return _publish_many(self._aio.publish_many, messages)

    publish_many.__doc__ = aio.Publisher.publish_many.__doc__


class Reader(Live):
    """Iterates over the messages of a stream, in the order of each shard. Made by `Client.read`."""

    def __init__(self, reader: aio.Reader) -> None:
        self._aio = reader
        self.stream = reader.stream

    @property
    def cursor(self) -> bytes:
        """Where to go on after the last message that was returned: give it to `Start.cursor`.

        Empty: nothing was read yet.
        """
        return self._aio.cursor

    def __enter__(self) -> Reader:
        run(self._aio.__aenter__())
        return self

    __exit__ = blocking(aio.Reader.__aexit__)
    close = blocking(aio.Reader.close)

    def __iter__(self) -> Reader:
        return self

    def __next__(self) -> StoredMessage:
        """The next message.

        Messages that were removed before this reader came to them raise one `Truncated`; the next call goes on behind
        them.
        """
        while (message := self._aio.take()) is None:
            if not run(self._aio.fill()):
                raise StopIteration
        return message


class Consumer(Live):
    """The messages of a consumer. Made by `Client.consumer`.

    Iterating keeps a session open, in which messages come as they are stored. `fetch` asks for some of them, without a
    session.
    """

    def __init__(self, inner: aio.Consumer[Any]) -> None:
        self._aio = inner.delivering(Delivery)
        self.stream = inner.stream
        self.name = inner.name

    def __enter__(self) -> Consumer:
        return self

    __exit__ = blocking(aio.Consumer.__aexit__)

    def __iter__(self) -> Consumer:
        return self

    def __next__(self) -> Delivery:
        """Waits for the next message. Iteration ends when the consumer is stopped."""
        message = self.next()
        if message is None:
            raise StopIteration
        return message

    def next(self, timeout: Span | None = None) -> Delivery | None:
        """Waits for the next message. None: none came within the `timeout`, or the consumer was stopped."""
        return self._aio.take() or run(self._aio.next(timeout))

    def stop(self) -> None:
        self._aio.stop()

    stop.__doc__ = aio.Consumer.stop.__doc__
    fetch = blocking(aio.Consumer[Delivery].fetch)
    ack = blocking(aio.Consumer[Delivery].ack)
    flush = blocking(aio.Consumer[Delivery].flush)
    close = blocking(aio.Consumer[Delivery].close)


class Client(Live):
    """Publishes, reads, and administers streams. Connects when it is first used, and again whenever it has to.

    ```
    with Client("127.0.0.1:7411") as client:
        client.publish("orders.eu", b"hello")
    ```
    """

    def __init__(self, servers: str | Iterable[str] = DEFAULT_SERVER, **settings: Unpack[ClientSettings]) -> None:
        """`servers`: HOST:PORT of any nodes of the cluster. `ClientSettings` tells the settings."""
        self._aio = aio.Client(servers, **settings)

    def __enter__(self) -> Client:
        return self

    __exit__ = blocking(aio.Client.__aexit__)
    close = blocking(aio.Client.close)
    info = blocking(aio.Client.info)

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
    update_stream = blocking(aio.Client.update_stream)
    delete_stream = blocking(aio.Client.delete_stream)
    undelete_stream = blocking(aio.Client.undelete_stream)
    stream = blocking(aio.Client.stream)
    streams = blocking(aio.Client.streams)
    purge = blocking(aio.Client.purge)
    delete_message = blocking(aio.Client.delete_message)

    consumer = wrapping(aio.Client.consumer, Consumer)
    create_consumer = blocking(aio.Client.create_consumer)
    update_consumer = blocking(aio.Client.update_consumer)
    consumer_info = blocking(aio.Client.consumer_info)
    consumers = blocking(aio.Client.consumers)
    delete_consumer = blocking(aio.Client.delete_consumer)
    release_consumer = blocking(aio.Client.release_consumer)
    reset_consumer = blocking(aio.Client.reset_consumer)
    dead_letters = blocking(aio.Client.dead_letters)
    settle_dead_letters = blocking(aio.Client.settle_dead_letters)
