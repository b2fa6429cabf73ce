"""Calls a handler for each message of a consumer, reader or watch."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Protocol

from mainstem.connection import Connection, may_repeat
from mainstem.errors import Closed, MainstemError, Truncated, invalid
from mainstem.messages import Span, span_us
from mainstem.tasks import CLOSE_SECONDS, Live, UnusableCallback, invoke, keep

_log = logging.getLogger(__name__)

_RETRY_INTERVAL = 1.0

ErrorHandler = Callable[[Exception], object]

# The subscription whose handler is running.
_current: ContextVar[Subscription | None] = ContextVar("subscription", default=None)


class MessageSource(Protocol):
    stream: str

    async def next(self) -> Any: ...

    def stop(self) -> None: ...

    async def close(self) -> None: ...


class Subscription(Live):
    """Handlers running in the background. Created by `subscribe`; it owns the consumer, reader or watch.

    Exceptions of the handler and recoverable errors go to `on_error`, or else to the log, and the subscription
    continues. Other errors end it, and `wait` raises them.
    """

    def __init__(
        self,
        connection: Connection,
        source: MessageSource,
        handle: Callable[[Any], Awaitable[None]],
        on_error: ErrorHandler | None,
        concurrency: int = 1,
        describe: Callable[[Any], str] = lambda _: "",
    ) -> None:
        if concurrency < 1:
            raise invalid(f"concurrency must be at least 1, and is {concurrency}")
        self._source = source
        self._handle = handle
        self._on_error = on_error
        self._describe = describe
        self._failure: Exception | None = None
        self._workers = [keep(asyncio.create_task(self._work())) for _ in range(concurrency)]
        connection.subscriptions.add(self)

    async def _work(self) -> None:
        _current.set(self)
        while True:
            try:
                message = await self._source.next()
            except Closed:
                return
            except (MainstemError, UnusableCallback) as error:
                if isinstance(error, UnusableCallback) or not (isinstance(error, Truncated) or may_repeat(error)):
                    if self._failure is None:
                        self._failure = error
                        self.stop()
                        await self._report(error)
                    return
                await self._report(error)
                await asyncio.sleep(0 if isinstance(error, Truncated) else _RETRY_INTERVAL)
                continue
            if message is None:
                return
            try:
                await self._handle(message)
            except Exception as error:
                await self._report(error, self._describe(message))

    async def _report(self, error: Exception, detail: str = "") -> None:
        if self._on_error is None:
            _log.error("error in a subscription to %s%s", self._source.stream, detail, exc_info=error)
            return
        try:
            await invoke(self._on_error, error)
        except Exception:
            _log.exception("on_error of a subscription to %s failed", self._source.stream)

    async def __aenter__(self) -> Subscription:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.close()
        except MainstemError:
            # The original exception is more informative.
            if error is None:
                raise

    def stop(self) -> None:
        """Starts no more handlers. Can be called from any thread, a handler or a signal handler."""
        self._source.stop()

    async def wait(self) -> None:
        """Returns when the subscription has stopped and its handlers have returned. Raises the error that ended it."""
        await asyncio.wait(self._workers)
        if self._failure:
            raise self._failure

    async def close(self, *, timeout: Span = CLOSE_SECONDS) -> None:
        """Stops, waits up to `timeout` for running handlers, and closes the consumer, reader or watch."""
        seconds = span_us(timeout, "timeout") / 1e6
        self.stop()
        # A handler cannot wait for itself.
        if _current.get() is not self:
            for worker in (await asyncio.wait(self._workers, timeout=seconds))[1]:
                _log.warning("a handler of %s did not return within %.3g s", self._source.stream, seconds)
                worker.cancel()
        await self._source.close()

    async def end(self, timeout: float) -> None:
        try:
            await self.close(timeout=timeout)
        except MainstemError as error:
            _log.warning("a subscription to %s was not closed: %s", self._source.stream, error)
