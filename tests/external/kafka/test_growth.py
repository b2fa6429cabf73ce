"""Readers, workers, groups, sources and backups miss nothing when a topic gains partitions."""

import time

import pytest
from confluent_kafka.admin import NewPartitions

from mainstem import Client
from servers import cli, until
from support import Members, admin, commit, committed, config, create, error_of, produce, read


def grow(conf, topic, partitions, **options):
    admin(conf, "create_partitions", NewPartitions(topic, partitions), **options)


def fill(conf, topic, partitions):
    produce(conf, topic, [{"value": b"%d" % index, "partition": index} for index in partitions])


def payloads(node, stream):
    return sorted(cli(node.address, "sub", stream, "--raw").split())


def test_open_sessions_and_sources_receive_the_new_partitions(nodes, stream):
    conf, copy = config(*nodes), f"{stream}-copy"
    create(conf, stream)
    cli(nodes[0].address, "stream", "create", copy, f"--source={stream}")
    with Client(nodes[1].address) as client:
        client.create_consumer(stream, "worker", start="new")
        with client.read(stream, follow=True) as reader, client.consumer(stream, "worker") as worker:
            fill(conf, stream, [0])
            assert next(reader).payload == b"0"
            first = next(worker)
            first.ack()
            grow(conf, stream, 3)
            fill(conf, stream, [1, 2])

            assert sorted(next(reader).payload for _ in range(2)) == [b"1", b"2"]
            received = {first.payload}
            while len(received) < 3:
                received.add(next(worker).payload)
        # No subject moves to another shard.
        assert {client.publish(f"{stream}.{index}", "native").shard for index in range(10)} == {0}
    until(lambda: payloads(nodes[0], copy) == payloads(nodes[0], stream))


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_existing_group_starts_at_the_beginning_of_a_new_partition(node, stream, protocol):
    conf = config(node)
    create(conf, stream)
    commit(conf, stream, stream, 0)
    settings = {"group.protocol": protocol, "auto.offset.reset": "latest", "topic.metadata.refresh.interval.ms": 200}
    with Members({**conf, **settings}, stream) as group:
        group.add()
        group.settle(1)
        cli(node.address, "stream", "edit", stream, "--shards=2")
        fill(conf, stream, [1])
        group.poll_until(lambda: group.values == [b"1"])
    commit(conf, "later", stream, 0)
    assert committed(conf, "later", stream, 1).offset < 0


def test_backups_restore_before_and_after_the_growth(node, stream, tmp_path):
    conf = config(node)
    backup = ("backup", "run", stream, f"--stream={stream}", f"--to={tmp_path}")
    create(conf, stream, 2)
    fill(conf, stream, [0, 1])
    cli(node.address, *backup)
    before = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(time.time()) + 1))
    time.sleep(1.1)
    (tmp_path / "topic.toml").write_text(f"[streams.{stream}]\nshards = 3\n")
    cli(node.address, "apply", tmp_path / "topic.toml", "--yes")
    fill(conf, stream, [2])
    cli(node.address, *backup)

    restore = ("backup", "restore", stream, f"--from={tmp_path}")
    cli(node.address, *restore, f"--as={stream}-new")
    cli(node.address, *restore, f"--as={stream}-old", f"--at={before}")
    assert [one.value() for one in read(conf, f"{stream}-new", partition=2)] == [b"2"]
    assert "original shards" in cli(node.address, "stream", "info", f"{stream}-new")
    assert payloads(node, f"{stream}-old") == ["0", "1"]


def test_unsafe_growth_is_rejected(node, stream):
    conf, native = config(node), f"{stream}-native"
    create(conf, stream, 2, {"cleanup.policy": "compact"})
    assert "already has 2" in error_of(grow, conf, stream, 1)
    grow(conf, stream, 3, validate_only=True)
    grow(conf, stream, 3)
    produce(conf, stream, [{"key": b"a", "value": b"1"}])
    assert "must be empty" in error_of(grow, conf, stream, 4, validate_only=True)
    assert "must be empty" in error_of(grow, conf, stream, 4)
    cli(node.address, "stream", "create", native)
    assert "INVALID_PARTITIONS" in error_of(grow, conf, native, 2)


def test_a_stream_with_a_successor_rejects_records(node, stream):
    cli(node.address, "stream", "create", stream)
    produce(config(node), stream, ["before"])
    cli(node.address, "stream", "successor", stream, f"{stream}-v2")
    assert "POLICY_VIOLATION" in error_of(produce, config(node), stream, ["after"])


def test_a_reset_covers_an_added_partition(node, stream):
    create(config(node), stream)
    cli(node.address, "consumer", "create", stream, "audit")
    grow(config(node), stream, 2)
    fill(config(node), stream, [1])
    for _ in range(2):
        assert cli(node.address, "consume", stream, "audit", "--ack", "--raw").split() == ["1"]
        cli(node.address, "consumer", "reset", stream, "audit", "--yes")
