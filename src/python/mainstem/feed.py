"""The task behind a consumer: one session after the other, and the acks that are not confirmed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic

from mainstem import rpc
from mainstem.admin import ACK_WAIT_US
from mainstem.buffer import Buffer, D, Delivered, Place
from mainstem.connection import CLOSE_SECONDS, EXIT_SECONDS, Connection, Session, away, keep, may_repeat, within
from mainstem.errors import ConsumerNotFound, MainstemError, closed, invalid, lost, timed_out
from mainstem.messages import Span, span_us
from mainstem.reader import messages_of
from mainstem.v1 import consumer_pb2 as wire
from mainstem.v1 import read_pb2

_ConsumeSession = Session[wire.ConsumeSessionRequest, wire.ConsumeSessionResponse]

_log = logging.getLogger(__name__)

_NO_SESSION = 2**64 - 1
"""An ack with this session is for its own messages only: the client knows itself which earlier ones it is for."""
_IDLE_TIMEOUT = 6.0
_PAUSE = 0.1
_CREDIT_BYTES = 8 << 20
_FETCH_SECONDS = 30.0


class Feed(Generic[D]):
    """Gets the messages of a consumer, and says what becomes of them."""

    def __init__(
        self,
        connection: Connection,
        stream: str,
        name: str,
        kind: type[D],
        prefetch: int,
        retry_for: float,
        opening: wire.ConsumeOpen,
    ) -> None:
        if prefetch < 1:
            raise invalid(f"prefetch is the number of messages under way, at least 1, and is {prefetch}")
        self.stream, self.name = stream, name
        self.prefetch, self.retry_for = prefetch, retry_for
        self.opening = opening
        self.buffer: Buffer[D] = Buffer()
        self.is_stopped = self.is_closed = False
        self._connection = connection
        connection.lasting.add(self)
        self._kind = kind
        self._spec = wire.ConsumerSpec()
        # What the server calls the session.
        self._name = 0
        # With which revision the consumer was reset last.
        self._reset_revision: int | None = None
        # The sessions since then; 0 stands for single calls.
        self._names = {0}
        # How often acks were dropped because of that.
        self._dropped = 0
        self._consumer = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[MainstemError] | None = None
        self._session: _ConsumeSession | None = None
        self._finishing = False
        self._arrived, self._work, self._confirmed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        # Callers that wait for a message, and messages that were asked for when each is asked for by itself.
        self._waiting = self._asked = 0
        self._used_bytes = 0
        # Acks are counted as they are said; what was sent is kept until the server confirms it.
        self._said = self._numbered = self._confirmed_up_to = 0
        self._acks: list[wire.Ack] = []
        self._sent: deque[tuple[int, list[wire.Ack]]] = deque()
        # Which of them asks the server to keep what is in the buffer; 0: none.
        self._keeping = 0
        # About messages in the buffer. A new session does not repeat them: the messages may have gone elsewhere.
        self._notes: list[wire.Ack] = []

    # ---- messages out

    @property
    def is_on_demand(self) -> bool:
        """Each message is asked for when the program waits for it."""
        return self.prefetch == 1

    @property
    def has_session(self) -> bool:
        """Acks go with the session, in the background."""
        return self._task is not None and not self.is_closed

    def take(self) -> D | None:
        """A message that has arrived already. Can be called in any thread."""
        if self.is_stopped or self.is_closed:
            return None
        message = self.buffer.take()
        if message and self._is_credit_due and not self._work.is_set():
            self._wake(self._work.set)
        return message

    async def next(self, timeout: float | None) -> D | None:
        """Waits for a message. None: the consumer was stopped, or none came in time."""
        self._connection.check_loop()
        self._loop = asyncio.get_running_loop()
        end = None if timeout is None else time.monotonic() + timeout
        self._waiting += 1
        try:
            while True:
                if self._session and self._is_credit_due:
                    # A caller that never waits must not keep the session from its turn.
                    self._work.set()
                    await asyncio.sleep(0)
                if self.is_closed:
                    raise closed("consumer")
                if self.is_stopped:
                    return None
                if message := self.buffer.take():
                    return message
                task = self._run_on()
                self._work.set()
                self._arrived.clear()
                left = None if end is None else end - time.monotonic()
                if left is None:
                    await self._arrived.wait()
                elif left <= 0:
                    return None
                else:
                    with contextlib.suppress(asyncio.TimeoutError):
                        await within(self._arrived.wait(), left)
                if task.done() and not self.is_stopped and not len(self.buffer):
                    raise task.result()
        finally:
            self._waiting -= 1

    async def fetch(self, count: int, wait: Span) -> list[D]:
        self._connection.check_loop()
        if self.is_closed:
            raise closed("consumer")
        if not 1 <= count <= 1_000:
            raise invalid(f"fetch returns 1-1000 messages at a time, not {count}")
        end = time.monotonic() + span_us(wait, "wait") / 1e6
        # First: nothing may fail once messages have come.
        if not self._spec.name:
            which = wire.GetConsumerRequest(
                namespace=self._connection.config.namespace, stream=self.stream, name=self.name
            )
            self._spec = (await self._connection.call(rpc.GET_CONSUMER, which)).consumer.spec
            self.buffer.in_order = self._spec.ack == wire.ACK_POLICY_ALL
        while True:
            left = max(end - time.monotonic(), 0.0)
            answer = await self._consume([], count, min(left, _FETCH_SECONDS))
            if answer.deliveries or left <= _FETCH_SECONDS:
                break
        found = []
        for delivery in answer.deliveries:
            message = self._kind.from_proto(delivery.message)
            message.attempt, message.session = delivery.attempt, 0
            self.buffer.prolong(message)
            self.buffer.hold(message)
            found.append(message)
        return found

    # ---- acks

    async def answer(
        self, messages: Sequence[Delivered], kind: Any, *, delay_us: int = 0, reason: str = "", confirm: bool = False
    ) -> None:
        """Says something about messages."""
        self._connection.check_loop()
        if self.is_closed:
            raise closed("consumer")
        settled = [(message, self.settle(message, kind)) for message in messages]
        if self._task is None:
            acks: list[wire.Ack] = []
            for message, earlier in settled:
                _add_done(acks, earlier)
                _add(acks, message, kind, delay_us, reason)
            try:
                if acks:
                    await self._consume(acks, 0, 0.0)
            except BaseException:
                self.buffer.hold_again([at for message, earlier in settled if earlier for at in (*earlier, message.at)])
                raise
            return
        for message, earlier in settled:
            self.say(message, kind, delay_us, earlier, reason)
        if confirm and any(message.session not in self._names for message in messages):
            raise lost("the consumer was reset: the message comes again")
        if confirm:
            await self.flush()

    def settle(self, message: Delivered, kind: Any) -> list[Place]:
        """What the program says about a message counts at once: no copy of it comes from the buffer.

        Returns the earlier messages for which an ack stands, too.
        """
        if message.session not in self._names:
            return []
        if kind == wire.ACK_KIND_IN_PROGRESS:
            self.buffer.prolong(message)
            return []
        is_done = kind in (wire.ACK_KIND_DONE, wire.ACK_KIND_DEAD)
        through = kind == wire.ACK_KIND_DONE and self._spec.ack == wire.ACK_POLICY_ALL
        return self.buffer.settled(message, is_done=is_done, with_earlier=through)

    def say(
        self, message: Delivered, kind: Any, delay_us: int = 0, earlier: Sequence[Place] = (), reason: str = ""
    ) -> None:
        """Gives an ack to the session, for these earlier messages, too. Not after a reset: the message comes again."""
        if message.session not in self._names:
            return
        _add_done(self._acks, earlier)
        _add(self._acks, message, kind, delay_us, reason)
        self._said += 1
        if not self.is_closed:
            self._run_on()
        self._work.set()

    async def flush(self) -> None:
        """Waits until every ack is on the disks of a quorum."""
        said, dropped = self._said, self._dropped
        while self._confirmed_up_to < said:
            if self._finishing:
                raise closed("consumer")
            task = self._run_on()
            self._confirmed.clear()
            await self._confirmed.wait()
            if self._dropped != dropped:
                raise lost("the consumer was reset: the acks may not have come through")
            if task.done() and self._confirmed_up_to < said:
                raise task.result()

    async def _flush_again(self) -> None:
        """As `flush`, for as long as the caller waits."""
        try:
            await self.flush()
        except MainstemError as error:
            if not may_repeat(error):
                raise
            await asyncio.sleep(_PAUSE)

    async def _consume(self, acks: list[wire.Ack], count: int, wait: float) -> wire.ConsumeResponse:
        request = wire.ConsumeRequest(
            namespace=self._connection.config.namespace,
            stream=self.stream,
            consumer=self.name,
            acks=acks,
            max_messages=count,
            wait_us=round(wait * 1e6),
        )
        return await self._connection.call(rpc.CONSUME, request, stream=self.stream, wait=wait)

    # ---- the end

    def _wake(self, work: Callable[[], object]) -> None:
        """Runs this in the thread of the session."""
        if self._loop:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(work)

    def stop(self) -> None:
        """Ends the delivery. Takes no lock: a signal handler may call it."""
        self.is_stopped = True
        self._wake(self._give_back_all)

    def abandon(self) -> None:
        """Nobody can acknowledge anything any more."""
        if self.has_session:
            self._wake(lambda: keep(asyncio.ensure_future(self.end(CLOSE_SECONDS))))

    async def end(self, timeout: float) -> None:
        """As `close`, when there is nobody to tell."""
        try:
            await self.close(timeout)
        except MainstemError as error:
            _log.warning("the consumer %s of %s was not closed: %s", self.name, self.stream, error)

    def _give_back_all(self) -> None:
        self._arrived.set()
        for message in self.buffer.clear():
            _add(self._notes, message, wire.ACK_KIND_UNUSED)
        # Once the server has answered, it knows that nothing more is wanted.
        self._said += 1
        self._work.set()

    @property
    def _unconfirmed(self) -> int:
        return sum(ack.count for acks in (self._acks, *(acks for _, acks in self._sent)) for ack in acks)

    async def close(self, timeout: float) -> None:
        if self.is_closed:
            return
        self.is_closed = self.is_stopped = True
        if self._task is None:
            return
        self._connection.check_loop()
        self._give_back_all()
        end = time.monotonic() + timeout
        try:
            # Messages still come meanwhile, and are given back, too.
            while self._unconfirmed or (self._session and self._confirmed_up_to < self._said):
                await within(self._flush_again(), max(end - time.monotonic(), 0.0))
            self._finishing = True
            self._work.set()
            if self._session:
                await asyncio.wait({self._task}, timeout=max(min(end - time.monotonic(), _IDLE_TIMEOUT), 0.0))
        except asyncio.TimeoutError:
            if self._unconfirmed:
                raise timed_out(
                    f"{self._unconfirmed} acks were not confirmed within {timeout:.3g} s: their messages may come again"
                ) from None
        finally:
            self._finishing = True
            self._task.cancel()
            await asyncio.wait({self._task})

    # ---- the session

    def _run_on(self) -> asyncio.Task[MainstemError]:
        """The task of the session, which begins again if it has ended."""
        if self._task is None or self._task.done():
            self._loop = asyncio.get_running_loop()
            self._task = keep(asyncio.create_task(self._run()))
        return self._task

    async def _run(self) -> MainstemError:
        """Keeps a session open. Returns why that ended."""
        try:
            while True:
                session = self._session = await self._connect()
                writer = asyncio.create_task(self._write(session))
                try:
                    while True:
                        answer = await session.receive(_IDLE_TIMEOUT)
                        if answer is None and self._finishing:
                            return closed("consumer")
                        if answer is None:
                            raise session.failed(lost("the server ended the session"))
                        self._take(session, answer)
                except MainstemError as error:
                    if not may_repeat(error):
                        raise
                finally:
                    writer.cancel()
                    session.cancel()
                    self._session = None
                    self._disconnected()
        except MainstemError as error:
            if not self._waiting and not self.is_closed:
                _log.warning("the consumer %s of %s has no session any more: %s", self.name, self.stream, error)
            return error
        except asyncio.CancelledError:
            if not self.is_closed:
                # `asyncio.run` cancels what is left at its end, and waits for it.
                for message in self.buffer.clear():
                    self.say(message, wire.ACK_KIND_UNUSED)
                self._task = keep(asyncio.create_task(self._run()))
                await self.end(EXIT_SECONDS)
            return closed("consumer")
        except Exception as error:
            _log.exception("the consumer %s of %s has failed", self.name, self.stream)
            return MainstemError(f"the consumer has failed: {error!r}", reason="CLIENT_FAILED")
        finally:
            # Those who wait look at the task when it is done.
            loop = asyncio.get_running_loop()
            loop.call_soon(self._arrived.set)
            loop.call_soon(self._confirmed.set)

    async def _connect(self) -> _ConsumeSession:
        def first() -> wire.ConsumeSessionRequest:
            # Messages are asked for once the session is open: if it never is, none is on its way to nobody.
            return wire.ConsumeSessionRequest(
                open=wire.ConsumeOpen(
                    namespace=self._connection.config.namespace,
                    stream=self.stream,
                    consumer=self.name,
                    credit=read_pb2.ReadCredit(bytes=_CREDIT_BYTES),
                    priority=self.opening.priority,
                    min_behind=self.opening.min_behind,
                    min_ack_pending=self.opening.min_ack_pending,
                    client=self.opening.client,
                )
            )

        session, answer = await self._connection.open(rpc.CONSUME_SESSION, first, self.stream, self.retry_for)
        self.buffer.ungranted(self.prefetch)
        self._asked = self._used_bytes = 0
        consumer = answer.opened.consumer
        if self._consumer not in (0, consumer.id):
            session.cancel()
            raise ConsumerNotFound(
                f"consumer {self.name!r} was removed, and another one has its name now", reason="CONSUMER_NOT_FOUND"
            )
        self._consumer = consumer.id
        if self._reset_revision is not None and consumer.reset_revision > self._reset_revision:
            # Its messages come again, also those whose acks are not confirmed.
            self._dropped += bool(self._acks)
            self._acks.clear()
            self._names = {0}
            self.buffer.clear()
            self.buffer.begin_again()
        self._reset_revision = consumer.reset_revision
        spec = self._spec = consumer.spec
        self._name = answer.opened.session
        self._names.add(self._name)
        if spec.ack != wire.ACK_POLICY_NONE:
            waits = list(spec.backoff_us) or [spec.ack_wait_us or ACK_WAIT_US]
            self.buffer.ack_wait = min(waits) / 1e6
            ordered = (wire.CONSUMER_SHARING_EXCLUSIVE, wire.CONSUMER_SHARING_KEYED)
            self.buffer.in_order = spec.sharing in ordered or spec.ack == wire.ACK_POLICY_ALL
        return session

    async def _write(self, session: _ConsumeSession) -> None:
        stopped = False
        while not session.is_over:
            self._work.clear()
            if self.is_stopped and not stopped:
                stopped = True
                await session.send(wire.ConsumeSessionRequest(acks=wire.ConsumeAcks(stop=True)))
            if gone := self.buffer.lost():
                # What is on its way must not come before these.
                for message in gone:
                    _add(self._acks, message, wire.ACK_KIND_UNUSED)
                self._said += 1
                session.failed(lost("the server has not kept the waiting messages in time"))
                return
            self._review()
            if self._notes:
                notes, self._notes = self._notes, []
                await session.send(wire.ConsumeSessionRequest(acks=wire.ConsumeAcks(acks=notes)))
            if self._numbered < self._said:
                acks, self._acks = self._acks, []
                self._numbered = self._said
                self._sent.append((self._said, acks))
                frame = wire.ConsumeAcks(acks=acks, number=self._said)
                await session.send(wire.ConsumeSessionRequest(acks=frame))
            if self._is_credit_due and not self.is_stopped:
                await session.send(wire.ConsumeSessionRequest(credit=self._credit()))
            if self._finishing:
                await session.finish()
                return
            if not self._work.is_set():
                stale_at = self.buffer.stale_at
                if stale_at is None or stale_at == math.inf:
                    await self._work.wait()
                    continue
                pause = max(stale_at - time.monotonic(), 0.01)
                alarm = asyncio.get_running_loop().call_later(pause, self._work.set)
                await self._work.wait()
                alarm.cancel()

    def _review(self) -> None:
        """Gives back what the program has not taken for too long: otherwise that delivery would count.

        Where the order matters, the wait for the ack begins again instead.
        """
        stale = self.buffer.stale()
        for message in stale:
            if self.buffer.in_order:
                _add(self._acks, message, wire.ACK_KIND_IN_PROGRESS)
            else:
                _add(self._notes, message, wire.ACK_KIND_UNUSED)
        if stale and self.buffer.in_order:
            self._said += 1
            self._keeping = self._said

    @property
    def _wanted(self) -> int:
        """Messages that callers wait for, and that were not asked for yet."""
        return self._waiting - self._asked - len(self.buffer)

    @property
    def _is_credit_due(self) -> bool:
        """Often enough that the server never waits, and rarely enough to cost little."""
        if self._used_bytes * 4 >= _CREDIT_BYTES:
            return True
        if self.is_on_demand:
            return self._wanted > 0
        return self.buffer.freed * 4 >= self.prefetch

    def _credit(self) -> read_pb2.ReadCredit:
        size, self._used_bytes = self._used_bytes, 0
        if self.is_on_demand:
            messages = max(self._wanted, 0)
            self._asked += messages
        else:
            messages = self.buffer.granted()
        return read_pb2.ReadCredit(messages=messages, bytes=size)

    def _take(self, session: _ConsumeSession, answer: wire.ConsumeSessionResponse) -> None:
        kind = answer.WhichOneof("frame")
        if kind == "batch":
            messages = messages_of(answer.batch.batch, self._kind)
            self._asked = max(self._asked - len(messages), 0)
            self._used_bytes += len(answer.batch.batch.batch)
            for message in messages:
                message.attempt, message.session = answer.batch.attempt, self._name
            self.buffer.add(messages, answer.batch.age_us / 1e6)
            if self.is_stopped:
                self._give_back_all()
            self._arrived.set()
            # There may be credit to grant, and there is something to look after.
            self._work.set()
        elif kind == "acked":
            while self._sent and self._sent[0][0] <= answer.acked.through:
                self._confirmed_up_to = self._sent.popleft()[0]
            if 0 < self._keeping <= self._confirmed_up_to:
                self._keeping = 0
                self.buffer.kept()
                self._arrived.set()
            self._confirmed.set()
        elif kind == "nodes":
            self._connection.take_nodes(answer.nodes.nodes)
        elif kind == "go_away":
            raise session.failed(away(answer))

    def _disconnected(self) -> None:
        """Acks without an answer are sent again."""
        self._acks = [said for _, acks in self._sent for said in acks] + self._acks
        self._sent.clear()
        self._notes.clear()
        self._numbered = self._confirmed_up_to
        if not self._acks:
            self._numbered = self._confirmed_up_to = self._said
        self._confirmed.set()
        done: set[Place] = {
            (said.shard, said.sequence + at)
            for said in self._acks
            if said.kind in (wire.ACK_KIND_DONE, wire.ACK_KIND_DEAD)
            for at in range(said.count)
        }
        # Without acks, what was sent is done, and does not come again.
        comes_again = self._spec.sharing == wire.CONSUMER_SHARING_EXCLUSIVE and self._spec.ack != wire.ACK_POLICY_NONE
        self.buffer.disconnected(done, is_exclusive=comes_again)


def _add_done(acks: list[wire.Ack], places: Iterable[Place]) -> None:
    for place in places:
        _add_one(acks, place, wire.ACK_KIND_DONE)


def _add(acks: list[wire.Ack], message: Delivered, kind: Any, delay_us: int = 0, reason: str = "") -> None:
    if reason:
        acks.append(wire.Ack(shard=message.shard, sequence=message.sequence, count=1, kind=kind, reason=reason))
    else:
        _add_one(acks, message.at, kind, delay_us, message.session, message.attempt)


def _add_one(
    acks: list[wire.Ack], place: Place, kind: Any, delay_us: int = 0, session: int = 0, attempt: int = 0
) -> None:
    """Adds an ack. One stands for several messages where they follow each other."""
    if kind == wire.ACK_KIND_DONE:
        session, attempt = _NO_SESSION, 0
    elif kind == wire.ACK_KIND_DEAD:
        session, attempt = 0, 0
    last = acks[-1] if acks else None
    is_next = last and (last.shard, last.sequence + last.count) == place
    said = (kind, delay_us, session, attempt)
    if last and is_next and not last.reason and (last.kind, last.delay_us, last.session, last.attempt) == said:
        last.count += 1
        return
    shard, sequence = place
    ack = wire.Ack(shard=shard, sequence=sequence, count=1, kind=kind, delay_us=delay_us)
    ack.session, ack.attempt = session, attempt
    acks.append(ack)
