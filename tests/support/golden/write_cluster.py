"""Writes the golden archive of a release's cluster: python3 write_cluster.py BINARY nodes-COMMIT.tar.gz

The archive holds the directories of three killed nodes, and `expected.json`, which has the messages and acks that the
release served. tests/external/upgrade reads it. A committed archive must not change. The workload has four rounds:

| Node | Flushed state | Log |
|---|---|---|
| n1 | Before round 1 | All rounds, and an uncommitted message for the stream `tail` |
| n2 | After round 2 | All rounds |
| n3 | After round 1 | Rounds 1 to 3 |

The script checks this table in the databases, so the dynamic loader must find librocksdb.so.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from golden_cluster import CATALOG_GROUP, Cluster, Node, log_entries, position, wait_until

# The nodes later dial the stored addresses, so those must not belong to another test.
HOST = "127.0.74.1"
FLAGS = "--raft-pool-groups 2"
UNCOMMITTED = "this message was never acknowledged"
FRAME_BYTES = 5

# The first cluster version that supports each stream, and its flags.
STREAMS = {
    "orders": (1, "--shards 2 --duplicate-window 24h"),
    "purged": (1, "--duplicate-window 24h"),
    "capped": (1, "--max-messages 5"),
    "tail": (1, ""),
    "jobs": (2, "--retention work-queue"),
    "hits": (2, "--counters"),
    "recent": (2, "--max-per-subject 1 --duplicate-window 24h"),
    "sourced": (2, "--source capped"),
    "packed": (5, "--compression zstd"),
}


class Workload:
    """Uses the features of the cluster's version through one node, and remembers the acknowledged messages."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.version: int = node.json("cluster info")["cluster_version"]
        self.streams = [name for name, (since, _) in STREAMS.items() if since <= self.version]
        self.acked: dict[str, list[tuple[int, int]]] = {}
        for name in self.streams:
            node.run(f"stream create {name} --replicas 3 {STREAMS[name][1]}")
        if self.version >= 2:
            node.run("kv create config --replicas 3 --history 3")
            self.streams.append("KV_config")
            for consumer in ("orders billing", "jobs worker"):
                node.run(f"consumer create {consumer}")
                self.acked[consumer] = []
            node.run("consumer create tail held --ack-wait 1s")
            self.acked["tail held"] = []

    def publish(self, line: str, payload: str, count: int = 1) -> None:
        self.node.run(f"pub {line}", "".join(f"{payload}-{number}\n" for number in range(count)))

    def consume(self, consumer: str, count: int) -> None:
        self.acked[consumer] += map(position, self.node.jsonl(f"consume {consumer} --ack --count {count}"))

    def fill(self, number: int) -> None:
        node, name = self.node, f"round{number}"
        node.run(f"stream edit orders --description {name}")
        # The first four IDs of the second batch are duplicates.
        for count in (4, 6):
            self.publish(f"orders --subject orders.{{n}} --msg-id {name}-{{n}} -H Round:{number}", name, count)
        # Feature level 1 discards the second publish as a duplicate, and later levels store it.
        self.publish(f"purged --msg-id {name}-{{n}}", "before")
        node.run("stream purge purged --yes")
        self.publish(f"purged --msg-id {name}-{{n}}", "again")
        self.publish("purged", "after")
        self.publish("capped", name, 3)
        self.publish("tail", name)
        if self.version >= 2:
            self.consume("orders billing", 4)
            self.publish("jobs", name, 3)
            self.consume("jobs worker", 2)
            # The client exits while it holds the message.
            node.attempt("consume tail held --count 1")
            node.run("counter add hits hits.home 21")
            for key in ("color", "size"):
                node.run(f"kv put config {key} {name}")
            node.run("kv rm config size")
            for count in (2, 3):
                self.publish(f"recent --subject recent.{{n}} --msg-id {name}-{count}-{{n}}", name, count)
            node.run(f"stream delete-message recent {5 * number - 1} --yes")
            wait_until(lambda: len(node.jsonl("sub sourced")) == 3 * number, "the source has been copied")
        if self.version >= 3:
            node.run(f"role create {name} --read orders")
        if self.version >= 5:
            self.publish("packed", name * 50, 5)

    def served(self) -> dict[str, Any]:
        node = self.node
        groups = sorted({shard["group_id"] for shard in node.json("cluster report")["shards"]})
        return {
            "cluster_version": self.version,
            "description": node.json("stream info orders")["description"],
            "roles": sorted(role["name"] for role in node.json("role ls")) if self.version >= 3 else [],
            "messages": {stream: node.jsonl(f"sub {stream}") for stream in self.streams},
            "consumers": {name: {"shards": node.acks(name), "acked": acked} for name, acked in self.acked.items()},
            "groups": groups,
            "replicas": node.replicas([CATALOG_GROUP, *groups]),
            "uncommitted": UNCOMMITTED,
        }


def wait_until_healthy(node: Node) -> None:
    def is_settled() -> bool:
        report = node.json("cluster report")
        return not report["problems"] and not report["summary"]["changes"] and report["meta"]["voters"] == 3

    node.run("cluster health --exit-when-healthy --nodes 3 --within 2m")
    wait_until(is_settled, "the cluster is healthy")


def append_uncommitted(leader: Node, follower: Node) -> None:
    """Freezes the last follower, publishes, and kills both. A leader would detect a killed follower immediately."""

    def leads() -> bool:
        leader.attempt(f"shard leader step-down tail --to {leader.name}")
        [shard] = leader.json("stream info tail")["shards"]
        return any(replica["leader"] and replica["node"] == leader.name for replica in shard["replicas"])

    def is_appended() -> bool:
        return any(UNCOMMITTED.encode() in entry.value for entry in log_entries(leader.data))

    wait_until(leads, f"{leader.name} leads the stream")
    with subprocess.Popen(leader.command("pub tail"), env=leader.env, stdin=subprocess.PIPE, bufsize=0) as publisher:
        try:
            assert publisher.stdin and follower.process
            time.sleep(2)
            follower.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, follower.process.pid, os.WSTOPPED)
            publisher.stdin.write(f"{UNCOMMITTED}\n".encode())
            wait_until(is_appended, "the leader has appended the message", interval=0.1)
            leader.kill()
            follower.kill()
        finally:
            publisher.kill()


def record(cluster: Cluster) -> dict[str, Any]:
    n1, n2, n3 = cluster.nodes
    n1.start(f"{FLAGS} --bootstrap")
    n1.run("cluster info")
    for node in (n2, n3):
        node.start(f"{FLAGS} --join {n1.peer}")
    wait_until_healthy(n1)
    workload = Workload(n1)
    for number, node in ((1, n3), (2, n2)):
        workload.fill(number)
        wait_until_healthy(n1)
        node.stop()
        payload_files = "--storage-payload-min 0" if workload.version >= 3 else ""
        node.start(f"{FLAGS} {cluster.join} {payload_files}")
        node.run("cluster info")
        wait_until_healthy(n1)
    workload.fill(3)
    wait_until_healthy(n1)
    n3.kill()
    # A publish without an ID is not safe to retry, so wait for the elections.
    for stream in workload.streams:
        n1.run(f"sub {stream}")
    workload.fill(4)
    expected = workload.served()
    append_uncommitted(n1, n2)
    return expected


def flushed_indexes(data: Path, groups: list[int]) -> list[int]:
    """Returns the applied index of each group in `state/`, or -1 if the group has not been flushed."""
    rocksdb = ctypes.CDLL("librocksdb.so")
    error, length = ctypes.c_char_p(), ctypes.c_size_t()

    def call(name: str, *arguments: object) -> ctypes.c_void_p:
        function = getattr(rocksdb, f"rocksdb_{name}")
        function.restype = ctypes.c_void_p
        result = ctypes.c_void_p(function(*arguments))
        assert not error.value, error.value
        return result

    database = call("open_for_read_only", call("options_create"), bytes(data / "state"), 0, ctypes.byref(error))
    indexes = []
    for group in groups:
        key = b"\x01" + group.to_bytes(8, "big")
        arguments = (key, ctypes.c_size_t(len(key)), ctypes.byref(length), ctypes.byref(error))
        value = call("get", database, call("readoptions_create"), *arguments)
        payload = ctypes.string_at(value, length.value)[FRAME_BYTES:] if value else b""
        indexes.append(int.from_bytes(payload[:8], "little") if payload else -1)
    call("close", database)
    return indexes


def check_positions(nodes: list[Node], groups: list[int]) -> dict[str, Any]:
    """Checks the table at the top of this file. Returns the flushed and last index of each group's replicas."""
    logs = [list(log_entries(node.data)) for node in nodes]
    flushed = zip(*(flushed_indexes(node.data, groups) for node in nodes), strict=True)
    positions = {}
    for group, (n1, n2, n3) in zip(groups, flushed, strict=True):
        last = [max(entry.log_index for entry in log if entry.group == group) for log in logs]
        print(f"group {group}: flushed {[n1, n2, n3]}, last {last}", file=sys.stderr)
        assert n1 < n3 < n2 < last[2] < min(last[:2]), f"group {group} has unexpected positions"
        positions[str(group)] = {"flushed": [n1, n2, n3], "last": last}
    tail = next(entry for entry in logs[0] if UNCOMMITTED.encode() in entry.value)
    print(f"uncommitted: group {tail.group}, index {tail.log_index}", file=sys.stderr)
    assert tail.log_index > max(positions[str(tail.group)]["last"][1:]), "a follower has the last message"
    return positions


def main(binary: str, archive: str) -> None:
    if Path(archive).exists():
        sys.exit(f"{archive} exists, and a committed archive must not change")
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Cluster(Path(folder), binary, HOST)) as cluster:
        expected = record(cluster)
        expected["positions"] = check_positions(cluster.nodes, [CATALOG_GROUP, *expected["groups"]])
        Path(folder, "expected.json").write_text(json.dumps(expected, indent=1))
        options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=2000-01-01"]
        options += ["--exclude=LOCK", "--exclude=LOG*", "--exclude=OPTIONS*"]
        subprocess.run(["tar", *options, "-czf", archive, "-C", folder, "expected.json", "n1", "n2", "n3"], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
