"""A pytest plugin that starts servers, using the binary in MAINSTEM_PROGRAM or else `mainstem`."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mainstem import Client

ANY_PORT = "127.0.0.1:0"
_names = itertools.count(1)


def program() -> str:
    """Returns the path of the server binary."""
    found = os.environ.get("MAINSTEM_PROGRAM") or shutil.which("mainstem")
    if not found:
        pytest.exit("set MAINSTEM_PROGRAM to the server's program", returncode=2)
    return found


def released_program() -> str:
    """Returns the path of a released binary, which `make test-upgrade` provides. Skips the test without one."""
    return os.environ.get("MAINSTEM_RELEASED") or pytest.skip("set MAINSTEM_RELEASED to a released binary")


def go(*arguments: str | Path, **environment: str) -> None:
    """Runs a `go` command on the library and the repository's Go programs. Skips the test without the tools."""
    root = Path(__file__).resolve().parents[3]
    if subprocess.run([root / "deploy/build/deps.sh", "go"], check=False).returncode:
        (pytest.fail if os.environ.get("MAINSTEM_REQUIRE_TOOLS") else pytest.skip)("Go or its packages are missing")
    subprocess.run([root / "src/go/go.sh", *arguments], env={**os.environ, **environment}, check=True, timeout=900)


def cli(address: str, *arguments: str) -> str:
    """Runs a `mainstem` command and returns its output."""
    command = [program(), "--server", address, *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout


def until(condition: Callable[[], object]) -> None:
    """Polls until the condition holds. A condition that runs commands is polled less often, to leave the CPU free."""
    end = time.monotonic() + 30
    while True:
        before = _child_cpu_seconds()
        if condition():
            return
        assert time.monotonic() < end, "the condition did not hold within 30 s"
        time.sleep(min(0.02 + 5 * (_child_cpu_seconds() - before), 0.5))


def split_first_shard(nodes: dict[str, Server], stream: str) -> tuple[str, set[str], list[int], Server]:
    """Chooses one survivor of a stream's first shard, so that another shard keeps its quorum.

    Returns the survivor, the lost nodes, the shards with a quorum, and a node without the first shard.
    """
    address = next(iter(nodes.values())).address
    holders: list[set[str]] = []

    def is_placed() -> bool:
        # A new stream can unbalance the nodes. Its replicas then move, and a moving shard has an additional one.
        if json.loads(cli(address, "cluster", "balance", "--dry-run", "--json"))["actions"]:
            return False
        shards = json.loads(cli(address, "stream", "info", stream, "--json"))["shards"]
        holders[:] = [{replica["node_name"] for replica in shard["replicas"]} for shard in shards]
        return all(len(names) == 3 for names in holders)

    until(is_placed)
    other = next(node for name, node in nodes.items() if name not in holders[0])
    for survivor in sorted(holders[0]):
        lost = holders[0] - {survivor}
        if intact := [index for index, names in enumerate(holders) if len(lost & names) < 2]:
            return survivor, lost, intact, other
    raise AssertionError(f"all shards have the same nodes: {holders}")


def leaders(address: str, stream: str) -> list[int]:
    """Returns the node that leads each shard. The leaders of a new stream may not have reported yet."""
    nodes: list[int] = []

    def are_known() -> bool:
        shards = json.loads(cli(address, "stream", "info", stream, "--json"))["shards"]
        nodes[:] = [shard["leader_node"] for shard in shards]
        return all(nodes)

    until(are_known)
    return nodes


def _child_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def freeze(process: subprocess.Popen[bytes]) -> None:
    """Sends SIGSTOP and waits until all threads have stopped. Until then, the process can still answer requests."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


class Server:
    """A server process that keeps its addresses across restarts."""

    def __init__(self, folder: Path, *arguments: str | Path) -> None:
        self.folder = folder
        self.arguments = tuple(self._reserve_address() if one == ANY_PORT else one for one in arguments)
        self.address = self._reserve_address()
        self.peer = ""
        self.gateway = ""
        self.kafka = ""
        self.nats = ""
        self.nats_monitor = ""
        self.monitor = ""
        self.process: subprocess.Popen[bytes] | None = None

    def _reserve_address(self) -> str:
        """Binds a port without listening, so that the kernel assigns it to no other test while the server is down."""
        reservation = socket.socket()
        weakref.finalize(self, reservation.close)
        reservation.bind(("127.0.0.1", 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return f"127.0.0.1:{reservation.getsockname()[1]}"

    def start(self) -> None:
        ports = self.folder / "ports.json"
        ports.unlink(missing_ok=True)
        listen = ["--listen", self.address, "--monitor-listen", ANY_PORT]
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                [
                    program(),
                    "server",
                    "--data-dir",
                    self.folder / "data",
                    "--ports-file",
                    ports,
                    *listen,
                    *self.arguments,
                ],
                # Most tests link their regions without certificates.
                env={**os.environ, "MAINSTEM_SCALE": "1", "MAINSTEM_GATEWAY_UNAUTHENTICATED": "true"},
                stdout=log,
                stderr=log,
            )
        for _ in range(600):
            if self.process.poll() is not None:
                break
            if ports.exists():
                bound = json.loads(ports.read_text())
                self.address, self.peer = bound["client"], bound.get("peer", self.peer)
                self.gateway, self.kafka = bound.get("gateway", ""), bound.get("kafka", "")
                self.nats, self.nats_monitor = bound.get("nats", ""), bound.get("nats_monitor", "")
                self.monitor = bound.get("monitor", "")
                return
            time.sleep(0.05)
        self.stop()
        raise RuntimeError(f"the server did not start:\n{(self.folder / 'log').read_text()[-2000:]}")

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        self._end(signal.SIGTERM)

    def _end(self, how: signal.Signals) -> None:
        if self.process:
            self.process.send_signal(how)
            try:
                self.process.wait(30)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
            self.process = None


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server shared by all tests that do not stop it."""
    server = Server(tmp_path_factory.mktemp("server"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def own_server(tmp_path: Path) -> Iterator[Server]:
    """A dedicated server that the test may kill and restart."""
    server = Server(tmp_path)
    server.start()
    yield server
    server.stop()


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Server]]:
    """Three nodes. An indirect parameter gives them further arguments."""
    arguments = getattr(request, "param", ())
    servers: list[Server] = []
    try:
        for name in ("n1", "n2", "n3"):
            (tmp_path / name).mkdir()
            join = ["--join", servers[0].peer] if servers else ["--bootstrap"]
            servers.append(Server(tmp_path / name, "--name", name, "--peer-listen", ANY_PORT, *join, *arguments))
            servers[-1].start()
        # A node gets no replicas until the leader of the catalog has reached it.
        cli(servers[0].address, "cluster", "health", "--exit-when-healthy", "--nodes=3", "--interval=100ms")
        yield servers
    finally:
        for server in servers:
            server.kill()


@pytest.fixture
def client(server: Server) -> Iterator[Client]:
    with Client(server.address) as client:
        yield client


@pytest.fixture(scope="session")
def go_worker(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Go program that follows the protocol of test_scenarios.py."""
    path = tmp_path_factory.mktemp("go") / "worker"
    go("build", "-o", path, "programs/go-worker")
    return path


@pytest.fixture
def stream() -> str:
    """A unique stream name."""
    return f"s{next(_names)}"
