"""Server selection, node discovery and retries.

A client starts with its configured addresses and discovers the other nodes from the first server that responds. Any
node accepts any request, so the client uses one address until it fails.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

import grpc
from grpc import ChannelConnectivity, StatusCode

from mainstem import rpc
from mainstem.batch import session_metadata
from mainstem.channels import AVOID_SECONDS, Address, Link
from mainstem.config import ClientSettings, Config, ConnectionState
from mainstem.errors import AccessDenied, MainstemError, Retry, Unavailable, closed, error_of_rpc, lost
from mainstem.fork import check_process
from mainstem.rpc import A, Q
from mainstem.session import PROBE_DELAY, Session, away
from mainstem.tasks import Backoff, Known, Lasting, Live, Retries, invoke, keep, within
from mainstem.v1 import admin_pb2 as admin
from mainstem.v1 import types_pb2 as types

__all__ = ["ClientSettings", "Connection", "Repeat", "after_all", "close_all", "may_repeat"]

_log = logging.getLogger(__name__)

_DISCOVERY_INTERVAL = 60.0
_PROBE_TIMEOUT = 2.0
# A liveness probe waits this long on the existing connection, and then as long for a new connection.
_SILENCE_TIMEOUT = 1.5
# An urgent call waits this long for its response, and then as long for a probe, before it leaves its server.
_URGENT_TIMEOUT = 1.0
# How long a probe may wait behind other data, if the server accepts new connections.
_CONGESTED_TIMEOUT = 8.0
# How long the result of a liveness probe is reused.
_PROBE_INTERVAL = 0.5
# How long to wait for a connection if another server can be tried. The attempt continues in the background.
_FAILOVER_CONNECT_TIMEOUT = 3.0
_ADDRESSES_MAX = 256
_KNOWN_CLUSTERS_MAX = 8
# How long a first session waits at the user's quota. The server may still count a session that was just closed.
_QUOTA_GRACE = 1.0
_QUOTA_WARNING_INTERVAL = 60.0
# Reasons that mean that the server is unreachable, unresponsive or shutting down.
_CONNECTION_FAILURES = {"UNREACHABLE", "CONNECTION_LOST", "TIMED_OUT", "STOPPING", "GO_AWAY", "NOT_THIS_CLUSTER"}
_RETRY_IF_NO_EFFECT = {StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED}
_RETRY_IF_IDEMPOTENT = {*_RETRY_IF_NO_EFFECT, StatusCode.UNKNOWN, StatusCode.CANCELLED, StatusCode.INTERNAL}
_REDIRECTED_METHODS = {method.path for method in (rpc.PUBLISH, rpc.GET, rpc.GET_MANY)}
_REDIRECTED_METHODS |= {rpc.PUBLISH_SESSION.path, rpc.READ_SESSION.path}
_REDIRECTED_METHODS |= {method.path for method in (rpc.PUT_KEY, rpc.ACQUIRE_LOCK, rpc.RENEW_LOCK, rpc.RELEASE_LOCK)}
# These follow only a mirror's redirect. Another stream of the same name may be unrelated, and acks can delete messages.
_CONSUMER_METHODS = {rpc.CONSUME_SESSION.path, rpc.PULL.path, rpc.SETTLE.path}


class Repeat(Enum):
    """Whether a call with an unknown outcome can be retried safely."""

    SAFE = auto()
    """The call is read-only, or the server deduplicates it."""
    BY_ID = auto()
    """A publish whose messages have IDs. Even after a rejection, an earlier attempt may have been stored."""
    UNSAFE = auto()
    """A retry could apply the call twice."""


def may_repeat(error: MainstemError, repeat: Repeat = Repeat.SAFE) -> bool:
    """Returns whether a call that failed with this error should be retried automatically."""
    if error.retry is Retry.DID_NOT_HAPPEN:
        return error.code in _RETRY_IF_NO_EFFECT and error.reason != "STREAM_FULL"
    return error.retry is Retry.MAY_HAVE_HAPPENED and repeat is not Repeat.UNSAFE and error.code in _RETRY_IF_IDEMPOTENT


class Connection(Live):
    """Connection state shared by a client and all objects created from it."""

    def __init__(self, config: Config, *, is_redirect: bool = False) -> None:
        """`is_redirect` marks a connection that another one created to follow a redirect to a linked cluster."""
        self.config = config
        self._is_redirect = is_redirect
        self._addresses = [Address(name, given=True) for name in dict.fromkeys(config.servers)]
        self._current = self._addresses[0]
        self._leaders: dict[str, Address] = {}
        self._linked: dict[str, Connection] = {}
        self._cluster_id = ""
        # The ID and name of each cluster that has served the client. Any cluster that is not linked to one rejects it.
        self._known_clusters: deque[str] = deque(maxlen=_KNOWN_CLUSTERS_MAX)
        # The addresses at which a call has succeeded.
        self._accepted: set[str] = set()
        self._discovered_at = -_DISCOVERY_INTERVAL
        self._has_skipped_address = False
        self._quota_warning_at = 0.0
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self.lasting: Known[Lasting] = Known()
        self.subscriptions: Known[Lasting] = Known()
        self._monitor: asyncio.Task[None] | None = None
        self._reported = ConnectionState.IDLE

    def check_loop(self) -> None:
        """Binds the client to the event loop in which it is first used, and rejects use from any other."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            if not self._is_redirect:
                _connections.add(self)
                if self.config.on_state_change:
                    self._monitor = keep(loop.create_task(self._watch_state()))
        elif self._loop is not loop:
            check_process()
            state = ", which is closed" if self._loop.is_closed() else ""
            raise MainstemError(
                f"this client was first used in another event loop{state}: create one for each loop, such as for each "
                "asyncio.run()",
                reason="OTHER_LOOP",
            )

    async def close(self, timeout: float) -> None:
        """Closes the objects that the application has left open, and then all connections."""
        if self._closed:
            return
        if self._loop:
            self.check_loop()
            # Handlers finish first, because they may publish and acknowledge.
            for group in (self.subscriptions, self.lasting):
                await asyncio.gather(*(item.end(timeout) for item in group.all()))
        self._closed = True
        if self._monitor and self._monitor is not asyncio.current_task():
            self._monitor.cancel()
        await asyncio.gather(*(address.close() for address in self._addresses))
        await asyncio.gather(*(linked.close(timeout) for linked in self._linked.values()))
        await self._report(ConnectionState.CLOSED)

    async def start(self) -> None:
        """Starts gRPC without waiting for a server."""
        self._check_usable()
        self._current.main_link(self.config)

    @property
    def state(self) -> ConnectionState:
        if self._closed:
            return ConnectionState.CLOSED
        if self._loop is None:
            return ConnectionState.IDLE
        is_connected = any(address.is_connected for address in self._addresses)
        return ConnectionState.CONNECTED if is_connected else ConnectionState.DISCONNECTED

    async def _watch_state(self) -> None:
        """Keeps the client connected even while it is idle, and reports each state change."""
        backoff, failures, reconnects = Backoff(), 0, Retries()
        while not self._closed:
            address = self._current
            try:
                channel = await self._ready(address)
            except MainstemError as error:
                self.move_on(address, error)
                failures += 1
                if failures >= len(self.servers):
                    await self._report(ConnectionState.DISCONNECTED)
                    await asyncio.sleep(backoff.next())
                continue
            backoff, failures, connected_at = Backoff(), 0, time.monotonic()
            await self._report(ConnectionState.CONNECTED)
            if not self._closed:
                await channel.wait_for_state_change(ChannelConnectivity.READY)
                await self._report(ConnectionState.DISCONNECTED)
                await asyncio.sleep(reconnects.next(since=connected_at))

    async def _report(self, state: ConnectionState) -> None:
        if self._is_redirect or not self.config.on_state_change or self._reported in (state, ConnectionState.CLOSED):
            return
        self._reported = state
        try:
            await invoke(self.config.on_state_change, state)
        except Exception:
            _log.exception("on_state_change failed")

    @property
    def is_closed(self) -> bool:
        return self._closed

    @property
    def servers(self) -> list[str]:
        """The addresses in use."""
        return [address.name for address in self._addresses if address.wanted]

    # ---- server selection

    def _choose(self, stream: str) -> Address:
        return self._leaders.get(stream, self._current)

    def follow(self, stream: str, leader: types.ShardLeader) -> None:
        """Routes requests for this stream to its leader until that address fails."""
        address = self._find(leader.address)
        if stream and address and not address.has_failed:
            if len(self._leaders) >= 4_096:
                self._leaders.clear()
            self._leaders[stream] = address

    def _redirect_target(self, error: MainstemError, path: str) -> Connection | None:
        """Returns a connection to the linked cluster that an error names. Administration is never redirected."""
        cluster = error.metadata.get("cluster")
        follows = path in _REDIRECTED_METHODS or (path in _CONSUMER_METHODS and error.reason == "STREAM_IS_MIRROR")
        if not cluster or not follows or self._is_redirect or self._closed:
            return None
        return self.linked(cluster)

    def linked(self, cluster: str) -> Connection:
        """Returns a connection whose calls are forwarded to a linked cluster."""
        self._check_usable()
        if cluster not in self._linked:
            # Retries start from this connection, because the stream may move again.
            config = replace(self.config, cluster=cluster, learn=False, retry_for=0.0)
            self._linked[cluster] = Connection(config, is_redirect=True)
        linked = self._linked[cluster]
        # It calls the same nodes as this connection.
        linked._cluster_id, linked._accepted = self._cluster_id, self._accepted
        linked._known_clusters = self._known_clusters
        known = {address.name: address for address in linked._addresses}
        for address in self._addresses:
            if address.name not in known:
                known[address.name] = Address(address.name, given=address.given)
                linked._addresses.append(known[address.name])
            known[address.name].wanted = address.wanted
            known[address.name].failed_at = max(known[address.name].failed_at, address.failed_at)
        if linked._current.has_failed:
            linked._current = next((a for a in linked._addresses if a.wanted and not a.has_failed), linked._current)
        return linked

    def _find(self, name: str) -> Address | None:
        for address in self._addresses:
            if address.name == name:
                return address
        if not self.config.learn or ":" not in name or len(self._addresses) >= _ADDRESSES_MAX:
            return None
        if self.config.exposes_key(name):
            if not self._has_skipped_address:
                self._has_skipped_address = True
                _log.warning(
                    "the client will not fail over to %s or other non-loopback nodes, because it would send the API "
                    "key without TLS: use TLS, or set insecure_key=True or learn=False",
                    name,
                )
            return None
        self._addresses.append(Address(name, given=False))
        return self._addresses[-1]

    def credential_generation(self) -> int:
        """Returns a number that changes with the contents of the key or token file."""
        return self.config.key.reload() if self.config.key else 0

    def check_rejection(self, address: Address, error: MainstemError, generation: int) -> MainstemError:
        """Makes the rejection of a key retryable if its file has changed, or if only other servers have accepted it.

        `generation` is that of the rejected key. The configured addresses can include another region, in which the key
        is not valid.
        """
        if error.reason == "BAD_CREDENTIAL" and self.config.key and self.config.key.reload(0.0) != generation:
            return Unavailable(
                error.message, reason=error.reason, retry=Retry.DID_NOT_HAPPEN, code=StatusCode.UNAVAILABLE
            )
        only_others_accepted = bool(self._accepted) and address.name not in self._accepted
        if error.reason != "BAD_CREDENTIAL" or not address.given or not only_others_accepted:
            return error
        return Unavailable(
            f"the server at {address.name} rejects a key that other servers have accepted: {error}",
            reason="NOT_THIS_CLUSTER",
            retry=Retry.DID_NOT_HAPPEN,
            code=StatusCode.UNAVAILABLE,
        )

    def _mark_reachable(self, address: Address) -> None:
        address.failed_at = -AVOID_SECONDS
        self._accepted.add(address.name)

    def move_on(self, address: Address, error: MainstemError) -> None:
        """Records a failure. The next attempt goes to the node that the error names, or else to another address."""
        if isinstance(error, AccessDenied):
            # The node works, and every other node would respond in the same way.
            return
        if error.reason == "NOT_THIS_CLUSTER" and not address.has_failed:
            _log.warning("skipping the server at %s: %s", address.name, error)
        if error.reason in _CONNECTION_FAILURES:
            address.failed_at = time.monotonic()
            self._discovered_at = min(self._discovered_at, time.monotonic() - _DISCOVERY_INTERVAL + 1)
        self._leaders = {stream: leader for stream, leader in self._leaders.items() if leader is not address}
        if self._current is not address:
            return
        named = self._find(error.metadata.get("leader", ""))
        if named and named is not address and not named.has_failed:
            self._current = named
            return
        at = self._addresses.index(address)
        others = [a for a in self._addresses[at + 1 :] + self._addresses[: at + 1] if a.wanted]
        self._current = next((a for a in others if not a.has_failed), others[0] if others else address)

    def take_nodes(self, nodes: Iterable[types.ServerNode]) -> None:
        """Replaces the discovered addresses with those of these nodes. Configured addresses stay in use."""
        names = {node.client_address for node in nodes if node.client_address}
        if names and self.config.learn:
            for name in names:
                self._find(name)
            for address in self._addresses:
                address.wanted = address.given or address.name in names

    async def _discover_nodes(self, address: Address) -> None:
        """Refreshes the cluster's ID and the node list, unless they were requested recently."""
        interval = _DISCOVERY_INTERVAL if self._known_clusters else _PROBE_TIMEOUT
        if self._is_redirect or time.monotonic() - self._discovered_at < interval:
            return
        self._discovered_at = time.monotonic()
        info = await self._probe(address)
        if info and address.given:
            self._cluster_id = info.cluster_id
            if info.cluster_id and (entry := f"{info.cluster_id},{info.cluster}") not in self._known_clusters:
                self._known_clusters.append(entry)
        if info and info.cluster_id == self._cluster_id:
            self.take_nodes(info.nodes)

    async def _probe(self, address: Address) -> admin.GetServerInfoResponse | None:
        """Returns the server's info, or None if the call fails."""
        try:
            return await self._unary(address, rpc.SERVER_INFO, admin.GetServerInfoRequest(), _PROBE_TIMEOUT, here=True)
        except MainstemError:
            return None

    def check_liveness(self, address: Address, max_age: float = _PROBE_INTERVAL) -> asyncio.Task[bool]:
        """Returns a shared task whose result is true if the server is silent. Closing the client cancels it.

        A finished probe is reused for `max_age` seconds from its start.
        """
        now = time.monotonic()
        if address.probe is None or (address.probe.done() and now - address.probed_at >= max_age):
            address.probe, address.probed_at = asyncio.create_task(self._is_silent(address)), now
        return address.probe

    async def _times_out(self, address: Address, timeout: float) -> bool:
        """A denial or a broken connection is not silence. The affected calls report those themselves."""
        try:
            await self._unary(address, rpc.SERVER_INFO, admin.GetServerInfoRequest(), timeout, here=True)
        except MainstemError as error:
            return error.reason == "TIMED_OUT"
        return False

    async def _is_silent(self, address: Address) -> bool:
        probe = asyncio.create_task(self._times_out(address, _CONGESTED_TIMEOUT))
        try:
            if not (await asyncio.wait({probe}, timeout=_SILENCE_TIMEOUT))[0]:
                link = Link(address.name, self.config, 0)
                try:
                    if await link.connect(_SILENCE_TIMEOUT) and not (probe.done() and address.is_connected):
                        return True
                finally:
                    await link.close()
            return await probe
        finally:
            probe.cancel()

    # ---- calls

    def _check_usable(self) -> None:
        if self._closed:
            raise closed("client")
        check_process()
        self.check_loop()

    async def _ready(self, address: Address, link: Link | None = None) -> grpc.aio.Channel:
        """Waits until the channel is connected. An error means that nothing was sent."""
        self._check_usable()
        link = link or address.main_link(self.config)
        if link.is_connected:
            return link.channel
        timeout = self.config.timeout
        if any(other.wanted and not other.has_failed for other in self._addresses if other is not address):
            timeout = min(timeout, _FAILOVER_CONNECT_TIMEOUT)
        if why := await link.connect(timeout):
            if self.config.credentials:
                why = self.config.credentials.explain(why)
            raise Unavailable(
                f"cannot reach a server at {', '.join(self.servers)}: {why}",
                reason="UNREACHABLE",
                retry=Retry.DID_NOT_HAPPEN,
                code=StatusCode.UNAVAILABLE,
            )
        return link.channel

    def metadata(self, address: Address, *, here: bool = False) -> tuple[tuple[str, str], ...]:
        """Returns the request headers. They name the intended clusters, so that other clusters reject the request."""
        headers = [self.config.key.header] if self.config.key else []
        if self._known_clusters:
            headers.append(("mainstem-known-clusters", ",".join(self._known_clusters)))
        if self.config.cluster and not here:
            headers.append(("mainstem-cluster", self.config.cluster))
        elif self._cluster_id and not address.given:
            headers.append(("mainstem-cluster-id", self._cluster_id))
        return tuple(headers)

    async def _unary(
        self, address: Address, method: rpc.Unary[Q, A], request: Q, timeout: float, *, here: bool = False
    ) -> A:
        """Makes one attempt. `here` addresses the server itself even if this connection targets a linked cluster."""
        deadline = time.monotonic() + timeout
        channel = await self._ready(address)
        timeout = deadline - time.monotonic()
        call = channel.unary_unary(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.answer.FromString,
        )
        generation = self.credential_generation()
        try:
            answer: A = await call(request, timeout=timeout, metadata=self.metadata(address, here=here))
            return answer
        except grpc.aio.AioRpcError as error:
            failure = error_of_rpc(error, address.name)
            raise self._closed_or(self.check_rejection(address, failure, generation)) from None
        except asyncio.CancelledError:
            # Closing the channel cancels its calls.
            if self._closed:
                raise closed("client", Retry.MAY_HAVE_HAPPENED) from None
            raise

    def _closed_or(self, error: MainstemError) -> MainstemError:
        return closed("client", Retry.MAY_HAVE_HAPPENED) if self._closed else error

    async def _unary_with_probe(
        self, address: Address, method: rpc.Unary[Q, A], request: Q, timeout: float, *, is_urgent: bool
    ) -> A:
        """Makes one attempt, aborting it early if the server fails a probe so that another server can be tried."""
        deadline = time.monotonic() + timeout
        # Connect first, because a request that was not sent can always go to another server.
        await self._ready(address)
        call = asyncio.ensure_future(self._unary(address, method, request, deadline - time.monotonic()))
        try:
            while not (await asyncio.wait({call}, timeout=_URGENT_TIMEOUT if is_urgent else PROBE_DELAY))[0]:
                if is_urgent:
                    probe = keep(asyncio.create_task(self._times_out(address, _URGENT_TIMEOUT)))
                else:
                    probe = self.check_liveness(address)
                either: set[asyncio.Future[Any]] = {call, probe}
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                if not call.done() and not probe.cancelled() and probe.result():
                    raise lost(f"the server at {address.name} is not responding")
            return call.result()
        finally:
            call.cancel()

    async def call(
        self,
        method: rpc.Unary[Q, A],
        request: Q,
        *,
        repeat: Repeat = Repeat.SAFE,
        stream: str = "",
        wait: float = 0.0,
        again: Callable[[float], None] | None = None,
        earlier: tuple[float, float] | None = None,
        is_urgent: bool = False,
    ) -> A:
        """Makes a call, retrying when that is safe. Every address is tried at least once.

        - `wait`: the seconds for which a long poll waits, in total over all attempts. This time counts towards neither
          the timeout nor `retry_for`.
        - `again`: called with the seconds since the first attempt, before retrying an unknown outcome.
        - `earlier`: the monotonic and wall-clock time of an earlier request that may have had the same effect.
        - `is_urgent`: leaves a silent server sooner, at the risk of leaving one that is only busy.
        """
        started, wall = earlier or (time.monotonic(), time.time())
        backoff, tried, may_have = Backoff(), 0, earlier is not None
        first: MainstemError | None = None
        wait_until, retry_until = time.monotonic() + wait, started + self.config.retry_for

        def repeated(_: float = 0.0) -> None:
            """Reports the time since the first attempt, including for retries in a linked cluster."""
            if again:
                # The monotonic clock stops during system suspend, and the wall clock can be set back.
                again(max(time.monotonic() - started, time.time() - wall))

        while True:
            if may_have:
                repeated()
            address = self._choose(stream)
            tried += 1
            is_last = tried >= len(self.servers)
            # The only server gets the full timeout, because it may be briefly paused.
            probed = partial(self._unary_with_probe, is_urgent=is_urgent and not is_last)
            attempt = self._unary if len(self.servers) == 1 else probed
            attempted_at = time.monotonic()
            try:
                try:
                    wait = rpc.limit_wait(request, wait_until - time.monotonic())
                    answer = await attempt(address, method, request, self.config.timeout + wait)
                except MainstemError as error:
                    linked = self._redirect_target(error, method.path)
                    if not linked:
                        raise
                    wait = max(wait_until - time.monotonic(), 0.0)
                    there = linked.call(
                        method, request, repeat=repeat, stream=stream, wait=wait, again=repeated, is_urgent=is_urgent
                    )
                    answer = await _await_redirected(there)
            except MainstemError as error:
                self.move_on(address, error)
                if not may_repeat(error, repeat):
                    raise after_all(error, repeat, may_have) from None
                rpc.prepare_retry(request)
                retry_until += max(min(time.monotonic(), wait_until) - attempted_at, 0.0)
                may_have = may_have or error.retry is Retry.MAY_HAVE_HAPPENED
                # An error from a server is more informative than a later connection failure.
                if first is None or first.reason in _CONNECTION_FAILURES:
                    first = error
                if is_last:
                    pause = backoff.next()
                    if time.monotonic() + pause >= retry_until:
                        raise after_all(first, repeat, may_have) from None
                    await asyncio.sleep(pause)
            else:
                self._mark_reachable(address)
                await self._discover_nodes(address)
                return answer

    async def open(
        self,
        method: rpc.Streaming[Q, A],
        first: Callable[[], Q],
        stream: str,
        retry_for: float,
        *,
        is_reconnect: bool = False,
        awaits_promotion: bool = False,
    ) -> tuple[Session[Q, A], A]:
        """Opens a session, retrying after retryable errors. Returns the session and its first frame, `opened`.

        Only a reconnect waits at the user's session quota, because its previous session may still count. With
        `awaits_promotion`, `retry_for` does not apply while a mirror is reachable and the stream's writer is not.
        """
        started, backoff, tried, has_warned = time.monotonic(), Backoff(), 0, False
        while True:
            tried += 1
            linked = None
            try:
                try:
                    return await self._open_once(method, first(), stream)
                except MainstemError as error:
                    if not (linked := self._redirect_target(error, method.path)):
                        raise
                # Every retry starts in the client's own cluster, which knows whether the stream has moved again.
                return await linked.open(method, first, stream, 0.0, is_reconnect=is_reconnect)
            except MainstemError as error:
                if not may_repeat(error) and not (linked and error.reason == "STREAM_IS_MIRROR"):
                    raise
                if awaits_promotion and linked and _is_writer_unreachable(error):
                    started = time.monotonic()
                    if not has_warned:
                        has_warned = True
                        _log.warning("%s is waiting for its writer to return, or for a promotion: %s", stream, error)
                limit = retry_for
                if error.reason == "CONNECTION_FULL":
                    # The server is healthy, so finding another connection may take as long as one attempt.
                    limit = max(retry_for, self.config.timeout)
                elif error.reason == "QUOTA_EXCEEDED" and not is_reconnect:
                    limit = min(retry_for, _QUOTA_GRACE)
                elif (
                    error.reason == "QUOTA_EXCEEDED"
                    and not self._is_redirect
                    and time.monotonic() >= self._quota_warning_at
                ):
                    self._quota_warning_at = time.monotonic() + _QUOTA_WARNING_INTERVAL
                    _log.warning("a session of %s is waiting to reconnect: %s", stream, error)
                if tried < len(self.servers):
                    continue
                pause = backoff.next()
                if time.monotonic() - started + pause >= limit:
                    raise
                await asyncio.sleep(pause)

    async def _open_once(self, method: rpc.Streaming[Q, A], first: Q, stream: str) -> tuple[Session[Q, A], A]:
        address = self._choose(stream)
        self._check_usable()
        # Register the session now, so that sessions that open concurrently do not all choose the same connection.
        link = address.session_link(self.config)
        session: Session[Q, A] = Session(self, address, link)
        try:
            try:
                channel = await self._ready(address, link)
            except MainstemError as error:
                self.move_on(address, error)
                raise
            await session.start(channel, method, first, (*self.metadata(address), *session_metadata()))
            answer = await within(session.receive(), self.config.timeout)
        except BaseException as error:
            if isinstance(error, asyncio.TimeoutError) and not isinstance(error, MainstemError):
                raise session.failed(lost("timed out while opening the session")) from None
            session.cancel()
            raise
        kind = None if answer is None else answer.WhichOneof("frame")
        if answer is None or kind == "go_away":
            raise session.failed(
                lost("the server closed the session before opening it") if answer is None else away(answer)
            )
        if kind != "opened":
            session.cancel()
            raise MainstemError("the first frame of the session was not `opened`", reason="BAD_ANSWER")
        self._mark_reachable(address)
        session.name = f"{method.path.rpartition('/')[2]} of {stream}"
        _log.info("%s is connected to %s", session.name, address.name)
        try:
            await self._discover_nodes(address)
        except BaseException:
            session.cancel()
            raise
        session.opened_at = time.monotonic()
        return session, answer


_connections: Known[Connection] = Known()


async def close_all(timeout: float) -> None:
    """Closes the connections that belong to this event loop."""
    loop = asyncio.get_running_loop()
    mine = [connection for connection in _connections.all() if connection._loop is loop]
    await asyncio.gather(*(connection.close(timeout) for connection in mine), return_exceptions=True)


def after_all(error: MainstemError, repeat: Repeat, may_have: bool) -> MainstemError:
    """Returns the error to raise after the last attempt. `may_have`: an earlier attempt may have taken effect."""
    denies = error.retry is Retry.DID_NOT_HAPPEN or (repeat is Repeat.BY_ID and error.retry is Retry.CANNOT_WORK)
    return error.copy(retry=Retry.MAY_HAVE_HAPPENED) if may_have and denies else error


def _is_writer_unreachable(error: MainstemError) -> bool:
    """Classifies the last error of a redirect. The last address that was tried may be a node of the lost region."""
    return error.reason == "CLUSTER_UNREACHABLE" or error.reason in _CONNECTION_FAILURES


async def _await_redirected(call: Coroutine[Any, Any, A]) -> A:
    """Awaits a call that was redirected to a linked cluster."""
    try:
        answer = await call
    except MainstemError as error:
        if error.reason != "STREAM_IS_MIRROR":
            raise
        # The stream has moved again, so make the error retryable.
        moved = error.copy(retry=Retry.DID_NOT_HAPPEN if error.retry is Retry.CANNOT_WORK else None)
        moved.code = StatusCode.UNAVAILABLE
        raise moved from None
    # The leader belongs to the linked cluster, so this client must not connect to it.
    untyped: Any = answer
    if "leader" in untyped.DESCRIPTOR.fields_by_name:
        untyped.ClearField("leader")
    return answer
