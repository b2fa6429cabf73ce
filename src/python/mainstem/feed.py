"""The background task of a consumer: it keeps a session open, fills the buffer, and sends the acks."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Generic

from mainstem import rpc
from mainstem.admin import ACK_WAIT_US
from mainstem.buffer import Buffer, D, Delivered, is_common
from mainstem.connection import Connection, may_repeat
from mainstem.errors import AccessDenied, ConsumerNotFound, MainstemError, NotFound, closed, lost
from mainstem.keys import Key, KeyGate
from mainstem.outbox import Outbox, Verdict
from mainstem.reader import messages_of
from mainstem.session import Session, away
from mainstem.tasks import EXIT_SECONDS, Retries, keep
from mainstem.v1 import consumer_pb2 as wire
from mainstem.v1 import read_pb2

_ConsumeSession = Session[wire.ConsumeSessionRequest, wire.ConsumeSessionResponse]

_log = logging.getLogger(__name__)

IDLE_TIMEOUT = 6.0
"""The server sends a heartbeat every 5 seconds."""
# How long a session that is being left may take to deliver its last acks.
_LEAVE_TIMEOUT = 1.0
_RETRY_FOR_DEFAULT = 60.0
_CREDIT_BYTES = 8 << 20
# The time that a message has to reach the application, even if its ack wait is shorter.
_DELIVERY_TIME_MIN_US = 100_000


class Idleness(Enum):
    """Whether the server has reported, since the last delivery, that no shard has a message for the session."""

    UNKNOWN = auto()
    WANTED = auto()
    REQUESTED = auto()
    IDLE = auto()


@dataclass(frozen=True)
class ConsumerOptions:
    """The arguments of `Client.consumer`."""

    stream: str
    name: str
    prefetch: int
    retry_for: float | None
    batch_acks: bool
    priority: int
    min_behind: int
    min_ack_pending: int
    client_name: str


class Feed(Generic[D]):
    """The session side of a consumer. `Dispatcher` adds the operations that the application calls."""

    def __init__(self, connection: Connection, options: ConsumerOptions, kind: type[D]) -> None:
        self.options = options
        self.buffer: Buffer[D] = Buffer()
        self.is_stopped = self.is_closed = False
        self._connection = connection
        self._kind = kind
        self._label = f"the consumer {options.name} of {options.stream}"
        self._outbox = Outbox()
        self._spec = wire.ConsumerSpec()
        self._consumer_id = self._session_id = 0
        self._reset_revision: int | None = None
        # The sessions since the last reset; 0 stands for `fetch`. Acks for other sessions are void.
        self._session_ids = {0}
        # For the sessions before a region failover: by shard, the sequence from which their messages were lost.
        self._common_below: dict[int, Sequence[int]] = {}
        # The resume token of the last session.
        self._token = b""
        # How many resets and failovers have voided unconfirmed acks.
        self._voided = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[MainstemError] | None = None
        self._session: _ConsumeSession | None = None
        # Why the current session is being left, and the timer that ends it.
        self._leaving: tuple[MainstemError, asyncio.TimerHandle] | None = None
        self._retry_for = _RETRY_FOR_DEFAULT if options.retry_for is None else options.retry_for
        self._reconnects = Retries(self._retry_for)
        self._finishing = False
        self._idleness = Idleness.UNKNOWN
        self._reports_idle = False
        self._arrived, self._work, self._confirmed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        # Callers that wait for a message and, with a prefetch of 1, the messages requested for them.
        self._waiting = self._requested = 0
        self._used_bytes = 0
        # The ticket and the shards of the request to extend the ack wait of the buffer.
        self._extending: tuple[int, set[int]] | None = None
        # The ticket of the latest unconfirmed nak of each key.
        self._naks: dict[Key, int] = {}

    async def end(self, timeout: float) -> None:
        """Closes the consumer, and logs a failure."""
        raise NotImplementedError

    def _is_valid(self, message: Delivered) -> bool:
        """Whether the message can still be acknowledged: neither a reset nor a region failover has voided it."""
        common_below = self._common_below.get(message.session)
        return message.session in self._session_ids and (common_below is None or is_common(common_below, message.at))

    def _start(self) -> asyncio.Task[MainstemError]:
        """The background task, which is restarted if it has ended."""
        if self._task is None or self._task.done():
            self._task = keep(asyncio.create_task(self._run()))
        return self._task

    async def _run(self) -> MainstemError:
        """Keeps a session open. Returns the error that ended the last one."""
        try:
            while True:
                pause = await self._serve(await self._connect())
                if pause is None:
                    return closed("consumer")
                await asyncio.sleep(pause)
        except MainstemError as error:
            if isinstance(error, (NotFound, AccessDenied)):
                # The prefetched messages can no longer be acknowledged.
                self.buffer.clear()
            if not self._waiting and not self.is_closed:
                _log.warning("%s has lost its session: %s", self._label, error)
            # The copy has no traceback, which would keep gRPC objects alive.
            return error.copy()
        except asyncio.CancelledError:
            if not self.is_closed:
                # `asyncio.run` cancels the remaining tasks when it ends, and waits for them.
                self._task = keep(asyncio.create_task(self._run()))
                await self.end(EXIT_SECONDS)
            return closed("consumer")
        except Exception as error:
            _log.exception("%s has failed", self._label)
            return MainstemError(f"the consumer has failed: {error!r}", reason="CLIENT_FAILED")
        finally:
            # Deferred, because the waiters check whether this task is done.
            loop = asyncio.get_running_loop()
            loop.call_soon(self._arrived.set)
            loop.call_soon(self._confirmed.set)

    async def _serve(self, session: _ConsumeSession) -> float | None:
        """Runs one session. Returns the pause before the next one, or None if the consumer is finished."""
        self._session = session
        writer = asyncio.create_task(self._write(session))
        try:
            while response := await session.receive():
                self._receive(session, response)
            if self._finishing:
                return None
            why = session.failed(self._leaving[0] if self._leaving else lost("the server closed the session"))
        except MainstemError as error:
            if error.reason in ("STREAM_IS_MIRROR", "HANDING_OVER"):
                self._return_prefetched()
            elif not may_repeat(error):
                raise
            why = error.copy()
        finally:
            writer.cancel()
            session.cancel()
            if self._leaving:
                self._leaving[1].cancel()
            self._session = self._leaving = None
            self._disconnected()
        return self._reconnects.next(why, since=session.opened_at)

    async def _connect(self) -> _ConsumeSession:
        options = self.options
        # Message credit is granted once the session is open, so that a failed attempt cannot consume a delivery.
        opening = wire.ConsumeOpen(
            namespace=self._connection.config.namespace,
            stream=options.stream,
            consumer=options.name,
            credit=read_pb2.ReadCredit(bytes=_CREDIT_BYTES),
            priority=options.priority,
            min_behind=options.min_behind,
            min_ack_pending=options.min_ack_pending,
            client=options.client_name,
            resume_token=self._token,
        )
        session, response = await self._connection.open(
            rpc.CONSUME_SESSION,
            lambda: wire.ConsumeSessionRequest(open=opening),
            options.stream,
            self._retry_for,
            is_reconnect=self._consumer_id != 0,
            awaits_promotion=options.retry_for is None,
        )
        consumer = response.opened.consumer
        if self._consumer_id not in (0, consumer.id):
            session.cancel()
            raise ConsumerNotFound(
                f"consumer {options.name!r} was deleted and recreated under the same name", reason="CONSUMER_NOT_FOUND"
            )
        self._consumer_id, self._token = consumer.id, response.opened.resume_token
        if response.opened.HasField("failover"):
            self._follow_failover(list(response.opened.failover.common_below))
        if self._reset_revision is not None and consumer.reset_revision > self._reset_revision:
            self._voided += bool(self._outbox.unconfirmed)
            self._outbox.discard()
            self._confirmed.set()
            self._session_ids = {0}
            self._common_below = {}
            self._naks.clear()
            self.buffer.reset()
        self._reset_revision = consumer.reset_revision
        self.buffer.ungranted(options.prefetch)
        self._requested = self._used_bytes = 0
        self._idleness, self._reports_idle = Idleness.UNKNOWN, response.opened.reports_idle
        self._session_id = response.opened.session
        self._session_ids.add(self._session_id)
        spec = self._spec = consumer.spec
        if spec.ack != wire.ACK_POLICY_NONE:
            shortest_us = min(spec.backoff_us or [spec.ack_wait_us or ACK_WAIT_US])
            if spec.independent_ack_wait:
                shortest_us = max(shortest_us, spec.ack_wait_us or ACK_WAIT_US)
            self.buffer.ack_wait = max(shortest_us, _DELIVERY_TIME_MIN_US) / 1e6
            ordered = (wire.CONSUMER_SHARING_EXCLUSIVE, wire.CONSUMER_SHARING_KEYED)
            self.buffer.in_order = spec.sharing in ordered or spec.ack == wire.ACK_POLICY_ALL
            if spec.sharing in ordered:
                self.buffer.gate = self.buffer.gate or KeyGate()
        return session

    def _follow_failover(self, common_below: Sequence[int]) -> None:
        """Continues in another copy of the stream. Keeps only the acks of messages that both copies have."""
        self._return_prefetched()
        # The server checks the acks of fetched messages by their own tokens.
        for session in self._session_ids - {0}:
            earlier = self._common_below.get(session, common_below)
            self._common_below[session] = [min(pair) for pair in zip(earlier, common_below, strict=False)]
        self.buffer.failed_over(common_below)
        if self._outbox.trim(common_below):
            self._voided += 1
            self._confirmed.set()

    def _disconnected(self) -> None:
        # Without acks, a delivered message is done and is not redelivered.
        is_exclusive = self._spec.sharing == wire.CONSUMER_SHARING_EXCLUSIVE and self._spec.ack != wire.ACK_POLICY_NONE
        unconfirmed = self._outbox.disconnected()
        if self._spec.strict_order:
            self._return_prefetched()
        self.buffer.disconnected(unconfirmed, is_exclusive=is_exclusive)
        self._confirmed.set()

    def _leave(self, session: _ConsumeSession, why: MainstemError) -> None:
        """Returns the prefetched messages, including those still in flight, and then reconnects."""
        if self._leaving is None:
            self._leaving = why, asyncio.get_running_loop().call_later(_LEAVE_TIMEOUT, session.failed, why)
        self._return_prefetched()
        self._work.set()

    def _return_prefetched(self) -> None:
        # Without acks, the server would not redeliver them.
        if self._spec.ack != wire.ACK_POLICY_NONE:
            self._return_unused(self.buffer.clear())

    def _return_unused(self, messages: list[D]) -> None:
        """Returns messages that the application has not seen. Their delivery does not count as an attempt."""
        if messages:
            self._outbox.add(Verdict(message, wire.ACK_KIND_UNUSED) for message in messages)
            self._work.set()

    # ---- sending

    async def _write(self, session: _ConsumeSession) -> None:
        sent_stop = False
        while not session.is_over:
            self._work.clear()
            if self.is_stopped and not sent_stop:
                sent_stop = True
                await session.send(wire.ConsumeSessionRequest(acks=wire.ConsumeAcks(stop=True)))
            self._check_ack_wait(session)
            is_last = self._finishing or self._leaving is not None
            if frame := self._outbox.next_frame():
                await session.send(wire.ConsumeSessionRequest(acks=frame))
            if is_last:
                await session.finish()
                return
            if self._is_credit_due and not self.is_stopped and not self._leaving:
                await session.send(wire.ConsumeSessionRequest(credit=self._credit()))
            if self._idleness is Idleness.WANTED and self._reports_idle:
                self._idleness = Idleness.REQUESTED
                await session.send(wire.ConsumeSessionRequest(await_idle=wire.ConsumeAwaitIdle()))
            elif self._idleness is Idleness.WANTED:
                self._become_idle()
            stale_at = self.buffer.stale_at
            if self._work.is_set() or stale_at is None or stale_at == math.inf:
                await self._work.wait()
                continue
            timer = asyncio.get_running_loop().call_later(max(stale_at - time.monotonic(), 0.01), self._work.set)
            await self._work.wait()
            timer.cancel()

    def _check_ack_wait(self, session: _ConsumeSession) -> None:
        """Returns prefetched messages before their ack wait ends, or extends the wait where order matters."""
        if self.buffer.has_lost_order:
            self._leave(session, lost("the server did not extend the ack wait of the prefetched messages in time"))
            return
        self._return_unused(self.buffer.abandoned())
        stale = self.buffer.stale()
        if stale and self.buffer.in_order:
            ticket = self._outbox.add(Verdict(message, wire.ACK_KIND_IN_PROGRESS) for message in stale)
            self._extending = ticket, {message.shard for message in stale}
        else:
            self._return_unused(stale)

    @property
    def _wanted(self) -> int:
        """With a prefetch of 1: the waiting callers for which no message has been requested."""
        return self._waiting - self._requested - len(self.buffer)

    @property
    def _is_credit_due(self) -> bool:
        """Credit is granted in quarters: often enough that the server never waits, and rarely enough to be cheap."""
        if self._used_bytes * 4 >= _CREDIT_BYTES:
            return True
        if self.options.prefetch == 1:
            return self._wanted > 0
        return self.buffer.freed * 4 >= self.options.prefetch

    def _credit(self) -> read_pb2.ReadCredit:
        size, self._used_bytes = self._used_bytes, 0
        if self.options.prefetch == 1:
            messages = max(self._wanted, 0)
            self._requested += messages
        else:
            messages = self.buffer.granted()
        return read_pb2.ReadCredit(messages=messages, bytes=size)

    # ---- receiving

    def _receive(self, session: _ConsumeSession, response: wire.ConsumeSessionResponse) -> None:
        kind = response.WhichOneof("frame")
        if kind in ("batch", "acked"):
            self._reconnects.reset()
        if kind == "batch":
            self._receive_batch(response.batch)
        elif kind == "acked":
            self._receive_confirmation(response.acked)
        elif kind == "heartbeat" and response.heartbeat.is_idle:
            self._become_idle()
        elif kind == "nodes":
            self._connection.take_nodes(response.nodes.nodes)
        elif kind == "go_away":
            self._leave(session, away(response))

    def _become_idle(self) -> None:
        self._idleness = Idleness.IDLE
        self._arrived.set()

    def _receive_batch(self, batch: wire.ConsumeBatch) -> None:
        if self._idleness is Idleness.IDLE:
            self._idleness = Idleness.UNKNOWN
        messages = messages_of(batch.batch, self._kind)
        self._requested = max(self._requested - len(messages), 0)
        self._used_bytes += len(batch.batch.batch)
        self._label_deliveries(messages, batch, self._session_id, self._token)
        if self.buffer.gate:
            # An exclusive consumer has no keys. All messages of a shard then count as one key.
            for message, key in zip(messages, batch.keys or [0] * len(messages), strict=True):
                message.ordering_key = (message.shard, key)
        self._outbox.redelivered(messages)
        if self.is_stopped or (self._leaving and self._spec.ack != wire.ACK_POLICY_NONE):
            self._return_unused(messages)
            return
        self.buffer.add(messages, batch.age_us / 1e6)
        self._arrived.set()
        self._work.set()

    def _label_deliveries(
        self, messages: Iterable[Delivered], delivery: wire.ConsumeBatch | wire.Delivery, session: int, token: bytes
    ) -> None:
        attempt, delay = delivery.attempt, delivery.retry_delay_us
        for message in messages:
            message.attempt, message.session, message.retry_delay_us = attempt, session, delay
            message._settled_as, message._token = None, token

    def _receive_confirmation(self, acked: wire.ConsumeAcked) -> None:
        if self.buffer.confirmed(self._outbox.confirm(acked)):
            self._work.set()
        if self._extending and self._outbox.is_confirmed(*self._extending):
            self._extending = None
            self.buffer.extended()
            self._arrived.set()
        # The server redelivers a key only when this client holds none of its messages.
        if keys := {key for key, ticket in self._naks.items() if self._outbox.is_confirmed(ticket, key[:1])}:
            for key in keys:
                del self._naks[key]
            self._return_unused(self.buffer.unblock(keys))
        self._confirmed.set()
