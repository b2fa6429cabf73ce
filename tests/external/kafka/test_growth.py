"""Readers, workers, groups, sources and backups miss nothing when a topic gains partitions."""

import asyncio
import json
import subprocess
import time

import nats
import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions

from mainstem import Client
from servers import cli, program, until
from support import TIMEOUT, Members, admin, commit, committed, config, create, error_of, produce, read


def grow(conf, topic, partitions, **options):
    admin(conf, "create_partitions", NewPartitions(topic, partitions), **options)


def fill(conf, topic, partitions):
    produce(conf, topic, [{"value": b"%d" % index, "partition": index} for index in partitions])


def keys(node, stream):
    return [record.key() for record in read(config(node), stream)]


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


@pytest.mark.parametrize("has_committed", [True, False])
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_existing_group_starts_at_the_beginning_of_a_new_partition(node, stream, protocol, has_committed):
    conf = config(node)
    create(conf, stream)
    if has_committed:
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
    create(conf, f"{stream}-plain")
    produce(conf, f"{stream}-plain", [{"key": b"a", "value": b"1"}])
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", f"{stream}-plain", "--shards=2", "--compact-after=1s", "--compact-by-key")
    cli(node.address, "stream", "create", native)
    assert "INVALID_PARTITIONS" in error_of(grow, conf, native, 2)


def test_compaction_is_rejected_after_growth(node, stream):
    conf, empty = config(node), f"{stream}-empty"
    for topic in (stream, empty):
        create(conf, topic, 2)
        grow(conf, topic, 5)
    produce(conf, stream, [{"key": b"a", "value": b"1"}])

    def compact(topic, **options):
        entry = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
        admin(conf, "incremental_alter_configs", ConfigResource("topic", topic, incremental_configs=[entry]), **options)

    assert "must be empty" in error_of(compact, stream, validate_only=True)
    assert "must be empty" in error_of(compact, stream)
    compact(empty)


def test_a_file_from_before_the_growth_is_told_the_number_of_shards(node, stream, tmp_path):
    create(config(node), stream, 2)
    grow(config(node), stream, 4)
    (tmp_path / "topic.toml").write_text(f"[streams.{stream}]\nshards = 2\nexplicit-shards = true\n")
    command = [program(), "--server", node.address, "apply", tmp_path / "topic.toml", "--yes"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert "the stream has 4 shards, and none can be removed" in done.stderr


def test_a_stream_with_a_successor_rejects_records(node, stream):
    cli(node.address, "stream", "create", stream)
    produce(config(node), stream, ["before"])
    cli(node.address, "stream", "successor", stream, f"{stream}-v2")
    assert "POLICY_VIOLATION" in error_of(produce, config(node), stream, ["after"])
    with pytest.raises(subprocess.CalledProcessError, match="status 2"):
        cli(node.address, "stream", "successor", stream, f"{stream}-v3")


def test_a_repeated_successor_has_the_later_edits_and_the_largest_message(node, stream):
    def run(line):
        return cli(node.address, *line.format(stream).split())

    run("stream create {0} --max-age 1h --max-message-size 1000")
    produce(config(node), stream, ["deleted", "x" * 970])
    run("stream create {0}-retired")
    with pytest.raises(subprocess.CalledProcessError):
        run("stream successor {0} {0}-v2")
    assert "POLICY_VIOLATION" in error_of(produce, config(node), f"{stream}-v2", ["early"])
    run("stream edit {0} --max-age 7days")
    run("stream delete-message {0} 1 --yes")
    run("stream rm {0}-retired --now --yes")
    run("stream successor {0} {0}-v2")

    assert run("sub {0}-v2 --raw").split() == ["x" * 970]
    old, new = (json.loads(run(f"stream info {name} --json")) for name in ("{0}", "{0}-v2"))
    assert new["limits"] == old["limits"]


def test_a_successor_loses_messages_to_a_size_limit_only_on_request(node, stream):
    cli(node.address, "stream", "create", stream, "--max-bytes=10000")
    produce(config(node), stream, ["x" * 60] * 100)
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "successor", stream, f"{stream}-v2")
    produce(config(node), stream, ["accepted"])
    cli(node.address, "stream", "successor", stream, f"{stream}-v2", "--trim")
    assert cli(node.address, "sub", f"{stream}-v2", "--raw").split()[-1] == "accepted"


@pytest.mark.parametrize("subjects", ["{0}-px.>", "{0}.>,{0}-other.>"])
def test_keys_are_the_same_before_and_after_a_successor(node, stream, subjects):
    subjects = subjects.format(stream)
    cli(node.address, "stream", "create", stream, f"--subjects={subjects}", "--compact-after=1h")
    cli(node.address, "pub", subjects.split(">")[0] + "apple", "native")
    cli(node.address, "stream", "successor", stream, f"{stream}-v2")
    produce(config(node), f"{stream}-v2", [{"key": "apple", "value": None}])

    assert keys(node, stream) == [b"apple"]
    assert keys(node, f"{stream}-v2") == [b"apple", b"apple"]


def test_an_added_filter_keeps_the_keys(node, stream):
    cli(node.address, "stream", "create", stream, f"--subjects={stream}-px.>", "--compact-after=1h")
    cli(node.address, "pub", f"{stream}-px.apple", "native")
    cli(node.address, "stream", "edit", stream, f"--subjects={stream}-px.>,{stream}-py.>")
    produce(config(node), stream, [{"key": "apple", "value": None}])
    assert keys(node, stream) == [b"apple", b"apple"]

    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", stream, f"--subjects={stream}-py.>")


def test_a_reset_covers_an_added_partition(node, stream):
    create(config(node), stream)
    cli(node.address, "consumer", "create", stream, "audit")
    grow(config(node), stream, 2)
    fill(config(node), stream, [1])
    for _ in range(2):
        assert cli(node.address, "consume", stream, "audit", "--ack", "--raw").split() == ["1"]
        cli(node.address, "consumer", "reset", stream, "audit", "--yes")


def test_a_successor_has_a_consumer_of_last_messages(node, stream):
    cli(node.address, "stream", "create", stream)
    produce(config(node), stream, ["replaced", "last"])
    cli(node.address, "consumer", "create", stream, "cache", "--from=last-per-subject")
    cli(node.address, "stream", "successor", stream, f"{stream}-v2")
    assert cli(node.address, "consume", f"{stream}-v2", "cache", "--ack", "--raw").split() == ["last"]


def test_a_copy_keeps_the_null_headers_of_a_record(node, stream):
    conf, headers = config(node), [("null", None), ("tenant", b"acme")]
    create(conf, stream)
    produce(conf, stream, [{"value": b"v", "headers": [("mainstem-via", b"forwarded"), *headers]}])
    cli(node.address, "stream", "create", f"{stream}-copy", f"--source={stream}")
    until(lambda: payloads(node, f"{stream}-copy"))
    [record] = read(conf, f"{stream}-copy")
    assert [header for header in record.headers() if header[0] in dict(headers)] == headers


def test_a_successor_with_more_shards_would_stop_nats_workers(node, stream):
    async def subscribe():
        async with await nats.connect(node.nats) as connection:
            await connection.jetstream().add_consumer(stream, durable_name="workers", max_waiting=7)

    cli(node.address, "stream", "create", stream)
    asyncio.run(subscribe())
    command = [program(), "--server", node.address, "stream", "successor", stream, f"{stream}-2", "--shards=2"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, '"workers"' in done.stderr) == (2, True)
