"""The streaming publisher."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterable, AsyncIterator, Coroutine, Iterable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from mainstem.batch import MESSAGE_BYTES_MAX, encode_record
from mainstem.connection import Repeat, after_all
from mainstem.errors import MainstemError, Retry, closed, invalid, timed_out
from mainstem.lanes import Batch
from mainstem.messages import Ack, Bytes, Headers, Message, Rollup, Span, check_schedule, span_us
from mainstem.producer import Producer
from mainstem.tasks import keep, within
from mainstem.v1 import publish_pb2

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from typing_extensions import Unpack

    from mainstem.messages import Schedule

T = TypeVar("T")
Messages = Iterable[Message] | AsyncIterable[Message]
_log = logging.getLogger(__name__)


class Publisher(Producer):
    """A batching, pipelined publisher for one stream. Created by `Client.publisher`.

    Batches are sent without waiting for earlier acks, and each shard stores its messages in order. After a connection
    failure, unacknowledged batches are resent and deduplicated by the server.

    A publisher that is still open when its client closes, or when the program exits, logs a warning and gets a few
    seconds to finish. If the server has lost the producer's state, after a long outage or a forced promotion,
    unacknowledged messages fail with `PRODUCER_FORGOTTEN`, and their outcome is unknown.
    """

    async def __aenter__(self) -> Publisher:
        await self.open()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.close()
        except MainstemError:
            # The original exception is more informative.
            if error is None:
                raise

    async def open(self) -> None:
        """Opens the session. Otherwise the first message opens it."""
        self._connection.check_loop()
        async with self._opening:
            if self._task is None and not self._closing:
                session = await self._connect(self._connection.config.retry_for)
                self._task = keep(asyncio.create_task(self._run(session)))

    async def publish(
        self,
        subject: str,
        payload: Bytes = b"",
        *,
        key: Bytes | None = None,
        id: str | None = None,
        headers: Headers | None = None,
        event_time: datetime | None = None,
        ttl: Span | None = None,
        rollup: Rollup | None = None,
        expect_last_sequence: int | None = None,
        expect_last_subject_sequence: int | None = None,
        expect_subject: str | None = None,
        timeout: Span | None = None,
        **schedule: Unpack[Schedule],
    ) -> Ack:
        """Publishes a message and waits for its ack. Any number of tasks may do so concurrently.

        The arguments are those of `Client.publish`. After a `timeout`, the publisher still tries to store the message.
        """
        check_schedule(schedule, "publish")
        message = Message(
            subject, payload, key=key, id=id, headers=headers, event_time=event_time, ttl=ttl, rollup=rollup, **schedule
        )
        expect = expectation(subject, expect_last_sequence, expect_last_subject_sequence, expect_subject)
        return await with_timeout(self._publish(message, expect), timeout)

    async def _publish(self, message: Message, expect: publish_pb2.Expectation | None) -> Ack:
        waiter: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
        await self.push(message, waiter, expect)
        return await waiter

    async def send(
        self,
        subject: str,
        payload: Bytes = b"",
        *,
        key: Bytes | None = None,
        id: str | None = None,
        headers: Headers | None = None,
        event_time: datetime | None = None,
        ttl: Span | None = None,
        rollup: Rollup | None = None,
        **schedule: Unpack[Schedule],
    ) -> None:
        """Queues a message without waiting for its ack. `flush` and `close` report failures."""
        check_schedule(schedule, "send")
        await self.push(
            Message(
                subject,
                payload,
                key=key,
                id=id,
                headers=headers,
                event_time=event_time,
                ttl=ttl,
                rollup=rollup,
                **schedule,
            )
        )

    async def publish_many(self, messages: Messages) -> list[Ack]:
        """Publishes messages and returns their acks in the same order.

        If some messages are rejected, the others are still sent. The first error is then raised, and its `outcomes`
        holds the ack or error of each message. If the publisher stops, iteration of `messages` ends early. An exception
        raised by `messages` itself also gets `outcomes`.
        """
        # Open first, so that a failed open leaves the source untouched.
        await self.open()
        waiters: list[asyncio.Future[Ack]] = []
        error: Exception | None = None
        try:
            await self._push_all(messages, waiters)
        except Exception as source_error:
            error = source_error
        finally:
            outcomes = await asyncio.gather(*waiters, return_exceptions=True)
        acks = [outcome for outcome in outcomes if isinstance(outcome, Ack)]
        failures = [outcome for outcome in outcomes if isinstance(outcome, MainstemError)]
        error = error or next(iter(failures), None)
        if error is None:
            return acks
        if isinstance(error, MainstemError):
            # Retrying the call would store some messages twice, or miss those already taken from an iterator.
            is_unknown = any(failure.retry is Retry.MAY_HAVE_HAPPENED for failure in failures)
            is_used = bool(outcomes) and isinstance(messages, (Iterator, AsyncIterator))
            error = after_all(error.copy(), Repeat.SAFE, bool(acks) or is_unknown or is_used)
        vars(error)["outcomes"] = outcomes
        raise error

    async def _push_all(self, messages: Messages, waiters: list[asyncio.Future[Ack]]) -> None:
        """Queues the messages and appends a waiter for each."""
        async for message in messages if isinstance(messages, AsyncIterable) else _each(messages):
            if not isinstance(message, Message):
                raise TypeError(f"publish_many takes messages, not {type(message).__name__}: write Message(subject, …)")
            waiter: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
            try:
                await self.push(message, waiter)
            except MainstemError as refusal:
                waiter.set_exception(refusal)
            waiters.append(waiter)
            if (self._end or self._closing) and waiter.done() and waiter.exception():
                return

    async def flush(self) -> None:
        """Waits until all queued messages are acknowledged or have failed.

        Raises the first error of a message passed to `send` since the last flush. Its retry class is `DID_NOT_HAPPEN`
        only if none of those messages can have been stored.
        """
        failure, before = self._failure, self._failures
        while self._task and not self._task.done() and not self._is_idle:
            self._completed.clear()
            await self._completed.wait()
        # A concurrent flush may have taken the failure and reset `_has_effect`.
        has_effect, self._has_effect = self._has_effect or self._failure is None, False
        since = self._last_failure if self._failures > before else None
        failure, self._failure = failure or self._failure or since, None
        if isinstance(failure, MainstemError):
            raise after_all(failure.copy(), Repeat.SAFE, has_effect)
        if failure:
            raise failure

    async def close(self, *, timeout: Span | None = None) -> None:
        """Flushes and closes the publisher. Without `timeout`, it retries as long as `retry_for` allows."""
        seconds = None if timeout is None else span_us(timeout, "timeout") / 1e6
        self._connection.check_loop()
        self._closing = True
        self._work.set()
        if self._task and not (await asyncio.wait({self._task}, timeout=seconds))[0]:
            self._fail_all(timed_out(f"the last messages were not stored within {seconds:.3g} s"))
            self._task.cancel()
        await self.flush()

    async def end(self, timeout: float) -> None:
        """Closes a publisher that the application has left open, and logs a warning."""
        if self._closing and (self._task is None or self._task.done()):
            return
        end = time.monotonic() + timeout
        try:
            if self.before_end:
                await within(self.before_end(), timeout)
            await self.close(timeout=max(end - time.monotonic(), 0.0))
        except (MainstemError, asyncio.TimeoutError) as error:
            if isinstance(error, MainstemError):
                # Keep the error for a later `flush` or `close` by the application.
                self.note_failure(error)
            _log.warning(
                "a publisher of %s was not closed, and its last messages may not be stored: %s",
                self.stream,
                str(error) or f"no response within {timeout:.3g} s",
            )
        else:
            if self._has_sent:
                _log.warning("a publisher of %s was not closed: close it, or use `with`", self.stream)

    def cancel(self) -> None:
        """Stops the publisher immediately. Unacknowledged messages may or may not be stored."""
        self._closing = True
        if self._task:
            self._task.cancel()

    # ---- queueing

    def check_open(self) -> None:
        """Raises an error if the publisher no longer accepts messages. Can be called from any thread."""
        if self._end or self._closing:
            raise self._end.copy() if self._end else closed("publisher")

    async def push(
        self,
        message: Message,
        waiter: asyncio.Future[Ack] | None = None,
        expect: publish_pb2.Expectation | None = None,
        *,
        parent: Context | None = None,
        has_span: bool = False,
    ) -> None:
        """Queues a message, waiting while the memory limit is reached. Its outcome goes to `waiter`, or to `flush`.

        With tracing, the message's span is a child of `parent`, or else of the current context.
        """
        self._connection.check_loop()
        if self._closing:
            raise closed("publisher")
        if waiter is None:
            self._has_sent = True
        if self._task is None:
            await self.open()
        if (tracer := self._connection.config.tracer) and not has_span:
            limits = self._spec.limits
            bytes_max = min(limits.max_message_bytes or MESSAGE_BYTES_MAX, limits.max_bytes or MESSAGE_BYTES_MAX)
            with tracer.sending(self.stream, message, bytes_max, waiter, parent) as traced:
                return await self.push(traced, waiter, expect, has_span=True)
        record = encode_record(message)
        while self._memory and self._memory + len(record) > self._memory_bytes and not self._end:
            self._memory_freed.clear()
            await self._memory_freed.wait()
        self.check_open()
        lane = self._lanes[self._map.shard_of(message)]
        if lane.is_empty:
            lane.progress_at = time.monotonic()
        batch = lane.queue[-1] if lane.queue else None
        is_full = (
            batch is None
            or expect is not None
            or batch.expect is not None
            or batch.size + len(record) > self._batch_bytes
            or len(batch.records) >= self._batch_messages
            or batch.ids >= self._batch_ids
        )
        if batch is None or is_full:
            batch = Batch(expect=expect)
            lane.queue.append(batch)
        batch.records.append(record)
        batch.waiters.append(waiter)
        batch.size += len(record)
        batch.ids += message.id is not None
        self._memory += len(record)
        self._work.set()
        if is_full:
            # Yield, so that a caller that never blocks cannot starve the session task.
            await asyncio.sleep(0)


def expectation(
    subject: str, last: int | None, last_of_subject: int | None, pattern: str | None
) -> publish_pb2.Expectation | None:
    """Builds the precondition of a publish, or returns None if it has none."""
    if pattern is not None and last_of_subject is None:
        raise invalid("expect_subject needs expect_last_subject_sequence")
    if last is None and last_of_subject is None:
        return None
    expect = publish_pb2.Expectation(last_sequence=last)
    if last_of_subject is not None:
        expect.subject.subject = subject if pattern is None else pattern
        expect.subject.last_sequence = last_of_subject
    return expect


async def with_timeout(publish: Coroutine[Any, Any, T], timeout: Span | None) -> T:
    """Bounds a publish, including its retries."""
    if timeout is None:
        return await publish
    try:
        seconds = span_us(timeout, "timeout") / 1e6
    except (TypeError, ValueError):
        publish.close()
        raise
    try:
        return await within(publish, seconds)
    except MainstemError:
        raise
    except asyncio.TimeoutError:
        raise timed_out(f"the publish was not acknowledged within {seconds:.3g} s") from None


async def _each(messages: Iterable[Message]) -> AsyncIterable[Message]:
    for message in messages:
        yield message
