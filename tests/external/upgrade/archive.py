"""Opens the archive of a release's cluster, and compares it with the messages and acks that the release served.

tests/support/golden/write_cluster.py describes the archives.
"""

import json
import re
import subprocess
import time
from pathlib import Path

from golden_cluster import CATALOG_GROUP, Cluster, log_entries, position, wait_until
from routes import publish, read, take
from servers import program

GOLDEN = Path(__file__).parents[2] / "support/golden"
RELEASES = ["3a0114e", "3f70641", "4385113", "5a186d64", "373eedb9", "e73d651a"]
# A cluster below this version migrates before it serves clients.
MIGRATED_VERSION = 6
# The nodes distrust the wall clock and continue from the archive's time, so no message ID has expired.
RECORDED_TIME = "--clock-max-offline 1m"
# The fields of a `GroupCommand` with `CheckShards`: the feature level, and the start of the shard IDs.
CHECK_SHARDS = re.compile(rb"\x08[\x02-\x7f]\x62(.)\x0a(.)", re.DOTALL)
# `DIGEST_TIMEOUT` in `control::executor::consistency`.
DIGEST_TIMEOUT_SECONDS = 2
ADDED = "added"


def is_comparison(entry):
    found = CHECK_SHARDS.search(entry.value)
    return found and found[1][0] == found[2][0] + 2 and found.end() + found[2][0] == len(entry.value)


class Archive(Cluster):
    """An unpacked archive. Its nodes have new addresses, and are not running yet."""

    def __init__(self, folder, release):
        subprocess.run(["tar", "-xzf", GOLDEN / f"nodes-{release}.tar.gz"], cwd=folder, check=True)
        super().__init__(folder, program())
        self.expected = json.loads((folder / "expected.json").read_text())
        self.version = self.expected["cluster_version"]

    def start(self, nodes, flags=RECORDED_TIME):
        for node in nodes:
            node.start(f"{self.join} {flags}")

    def new_entries(self, node, group):
        """Returns a node's log entries that follow the recorded logs of n2 and n3."""
        last = max(self.expected["positions"][str(group)]["last"][1:])
        return [entry for entry in log_entries(node.data) if entry.group == group and entry.log_index > last]

    def assert_recorded(self, node):
        """Waits until the node serves, and checks the messages, the acks and the catalog."""
        for stream, expected in self.expected["messages"].items():
            messages = read(node, stream)
            # Raft may commit the last entry of n1, or truncate it.
            if stream == "tail" and messages and messages[-1]["payload"] == self.expected["uncommitted"]:
                messages.pop()
            assert messages == expected, stream
        for consumer, expected in self.expected["consumers"].items():
            assert node.acks(consumer) == expected["shards"], consumer
        assert node.json("stream info orders")["description"] == self.expected["description"]
        if roles := self.expected["roles"]:
            assert {role["name"] for role in node.json("role ls")} >= set(roles)

    def assert_deduplicates(self, node):
        """Publishes an ID of each round again. It needs `RECORDED_TIME`."""
        stored = {message["message_id"]: position(message) for message in self.expected["messages"]["orders"]}
        for message_id in (f"round{number}-1" for number in range(1, 5)):
            ack = publish(node, "orders.1", message_id)
            assert ack["duplicate"] and position(ack) == stored[message_id], message_id

    def assert_continues(self, node):
        """Publishes to some streams, and consumes the new and the unacknowledged messages."""
        recorded, served = self.expected["messages"], {}
        for stream in [stream for stream in ("orders", "purged", "capped", "tail", "jobs") if stream in recorded]:
            publish(node, stream, ADDED)
            messages = served[stream] = read(node, stream)
            [added] = [message for message in messages if message["payload"] == ADDED]
            earlier = [message["sequence"] for message in recorded[stream] if message["shard"] == added["shard"]]
            uncommitted = sum(message["payload"] == self.expected["uncommitted"] for message in messages)
            assert added["sequence"] == max(earlier) + uncommitted + 1, stream
        if "sourced" in recorded:
            payloads = [*(message["payload"] for message in recorded["sourced"]), ADDED]
            wait_until(lambda: [one["payload"] for one in read(node, "sourced")] == payloads, "the source continues")
        for consumer, expected in self.expected["consumers"].items():
            stream = consumer.split()[0]
            acked = set(map(tuple, expected["acked"]))
            self.assert_delivers(node, consumer, set(map(position, served[stream])) - acked)

    def assert_delivers(self, node, consumer, expected):
        delivered = set()

        def is_complete():
            delivered.update(map(position, take(node, *consumer.split())))
            return delivered >= expected

        wait_until(is_complete, f"{consumer} has delivered {sorted(expected)}", interval=0.1)
        assert delivered == expected, consumer

    def assert_replicas_agree(self):
        """Checks the digests and the messages of every replica. All nodes must be running."""
        groups = self.expected["groups"]

        # No command compares digests. Each leader does so 10 seconds after its election, and logs only differences.
        def are_compared():
            return all(any(map(is_comparison, self.new_entries(one, group))) for one in self.nodes for group in groups)

        wait_until(are_compared, "the leaders have compared their replicas", interval=1)
        time.sleep(DIGEST_TIMEOUT_SECONDS)
        for stream in self.expected["messages"]:

            def are_equal(stream=stream):
                n1, n2, n3 = (read(node, stream, "local") for node in self.nodes)
                return n1 == n2 == n3

            wait_until(are_equal, f"all replicas of {stream} have the same messages")
        for node in self.nodes:
            assert node.process.poll() is None, f"{node.name} has exited"
            assert not re.findall(r".*(?:diverged|replicas_differ|panicked).*", node.log.read_text())
        # The cluster rebuilds a replica that has diverged or cannot apply its log, and reads would then be correct.
        assert self.nodes[0].replicas([CATALOG_GROUP, *groups]) == self.expected["replicas"], "a replica was rebuilt"
