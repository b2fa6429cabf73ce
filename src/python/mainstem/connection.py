"""Finds a server that answers, and repeats calls where that is safe.

A client begins with the addresses that it was given, and learns those of the cluster's other nodes from the first one
that answers. Any node takes any request, so one address is used until it fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any, Generic, NoReturn, Protocol, TypedDict, TypeVar

import grpc
from grpc import ChannelConnectivity, StatusCode

from mainstem import rpc
from mainstem.errors import (
    Closed,
    MainstemError,
    Retry,
    Unavailable,
    closed,
    error_of,
    error_of_rpc,
    invalid,
    lost,
)
from mainstem.messages import Span, span_us
from mainstem.rpc import A, Q
from mainstem.v1 import admin_pb2 as admin
from mainstem.v1 import types_pb2 as types

T = TypeVar("T")

_log = logging.getLogger(__name__)

DEFAULT_SERVER = "127.0.0.1:7411"

_CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", 16 << 20),
    ("grpc.max_send_message_length", 16 << 20),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)
_AVOID_SECONDS = 30.0
_LEARN_SECONDS = 60.0
_SILENT_SECONDS = 2.0
CLOSE_SECONDS = 10.0
"""How long something that is closed tries to finish its work."""
EXIT_SECONDS = 5.0
"""The same at the end of the program."""
_ADDRESSES_MAX = 256
# Reasons that say only that nothing answers there.
_SILENCE = {"UNREACHABLE", "CONNECTION_LOST", "TIMED_OUT", "STOPPING", "GO_AWAY", "NOT_THIS_CLUSTER"}
_AGAIN_IF_NOT_DONE = {StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED}
_AGAIN_IF_SAFE = {*_AGAIN_IF_NOT_DONE, StatusCode.UNKNOWN, StatusCode.CANCELLED, StatusCode.INTERNAL}
_FOLLOW = {method.path for method in (rpc.PUBLISH, rpc.GET, rpc.GET_MANY)}
_FOLLOW |= {rpc.PUBLISH_SESSION.path, rpc.READ_SESSION.path}

Pem = str | Path | bytes
"""A PEM file, or its content as bytes."""


class Repeat(Enum):
    """Whether a call whose outcome is unknown may be sent again."""

    SAFE = auto()
    """It changes nothing, or the server knows it again."""
    BY_ID = auto()
    """A publish whose messages have ids. A refusal does not say that an earlier attempt was not stored."""
    UNSAFE = auto()
    """It might be carried out twice."""


async def within(work: Coroutine[Any, Any, T], seconds: float | None) -> T:
    """As `asyncio.wait_for`, which can lose a cancellation before Python 3.12."""
    task = asyncio.ensure_future(work)
    try:
        if not (await asyncio.wait({task}, timeout=seconds))[0]:
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()


_kept: set[asyncio.Task[Any]] = set()


def keep(task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Nothing else may refer to a task in the background, and the event loop does not count."""
    _kept.add(task)
    task.add_done_callback(_kept.discard)
    return task


class Lasting(Protocol):
    """Something that has work to finish before its client is closed, or the program ends."""

    async def end(self, timeout: float) -> None: ...


W = TypeVar("W")


class Known(Generic[W]):
    """What is still in use. Can be changed and read in any thread."""

    def __init__(self) -> None:
        self._known: dict[int, weakref.ref[W]] = {}

    def add(self, thing: W) -> None:
        key = id(thing)
        self._known[key] = weakref.ref(thing, lambda _: self._known.pop(key, None))

    def all(self) -> list[W]:
        return [thing for known in list(self._known.values()) if (thing := known())]


class Live:
    """Something with a connection."""

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(
            "a client, and what was made with it, cannot be pickled or copied: create a client in each process. Of a "
            "consumer's message pass on the `payload`, and acknowledge it here"
        )


def may_repeat(error: MainstemError, repeat: Repeat = Repeat.SAFE) -> bool:
    """Whether a call that failed like this can be sent again without asking anybody."""
    if error.retry is Retry.DID_NOT_HAPPEN:
        return error.code in _AGAIN_IF_NOT_DONE and error.reason != "STREAM_FULL"
    return error.retry is Retry.MAY_HAVE_HAPPENED and repeat is not Repeat.UNSAFE and error.code in _AGAIN_IF_SAFE


class Backoff:
    """Growing pauses with a random part, so that clients do not all return at once."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._next = 0.01

    def next(self) -> float:
        pause, self._next = self._next, min(self._next * 2, 1.0)
        return pause * random.uniform(0.5, 1.0)


class ClientSettings(TypedDict, total=False):
    """How a client reaches its cluster."""

    namespace: str
    """Of all streams that the client names. Default: `default`."""
    cluster: str
    """A linked cluster: the servers pass every call on to it. Default: their own."""
    tls: bool
    """Speak TLS. The other settings of TLS imply it."""
    tls_ca: Pem
    """The authorities that vouch for the server. Default: those of the system."""
    tls_cert: Pem
    """This client's certificate chain, where the server asks for one."""
    tls_key: Pem
    """The private key of `tls_cert`."""
    tls_server_name: str
    """The name in the server's certificate, if it is not the host in the address."""
    learn: bool
    """Use the other nodes of the cluster, too. Default: yes."""
    timeout: Span
    """How long an answer may take. Default: 30 seconds."""
    retry_for: Span
    """How long a call is repeated that can be repeated safely. Default: 10 seconds."""


@dataclass(frozen=True)
class Config:
    """How to reach a cluster."""

    servers: tuple[str, ...]
    namespace: str
    cluster: str
    credentials: grpc.ChannelCredentials | None
    server_name: str | None
    learn: bool
    timeout: float
    retry_for: float

    @classmethod
    def of(
        cls,
        servers: str | Iterable[str],
        *,
        namespace: str = "",
        cluster: str = "",
        tls: bool = False,
        tls_ca: Pem | None = None,
        tls_cert: Pem | None = None,
        tls_key: Pem | None = None,
        tls_server_name: str | None = None,
        learn: bool = True,
        timeout: Span = 30.0,
        retry_for: Span = 10.0,
    ) -> Config:
        """Checks the settings of a client."""
        try:
            names = servers.split(",") if isinstance(servers, str) else list(servers)
            names = [name.strip() for name in names]
        except (TypeError, AttributeError):
            raise invalid(
                f"{servers!r} is not the address of a server: write 'HOST:PORT', such as {DEFAULT_SERVER!r}"
            ) from None
        for name in names:
            host, colon, port = name.rpartition(":")
            if not (colon and host and port.isascii() and port.isdigit() and int(port) < 65_536) or "/" in name:
                raise invalid(f"{name!r} is not the address of a server: write HOST:PORT, such as {DEFAULT_SERVER}")
        if not names:
            raise invalid("no server is given")
        if (tls_cert is None) != (tls_key is None):
            raise invalid("tls_cert and tls_key belong together")
        if not (isinstance(cluster, str) and all("!" <= letter <= "~" for letter in cluster)):
            raise invalid(f"{cluster!r} is not the name of a cluster")
        credentials = None
        if tls or tls_ca is not None or tls_cert is not None or tls_server_name is not None:
            credentials = grpc.ssl_channel_credentials(_pem(tls_ca), _pem(tls_key), _pem(tls_cert))
        seconds = (span_us(timeout, "timeout") / 1e6, span_us(retry_for, "retry_for") / 1e6)
        # The nodes that a linked cluster names are not the ones to call.
        return cls(tuple(names), namespace, cluster, credentials, tls_server_name, learn and not cluster, *seconds)


def _pem(source: Pem | None) -> bytes | None:
    if source is None or isinstance(source, bytes):
        return source
    try:
        return Path(source).read_bytes()
    except OSError as error:
        raise invalid(f"the PEM file {str(source)!r} cannot be read: {error.strerror}") from error


class Address:
    """A node's address, and the connection to it."""

    def __init__(self, name: str, *, given: bool) -> None:
        self.name = name
        self.given = given
        self.wanted = True
        self.failed_at = -_AVOID_SECONDS
        self.channel: grpc.aio.Channel | None = None
        self.forwards_until = 0.0

    @property
    def has_failed(self) -> bool:
        return time.monotonic() - self.failed_at < _AVOID_SECONDS


class Connection(Live):
    """Shared by everything that is made from one client."""

    def __init__(self, config: Config, *, is_led: bool = False) -> None:
        """`is_led`: it belongs to another connection, which an error has sent to this cluster."""
        self.config = config
        self._is_led = is_led
        self._addresses = [Address(name, given=True) for name in dict.fromkeys(config.servers)]
        self._current = self._addresses[0]
        self._leaders: dict[str, Address] = {}
        self._linked: dict[str, Connection] = {}
        self._cluster_id = ""
        self._learned_at = -_LEARN_SECONDS
        self._has_version_2 = False
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self.lasting: Known[Lasting] = Known()

    def check_loop(self) -> None:
        """A client belongs to the event loop in which it is first used."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            if not self._is_led:
                _connections.add(self)
        elif self._loop is not loop:
            _check_process()
            state = ", which is closed" if self._loop.is_closed() else ""
            raise MainstemError(
                f"this client was first used in another event loop{state}: create one for each loop, such as for each "
                "asyncio.run()",
                reason="OTHER_LOOP",
            )

    async def close(self, timeout: float) -> None:
        """Ends all calls and sessions: first those that the program has left open."""
        if self._closed:
            return
        if self._loop:
            self.check_loop()
            await asyncio.gather(*(thing.end(timeout) for thing in self.lasting.all()))
        self._closed = True
        channels = [address.channel for address in self._addresses if address.channel]
        for address in self._addresses:
            address.channel = None
        await asyncio.gather(*(channel.close() for channel in channels))
        await asyncio.gather(*(linked.close(timeout) for linked in self._linked.values()))

    @property
    def is_closed(self) -> bool:
        return self._closed

    @property
    def servers(self) -> list[str]:
        """The addresses in use."""
        return [address.name for address in self._addresses if address.wanted]

    # ---- which server

    def _choose(self, stream: str) -> Address:
        return self._leaders.get(stream, self._current)

    def follow(self, stream: str, leader: types.ShardLeader) -> None:
        """Sends what is about this stream to its leader, until that fails."""
        address = self._find(leader.address)
        if stream and address and not address.has_failed:
            if len(self._leaders) >= 4_096:
                self._leaders.clear()
            self._leaders[stream] = address

    def _toward(self, error: MainstemError, path: str) -> Connection | None:
        """The linked cluster that an error names. Only publishes and reads go there by themselves."""
        cluster = error.metadata.get("cluster")
        if not cluster or path not in _FOLLOW or self._is_led or self._closed:
            return None
        if cluster not in self._linked:
            # Repetitions begin here again: the stream may move meanwhile.
            config = replace(self.config, cluster=cluster, learn=False, retry_for=0.0)
            self._linked[cluster] = Connection(config, is_led=True)
        linked = self._linked[cluster]
        # It calls the same nodes as this connection.
        linked._cluster_id = self._cluster_id
        known = {address.name: address for address in linked._addresses}
        for address in self._addresses:
            if address.name not in known:
                known[address.name] = Address(address.name, given=address.given)
                linked._addresses.append(known[address.name])
            known[address.name].wanted = address.wanted
        return linked

    def _find(self, name: str) -> Address | None:
        for address in self._addresses:
            if address.name == name:
                return address
        if not self.config.learn or ":" not in name or len(self._addresses) >= _ADDRESSES_MAX:
            return None
        self._addresses.append(Address(name, given=False))
        return self._addresses[-1]

    def move_on(self, address: Address, error: MainstemError) -> None:
        """The next attempt goes to the node that the error names, or else to another address."""
        if error.reason in _SILENCE:
            address.failed_at = time.monotonic()
            self._learned_at = min(self._learned_at, time.monotonic() - _LEARN_SECONDS + 1)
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
        """Uses these nodes of the cluster, and the addresses that were given."""
        names = {node.client_address for node in nodes if node.client_address}
        if names and self.config.learn:
            for name in names:
                self._find(name)
            for address in self._addresses:
                address.wanted = address.given or address.name in names

    async def _learn(self, address: Address) -> None:
        if not self.config.learn or time.monotonic() - self._learned_at < _LEARN_SECONDS:
            return
        self._learned_at = time.monotonic()
        info = await self._look(address)
        if info and address.given:
            self._cluster_id = info.cluster_id
        if info and info.cluster_id == self._cluster_id:
            self.take_nodes(info.nodes)

    async def _look(self, address: Address) -> admin.GetServerInfoResponse | None:
        """What the server says of itself; None: it does not answer."""
        try:
            return await self._own_info(address)
        except MainstemError:
            return None

    async def _own_info(self, address: Address) -> admin.GetServerInfoResponse:
        return await self._unary(address, rpc.SERVER_INFO, admin.GetServerInfoRequest(), _SILENT_SECONDS, here=True)

    async def _check_forwarding(self, address: Address) -> None:
        """An older server would carry out a call for a linked cluster in its own."""
        if not self.config.cluster or time.monotonic() < address.forwards_until:
            return
        try:
            info = await self._own_info(address)
        except MainstemError as error:
            raise error.copy(retry=Retry.DID_NOT_HAPPEN) if may_repeat(error) else error from None
        if "linked-clusters" not in info.features:
            message = f"node {info.node_name!r} is too old to pass calls on to other clusters"
            raise error_of(message, "UNIMPLEMENTED", Retry.CANNOT_WORK.value, StatusCode.UNIMPLEMENTED)
        address.forwards_until = time.monotonic() + _LEARN_SECONDS

    async def _needs_version_2(self, address: Address, what: str) -> None:
        """An older server would ignore that part of a request: for it, removing one message is a purge of all."""
        info = await self._unary(address, rpc.SERVER_INFO, admin.GetServerInfoRequest(), _SILENT_SECONDS)
        if "cluster-version-2" not in info.features:
            message = f"node {info.node_name!r} is too old for {what}, and was not asked: upgrade every node first"
            raise error_of(message, "UNIMPLEMENTED", Retry.CANNOT_WORK.value, StatusCode.UNIMPLEMENTED)
        self._has_version_2 = info.cluster_version >= 2

    async def answers(self, address: Address) -> bool:
        """Whether the server answers anything."""
        return await self._look(address) is not None

    # ---- calls

    async def _ready(self, address: Address) -> grpc.aio.Channel:
        """The connection to this address. An error says that nothing was sent."""
        if self._closed:
            raise closed("client")
        _check_process()
        self.check_loop()
        if address.channel is None:
            options = list(_CHANNEL_OPTIONS)
            if self.config.credentials is None:
                address.channel = grpc.aio.insecure_channel(address.name, options=options)
            else:
                if self.config.server_name:
                    options.append(("grpc.ssl_target_name_override", self.config.server_name))
                address.channel = grpc.aio.secure_channel(address.name, self.config.credentials, options=options)
        channel = address.channel
        end = time.monotonic() + min(5.0, self.config.timeout)
        while (state := channel.get_state(try_to_connect=True)) is not ChannelConnectivity.READY:
            if state is ChannelConnectivity.SHUTDOWN:
                raise closed("client")
            left = end - time.monotonic()
            if state is ChannelConnectivity.TRANSIENT_FAILURE or left <= 0:
                raise Unavailable(
                    f"no server answers at {', '.join(self.servers)}: {await _why(channel)}",
                    reason="UNREACHABLE",
                    retry=Retry.DID_NOT_HAPPEN,
                    code=StatusCode.UNAVAILABLE,
                )
            with contextlib.suppress(asyncio.TimeoutError):
                await within(channel.wait_for_state_change(state), left)
        return channel

    def _metadata(self, address: Address, *, here: bool = False) -> tuple[tuple[str, str], ...]:
        """A server at an address that was learned is only talked to if it belongs to the cluster."""
        if self.config.cluster and not here:
            return (("mainstem-cluster", self.config.cluster),)
        return (("mainstem-cluster-id", self._cluster_id),) if self._cluster_id and not address.given else ()

    async def _unary(
        self, address: Address, method: rpc.Unary[Q, A], request: Q, timeout: float, *, here: bool = False
    ) -> A:
        """`here`: for the server itself, also if the client's calls are for a linked cluster."""
        if not here:
            await self._check_forwarding(address)
        channel = await self._ready(address)
        call = channel.unary_unary(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.answer.FromString,
        )
        try:
            answer: A = await call(request, timeout=timeout, metadata=self._metadata(address, here=here))
            return answer
        except grpc.aio.AioRpcError as error:
            raise self._closed_or(error_of_rpc(error)) from None
        except asyncio.CancelledError:
            # Closing the channel cancels its calls.
            if self._closed:
                raise closed("client", Retry.MAY_HAVE_HAPPENED) from None
            raise

    def _closed_or(self, error: MainstemError) -> MainstemError:
        return closed("client", Retry.MAY_HAVE_HAPPENED) if self._closed else error

    async def _unless_silent(self, address: Address, method: rpc.Unary[Q, A], request: Q, timeout: float) -> A:
        """A call that is given up early if its server answers nothing else either: another one may."""
        call = asyncio.ensure_future(self._unary(address, method, request, timeout))
        try:
            while not (await asyncio.wait({call}, timeout=_SILENT_SECONDS))[0]:
                if not await self.answers(address) and not call.done():
                    raise lost(f"the server at {address.name} does not answer")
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
        newer: str = "",
    ) -> A:
        """Makes a call, and repeats it where that is safe. Every address is tried at least once.

        `wait`: how much longer than usual the answer may take. `again` is called before a repetition of a call that may
        have happened, with the seconds since the first attempt. `newer`: what in the request came with cluster
        version 2.
        """
        begun, backoff, tried, may_have = time.monotonic(), Backoff(), 0, False
        wall = time.time()
        first: MainstemError | None = None

        def repeated(_: float = 0.0) -> None:
            """Also for the attempts in a linked cluster: the age counts from the first one here."""
            if again:
                # One clock stands still while the machine sleeps, the other may be set.
                again(max(time.monotonic() - begun, time.time() - wall))

        while True:
            address = self._choose(stream)
            tried += 1
            is_last = tried >= len(self.servers)
            attempt = self._unary if repeat is Repeat.UNSAFE or is_last else self._unless_silent
            try:
                # Publishes are many: nobody is asked any more once the version was seen in force.
                if newer and not (self._has_version_2 and method.path == rpc.PUBLISH.path):
                    await self._needs_version_2(address, newer)
                try:
                    answer = await attempt(address, method, request, self.config.timeout + wait)
                except MainstemError as error:
                    linked = self._toward(error, method.path)
                    if not linked:
                        raise
                    there = linked.call(method, request, repeat=repeat, stream=stream, again=repeated, newer=newer)
                    answer = await _followed(there)
            except MainstemError as error:
                self.move_on(address, error)
                if not may_repeat(error, repeat):
                    raise after_all(error, repeat, may_have) from None
                may_have = may_have or error.retry is Retry.MAY_HAVE_HAPPENED
                # What one server has answered explains more than the silence of the next.
                if first is None or first.reason in _SILENCE:
                    first = error
                if is_last:
                    pause = backoff.next()
                    if time.monotonic() - begun + pause >= self.config.retry_for:
                        raise after_all(first, repeat, may_have) from None
                    await asyncio.sleep(pause)
                if may_have:
                    repeated()
            else:
                address.failed_at = -_AVOID_SECONDS
                await self._learn(address)
                return answer

    async def open(
        self, method: rpc.Streaming[Q, A], first: Callable[[], Q], stream: str, retry_for: float
    ) -> tuple[Session[Q, A], A]:
        """Opens a session, with retries where they can help. Returns it with its first frame, `opened`."""
        begun, backoff, tried = time.monotonic(), Backoff(), 0
        while True:
            tried += 1
            try:
                return await self._open_once(method, first(), stream)
            except MainstemError as error:
                if linked := self._toward(error, method.path):
                    return await linked.open(method, first, stream, retry_for)
                if not may_repeat(error):
                    raise
                if tried < len(self.servers):
                    continue
                pause = backoff.next()
                if time.monotonic() - begun + pause >= retry_for:
                    raise
                await asyncio.sleep(pause)

    async def _open_once(self, method: rpc.Streaming[Q, A], first: Q, stream: str) -> tuple[Session[Q, A], A]:
        address = self._choose(stream)
        try:
            await self._check_forwarding(address)
            channel = await self._ready(address)
        except MainstemError as error:
            self.move_on(address, error)
            raise
        call = channel.stream_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.answer.FromString,
        )
        session: Session[Q, A] = Session(self, address, call(metadata=self._metadata(address)))
        try:
            await session.send(first)
            answer = await within(session.receive(_SILENT_SECONDS), self.config.timeout)
        except asyncio.TimeoutError:
            raise session.failed(lost("the server did not open the session")) from None
        except BaseException:
            session.cancel()
            raise
        kind = None if answer is None else answer.WhichOneof("frame")
        if answer is None or kind == "go_away":
            raise session.failed(
                lost("the server ended the session before it began") if answer is None else away(answer)
            )
        if kind != "opened":
            session.cancel()
            raise MainstemError("the session did not begin with `opened`", reason="BAD_ANSWER")
        address.failed_at = -_AVOID_SECONDS
        session.name = f"{method.path.rpartition('/')[2]} of {stream}"
        _log.info("%s is connected to %s", session.name, address.name)
        await self._learn(address)
        return session, answer


_connections: Known[Connection] = Known()


async def close_all(timeout: float) -> None:
    """Closes the connections that belong to this event loop."""
    loop = asyncio.get_running_loop()
    mine = [connection for connection in _connections.all() if connection._loop is loop]
    await asyncio.gather(*(connection.close(timeout) for connection in mine), return_exceptions=True)


def away(answer: Any) -> MainstemError:
    """What a frame `go_away` means."""
    leader = {"leader": answer.go_away.addresses[0]} if answer.go_away.addresses else {}
    return Unavailable(
        f"the server asks to reconnect: {answer.go_away.reason}",
        reason="GO_AWAY",
        retry=Retry.DID_NOT_HAPPEN,
        metadata=leader,
        code=StatusCode.UNAVAILABLE,
    )


_process: int | None = None


def _check_process() -> None:
    """gRPC would wait for ever in a process that was forked from one that has used it."""
    global _process
    if _process is None:
        _process = os.getpid()
    if _process != os.getpid():
        raise MainstemError(
            "this process was forked from one that had a client, and gRPC does not work here: create clients after the "
            "fork only, or start processes with multiprocessing's `spawn`",
            reason="FORKED",
        )


async def _why(channel: grpc.aio.Channel) -> str:
    """Why there is no connection: only a call that fails tells it."""
    info = rpc.SERVER_INFO
    call = channel.unary_unary(info.path, info.request.SerializeToString, info.answer.FromString)
    try:
        await call(info.request(), timeout=0.5)
    except grpc.aio.AioRpcError as error:
        return str(error.details()).removeprefix("failed to connect to all addresses; last error: ")
    return "it has just begun to"


def after_all(error: MainstemError, repeat: Repeat, may_have: bool) -> MainstemError:
    """The error of a call of which an earlier attempt may have happened, whatever the last one says."""
    denies = error.retry is Retry.DID_NOT_HAPPEN or (repeat is Repeat.BY_ID and error.retry is Retry.CANNOT_WORK)
    return error.copy(retry=Retry.MAY_HAVE_HAPPENED) if may_have and denies else error


async def _followed(call: Coroutine[Any, Any, A]) -> A:
    """A call to the linked cluster that an error has named."""
    try:
        answer = await call
    except MainstemError as error:
        if error.reason != "STREAM_IS_MIRROR":
            raise
        # It has moved on already.
        moved = error.copy(retry=Retry.DID_NOT_HAPPEN if error.retry is Retry.CANNOT_WORK else None)
        moved.code = StatusCode.UNAVAILABLE
        raise moved from None
    # A leader there is not a node to call.
    untyped: Any = answer
    untyped.ClearField("leader")
    return answer


def _names_nodes(answer: Any) -> bool:
    """Whether a frame lists the nodes of the server's cluster. Those of a linked cluster are not the ones to call."""
    return bool(answer.WhichOneof("frame") == "nodes")


class Session(Generic[Q, A]):
    """Frames to and from one server."""

    def __init__(self, connection: Connection, address: Address, call: grpc.aio.StreamStreamCall[Q, A]) -> None:
        self.address = address
        self.cluster = connection.config.cluster
        self._connection = connection
        self._call = call
        self._reading: asyncio.Future[Any] | None = None
        self.is_over = False
        self.name = ""
        """For the log, once the session is open."""

    async def send(self, frame: Q) -> None:
        """Waits while the connection is busy. If it is broken, `receive` has the reason."""
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._call.write(frame)

    async def receive(self, idle_timeout: float, due: Callable[[], bool] = lambda: True) -> A | None:
        """The next frame; None: the server has ended the session. Safe to cancel.

        If nothing comes for `idle_timeout` seconds although it is due, and the server does not answer otherwise, the
        session is over.
        """
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._call.read())
        while not (await asyncio.wait({self._reading}, timeout=idle_timeout))[0]:
            if due() and not await self._connection.answers(self.address) and not self._reading.done():
                raise self.failed(lost(f"the server at {self.address.name} does not answer"))
        reading, self._reading = self._reading, None
        try:
            answer: A | None = reading.result()
        except grpc.aio.AioRpcError as error:
            raise self.failed(error_of_rpc(error)) from None
        except asyncio.CancelledError:
            raise self.failed(lost("the session was cancelled")) from None
        if self._connection.config.cluster and answer is not grpc.aio.EOF and _names_nodes(answer):
            return await self.receive(idle_timeout, due)
        return None if answer is grpc.aio.EOF else answer

    def failed(self, error: MainstemError) -> MainstemError:
        """Goes to another server next time, and returns the error to raise."""
        self.cancel()
        if self._connection.is_closed and not isinstance(error, Closed):
            return closed("client", Retry.MAY_HAVE_HAPPENED)
        if self.name:
            _log.warning("%s has lost its connection to %s: %s", self.name, self.address.name, error)
        self._connection.move_on(self.address, error)
        return error

    async def finish(self) -> None:
        """Says that nothing more is sent. The server then ends the session."""
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._call.done_writing()

    def cancel(self) -> None:
        self.is_over = True
        if self._reading is not None:
            self._reading.cancel()
        self._call.cancel()
