"""The session behind a publisher. Batches are numbered, so that the server stores a resent batch only once."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable

from mainstem import rpc
from mainstem.batch import HEADER_BYTES, RECORDS_MAX, Compression, ShardMap, check_compression, encode_batch
from mainstem.connection import Connection, may_repeat
from mainstem.errors import AccessDenied, Closed, MainstemError, Retry, closed, error_of, invalid, lost
from mainstem.lanes import Batch, Lane, forgotten, resume
from mainstem.messages import Ack
from mainstem.session import Session, away
from mainstem.tasks import EXIT_SECONDS, Backoff, Live, keep, wait_for_event
from mainstem.v1 import publish_pb2
from mainstem.v1 import types_pb2 as types

_PublishSession = Session[publish_pb2.PublishSessionRequest, publish_pb2.PublishSessionResponse]

_log = logging.getLogger("mainstem.publisher")

_BATCH_MESSAGES = 10_000
_RETRY_CLASSES = {
    publish_pb2.RETRY_CLASS_DID_NOT_HAPPEN: Retry.DID_NOT_HAPPEN,
    publish_pb2.RETRY_CLASS_CANNOT_WORK: Retry.CANNOT_WORK,
}
# How long a first batch can be resent safely. A server that has expired the producer would store it again.
_FIRST_BATCH_RETRY_LIMIT = 240.0
# How long after a session opens a failed earlier open request may still reach the server.
_LATE_OPEN_LIMIT = 30.0
# A node that has not reached the shard's leader for this long may be partitioned, so another node is tried.
_NO_LEADER_TIMEOUT = 3.0
_NO_LEADER_REASONS = {"NO_QUORUM", "LEADERLESS", "NOT_LEADER", "OUTCOME_UNKNOWN"}
_ID_CAP_WARNING_INTERVAL = 60.0
# How long a batch may go unanswered before a warning, and the minimum time between such warnings.
_SLOW_WARNING_DELAY, _SLOW_WARNING_INTERVAL = 10.0, 60.0
# Errors that describe the current state, and so do not reveal whether an earlier attempt was stored.
_CURRENT_STATE_ERRORS = {
    "DAMAGED",
    "PERMISSION_DENIED",
    "PRODUCER_FENCED",
    "QUOTA_EXCEEDED",
    "STREAM_NOT_FOUND",
    "STREAM_REMOVED",
}
# Errors that individual messages in a batch can cause.
_PER_MESSAGE_ERRORS = {
    "BAD_MESSAGE",
    "BATCH_LARGER_THAN_STREAM",
    "COUNTER_FULL",
    "HEADER_NOT_ALLOWED",
    "MESSAGE_TOO_LARGE",
    "PERMISSION_DENIED",
    "ROLLUP_TOO_LARGE",
    "SUBJECT_FULL",
    "SUBJECT_NOT_IN_STREAM",
    "TOO_MANY_MESSAGE_IDS",
}


class Producer(Live):
    """Sends the batches of the lanes, and resends them after a failure. `Publisher` adds the application's side."""

    def __init__(
        self,
        connection: Connection,
        stream: str,
        *,
        compression: Compression = "none",
        batch_bytes: int = 256 << 10,
        memory_bytes: int = 64 << 20,
        retry_for: float = 60.0,
        producer_id: int | None = None,
        producer_epoch: int | None = None,
    ) -> None:
        check_compression(compression)
        if producer_epoch is not None and producer_id is None:
            raise invalid("producer_epoch requires producer_id")
        self.stream = stream
        self.producer_id = producer_id
        """The ID with which a later publisher can take over from this one. Set once the publisher is open."""
        self.producer_epoch = producer_epoch
        self._connection = connection
        self._compression: Compression = compression
        self._batch_bytes, self._batch_messages, self._batch_ids = batch_bytes, _BATCH_MESSAGES, RECORDS_MAX
        self._memory_bytes, self._memory = memory_bytes, 0
        self._retry_for = retry_for
        self._identity = ("", 0)
        self._spec = types.StreamSpec()
        self._map = ShardMap(types.Partitioning(), types.ShardMap(ranges=[types.SlotRange(last=4095)]))
        self._lanes: list[Lane] = []
        self._next_lane = 0
        self._window = publish_pb2.PublishWindow()
        self._in_flight = self._in_flight_bytes = 0
        self._work, self._memory_freed, self._completed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._leaving: MainstemError | None = None
        # Until this time, a failed attempt to open the first session may still arrive and replace the session.
        self._late_open_deadline = 0.0
        self._failure: Exception | None = None
        # The number of failures, and the last one.
        self._failures = 0
        self._last_failure: Exception | None = None
        # Whether a message from `send` may have been stored since the last flush.
        self._has_effect = False
        self._end: MainstemError | None = None
        self._closing = False
        self._backoff = Backoff()
        self._task: asyncio.Task[None] | None = None
        self._opening = asyncio.Lock()
        self.before_end: Callable[[], Awaitable[None]] | None = None
        """Waits until the blocking wrapper has handed over all of its queued messages."""
        self._has_sent = False
        self._id_cap_warning_at = self._slow_warning_at = 0.0
        self._copy_id = ""
        connection.lasting.add(self)

    async def end(self, timeout: float) -> None:
        """Closes a publisher that the application has left open."""
        raise NotImplementedError

    def note_failure(self, error: Exception) -> None:
        """Records the failure of a message that has no waiter. The next `flush` raises the first such error."""
        self._failure = self._failure or error
        self._failures += 1
        self._last_failure = error

    # ---- the session

    @property
    def _is_idle(self) -> bool:
        return all(lane.is_empty for lane in self._lanes)

    async def _connect(self, retry_for: float) -> _PublishSession:
        again = self._identity != ("", 0)

        attempts = 0

        def first() -> publish_pb2.PublishSessionRequest:
            nonlocal attempts
            attempts += 1
            return publish_pb2.PublishSessionRequest(
                open=publish_pb2.PublishOpen(
                    namespace=self._connection.config.namespace,
                    stream=self.stream,
                    producer_id=self.producer_id,
                    producer_epoch=self.producer_epoch,
                    some_shards=again and not any(lane.must_ask for lane in self._lanes),
                )
            )

        session, response = await self._connection.open(
            rpc.PUBLISH_SESSION, first, self.stream, retry_for, is_reconnect=again
        )
        # The servers may be in several regions, so the copy of the stream can change without a redirect.
        copy_id = response.opened.copy_id
        has_moved = copy_id != self._copy_id
        for lane in self._lanes:
            lane.has_moved = lane.has_moved or has_moved
        self._copy_id = copy_id
        if attempts > 1 and not again and self.producer_id is not None:
            self._late_open_deadline = time.monotonic() + _LATE_OPEN_LIMIT
        try:
            self._opened(response.opened, again)
        except MainstemError:
            session.cancel()
            raise
        return session

    def _opened(self, opened: publish_pb2.PublishOpened, again: bool) -> None:
        identity = (opened.stream_id, opened.epoch)
        if again and identity != self._identity:
            raise MainstemError(
                f"the stream {self.stream} was deleted and recreated while publishing",
                reason="STREAM_REPLACED",
            )
        self._identity, self._spec, self._window = identity, opened.spec, opened.window
        self.producer_id, self.producer_epoch = opened.producer_id, opened.producer_epoch
        self._apply_map(opened.map)
        self._leaving = None
        last = opened.last_producer_sequence
        if again:
            for shard, lane in enumerate(self._lanes):
                if shard not in opened.unanswered_shards:
                    resume(lane, last.get(shard, 0))
            if any(lane.must_ask for lane in self._lanes):
                raise lost("a shard has not reported its last producer sequence")
            return
        for shard, lane in enumerate(self._lanes):
            lane.last_number = last.get(shard, 0)
        if opened.batch_bytes_max:
            self._batch_bytes = min(self._batch_bytes, opened.batch_bytes_max - HEADER_BYTES)
        limits = opened.spec.limits
        if limits.discard == types.DISCARD_POLICY_NEW:
            if limits.HasField("max_messages"):
                self._batch_messages = max(1, min(self._batch_messages, limits.max_messages))
            if limits.HasField("max_bytes"):
                self._batch_bytes = min(self._batch_bytes, limits.max_bytes)
        if opened.spec.duplicate_ids_max:
            self._batch_ids = opened.spec.duplicate_ids_max

    def _apply_map(self, ranges: types.ShardMap) -> None:
        transform = self._spec.transform if self._spec.HasField("transform") else None
        new = ShardMap(self._spec.partitioning, ranges, transform)
        if self._lanes and not self._is_idle and new.table != self._map.table:
            raise MainstemError(
                "the stream's shard map changed while messages were in flight: open a new publisher",
                reason="MAP_CHANGED",
                retry=Retry.DID_NOT_HAPPEN,
            )
        self._map = new
        self._lanes += [Lane() for _ in range(new.shards - len(self._lanes))]

    async def _run(self, session: _PublishSession | None) -> None:
        """Keeps a session open until the publisher is closed or a permanent error occurs."""
        try:
            while True:
                try:
                    session = session or await self._connect(0.0)
                    await self._serve(session)
                    return
                except MainstemError as error:
                    self._disconnected()
                    if self._end or (self._closing and self._is_idle):
                        return
                    if not _has_moved(error) and (error.retry is Retry.CANNOT_WORK or not may_repeat(error)):
                        self._fail_all(error)
                        return
                    if self._fail_if_stalled(error):
                        return
                finally:
                    if session:
                        session.cancel()
                        session = None
                await asyncio.sleep(self._backoff.next())
                while self._is_idle:
                    if self._closing:
                        return
                    self._work.clear()
                    await self._work.wait()
        except asyncio.CancelledError:
            if not self._closing and not self._is_idle:
                # `asyncio.run` cancels the remaining tasks when it ends, and waits for them.
                self._disconnected()
                self._task = keep(asyncio.create_task(self._run(None)))
                await self.end(EXIT_SECONDS)
            self._fail_all(closed("publisher", Retry.MAY_HAVE_HAPPENED))
            raise
        except Exception as error:
            self._fail_all(MainstemError(f"the publisher has failed: {error!r}", reason="CLIENT_FAILED"))
            raise
        finally:
            self._completed.set()

    async def _serve(self, session: _PublishSession) -> None:
        writer = asyncio.create_task(self._write(session))
        try:
            while True:
                response = await session.receive(due=self._check_unanswered)
                if response is None:
                    if self._closing and self._is_idle:
                        return
                    raise session.failed(lost("the server closed the session"))
                self._handle_frame(response)
                self._work.set()
        except MainstemError as error:
            raise self._leaving or error from None
        finally:
            writer.cancel()

    def _check_unanswered(self) -> bool:
        """Returns whether a batch is awaiting a response, and logs a warning if it has waited for long."""
        now = time.monotonic()
        since = min((lane.progress_at for lane in self._lanes if lane.unanswered), default=now)
        if self._in_flight and now - since >= _SLOW_WARNING_DELAY and now >= self._slow_warning_at:
            self._slow_warning_at = now + _SLOW_WARNING_INTERVAL
            _log.warning(
                "the publisher of %s has waited %.0f s for an ack: the server is slow, or is enforcing the user's "
                "publish rate",
                self.stream,
                now - since,
            )
        return self._in_flight > 0

    async def _write(self, session: _PublishSession) -> None:
        while not session.is_over:
            checked_at = time.monotonic()
            self._work.clear()
            while not session.is_over and not self._leaving and (frame := self._next_frame()):
                await session.send(publish_pb2.PublishSessionRequest(batch=frame))
            if self._leaving and not self._in_flight:
                session.failed(self._leaving)
                return
            if self._closing and self._is_idle:
                await session.send(publish_pb2.PublishSessionRequest(done=publish_pb2.PublishDone()))
                await session.finish()
                return
            # Include backoffs that expired after the lanes were checked, or nothing would wake this task.
            now = time.monotonic()
            pauses = [max(lane.resume_at - now, 0.0) for lane in self._lanes if lane.resume_at > checked_at]
            await wait_for_event(self._work, min(pauses, default=None))

    def _next_frame(self) -> publish_pb2.PublishBatch | None:
        """Returns the next batch if it fits in the window. An empty window accepts a batch of any size."""
        now = time.monotonic()
        for step in range(len(self._lanes)):
            shard = (self._next_lane + step) % len(self._lanes)
            lane = self._lanes[shard]
            batch = lane.next(now)
            if batch is None:
                continue
            size = len(batch.encoded) or HEADER_BYTES + batch.size
            if self._in_flight and (
                self._in_flight >= self._window.batches or self._in_flight_bytes + size > self._window.bytes
            ):
                return None
            if not batch.number:
                lane.last_number += 1
                batch.number, batch.encoded = lane.last_number, encode_batch(batch.records, self._compression)
                lane.flight.append(lane.queue.popleft())
            clocks = (now, time.time())
            batch.first_sent = batch.first_sent or clocks
            if batch.number == 1 and batch.may_be_stored:
                age = max(now - begun for now, begun in zip(clocks, batch.first_sent, strict=False))
                if age >= _FIRST_BATCH_RETRY_LIMIT:
                    self._leaving = forgotten()
                    return None
            batch.sent = True
            batch.is_whole = len(batch.records) > 1 and lane.is_bound
            lane.resume_at = 0.0
            lane.unanswered += 1
            self._in_flight += 1
            self._in_flight_bytes += len(batch.encoded)
            self._next_lane = shard + 1
            return publish_pb2.PublishBatch(
                shard=shard,
                map_epoch=self._map.epoch,
                producer_sequence=batch.number,
                batch=batch.encoded,
                expect=batch.expect,
                divisible=len(batch.records) > 1 and not lane.is_bound,
            )
        return None

    # ---- responses

    def _handle_frame(self, response: publish_pb2.PublishSessionResponse) -> None:
        kind = response.WhichOneof("frame")
        if kind == "ack":
            self._backoff.reset()
            self._end_late_opens()
            lane, batch = self._record_response(response.ack.shard, response.ack.producer_sequence)
            lane.strikes = 0
            if batch.number + 1 >= lane.former.stop:
                lane.former = range(0)
            self._complete(lane, batch, response.ack)
            self._settle(lane)
        elif kind == "error":
            self._handle_error(response.error)
        elif kind == "go_away":
            self._leaving = away(response)
        elif kind == "window":
            self._window = response.window
        elif kind == "map":
            self._apply_map(response.map)
        elif kind == "nodes":
            self._connection.take_nodes(response.nodes.nodes)

    def _record_response(self, shard: int, number: int) -> tuple[Lane, Batch]:
        lane = self._lanes[shard] if shard < len(self._lanes) else Lane()
        for batch in lane.flight:
            if batch.number == number and batch.sent:
                batch.sent = False
                lane.unanswered -= 1
                self._in_flight -= 1
                self._in_flight_bytes -= len(batch.encoded)
                return lane, batch
        raise MainstemError(
            f"the server responded to batch {number} of shard {shard}, which was not sent", reason="BAD_ANSWER"
        )

    def _handle_error(self, refusal: publish_pb2.BatchError) -> None:
        lane, batch = self._record_response(refusal.shard, refusal.producer_sequence)
        retry = _RETRY_CLASSES.get(refusal.retry, Retry.MAY_HAVE_HAPPENED)
        metadata = {name: getattr(refusal, name) for name in ("leader", "cluster") if refusal.HasField(name)}
        if refusal.HasField("actual_sequence"):
            metadata["actual"] = str(refusal.actual_sequence)
        error = error_of(refusal.message, refusal.reason, retry.value, refusal.code, metadata)
        if error.reason == "MESSAGE_IDS_FULL" and time.monotonic() >= self._id_cap_warning_at:
            self._id_cap_warning_at = time.monotonic() + _ID_CAP_WARNING_INTERVAL
            _log.warning(
                "the publisher of %s is waiting for message ids to expire: raise the stream's duplicate_ids_max, or "
                "shorten its duplicate_window (%s)",
                self.stream,
                error,
            )
        if _has_moved(error):
            self._leaving = error
            return
        if retry is Retry.CANNOT_WORK or error.reason == "ANSWER_FORGOTTEN":
            if batch.may_be_stored and error.reason in _CURRENT_STATE_ERRORS:
                error = error.copy(retry=Retry.MAY_HAVE_HAPPENED)
            elif batch.is_whole and error.reason in _PER_MESSAGE_ERRORS:
                why = f"the whole batch was rejected, possibly because of another message: {refusal.message}"
                error = error_of(why, refusal.reason, Retry.DID_NOT_HAPPEN.value, refusal.code, metadata)
            self._complete(lane, batch, error)
        else:
            batch.refusal = error
            batch.unfit = list(refusal.records) if retry is Retry.DID_NOT_HAPPEN else []
            if retry is Retry.MAY_HAVE_HAPPENED and error.reason != "UNKNOWN_PRODUCER":
                batch.may_be_stored = batch.bound = True
            if not batch.may_be_stored:
                batch.first_sent = None
            lane.blocked = True
        self._settle(lane)

    def _complete(self, lane: Lane, batch: Batch, outcome: publish_pb2.BatchAck | MainstemError) -> None:
        """Completes a batch and passes its outcome to the waiters."""
        if batch.number:
            lane.flight.remove(batch)
            lane.settled_number = max(lane.settled_number, batch.number)
        lane.progress_at = time.monotonic()
        self._memory -= batch.size
        if not isinstance(outcome, MainstemError) or outcome.retry is Retry.MAY_HAVE_HAPPENED:
            self._has_effect = self._has_effect or None in batch.waiters
        if isinstance(outcome, MainstemError):
            if None in batch.waiters:
                self.note_failure(outcome)
            for waiter in batch.waiters:
                if waiter and not waiter.done():
                    waiter.set_exception(outcome.copy())
                    # Mark the exception as retrieved, so that asyncio does not log it if nothing awaits it.
                    waiter.exception()
        else:
            duplicates = outcome.duplicates
            stored = outcome.last + 1 - outcome.first if outcome.HasField("first") else 0
            # The ack of a resent batch may no longer list its duplicates.
            is_known = stored > 0 and stored + len(duplicates) == len(batch.records)
            for position, waiter in enumerate(batch.waiters):
                if waiter and not waiter.done():
                    before = bisect_left(duplicates, position)
                    duplicate = before < len(duplicates) and duplicates[before] == position
                    sequence = outcome.first + position - before if is_known and not duplicate else None
                    waiter.set_result(
                        Ack(
                            self._identity[0],
                            outcome.shard,
                            sequence,
                            duplicate,
                            outcome.append_time_us,
                            mirrored=outcome.durability == types.DURABILITY_MIRRORED,
                        )
                    )
        self._memory_freed.set()
        self._completed.set()

    def _end_late_opens(self) -> None:
        """The first response after the deadline shows whether a late open request has replaced the session."""
        if self._late_open_deadline and self._late_open_deadline <= time.monotonic():
            self._late_open_deadline = 0.0

    def _settle(self, lane: Lane) -> None:
        """Decides how and when to resend rejected batches, once no batch is awaiting a response."""
        if lane.unanswered or not lane.blocked:
            return
        lane.blocked = False
        if not lane.flight:
            return
        front = lane.flight[0]
        refusal = front.refusal
        if refusal is None:
            return
        is_free = not lane.is_bound and lane.settled_number < front.number
        if is_free:
            lane.unnumber()
            if self._split_rejected(lane, refusal):
                return
        if refusal.reason == "SESSION_REPLACED" and self._late_open_deadline and not self._leaving:
            self._end_late_opens()
            self._leaving = lost("an earlier attempt to connect has replaced the session")
            return
        if refusal.reason in ("OUT_OF_ORDER", "UNKNOWN_PRODUCER") and not self._leaving:
            # All earlier batches have completed, so reopen the session to fetch the server's sequences.
            self._leaving = lost("the server has no record of the earlier batches of this publisher")
            return
        now = time.monotonic()
        lane.resume_at = now + min(0.005 * 2 ** min(lane.strikes, 8), 1.0)
        lane.strikes += 1
        if (
            refusal.reason in _NO_LEADER_REASONS
            and now - lane.progress_at > _NO_LEADER_TIMEOUT
            and len(self._connection.servers) > 1
        ):
            self._leaving = refusal
        self._fail_if_stalled(refusal)

    def _split_rejected(self, lane: Lane, refusal: MainstemError) -> bool:
        """Splits batches in which only some messages were rejected. Returns whether anything changed."""
        divided: deque[Batch] = deque()
        front = lane.queue[0]
        if refusal.reason == "STREAM_FULL":
            if len(front.records) == 1:
                # The rest of its original batch does not fit either.
                origin = front.origin or front
                while lane.queue and (lane.queue[0].origin or lane.queue[0]) is origin:
                    self._complete(lane, lane.queue.popleft(), refusal)
                return True
            front.unfit, ends = [], [(1 << n) - 1 for n in range(1, 17)]
        else:
            ends = []
        changed = False
        for batch in lane.queue:
            cuts = ends if batch is front and ends else [end for at in batch.unfit for end in (at, at + 1)]
            if cuts and batch is front and refusal.reason == "SUBJECT_FULL":
                # The server reports only the first message with a full subject. Doubling parts locate the others.
                cuts += [cuts[-1] + (1 << n) for n in range(17)]
            batch.unfit = []
            bounds = sorted({0, *(cut for cut in cuts if cut < len(batch.records)), len(batch.records)})
            if len(bounds) <= 2:
                divided.append(batch)
                continue
            changed = True
            divided += [batch.part(begin, end) for begin, end in itertools.pairwise(bounds)]
        lane.queue = divided
        return changed

    # ---- failures

    def _disconnected(self) -> None:
        """Handles the end of a session. Batches without a response are resent in the next session."""
        self._in_flight = self._in_flight_bytes = 0
        for lane in self._lanes:
            for batch in lane.flight:
                batch.may_be_stored = batch.may_be_stored or batch.sent
                batch.sent, batch.refusal, batch.bound = False, None, True
            lane.unanswered, lane.blocked, lane.resume_at = 0, False, 0.0

    def _fail_if_stalled(self, error: MainstemError) -> bool:
        """Fails the publisher and returns True if a shard has made no progress for too long."""
        stuck = min((lane.progress_at for lane in self._lanes if not lane.is_empty), default=None)
        # MESSAGE_IDS_FULL clears automatically when the oldest IDs expire, so keep waiting.
        if stuck is None or error.reason == "MESSAGE_IDS_FULL" or time.monotonic() - stuck < self._retry_for:
            return False
        self._fail_all(error)
        return True

    def _fail_all(self, error: MainstemError) -> None:
        """Closes the publisher permanently and fails all pending messages with this error."""
        if self._end:
            return
        if isinstance(error, Closed) and not self._is_idle:
            _log.warning("a publisher of %s was not closed: its last messages may not be stored", self.stream)
        # Later calls also raise a denial, because the publisher may have had no message to fail with it.
        self._end = error.copy() if isinstance(error, AccessDenied) else closed("publisher")
        self._end.message = f"the publisher has stopped; open a new one: {error.message}"
        self._leaving = self._leaving or error
        for lane in self._lanes:
            for batch in lane.flight + list(lane.queue):
                retry = Retry.CANNOT_WORK if error.retry is Retry.CANNOT_WORK else Retry.DID_NOT_HAPPEN
                if batch.may_be_stored or batch.sent:
                    retry = Retry.MAY_HAVE_HAPPENED
                self._complete(lane, batch, error.copy(retry=retry))
            lane.flight, lane.unanswered = [], 0
            lane.queue.clear()
        self._in_flight = self._in_flight_bytes = 0
        self._memory_freed.set()


def _has_moved(error: MainstemError) -> bool:
    """Returns whether another cluster now writes the stream. It deduplicates the batches that it already has."""
    return error.reason == "STREAM_IS_MIRROR" and bool(error.metadata.get("cluster"))
