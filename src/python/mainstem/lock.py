"""Locks with a lease, compatible with those of the Rust client and `mainstem lock`."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import uuid
from typing import TYPE_CHECKING

from mainstem import rpc
from mainstem.connection import Connection
from mainstem.errors import AccessDenied, LockLost, MainstemError, timed_out
from mainstem.messages import Span, seconds_of, span_us
from mainstem.tasks import Live, Retries, keep, wait_for_event, within
from mainstem.v1 import key_value_pb2 as wire

if TYPE_CHECKING:
    from mainstem.bucket import Bucket

_log = logging.getLogger(__name__)

_LEASE_MIN_MS = 500
_RETRIES_PER_LEASE = 20
_RENEWALS_PER_LEASE = 5
# The longest wait that the server allows in one call.
_WAIT_MAX = 30.0
# The lock counts as lost after this fraction of the lease without a renewal. The rest is for stopping the work.
_VALID = 2 / 3


class Lock(Live):
    """A lock that one client holds at a time. Created by `Bucket.lock`; it is not reentrant.

    The lease is renewed in the background. If the holder dies or is disconnected, another client acquires the lock when
    the lease ends. The server measures the lease, and serves waiting clients in the order of their arrival.
    The lease is capped at the bucket's maximum age.

    A paused process can continue without noticing that its lease has ended. Pass the fencing `token` to the protected
    resource, which must reject a token lower than one that it has seen.
    """

    def __init__(self, bucket: Bucket, connection: Connection, name: str, lease: Span) -> None:
        self.name = name
        self.token = 0
        """Higher than the token of every earlier holder; 0 before the lock is acquired."""
        self._bucket = bucket
        self._lease_ms = max(span_us(lease, "lease") // 1_000, _LEASE_MIN_MS)
        self._lease = self._lease_ms / 1e3
        self._connection = connection
        self._id = ""
        self._valid_until = 0.0
        self._renewing: asyncio.Task[None] | None = None
        self._denial: MainstemError | None = None
        self._releasing = asyncio.Event()
        connection.lasting.add(self)

    @property
    def is_held(self) -> bool:
        """Whether the lock is acquired and its lease has been renewed in time."""
        return time.monotonic() < self._valid_until

    async def __aenter__(self) -> Lock:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.release()
        except MainstemError:
            # The original exception is more informative.
            if error is None:
                raise

    async def acquire(self, timeout: Span | None = None) -> bool:
        """Waits for the lock. Returns false if another client still holds it after the `timeout`."""
        seconds = seconds_of(timeout, "timeout")
        end = math.inf if seconds is None else time.monotonic() + seconds
        arrived, request_id = time.monotonic(), uuid.uuid4().hex
        retries = Retries()
        while True:
            sent = time.monotonic()
            request = wire.AcquireLockRequest(
                namespace=self._connection.config.namespace,
                bucket=self._bucket.name,
                key=self.name,
                lease_us=self._lease_ms * 1_000,
                request_id=request_id,
                waited_us=round((sent - arrived) * 1e6),
            )
            wait = min(max(end - sent, 0.0), _WAIT_MAX)
            try:
                lock = await self._connection.call(rpc.ACQUIRE_LOCK, request, stream=self._bucket.stream, wait=wait)
            except MainstemError as error:
                if error.reason not in ("LOCK_HELD", "KEY_CONTENDED"):
                    raise
                if time.monotonic() >= end:
                    return False
                await asyncio.sleep(min(retries.next(since=sent), end - time.monotonic()))
                continue
            self._lease, since = lock.lease_us / 1e6, min(sent + lock.waited_us / 1e6, time.monotonic())
            # After a slow response, too little of the lease remains. The repeated request restarts it.
            if time.monotonic() < since + self._lease / 2:
                self.token = lock.fencing_token
                self._hold(lock.lock_id, since)
                return True
            await self._pause(retries, end)

    async def _pause(self, retries: Retries, end: float) -> None:
        """Waits before another attempt at a free lock. These attempts may exceed `end` by the client's timeout."""
        if time.monotonic() >= end + self._connection.config.timeout:
            raise timed_out(f"the lock {self.name!r} was not acquired: it is contended, or the server responds slowly")
        await asyncio.sleep(retries.next())

    def _hold(self, lock_id: str, since: float) -> None:
        if self._renewing:
            self._renewing.cancel()
        self._id = lock_id
        self._valid_until = since + self._lease * _VALID
        self._releasing, self._denial = asyncio.Event(), None
        self._renewing = keep(asyncio.create_task(self._renew(since)))

    async def _renew(self, since: float) -> None:
        """Renews the lease until the lock is released or lost."""
        due = since + self._lease / _RENEWALS_PER_LEASE
        while True:
            await wait_for_event(self._releasing, max(min(due, self._valid_until) - time.monotonic(), 0.0))
            begun = time.monotonic()
            if self._releasing.is_set():
                return
            try:
                if not self.is_held or not await within(self._write(release=False), self._valid_until - begun):
                    break
            except AccessDenied as denial:
                self._denial = denial.copy(message=f"the lock {self.name!r} was lost: {denial.message}")
                break
            except (MainstemError, asyncio.TimeoutError):
                due = time.monotonic() + self._lease / _RETRIES_PER_LEASE
                continue
            if not self.is_held:
                break
            self._valid_until, due = begun + self._lease * _VALID, begun + self._lease / _RENEWALS_PER_LEASE
        self._valid_until = 0.0
        _log.warning("the lock %s of bucket %s was lost", self.name, self._bucket.name)

    async def _write(self, *, release: bool) -> bool:
        """Renews or releases the lock. Returns false if this client no longer has it."""
        call, stream, namespace = self._connection.call, self._bucket.stream, self._connection.config.namespace
        lock = {"namespace": namespace, "bucket": self._bucket.name, "key": self.name, "lock_id": self._id}
        try:
            if not release:
                renewed = await call(rpc.RENEW_LOCK, wire.RenewLockRequest(**lock), stream=stream, is_urgent=True)
                self._lease = renewed.lease_us / 1e6
                return True
            retries: list[float] = []
            request = wire.ReleaseLockRequest(**lock)
            response = await call(rpc.RELEASE_LOCK, request, stream=stream, again=retries.append)
            # An earlier attempt may have released the lock.
            return response.released or bool(retries)
        except MainstemError as error:
            if error.reason == "LOCK_LOST":
                return False
            raise

    async def wait_lost(self, timeout: Span | None = None) -> bool:
        """Waits until the lock is lost or released. Returns false if it is still held after the `timeout`.

        When the lock is lost, stop the protected work: a third of the lease remains for that.
        """
        if self._renewing:
            await asyncio.wait({self._renewing}, timeout=seconds_of(timeout, "timeout"))
        return not self.is_held

    async def release(self) -> None:
        """Releases the lock, so that another client can acquire it immediately.

        Raises `LockLost` if the lock was lost, or `AccessDenied` if it was lost because a renewal was denied.
        """
        renewing, self._renewing = self._renewing, None
        if renewing is None:
            return
        was_held = self.is_held
        self._releasing.set()
        await asyncio.wait({renewing})
        self._valid_until = 0.0
        if self._denial:
            raise self._denial.copy()
        if not was_held or not await self._write(release=True):
            raise LockLost(f"the lock {self.name!r} was lost before it was released", reason="LOCK_LOST")

    async def end(self, timeout: float) -> None:
        try:
            await within(self.release(), timeout)
        except (MainstemError, asyncio.TimeoutError) as error:
            _log.warning("the lock %s of bucket %s was not released: %r", self.name, self._bucket.name, error)
