"""Starts linked regions whose gateway traffic passes through proxies."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

from mainstem import Client, MainstemError
from network import Proxy, Route, caller_pid, dial
from servers import ANY_PORT, Server, program

POLL_INTERVAL = 0.1
# The number of sequences that a short shard leaves unused after a recovery or a forced promotion.
GAP = 100_000


def holds_within(seconds: float, condition: Callable[[], object], interval: float = POLL_INTERVAL) -> bool:
    """Polls a condition. A failed call counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(MainstemError):
            if condition():
                return True
        time.sleep(interval)
    return False


def eventually(condition: Callable[[], object], seconds: float = 30, interval: float = POLL_INTERVAL) -> None:
    """Like `servers.until`, but retries failed calls. The last attempt raises its error."""
    __tracebackhide__ = True
    assert holds_within(seconds, condition, interval) or condition(), f"the condition did not hold within {seconds} s"


class Region:
    """A cluster. Requests go to its first node, and commands use its own binary."""

    def __init__(self, name: str, binary: str) -> None:
        self.name = name
        self.binary = binary
        self.nodes: list[Server] = []
        self.key_file: Path | None = None
        self._connections = contextlib.ExitStack()

    @property
    def address(self) -> str:
        return self.nodes[0].address

    def start(self) -> None:
        with mock.patch.dict(os.environ, MAINSTEM_PROGRAM=self.binary):
            for node in self.nodes:
                if not node.peer and len(self.nodes) > 1:
                    join = ["--bootstrap"] if node is self.nodes[0] else ["--join", self.nodes[0].peer]
                    node.arguments += tuple(join)
                node.start()
        self.client = self._connections.enter_context(Client(self.address))
        if len(self.nodes) > 1:
            self.run(f"cluster health --exit-when-healthy --nodes={len(self.nodes)} --interval=200ms")

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()
        self._connections.close()

    def run(self, line: str, *, succeeds: bool | None = True) -> str:
        """Runs a command, and returns both of its outputs. With `succeeds=None`, any exit code is accepted."""
        key = ["--key-file", self.key_file] if self.key_file else []
        command = [self.binary, "-s", self.address, *key, *line.split()]
        done = subprocess.run(command, input="", capture_output=True, text=True, check=False, timeout=150)
        output = done.stdout + done.stderr
        assert succeeds in (None, done.returncode == 0), f"`{line}` exited with {done.returncode}:\n{output}"
        return output

    def http(self, method: str, path: str, body: str | None = None, **headers: str) -> tuple[int, str]:
        """Returns the status and the body. Unlike the client library, it neither retries nor follows redirects."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json", **headers})
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace")

    def call(self, method: str, **request: object) -> dict:
        status, body = self.http("POST", f"/mainstem.v1.{method}", json.dumps(request))
        assert status == 200, body
        return json.loads(body)

    def link_states(self) -> list[str]:
        remotes = self.call("GatewayService/ListRemotes")["remotes"]
        return [link["state"] for remote in remotes for link in remote["links"]]

    def spec(self, stream: str):
        return self.client.stream(stream).proto.spec

    def stream_names(self) -> list[str]:
        return [stream.name for stream in self.client.streams()]

    def tail(self, stream: str) -> int:
        return self.client.stream(stream).shards[0].next_sequence

    def payloads(self, stream: str) -> list[str]:
        """Reads this region's own copy."""
        status, body = self.http("GET", f"/v1/streams/{stream}/messages?consistency=local&limit=1000")
        return [message["payload"] for message in json.loads(body)["messages"]] if status == 200 else []

    def is_level_in_force(self, stream: str) -> bool:
        found = self.client.stream(stream).proto
        return bool(found.spec.standby) and not found.durability_lowered

    def protect(self, writer: Region) -> None:
        self.call("RegionService/ProtectRegion", cluster=writer.name, patterns=["*/*"])

    def fail_over(self, writer: Region) -> None:
        self.run(f"region failover --from {writer.name} --force --yes")

    def fail_back(self, writer: Region) -> None:
        self.run(f"region failback --from {writer.name} --yes --wait 1m")

    def wait_for_mirror(self, stream: str) -> None:
        eventually(lambda: any(one.name == stream and one.behind == 0 for one in self.client.mirrors()))

    def wait_for_takeover(self, stream: str) -> None:
        eventually(lambda: any(one.name == stream and one.role == "fenced" for one in self.client.mirrors()))
        eventually(lambda: set(self.link_states()) == {"LINK_STATE_UP"})

    def try_publish(self, subject: str, payload: str) -> bool:
        """Returns whether a publish is acknowledged. It must get a mirrored ack or STANDBY_UNAVAILABLE."""
        status, body = self.http("POST", f"/v1/pub/{subject}", payload)
        assert ('"mirrored":true' if status == 200 else "STANDBY_UNAVAILABLE") in body, body
        return status == 200

    def store_without_ack(self, stream: str, path: str, payload: bytes) -> bool:
        """Publishes or puts without waiting for the response. Returns whether the message was stored.

        A writer stores messages only in the first seconds of its standby's outage.
        """
        tail = self.tail(stream)
        connection = http.client.HTTPConnection(self.address, timeout=60)
        self._connections.callback(connection.close)
        connection.request("PUT" if path.startswith("/v1/kv/") else "POST", path, payload)
        return holds_within(5, lambda: self.tail(stream) > tail, interval=0.01)

    def finish_jobs(self, stream: str, consumer: str, count: int) -> list[str]:
        """Receives and acknowledges up to `count` messages, and returns their payloads."""
        # After a forced promotion, a lagging shard receives the consumer within a few seconds.
        eventually(lambda: not any(one.silent for one in self.client.consumer_info(stream, consumer).proto.shards))
        with self.client.consumer(stream, consumer) as worker:
            jobs = []
            while len(jobs) < count and (fetched := worker.fetch(count - len(jobs), wait=10)):
                jobs += fetched
            worker.ack(jobs, confirm=True)
        return [job.payload.decode() for job in jobs]


class Deployment:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.regions: list[Region] = []
        self._proxies: dict[Server, Proxy] = {}
        self._routes: dict[tuple[Server, Server], Route] = {}

    def add(self, name: str, *flags: str, nodes: int = 1, binary: str | None = None, linked: bool = True) -> Region:
        """Starts a region, and by default links it to all others."""
        region = Region(name, binary or program())
        for index in range(1, nodes + 1):
            folder = self.folder / f"{name}{index}"
            folder.mkdir()
            peer = ["--peer-listen", ANY_PORT] if nodes > 1 else []
            names = ["--cluster-name", name, "--name", folder.name]
            node = Server(folder, *names, "--gateway-listen", ANY_PORT, *peer, *flags)
            self._proxies[node] = Proxy(partial(self._connect, node))
            node.arguments += ("--gateway-advertise", self._proxies[node].address)
            region.nodes.append(node)
        self.regions.append(region)
        region.start()
        if linked:
            self.link(region)
        return region

    def link(self, region: Region, *, renew: bool = False) -> None:
        rights = [f"REMOTE_RIGHT_{right}" for right in ("READ", "PUBLISH", "MIRROR", "TAKE_OVER")]
        for here, there in itertools.permutations(self.regions, 2):
            if region in (here, there):
                remote = {"name": there.name, "addresses": [self._proxies[there.nodes[0]].address], "rights": rights}
                here.call("GatewayService/SetRemote", remote=remote, renew=renew)
        for one in self.regions:
            expected = ["LINK_STATE_UP"] * len(one.nodes) * (len(self.regions) - 1)
            eventually(lambda one=one, expected=expected: one.link_states() == expected)

    def route(self, caller: Server, callee: Server) -> Route:
        return self._routes.setdefault((caller, callee), Route())

    def feed(self, origin: Region, mirror: Region) -> Route:
        """Returns the route over which a region of one node receives its mirrors' messages."""
        return self.route(mirror.nodes[0], origin.nodes[0])

    def hold_shard(self, origin: Region, mirror: Region, stream: str, index: int) -> None:
        """Holds the feed of one of two dedicated shards. The origin has one node, and the mirror has several."""
        nodes = [shard.replicas[0].node_name for shard in mirror.client.stream(stream).proto.shards]
        assert nodes[0] != nodes[1]
        leader = next(node for node in mirror.nodes if node.folder.name == nodes[index])
        self.route(leader, origin.nodes[0]).set(held=True)

    def cut(self, one: Region, other: Region) -> None:
        """Holds all bytes between two regions."""
        for route in self._between(one, other):
            route.set(held=True)

    def heal(self, one: Region, other: Region) -> None:
        """Discards the held bytes, and lets new connections pass."""
        for route in self._between(one, other):
            route.disconnect()
            route.set()

    def lose(self, region: Region) -> None:
        """Kills a region, and discards the bytes that it had in flight."""
        others = [other for other in self.regions if other is not region]
        for other in others:
            self.cut(region, other)
        region.kill()
        for other in others:
            self.heal(region, other)

    def close(self) -> None:
        for proxy in self._proxies.values():
            proxy.close()
        for region in self.regions:
            self.lose(region)

    def _between(self, one: Region, other: Region) -> list[Route]:
        pairs = itertools.product(one.nodes, other.nodes)
        return [self.route(*ends) for pair in pairs for ends in (pair, pair[::-1])]

    def _connect(self, callee: Server, accepted: socket.socket) -> None:
        if not callee.gateway:
            raise ConnectionRefusedError
        running = {process.pid: node for node in list(self._proxies) if (process := node.process)}
        caller = running[caller_pid(accepted, list(running))]
        self.route(caller, callee).add(accepted, dial(callee.gateway))


def create_stream(writer: Region, standby: Region, name: str, durability: str = "mirrored", **settings) -> None:
    """Creates a stream, and waits until the standby's policy has mirrored it."""
    eventually(lambda: writer.client.create_stream(name, durability=durability, **settings))
    standby.wait_for_mirror(name)


def create_bucket(writer: Region, standby: Region, name: str, durability: str = "mirrored"):
    eventually(lambda: writer.client.create_bucket(name, durability=durability))
    standby.wait_for_mirror(f"KV_{name}")
    return writer.client.bucket(name)


def wait_for_settings(writer: Region, mirror: Region, stream: str) -> None:
    """Returns just after the mirror has polled the stream's settings, so its next poll is as late as possible."""
    marker = str(time.monotonic_ns())
    writer.client.update_stream(stream, description=marker)
    eventually(lambda: mirror.spec(stream).description == marker, interval=0.05)
