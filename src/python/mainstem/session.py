"""A bidirectional stream of frames to one server."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic

import grpc
from grpc import StatusCode

from mainstem import rpc
from mainstem.access import RELOAD_INTERVAL
from mainstem.channels import Address, Link
from mainstem.errors import AccessDenied, Closed, MainstemError, Retry, Unavailable, closed, error_of_rpc, lost
from mainstem.rpc import A, Q

if TYPE_CHECKING:
    from mainstem.connection import Connection

_log = logging.getLogger("mainstem.connection")

PROBE_DELAY = 1.5
"""How long a call or session waits for its server before it sends a liveness probe."""
# How many consecutive probes must overtake a first write to show that its call is queued. The first probe may be older
# than the write, and the others must together need more iterations of the event loop than the write does.
_OVERTAKING_PROBES = 3
_RENEW_TIMEOUT = 5.0
_WRITE_ERRORS = (grpc.aio.AioRpcError, grpc.aio.BaseError, asyncio.InvalidStateError)


def away(response: Any) -> MainstemError:
    """Converts a `go_away` frame to an error."""
    leader = {"leader": response.go_away.addresses[0]} if response.go_away.addresses else {}
    return Unavailable(
        f"the server asked the client to reconnect: {response.go_away.reason}",
        reason="GO_AWAY",
        retry=Retry.DID_NOT_HAPPEN,
        metadata=leader,
        code=StatusCode.UNAVAILABLE,
    )


class Session(Generic[Q, A]):
    """One streaming call. A single task may send, and a single task may receive."""

    def __init__(self, connection: Connection, address: Address, link: Link) -> None:
        self.address = address
        self.cluster = connection.config.cluster
        self.is_over = False
        self.opened_at = 0.0
        self.name = ""
        """For the log; set once the session is open."""
        self._connection = connection
        self._link = link
        self._is_started = False
        self._call: grpc.aio.StreamStreamCall[Q, A] | None = None
        self._reading: asyncio.Future[Any] | None = None
        self._waiting_since = 0.0
        self._probe: asyncio.Task[bool] | None = None
        # The generations of the credential when the session was opened, and when it was last renewed.
        self._generation = self._renewed = connection.credential_generation()
        self._renewing: asyncio.Task[None] | None = None
        link.sessions.add(self)

    async def start(
        self, channel: grpc.aio.Channel, method: rpc.Streaming[Q, A], first: Q, metadata: tuple[tuple[str, str], ...]
    ) -> None:
        """Starts the call and sends its first frame."""
        stub = channel.stream_stream(method.path, method.request.SerializeToString, method.answer.FromString)
        if (key := self._connection.config.key) and key.can_change:
            renewal_id = secrets.token_hex(16)
            metadata = (*metadata, ("mainstem-renewal-id", renewal_id))
            self._renewing = asyncio.create_task(self._keep_renewed(weakref.ref(self), channel, renewal_id))
        call = self._call = stub(metadata=metadata)

        async def write() -> None:
            with contextlib.suppress(*_WRITE_ERRORS):
                await call.write(first)

        writing = asyncio.create_task(write())
        try:
            if not (await asyncio.wait({writing}, timeout=PROBE_DELAY))[0]:
                await self._check_queued(writing)
        finally:
            writing.cancel()
        self._is_started = True

    @staticmethod
    async def _keep_renewed(owner: weakref.ref[Session[Q, A]], channel: grpc.aio.Channel, renewal_id: str) -> None:
        """Moves a session to each new key or token. The reference is weak, so that an abandoned session still ends."""
        while True:
            await asyncio.sleep(RELOAD_INTERVAL)
            session = owner()
            if session is None or not await session._renew(channel, renewal_id):
                return
            del session

    async def _renew(self, channel: grpc.aio.Channel, renewal_id: str) -> bool:
        """Sends the current credential if it is new. Returns False if no later attempt can succeed."""
        if (generation := self._connection.credential_generation()) == self._renewed:
            return True
        method, metadata = rpc.RENEW_SESSIONS, self._connection.metadata(self.address, here=True)
        try:
            call = channel.unary_unary(method.path, method.request.SerializeToString, method.answer.FromString)
            await call(method.request(renewal_id=renewal_id), timeout=_RENEW_TIMEOUT, metadata=metadata)
        except grpc.aio.UsageError:
            # The channel is closed.
            return False
        except grpc.aio.AioRpcError as error:
            # The new key may not be registered yet.
            return error.code() is not StatusCode.UNIMPLEMENTED
        self._renewed = generation
        return True

    async def _check_queued(self, writing: asyncio.Task[None]) -> None:
        """Returns when a slow first write completes. Raises an error if later calls to the same server overtake it.

        gRPC silently queues a call while its connection is at the server's limit. A busy event loop delays the write
        too, but it delays the probes equally.
        """
        for _ in range(_OVERTAKING_PROBES):
            probe = self._connection.check_liveness(self.address, max_age=0.0)
            either: set[asyncio.Future[Any]] = {writing, probe}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if writing.done() or self.is_over or probe.cancelled():
                return
            if probe.result():
                raise self.failed(lost(f"the server at {self.address.name} is not responding", Retry.DID_NOT_HAPPEN))
        started = sum(session._is_started for session in self._link.sessions.all())
        if not started:
            what = "the connection accepts no further call: see the server's connection_requests_max"
            raise self.failed(lost(what, Retry.DID_NOT_HAPPEN))
        self._link.sessions_max = min(self._link.sessions_max, started)
        raise Unavailable(
            "the connection has reached the server's connection_requests_max",
            reason="CONNECTION_FULL",
            retry=Retry.DID_NOT_HAPPEN,
            code=StatusCode.UNAVAILABLE,
        )

    async def send(self, frame: Q) -> None:
        """Waits while the connection is congested. If the call has ended, `receive` reports why."""
        call = self._call
        if call is None or call.done():
            return
        # A write fails once the server has ended the call. grpc.aio's `write` then replaces the call's status with
        # INTERNAL and discards the frames that have not been read, including delivered messages and `go_away`. The
        # layer below it keeps both.
        write = getattr(getattr(call, "_cython_call", None), "send_serialized_message", None)
        try:
            await (write(frame.SerializeToString()) if write else call.write(frame))
        except _WRITE_ERRORS:
            pass
        except asyncio.CancelledError:
            # The write is still pending in gRPC, so no other one could follow it.
            call.cancel()
            raise

    async def receive(self, idle_timeout: float = PROBE_DELAY, due: Callable[[], bool] = lambda: True) -> A | None:
        """The next frame, or None if the server has ended the session. Safe to cancel.

        If a frame is `due` but none arrives for `idle_timeout` seconds, the server is probed. The session fails if the
        probe fails.
        """
        while True:
            if self._call is None:
                raise self.failed(lost("the session was cancelled"))
            # The timer and the probe outlive this call, because the caller may poll with short timeouts.
            if self._reading is None:
                self._reading = asyncio.ensure_future(self._call.read())
                self._waiting_since, self._probe = time.monotonic(), None
            reading = self._reading
            while not reading.done():
                if probe := self._probe:
                    either: set[asyncio.Future[Any]] = {reading, probe}
                    done, _ = await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                    if reading not in done and not probe.cancelled() and probe.result():
                        raise self.failed(lost(f"the server at {self.address.name} is not responding"))
                    self._waiting_since, self._probe = time.monotonic(), None
                    continue
                left = self._waiting_since + idle_timeout - time.monotonic()
                if not (await asyncio.wait({reading}, timeout=max(left, 0.0)))[0]:
                    self._waiting_since = time.monotonic()
                    self._probe = self._connection.check_liveness(self.address) if due() else None
            self._reading = None
            try:
                response: A = reading.result()
            except grpc.aio.AioRpcError as error:
                failure = error_of_rpc(error, self.address.name)
                raise self.failed(self._connection.check_rejection(self.address, failure, self._generation)) from None
            except asyncio.CancelledError:
                raise self.failed(lost("the session was cancelled")) from None
            if response is grpc.aio.EOF:
                return None
            # A linked cluster lists its own nodes, which this client must not call.
            if not (self.cluster and response.WhichOneof("frame") == "nodes"):
                return response

    def failed(self, error: MainstemError) -> MainstemError:
        """Ends the session, selects another server for the next one, and returns the error to raise."""
        was_over = self.is_over
        self.cancel()
        if self._connection.is_closed and not isinstance(error, Closed):
            return closed("client", Retry.MAY_HAVE_HAPPENED)
        if was_over:
            return error
        if self.name and error.reason == "GO_AWAY":
            _log.info("%s leaves %s: %s", self.name, self.address.name, error)
        elif self.name and isinstance(error, AccessDenied):
            _log.warning("%s was ended by %s: %s", self.name, self.address.name, error)
        elif self.name:
            _log.warning("%s has lost its connection to %s: %s", self.name, self.address.name, error)
        self._connection.move_on(self.address, error)
        return error

    async def finish(self) -> None:
        """Half-closes the call. The server then ends the session."""
        if self._call is not None:
            with contextlib.suppress(*_WRITE_ERRORS):
                await self._call.done_writing()

    def cancel(self) -> None:
        self.is_over = True
        self._link.sessions.discard(self)
        if self._renewing is not None:
            self._renewing.cancel()
            self._renewing = None
        reading, call, self._reading, self._call = self._reading, self._call, None, None
        if reading is not None and not reading.cancel() and not reading.cancelled():
            # Marks a failure as retrieved, so that asyncio does not log it.
            reading.exception()
        if call is not None:
            call.cancel()
