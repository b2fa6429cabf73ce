"""Runs the asyncio client for blocking callers, on one event loop thread per process."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import contextvars
import functools
import inspect
import logging
import multiprocessing.util
import os
import queue
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent import futures
from typing import TYPE_CHECKING, Any, TypeVar, overload

from mainstem.connection import close_all
from mainstem.tasks import EXIT_SECONDS, UnusableCallback, check_callback, check_result, holds_mutex

if TYPE_CHECKING:
    from typing import Concatenate

    from typing_extensions import ParamSpec

    P = ParamSpec("P")

T = TypeVar("T")
W = TypeVar("W")

_log = logging.getLogger("mainstem.blocking")

_NEEDS_PLAIN_FUNCTION = "the blocking client needs a plain function as a callback: use mainstem.aio for coroutines"

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


def _forget_loop() -> None:
    global _loop, _lock
    _loop, _lock = None, threading.Lock()


# A child process has none of its parent's threads.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_loop)


def running_loop() -> asyncio.AbstractEventLoop:
    global _loop
    # Checked without the lock, which a signal handler may have interrupted.
    if _loop is not None:
        return _loop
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
    """Closes whatever the program has left open."""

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
    """Runs a coroutine on the background event loop and waits for its result."""
    future = asyncio.run_coroutine_threadsafe(work, running_loop())
    try:
        return future.result()
    except BaseException:
        future.cancel()
        raise


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """A blocking version of a method, for a class that wraps the asyncio object in `_aio`."""

    def wait(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._aio, *args, **kwargs))

    functools.update_wrapper(wait, method)
    return wait


def wrapping(method: Callable[Concatenate[Any, P], T], kind: Callable[[T], W]) -> Callable[Concatenate[Any, P], W]:
    """Like `blocking`, for a plain method whose result needs a blocking wrapper."""

    def make(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> W:
        return kind(method(self._aio, *args, **kwargs))

    functools.update_wrapper(make, method)
    return make


def closing(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, None]],
) -> Callable[Concatenate[Any, P], None]:
    """Like `blocking`, for a `close` method that a signal handler may call."""

    def close(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        run_close(method(self._aio, *args, **kwargs))

    functools.update_wrapper(close, method)
    return close


def run_close(work: Coroutine[Any, Any, None]) -> None:
    """Like `run`, but does not wait in a signal handler that has interrupted a critical section of this package."""
    if holds_mutex():
        asyncio.run_coroutine_threadsafe(work, running_loop()).add_done_callback(_log_failure)
    else:
        run(work)


def _log_failure(future: futures.Future[Any]) -> None:
    if not future.cancelled() and (error := future.exception()):
        _log.error("a background call failed", exc_info=error)


_Job = tuple[futures.Future[object], Callable[[], object]]


class CallbackThreads:
    """Runs an application's callbacks outside the event loop, so that they may block and use the client.

    Unlike those of a `ThreadPoolExecutor`, the threads keep working while the program exits.
    """

    def __init__(self, count: int) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._unstarted = count
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def _submit(self, callback: Callable[[T], object], argument: T) -> futures.Future[object]:
        if self._unstarted > 0:
            threading.Thread(target=_run_jobs, args=(self._jobs,), name="mainstem-callback", daemon=True).start()
            self._unstarted -= 1
        future: futures.Future[object] = futures.Future()
        self._jobs.put((future, functools.partial(contextvars.copy_context().run, callback, argument)))
        return future

    def post(self, callback: Callable[[T], object], argument: T) -> None:
        """Calls the callback without waiting for it."""
        self._submit(callback, argument).add_done_callback(_log_failure)

    @overload
    def wrap(self, callback: Callable[[T], object]) -> Callable[[T], object]: ...
    @overload
    def wrap(self, callback: None) -> None: ...
    def wrap(self, callback: Callable[[T], object] | None) -> Callable[[T], object] | None:
        """An awaitable version of the callback."""
        if callback is None:
            return None
        if inspect.iscoroutinefunction(callback):
            raise TypeError(_NEEDS_PLAIN_FUNCTION)
        check_callback(callback)
        return lambda argument: asyncio.wrap_future(self._submit(callback, argument))


def _run_jobs(jobs: queue.SimpleQueue[_Job | None]) -> None:
    while job := jobs.get():
        _run_job(*job)
        del job
    # Ends the next thread, too.
    jobs.put(None)


def _run_job(future: futures.Future[object], call: Callable[[], object]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = call()
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                # Prevents a redundant warning that it was never awaited.
                result.close()
            raise UnusableCallback(f"the callback returned an awaitable, but {_NEEDS_PLAIN_FUNCTION}")
        check_result(result)
    except BaseException as error:
        # asyncio cannot carry StopIteration, and SystemExit would end the event loop of every client.
        is_plain = isinstance(error, Exception) and not isinstance(error, StopIteration)
        future.set_exception(error if is_plain else RuntimeError(f"the callback raised {error!r}"))
    else:
        future.set_result(result)
