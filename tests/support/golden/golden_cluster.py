"""The three nodes of a golden cluster, for write_cluster.py and tests/external/upgrade.

Every command and flag in this module exists in every release.
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

TIMEOUT_SECONDS = 120
CATALOG_GROUP = 1
EXIT_UNAVAILABLE = 4
# Slow heartbeats save CPU time, and a busy machine causes fewer elections.
RAFT_TIMING = "--raft-heartbeat 300ms --raft-election-min 600ms --raft-election-max 1200ms"
# Reclaiming space also flushes the state. With these intervals, only a clean shutdown does, and logs are not purged.
NO_FLUSH = "--storage-flush-interval 1h --storage-reclaim-interval 1h"
WAL_BLOCK_BYTES = 32768
WAL_HEADER_BYTES = 7
# A put in a RocksDB write batch: the key of a log entry (see `storage::keys`), and the varint length of its value.
ENTRY_PUT = re.compile(rb"\x01\x11\x21(\0{7}.)(\0{6}..)([\x80-\xff]*[\0-\x7f])", re.DOTALL)


def wait_until(condition: Callable[[], object], description: str, interval: float = 0.5) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(interval)


class Entry(NamedTuple):
    """An entry of a Raft log."""

    group: int
    log_index: int
    value: bytes


def log_entries(data: Path) -> Iterator[Entry]:
    """Yields the entries in the WAL of a node's `log/`, including truncated ones. The node may be running."""
    for path in sorted(data.glob("log/*.log")):
        wal, batches = path.read_bytes(), bytearray()
        for block in (wal[at : at + WAL_BLOCK_BYTES] for at in range(0, len(wal), WAL_BLOCK_BYTES)):
            at = 0
            while length := int.from_bytes(block[at + 4 : at + 6], "little"):
                at += WAL_HEADER_BYTES + length
                batches += block[at - length : at]
        for put in ENTRY_PUT.finditer(batches):
            length = sum((byte & 0x7F) << 7 * position for position, byte in enumerate(put[3]))
            value = bytes(batches[put.end() : put.end() + length])
            yield Entry(int.from_bytes(put[1], "big"), int.from_bytes(put[2], "big"), value)


class Node:
    """A node on free ports, which it keeps across restarts."""

    def __init__(self, folder: Path, name: str, program: str, host: str) -> None:
        self.folder, self.name, self.program = folder, name, program
        self.data, self.log = folder / name, folder / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.env = {key: value for key, value in os.environ.items() if not key.startswith("MAINSTEM_")}
        self.env["XDG_CONFIG_HOME"] = str(folder)
        # A bound socket that does not listen keeps other tests from getting the port while the node is down.
        self.reservations = [socket.socket() for _ in range(3)]
        for reservation in self.reservations:
            reservation.bind((host, 0))
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.client, self.peer, self.monitor = (f"{host}:{one.getsockname()[1]}" for one in self.reservations)

    def start(self, flags: str) -> None:
        """Starts the process. It does not wait, because a node may need its peers to become ready."""
        listen = f"--listen {self.client} --peer-listen {self.peer} --monitor-listen {self.monitor}"
        line = f"server --name {self.name} --data-dir {self.name} --cluster-name golden {listen}"
        with self.log.open("ab") as log:
            command = [self.program, *f"{line} {RAFT_TIMING} {NO_FLUSH} {flags}".split()]
            self.process = subprocess.Popen(command, cwd=self.folder, env=self.env, stdout=log, stderr=log)

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.process.wait(TIMEOUT_SECONDS) == 0, f"{self.name} did not stop cleanly"
        self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def command(self, line: str) -> list[str]:
        return [self.program, *line.split(), "--server", self.client, "--no-learn"]

    def attempt(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command of the node's binary against only this node."""
        command = self.command(line)
        return subprocess.run(command, env=self.env, input=stdin, capture_output=True, text=True, timeout=300)

    def run(self, line: str, stdin: str = "") -> str:
        """Runs a command and returns its output. Retries while the cluster is unavailable."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (result := self.attempt(line, stdin)).returncode == EXIT_UNAVAILABLE and time.monotonic() < deadline:
            assert self.process and self.process.poll() is None, f"{self.name} has exited"
            time.sleep(0.5)
        assert result.returncode == 0, f"`{line}` exited with {result.returncode} at {self.name}: {result.stderr}"
        return result.stdout

    def json(self, line: str) -> Any:
        return json.loads(self.run(f"{line} --format json"))

    def jsonl(self, line: str) -> list[dict[str, Any]]:
        """Returns the messages that `sub` or `consume` prints."""
        return normalise(map(json.loads, self.run(f"{line} --jsonl").splitlines()))

    def acks(self, consumer: str) -> list[dict[str, int]]:
        """Returns the ack state of each shard of a consumer, which is given as `STREAM NAME`."""
        shards = self.json(f"consumer info {consumer}")["shards"]
        return [{key: shard[key] for key in ("shard", "ack_floor", "acknowledged", "next")} for shard in shards]

    def replicas(self, groups: list[int]) -> list[int]:
        """Returns the IDs of the replicas of some Raft groups."""
        report = self.json("cluster report --groups")
        selected = (group for group in (report["meta"], *report["groups"]) if group["group_id"] in groups)
        return sorted(replica["replica_id"] for group in selected for replica in group["replicas"])


def position(message: dict[str, Any]) -> tuple[int, int]:
    return message["shard"], message["sequence"]


def normalise(messages: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Orders messages by shard and sequence. Omits the copy of `time_us`, which the first release does not print."""
    ordered = sorted(messages, key=position)
    return [{key: value for key, value in message.items() if key != "append_time_us"} for message in ordered]


class Cluster:
    """The nodes n1, n2 and n3, whose data directories are in `folder`."""

    def __init__(self, folder: Path, program: str, host: str = "127.0.0.1") -> None:
        self.nodes = [Node(folder, name, os.path.abspath(program), host) for name in ("n1", "n2", "n3")]
        self.join = f"--join {','.join(node.peer for node in self.nodes)}"

    def kill(self) -> None:
        # Signal all nodes before waiting for any, so that none outlives the others.
        for node in self.nodes:
            if node.process:
                node.process.kill()
        for node in self.nodes:
            node.kill()

    def close(self) -> None:
        """Kills the nodes, releases their ports, and prints the ends of their logs."""
        self.kill()
        for node in self.nodes:
            for reservation in node.reservations:
                reservation.close()
            if node.log.exists():
                print(f"--- {node.name}\n{node.log.read_text()[-6000:]}")
