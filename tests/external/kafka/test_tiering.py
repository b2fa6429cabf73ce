"""Fetches from a tier that is slow or has lost an object."""

import contextlib
import os
import time

import pytest
from confluent_kafka import TopicPartition

from mainstem import Client
from servers import cli, until
from support import TIMEOUT, config, consumer, create, listener, produce


@pytest.fixture
def tiered(tmp_path):
    """Yields a node, and the two objects of its topic `cold`, which have one record each."""
    tier = tmp_path / "tier"
    tier.mkdir()
    with listener(tmp_path / "node", "--read-memory=16MiB") as node:
        cli(node.address, "cluster", "tier", "set", str(tier))
        create(config(node), "cold", settings={"local.retention.bytes": "1"})
        create(config(node), "local")
        produce(config(node), "local", [b"local"])
        for value in (b"first", b"second"):
            produce(config(node), "cold", [value * 100])
            until(lambda: " 0 B local" in cli(node.address, "stream", "info", "cold"))
        yield node, sorted(path for path in tier.rglob("0000*-*") if path.is_file())


def assigned(stack, conf, *topics):
    client = stack.enter_context(consumer(conf))
    client.assign([TopicPartition(topic, 0, 0) for topic in topics])
    return client


@pytest.mark.parametrize("bytes_min", [1, 100_000])
def test_records_before_a_lost_object_are_delivered(tiered, bytes_min):
    node, [_, second] = tiered
    second.unlink()
    with contextlib.ExitStack() as stack:
        assert assigned(stack, config(node, fetch_min_bytes=bytes_min), "cold").poll(TIMEOUT).value() == b"first" * 100


def test_hung_tier_leaves_the_memory_to_local_reads(tiered):
    node, [first, _] = tiered
    # Opening a pipe blocks until it has a writer.
    first.unlink()
    os.mkfifo(first)
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            assigned(stack, config(node, max_partition_fetch_bytes=8 << 20), "cold")
        time.sleep(2)
        assert "local" in cli(node.address, "stream", "get", "local", "1")


def test_the_copies_in_a_successor_keep_their_ages(tiered):
    node, _ = tiered
    with Client(node.address) as client:
        client.create_stream("visits", shards=2)
        for index in range(20):
            client.publish(f"visits.{index}", "old")
        # The readers of two shards may be one second apart.
        time.sleep(1.1)
        client.publish("visits.0", "new")
        cli(node.address, "stream", "successor", "visits", "visits-v2", "--shards=1")

        def times(stream):
            return {(one.subject, one.payload): one.append_time for one in client.read(stream)}

        old, new = times("visits"), times("visits-v2")
        assert new.pop(("visits.0", b"new")) == old.pop(("visits.0", b"new"))
        assert all(old[message] <= new[message] <= max(old.values()) for message in old)

        client.create_stream("aged")
        client.publish("aged", "x")
        cli(node.address, "stream", "successor", "aged", "aged-v2")
        assert times("aged-v2") == times("aged")
