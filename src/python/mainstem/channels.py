"""The gRPC channels to one node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import TYPE_CHECKING, Any

import grpc
from grpc import ChannelConnectivity

from mainstem import fork, rpc
from mainstem.config import Config
from mainstem.errors import AccessDenied, closed, error_of_rpc
from mainstem.tasks import Known, keep, within

if TYPE_CHECKING:
    from mainstem.session import Session

AVOID_SECONDS = 30.0
"""How long other addresses are preferred after a failure."""
_CONNECT_TIMEOUT = 5.0
# How long a channel with outdated certificates stays open for the calls that still use it.
_RETIRE_DELAY = 30.0
# gRPC silently queues calls beyond the server's `connection_requests_max`, and sessions do not end on their own. The
# main connection therefore carries only a few sessions, which leaves capacity for unary calls.
_MAIN_SESSIONS_MAX = 4
_EXTRA_SESSIONS_MAX = 512

_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", 16 << 20),
    ("grpc.max_send_message_length", 16 << 20),
    ("grpc.initial_reconnect_backoff_ms", 50),
    # Despite its name, this is the time limit of one connection attempt.
    ("grpc.min_reconnect_backoff_ms", int(_CONNECT_TIMEOUT * 1_000)),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Newer versions of gRPC use this instead of the keepalive timeout. Its default is a minute.
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.client_idle_timeout_ms", 2**31 - 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    # Otherwise all channels of the process to one address share a TCP connection.
    ("grpc.use_local_subchannel_pool", 1),
)


class Link:
    """One TCP connection, which is re-established on demand."""

    def __init__(self, address: str, config: Config, sessions_max: int) -> None:
        self._address, self._config = address, config
        self._credentials = config.credentials.current() if config.credentials else None
        self._channel: grpc.aio.Channel | None = self._open()
        self._retired: dict[grpc.aio.Channel, asyncio.Task[None]] = {}
        self.sessions: Known[Session[Any, Any]] = Known()
        self.sessions_max = sessions_max
        fork.channel_opened(self)

    def _open(self) -> grpc.aio.Channel:
        options = list(_OPTIONS)
        if self._credentials is None:
            return grpc.aio.insecure_channel(self._address, options=options)
        if self._config.server_name:
            options.append(("grpc.ssl_target_name_override", self._config.server_name))
        return grpc.aio.secure_channel(self._address, self._credentials, options=options)

    def _renew(self) -> None:
        """Replaces a disconnected channel if the certificate files have changed."""
        if self._config.credentials is None or self.is_connected:
            return
        credentials = self._config.credentials.current()
        if credentials is not self._credentials:
            old, self._credentials = self.channel, credentials
            self._channel = self._open()
            self._retired[old] = keep(asyncio.create_task(self._retire(old)))

    async def _retire(self, channel: grpc.aio.Channel) -> None:
        await asyncio.sleep(_RETIRE_DELAY)
        del self._retired[channel]
        await channel.close()

    @property
    def channel(self) -> grpc.aio.Channel:
        if self._channel is None:
            raise closed("client")
        return self._channel

    @property
    def is_connected(self) -> bool:
        channel = self._channel
        return channel is not None and channel.get_state() is ChannelConnectivity.READY

    async def connect(self, timeout: float) -> str | None:
        """Waits for the connection. Returns the reason if there is none."""
        self._renew()
        end = time.monotonic() + min(_CONNECT_TIMEOUT, timeout)
        while (state := self.channel.get_state(try_to_connect=True)) is not ChannelConnectivity.READY:
            left = end - time.monotonic()
            if state is ChannelConnectivity.CONNECTING and left <= 0:
                return f"{self._address} did not complete the handshake in time"
            if state is ChannelConnectivity.TRANSIENT_FAILURE or left <= 0:
                return await self._failure_reason()
            with contextlib.suppress(asyncio.TimeoutError):
                await within(self.channel.wait_for_state_change(state), left)
        return None

    async def _failure_reason(self) -> str | None:
        """gRPC reports why it cannot connect only through a failed call."""
        info = rpc.SERVER_INFO
        call = self.channel.unary_unary(info.path, info.request.SerializeToString, info.answer.FromString)
        try:
            await within(call(info.request(), timeout=0.5), 5.0)
        except grpc.aio.AioRpcError as error:
            # The call has no API key. A denial shows that the connection was established in the meantime.
            if isinstance(error_of_rpc(error), AccessDenied):
                return None
            return str(error.details()).removeprefix("failed to connect to all addresses; last error: ")
        except asyncio.TimeoutError:
            return "gRPC ignores its deadlines, as it does in a process that was forked while gRPC was in use"
        except asyncio.CancelledError:
            if self._channel is None:
                raise closed("client") from None
            raise
        return None

    async def close(self) -> None:
        # gRPC shuts down, which makes forking safe, only when nothing refers to a channel or a call any more.
        channel, self._channel = self._channel, None
        for session in self.sessions.all():
            session.cancel()
        while self._retired:
            retired, timer = self._retired.popitem()
            timer.cancel()
            await retired.close()
        if channel:
            await channel.close()
            fork.channel_closed(self)


class Address:
    """A node's address, and the connections to it."""

    def __init__(self, name: str, *, given: bool) -> None:
        self.name = name
        self.given = given
        self.wanted = True
        self.failed_at = -AVOID_SECONDS
        self.probe: asyncio.Task[bool] | None = None
        """The latest liveness probe, which all calls and sessions share."""
        self.probed_at = 0.0
        self._links: list[Link] = []

    @property
    def has_failed(self) -> bool:
        return time.monotonic() - self.failed_at < AVOID_SECONDS

    @property
    def is_connected(self) -> bool:
        return any(link.is_connected for link in self._links)

    def main_link(self, config: Config) -> Link:
        """The connection for unary calls."""
        if not self._links:
            self._links.append(Link(self.name, config, _MAIN_SESSIONS_MAX))
        return self._links[0]

    def session_link(self, config: Config) -> Link:
        """A connection with capacity for another session."""
        self.main_link(config)
        for link in self._links:
            if len(link.sessions) < link.sessions_max:
                return link
        self._links.append(Link(self.name, config, _EXTRA_SESSIONS_MAX))
        return self._links[-1]

    async def close(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links))
        if self.probe and self.probe.cancel():
            await asyncio.wait({self.probe})
        self.probe = None
