"""Helpers for tasks, threads and object lifetimes."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import random
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from concurrent import futures
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Generic, NoReturn, Protocol, TypeVar

T = TypeVar("T")

CLOSE_SECONDS = 10.0
"""How long `close` waits for unfinished work by default."""
EXIT_SECONDS = 5.0
"""How long unfinished work may delay the exit of the program."""
# A session or connection that lasts this long ends a series of failures.
_STABLE_SECONDS = 1.0
# Results whose code runs only when they are iterated or entered. Other iterators, such as database cursors, can be the
# result of finished work.
_LAZY_RESULTS = (GeneratorType, AsyncGeneratorType, map, contextlib.ContextDecorator, contextlib.AsyncContextDecorator)


async def within(work: Awaitable[T], seconds: float | None) -> T:
    """Like `asyncio.wait_for`, which can lose a cancellation before Python 3.12."""
    task = asyncio.ensure_future(work)
    try:
        if not (await asyncio.wait({task}, timeout=seconds))[0]:
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> None:
    """Returns when the event is set or the time has passed."""
    if seconds is None:
        await event.wait()
        return
    with contextlib.suppress(asyncio.TimeoutError):
        await within(event.wait(), seconds)


class UnusableCallback(TypeError):
    """A callback cannot do its work, whichever argument it gets."""


def check_callback(callback: Callable[..., object]) -> None:
    """Rejects a callback that cannot be called with one argument, or whose body would not run when it is called."""
    if inspect.isgeneratorfunction(callback) or inspect.isasyncgenfunction(callback):
        raise UnusableCallback("a callback cannot be a generator function, because calling it does not run it")
    try:
        inspect.signature(callback, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise UnusableCallback(f"a callback must be callable with one argument: {error}") from None
    except ValueError:
        # Some built-in functions have no signature.
        pass


def check_result(result: object) -> None:
    """Rejects the result of a callback if it shows that the callback's work has not run."""
    if isinstance(result, _LAZY_RESULTS):
        raise UnusableCallback(
            f"the callback returned an object of type {type(result).__name__}, whose code the client does not run: "
            "finish the work in the callback"
        )


async def invoke(callback: Callable[[T], object], argument: T, *, waits_for_futures: bool = False) -> None:
    """Calls an application's callback, which may be a coroutine function, and runs the coroutines that it returns.

    An executor's future, or a task that a coroutine returns, runs independently. `waits_for_futures` waits for it too.
    """
    result = callback(argument)
    if inspect.isawaitable(result) and not waits_for_futures:
        result = await result
    while True:
        if isinstance(result, (asyncio.Future, futures.Future)):
            if not waits_for_futures:
                return
            result = await _result_of(result)
        elif inspect.isawaitable(result):
            result = await result
        else:
            check_result(result)
            return


async def _result_of(future: asyncio.Future[T] | futures.Future[T]) -> T:
    """Waits for an application's future. Its cancellation or `SystemExit` must not end the waiting task."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: call_in(loop, done.set))
    try:
        await done.wait()
    finally:
        future.cancel()
    try:
        return future.result()
    except Exception:
        raise
    except BaseException as error:
        raise RuntimeError(f"the callback's future raised {error!r}") from error


def call_in(loop: asyncio.AbstractEventLoop | None, work: Callable[[], object]) -> None:
    """Schedules `work` from any thread or a signal handler. Does nothing without a running loop."""
    if loop:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(work)


_kept: set[asyncio.Task[Any]] = set()


def keep(task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Keeps a background task alive: the event loop holds only a weak reference to it."""
    _kept.add(task)
    task.add_done_callback(_kept.discard)
    return task


class _HeldMutexes(threading.local):
    count = 0


_held = _HeldMutexes()


class Mutex:
    """A lock shared between an application thread and the event loop. See `holds_mutex`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        _held.count += 1
        try:
            self._lock.acquire()
        except BaseException:
            _held.count -= 1
            raise

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._lock.release()
        _held.count -= 1


def holds_mutex() -> bool:
    """Whether this thread holds a `Mutex`. A signal handler that interrupted it must not wait for the event loop."""
    return _held.count > 0


class Lasting(Protocol):
    """An object with work to finish before its client is closed or the program exits."""

    async def end(self, timeout: float) -> None: ...


class Known(Generic[T]):
    """A weak set that can be changed and read from any thread."""

    def __init__(self) -> None:
        self._known: dict[int, weakref.ref[T]] = {}

    def __len__(self) -> int:
        return len(self._known)

    def add(self, item: T) -> None:
        key = id(item)
        self._known[key] = weakref.ref(item, lambda _: self._known.pop(key, None))

    def discard(self, item: T) -> None:
        self._known.pop(id(item), None)

    def all(self) -> list[T]:
        return [item for known in list(self._known.values()) if (item := known()) is not None]


class Live:
    """An object that is bound to a connection."""

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(
            "a client and the objects created from it cannot be pickled or copied: create a client in each process. "
            "For a consumer's message, pass the `payload` and acknowledge the message in this process"
        )


class Backoff:
    """Exponential back-off with jitter."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._next = 0.01

    def next(self) -> float:
        pause, self._next = self._next, min(self._next * 2, 1.0)
        return pause * random.uniform(0.5, 1.0)


class Retries:
    """The backoff and the deadline of consecutive failures. The first retry is immediate."""

    def __init__(self, retry_for: float = math.inf) -> None:
        # Even without `retry_for`, a short burst of conflicts or reconnects is normal.
        self._retry_for = max(retry_for, _STABLE_SECONDS)
        self._backoff = Backoff()
        self._deadline: float | None = None

    def reset(self) -> None:
        """Records progress."""
        self._deadline = None

    def next(self, error: Exception | None = None, *, since: float = math.inf) -> float:
        """Returns the pause before the next attempt, or raises `error` after the deadline.

        `since` is the start of the session or long poll that has ended. If it lasted, it counts as progress.
        """
        now = time.monotonic()
        if self._deadline is None or now - since >= _STABLE_SECONDS:
            self._deadline = now + self._retry_for
            self._backoff.reset()
            return 0.0
        if error and now >= self._deadline:
            self.reset()
            raise error
        return min(self._backoff.next(), self._deadline - now)
