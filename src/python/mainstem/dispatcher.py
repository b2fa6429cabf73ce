"""The operations of a consumer: taking messages, acknowledging them, and closing."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from grpc import StatusCode

from mainstem import rpc
from mainstem.ack_token import ack_token
from mainstem.buffer import D, Delivered
from mainstem.connection import Connection, may_repeat
from mainstem.errors import MainstemError, Retry, TimedOut, Unavailable, closed, invalid, lost, timed_out
from mainstem.feed import IDLE_TIMEOUT, ConsumerOptions, Feed, Idleness
from mainstem.outbox import AckBatcher, Verdict
from mainstem.tasks import CLOSE_SECONDS, Retries, call_in, keep, wait_for_event, within
from mainstem.v1 import consumer_pb2 as wire
from mainstem.v1.delivery_pb2 import PullRequest, PullResponse, SettleRequest, TokenAck

_log = logging.getLogger("mainstem.feed")

_VOIDED = (
    "an ack may not have been applied: the consumer was reset or replaced, or a forced region failover lost the message"
)
_SETTLE_ACKS_MAX = 1_000
_RETRY_INTERVAL = 0.1
_PROGRESS_SECONDS_MAX = 3_600.0
# The longest wait that the server allows in one call.
_FETCH_SECONDS = 30.0
# How long `close` tries to reconnect merely to return prefetched messages.
_RETURN_TIMEOUT = 1.5
# A loop over prefetched messages never has to wait. It yields at this interval, for as many iterations of the event
# loop as a frame needs to pass through grpc.aio, so that acks are sent and `go_away` is seen.
_YIELD_INTERVAL, _YIELD_ITERATIONS = 0.01, 8
# Minimum interval at which such a loop yields to grant credit. A frame costs as much CPU time as dozens of messages.
_CREDIT_INTERVAL = 0.001


class Dispatcher(Feed[D]):
    """Passes the messages of a feed to the application, and the application's acks back."""

    def __init__(self, connection: Connection, options: ConsumerOptions, kind: type[D]) -> None:
        if options.prefetch < 1:
            raise invalid(f"prefetch must be at least 1, and is {options.prefetch}")
        super().__init__(connection, options, kind)
        self._batcher = AckBatcher(self._send_by_call, self._label)
        # The resume token of the last fetch.
        self._fetch_token = b""
        self._fetches: set[asyncio.Task[list[D]]] = set()
        self._closing: asyncio.Task[None] | None = None
        self.failure: Exception | None = None
        """Why the application cannot process any message."""
        self._yielded_at = self._credit_checked_at = 0.0
        # Acks from other threads, which the event loop has not queued yet.
        self._posted: deque[Verdict] = deque()
        # How often `_queue_posted` has started, and the value of that count when it was last scheduled.
        self._wakeups, self._scheduled_at = 0, -1
        connection.lasting.add(self)

    @property
    def has_session(self) -> bool:
        return self._task is not None and not self.is_closed

    @property
    def acks_in_background(self) -> bool:
        return (self._task is not None or self.options.batch_acks) and not self.is_closed

    def check_loop(self) -> None:
        """Binds the consumer to the running event loop, which must be the client's."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._connection.check_loop()
            self._loop = loop

    # ---- taking messages

    def take(self, worker: object) -> D | None:
        """Returns a prefetched message or None. Can be called from any thread."""
        if self.is_stopped:
            return None
        message = self.buffer.take(worker)
        if message and self._is_credit_due and not self._work.is_set():
            self._wake(self._loop)
        return message

    async def next(self, timeout: float | None, worker: object) -> D | None:
        """Waits for a message. Returns None if the consumer is stopped, or after the timeout once no shard has one."""
        self.check_loop()
        end = None if timeout is None else time.monotonic() + timeout
        self._waiting += 1
        try:
            if self._session and self._is_credit_due:
                self._work.set()
            if time.monotonic() - self._credit_checked_at >= _CREDIT_INTERVAL:
                await self._yield_to_session()
            task = None
            unanswered_since = None
            while True:
                if self.is_closed:
                    raise closed("consumer")
                if self.failure:
                    raise self.failure
                if self.is_stopped:
                    return None
                if message := self.buffer.take(worker):
                    return message
                if task and task.done():
                    raise task.result().copy()
                task = self._start()
                self._work.set()
                self._arrived.clear()
                left = None if end is None else end - time.monotonic()
                if left is not None and left <= 0:
                    # Prefetched messages that wait for their key may use all credit, without which no shard is asked.
                    if len(self.buffer) or (self._session and self._idleness is Idleness.IDLE):
                        return None
                    # Without a session, the background task decides how long to wait.
                    unanswered_since = (unanswered_since or time.monotonic()) if self._session else None
                    left = self._ask_shards(unanswered_since)
                await wait_for_event(self._arrived, left)
                self._yielded_at = self._credit_checked_at = time.monotonic()
        finally:
            self._waiting -= 1

    def _ask_shards(self, since: float | None) -> float:
        """Asks the server to report when no shard has a message. Returns how long to wait before checking again."""
        if since and time.monotonic() - since >= max(self._retry_for, self._connection.config.timeout):
            raise Unavailable(
                f"{self._label} may have more messages, but a shard does not respond",
                reason="NOT_READY",
                retry=Retry.DID_NOT_HAPPEN,
                code=StatusCode.UNAVAILABLE,
            )
        if self._idleness is Idleness.UNKNOWN:
            self._idleness = Idleness.WANTED
        return _RETRY_INTERVAL

    async def _yield_to_session(self) -> None:
        if self._session and self._is_credit_due:
            await asyncio.sleep(0)
        if len(self.buffer) and time.monotonic() - self._yielded_at >= _YIELD_INTERVAL:
            for _ in range(_YIELD_ITERATIONS):
                await asyncio.sleep(0)
            self._yielded_at = time.monotonic()
        self._credit_checked_at = time.monotonic()

    async def fetch(self, count: int, wait: float) -> list[D]:
        self.check_loop()
        if self.is_closed:
            raise closed("consumer")
        if not 1 <= count <= 1_000:
            raise invalid(f"fetch returns 1-1000 messages at a time, not {count}")
        if self.failure:
            raise self.failure
        if self.is_stopped:
            return []
        # Use a separate task, so that `stop` and `close` can cancel it.
        task = asyncio.create_task(self._fetch(count, time.monotonic() + wait))
        self._fetches.add(task)
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
            self._fetches.discard(task)
        if not task.cancelled():
            return task.result()
        if self.is_closed:
            raise closed("consumer")
        return []

    async def _fetch(self, count: int, end: float) -> list[D]:
        # Done first, because nothing may fail once messages have been delivered.
        if not self._spec.name:
            which = wire.GetConsumerRequest(
                namespace=self._connection.config.namespace, stream=self.options.stream, name=self.options.name
            )
            self._spec = (await self._connection.call(rpc.GET_CONSUMER, which)).consumer.spec
            self.buffer.in_order = self._spec.ack == wire.ACK_POLICY_ALL
        retries = Retries()
        while True:
            sent = time.monotonic()
            left = max(end - sent, 0.0)
            response = await self._pull(count, min(left, _FETCH_SECONDS))
            self._fetch_token = response.resume_token
            if response.HasField("failover"):
                self.buffer.failed_over(response.failover.common_below)
            if response.messages or left <= _FETCH_SECONDS:
                break
            await asyncio.sleep(retries.next(since=sent))
        found = []
        for pulled in response.messages:
            message = self._kind.from_proto(pulled.delivery.message)
            message._ack_token = pulled.ack_token
            self._label_deliveries((message,), pulled.delivery, 0, self._fetch_token)
            self.buffer.prolong(message)
            self.buffer.hold(message)
            found.append(message)
        return found

    async def _pull(self, count: int, wait: float) -> PullResponse:
        request = PullRequest(
            namespace=self._connection.config.namespace,
            stream=self.options.stream,
            consumer=self.options.name,
            max_messages=count,
            wait_us=round(wait * 1e6),
            request_id=secrets.randbits(64),
            resume_token=self._fetch_token,
        )
        return await self._connection.call(rpc.PULL, request, stream=self.options.stream, wait=wait)

    # ---- acks

    async def answer(
        self, messages: Sequence[Delivered], kind: Any, *, delay_us: int = 0, reason: str = "", confirm: bool = False
    ) -> None:
        """Sends an ack of any kind for these messages."""
        self.check_loop()
        verdicts = [self.settle(message, kind, delay_us, reason) for message in messages]
        valid = [verdict for verdict in verdicts if self._is_valid(verdict.message)]
        uses_session = self._task is not None and not self._finishing
        in_background = self.acks_in_background and not confirm and kind == wire.ACK_KIND_DONE
        by_token: dict[bytes, list[Verdict]] = {}
        for verdict in valid:
            if in_background or (uses_session and not self._needs_call(verdict.message)):
                self.queue(verdict)
            else:
                by_token.setdefault(verdict.message._token, []).append(verdict)
        voided = self._voided
        applied = [await self._send_now(some, token) for token, some in by_token.items()]
        if confirm and (len(valid) < len(verdicts) or not all(applied) or voided != self._voided):
            raise lost(_VOIDED)
        if confirm and uses_session:
            await self._wait_for_confirmation({message.shard for message in messages})

    @contextmanager
    def keeping(self, message: Delivered) -> Iterator[None]:
        """Restarts the message's ack wait in time, for as long as the block runs."""

        def schedule() -> asyncio.TimerHandle:
            left = min(message.stale_at - time.monotonic(), _PROGRESS_SECONDS_MAX)
            return asyncio.get_running_loop().call_later(left / 2, report)

        timer: asyncio.TimerHandle

        def report() -> None:
            nonlocal timer
            if not message.is_settled and not self.is_closed and self._spec.ack != wire.ACK_POLICY_NONE:
                self.queue(self.settle(message, wire.ACK_KIND_IN_PROGRESS))
                timer = schedule()

        timer = schedule()
        try:
            yield
        finally:
            timer.cancel()

    def _needs_call(self, message: Delivered) -> bool:
        """Whether the message was fetched from a copy of the stream that the session may not be using."""
        return message.session == 0 and message._token != self._token

    async def _send_now(self, verdicts: list[Verdict], token: bytes) -> bool:
        try:
            return await self._send_by_call(verdicts, token)
        except BaseException:
            self.buffer.hold_again([at for one in verdicts if one.earlier for at in (*one.earlier, one.message.at)])
            raise

    async def _send_by_call(self, verdicts: list[Verdict], token: bytes) -> bool:
        """Returns false if an ack was stale."""
        names = self._connection.config.namespace, self.options.stream, self.options.name
        acks: list[TokenAck] = []
        for one in verdicts:
            acks += (TokenAck(token=ack_token(names, token, at), kind=wire.ACK_KIND_DONE) for at in one.earlier)
            message = one.message
            own = ack_token(names, token, message.at, message.attempt) if message.session else message._ack_token
            acks.append(TokenAck(token=own, kind=one.kind, delay_us=one.delay_us, reason=one.reason))
        stale = 0
        for start in range(0, len(acks), _SETTLE_ACKS_MAX):
            request = SettleRequest(acks=acks[start : start + _SETTLE_ACKS_MAX])
            stale += len((await self._connection.call(rpc.SETTLE, request, stream=self.options.stream)).stale)
        if stale:
            _log.warning("%s: %s", self._label, _VOIDED)
        return not stale

    def settle(self, message: Delivered, kind: Any, delay_us: int = 0, reason: str = "") -> Verdict:
        """Applies an ack to the buffer before it is sent. Can be called from any thread."""
        verdict = Verdict(message, kind, delay_us, reason)
        if kind == wire.ACK_KIND_IN_PROGRESS:
            self.buffer.prolong(message)
            return verdict
        message._settled_as = kind
        if self._is_valid(message):
            is_cumulative = kind == wire.ACK_KIND_DONE and self._spec.ack == wire.ACK_POLICY_ALL
            is_done = kind not in (wire.ACK_KIND_RETURN, wire.ACK_KIND_UNUSED)
            verdict.earlier = self.buffer.settled(message, is_done=is_done, with_earlier=is_cumulative)
        return verdict

    def queue(self, verdict: Verdict) -> None:
        """Sends an ack in the background, unless a reset or a region failover has voided it."""
        if not self._is_valid(verdict.message):
            return
        if self._task is None or self._finishing or self._needs_call(verdict.message):
            self._batcher.add(verdict)
            return
        ticket = self._outbox.add((verdict,))
        if verdict.kind == wire.ACK_KIND_DONE:
            self.buffer.acknowledged((*verdict.earlier, verdict.message.at))
        if self.buffer.gate:
            if verdict.kind == wire.ACK_KIND_RETURN:
                self._naks[verdict.message.ordering_key] = ticket
            # Another worker may be waiting for this key.
            self._arrived.set()
        if not self.is_closed:
            self._start()
        self._work.set()

    def post(self, verdict: Verdict, loop: asyncio.AbstractEventLoop) -> None:
        """Like `queue`, for any thread. The ack is queued before any work that the caller later submits to `loop`."""
        self._posted.append(verdict)
        self._wake(loop)

    def _wake(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Schedules `_queue_posted` unless it is pending. Takes no lock, so a signal handler may call it."""
        wakeups = self._wakeups
        if self._scheduled_at != wakeups:
            call_in(loop, self._queue_posted)
            # Set last, so that a concurrent or interrupting caller never relies on a call that is not scheduled yet.
            self._scheduled_at = wakeups

    def _queue_posted(self) -> None:
        """Queues the posted acks, and wakes the writer, which also grants credit."""
        self._wakeups += 1
        for _ in range(len(self._posted)):
            self.queue(self._posted.popleft())
        self._work.set()

    async def flush(self) -> None:
        """Waits until every ack is durable."""
        await self._batcher.flush()
        if self._outbox.unconfirmed:
            await self._wait_for_confirmation()

    async def _wait_for_confirmation(self, shards: Collection[int] | None = None) -> None:
        ticket, voided = self._outbox.ticket, self._voided
        while not self._outbox.is_confirmed(ticket, shards):
            if self._finishing:
                raise closed("consumer")
            task = self._start()
            self._confirmed.clear()
            await self._confirmed.wait()
            if self._voided != voided:
                raise lost(_VOIDED)
            if task.done() and not self._outbox.is_confirmed(ticket, shards):
                raise task.result().copy()

    # ---- stopping and closing

    def stop(self) -> None:
        """Stops delivery. Takes no lock, so a signal handler may call it."""
        self.is_stopped = True
        call_in(self._loop, self._stop)

    async def fail(self, message: Delivered, failure: Exception) -> None:
        """Stops delivery because no message can be processed. The attempt of `message` does not count."""
        self.failure = self.failure or failure
        self.is_stopped = True
        self._stop()
        if not message.is_settled:
            await self.answer([message], wire.ACK_KIND_UNUSED)

    def _stop(self) -> None:
        self._arrived.set()
        for task in self._fetches:
            task.cancel()
        if self._task is not None:
            self._return_unused(self.buffer.clear())
            # The confirmation of this ticket shows that no more messages are in flight.
            self._outbox.add()
            self._work.set()

    def abandon(self) -> None:
        """Closes the consumer after its last reference is gone."""
        if self.has_session:
            call_in(self._loop, lambda: keep(asyncio.ensure_future(self.end(CLOSE_SECONDS))))

    async def end(self, timeout: float) -> None:
        try:
            await self.close(timeout)
        except MainstemError as error:
            _log.warning("%s was not closed: %s", self._label, error)

    async def close(self, timeout: float) -> None:
        if self._closing and self._closing.done():
            return
        self.is_closed = self.is_stopped = True
        if self._closing is None:
            if self._task is None and not self._fetches and self._batcher.is_idle:
                return
            self._connection.check_loop()
            self._stop()
            self._closing = keep(asyncio.create_task(self._close(timeout)))
        await asyncio.shield(self._closing)

    async def _close(self, timeout: float) -> None:
        end = time.monotonic() + timeout
        try:
            await within(self._drain(), timeout)
            self._finishing = True
            self._work.set()
            if self._session and self._task:
                await asyncio.wait({self._task}, timeout=max(min(end - time.monotonic(), IDLE_TIMEOUT), 0.0))
        except TimedOut:
            raise
        except asyncio.TimeoutError:
            if self._outbox.unconfirmed or not self._batcher.is_idle:
                count = self._outbox.unconfirmed or "some"
                what = f"{count} acks were not confirmed within {timeout:.3g} s: their messages may be redelivered"
                raise timed_out(what) from None
        finally:
            self._finishing = True
            if self._task:
                self._task.cancel()
                await asyncio.wait({self._task})

    async def _drain(self) -> None:
        """Waits for the acks, and returns the messages that still arrive."""
        await self._batcher.flush()
        returns_until = time.monotonic() + _RETURN_TIMEOUT
        while not self._outbox.is_confirmed(self._outbox.ticket):
            is_required = bool(self._outbox.unconfirmed)
            if not is_required and not self._session and (self._outbox.is_empty or time.monotonic() >= returns_until):
                return
            try:
                await within(self._wait_for_confirmation(), None if is_required else _RETRY_INTERVAL)
            except MainstemError as error:
                if not may_repeat(error):
                    if is_required:
                        raise
                    return
                await asyncio.sleep(_RETRY_INTERVAL)
            except asyncio.TimeoutError:
                pass
