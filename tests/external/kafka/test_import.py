"""`mainstem import kafka`.

Most tests run with two sources: Mainstem's own listener, and the broker in KAFKA_REFERENCE if that is set.
Transactions, TLS and SCRAM need the broker.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from broker import PASSWORD, USER, broker, running  # noqa: F401
from servers import cli, program, released_program, until
from support import (
    TIMEOUT,
    Members,
    admin,
    commit,
    committed,
    config,
    consumer,
    create,
    error_of,
    listener,
    produce,
    read,
)

GUIDE = Path(__file__).parents[3] / "docs/operate/kafka.md"
COMPACTED = {"cleanup.policy": "compact", "max.compaction.lag.ms": "500", "min.cleanable.dirty.ratio": "0"}


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    with listener(tmp_path_factory.mktemp("other")) as server:
        yield server


@pytest.fixture(params=["other", "broker"])
def source(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def kafka(request):
    return request.getfixturevalue("broker")


def command(node, address, topic, *flags):
    return [program(), "--server", node.address, "import", "kafka", "--from", address, "--topic", topic, *flags]


def run(node, source, topic, *flags, address=None, **options):
    """Returns the exit code and the output."""
    arguments = command(node, address or source.kafka, topic, *flags)
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=120, check=False, **options)
    return done.returncode, done.stdout + done.stderr


def succeed(*arguments, **options):
    code, output = run(*arguments, **options)
    assert code == 0, output
    return output


def ends(server, topic, partition=0):
    with consumer(config(server)) as client:
        return client.get_watermark_offsets(TopicPartition(topic, partition), TIMEOUT)


def contents(server, topic, partition=0, offset=None):
    start = ends(server, topic, partition)[0] if offset is None else offset
    records = read(config(server), topic, start, partition)
    return [(one.offset(), one.key(), one.value(), one.headers(), one.timestamp()) for one in records]


def messages(node, topic):
    """Counts the messages of a stream, even while it is unavailable."""
    info = json.loads(cli(node.address, "stream", "info", topic.replace(".", "_"), "--json"))
    return sum(shard["messages"] for shard in info["shards"])


def settings(server, topic):
    described = admin(config(server), "describe_configs", ConfigResource("topic", topic))
    return {name: entry.value for name, entry in described.items() if not entry.is_default}


def test_the_guide_moves_records_settings_and_offsets(node, source, topic):
    conf, now = config(source), int(time.time() * 1000)
    declared = {"retention.ms": "864000000", "segment.bytes": "10485760"}
    create(conf, topic, 3, declared)
    for index, codec in enumerate(["none", "gzip", "snappy", "lz4", "zstd"]):
        fields = {"headers": [("a", b"1"), ("b", None)], "timestamp": now + (index % 3 - 1) * 60_000}
        records = [{"key": f"k{n}", "value": codec * n if n else None, "partition": n % 2, **fields} for n in range(20)]
        produce({**conf, "compression.type": codec}, topic, records)
    admin(conf, "delete_records", TopicPartition(topic, 0, 13))
    commit(conf, f"{topic}-group", topic, 20, "note")

    text = GUIDE.read_text().replace("kafka.example.com:9092", f"{source.kafka} --topic {topic}")
    check, copy, finish = (
        [program(), "--server", node.address, *shlex.split(line)]
        for line in re.findall("^ +mainstem (import .*)", text, re.M)
    )
    assert "can be imported" in subprocess.check_output(check, text=True)
    assert topic not in admin_topics(node)
    subprocess.run(copy, check=True)
    assert topic not in cli(node.address, "export")
    produce(conf, topic, [{"value": "late", "partition": 0}])
    admin(conf, "delete_records", TopicPartition(topic, 0, 15))
    subprocess.run(copy, check=True)
    commit(conf, f"{topic}-group", topic, 30, "later")
    subprocess.run(finish, check=True)

    for partition in range(3):
        assert ends(node, topic, partition) == ends(source, topic, partition)
        assert contents(node, topic, partition) == contents(source, topic, partition)
    assert ends(node, topic) == (15, 51)
    assert contents(node, topic, offset=14) == contents(source, topic)
    assert declared.items() <= settings(node, topic).items()
    found = committed(config(node), f"{topic}-group", topic)
    assert (found.offset, found.metadata) == (30, "later")
    assert committed(config(node), f"{topic}-group", topic, 1).offset < 0
    assert "imported earlier" in succeed(node, source, topic)
    produce(conf, topic, [{"value": "too late", "partition": 1}])
    assert "since the import finished" in run(node, source, topic)[1]
    assert produce(config(node), topic, [{"value": "next", "partition": 0}]) == [51]
    produce(config(node), topic, [{"value": "new", "partition": partition} for partition in (1, 2, 2)])
    assert "since the import finished" in run(node, source, topic)[1]
    admin(config(node), "delete_records", TopicPartition(topic, 2, 1))
    assert "AUTO_OFFSET_RESET" in error_of(contents, node, topic, 2, 0)
    commit(config(node), f"{topic}-group", topic, 52)
    assert committed(config(node), f"{topic}-group", topic).offset == 52


def admin_topics(server):
    with consumer(config(server)) as client:
        return client.list_topics(timeout=TIMEOUT).topics


def compact(source, topic):
    """Writes each of 5 keys 4 times, and waits until one value of each is left."""
    produce(config(source), topic, [{"key": f"k{n % 5}", "value": str(n) if n != 17 else None} for n in range(20)])

    def is_compacted():
        produce(config(source), topic, [{"key": "roll", "value": "x"}])
        time.sleep(0.2)
        return contents(source, topic)[0][0] == 15

    until(is_compacted)


def test_a_compacted_topic_keeps_its_gaps(node, source, topic):
    create(config(source), topic, 1, COMPACTED)
    compact(source, topic)
    commit(config(source), topic, topic, 3)
    succeed(node, source, topic)
    assert contents(node, topic, offset=3)[:5] == contents(source, topic, offset=3)[:5]
    assert ends(node, topic) == ends(source, topic)
    assert committed(config(node), topic, topic).offset == 3
    produce(config(node), topic, [{"key": "k0", "value": "new"}])
    until(lambda: contents(node, topic)[0][0] == 16)


@pytest.mark.parametrize("flags", [[], ["--drop-setting=delete.retention.ms"]])
def test_a_key_stays_deleted_if_its_tombstone_expires_between_runs(node, source, topic, flags):
    create(config(source), topic, 1, {**COMPACTED, "delete.retention.ms": "100"})
    produce(config(source), topic, [{"key": "deleted", "value": "old"}, {"key": "kept", "value": "v"}])
    succeed(node, source, topic, "--no-finish", *flags)
    produce(config(source), topic, [{"key": "deleted", "value": None}])

    def keys(server):
        return {key for _, key, *_ in contents(server, topic)}

    def is_removed():
        produce(config(source), topic, [{"key": "roll", "value": "x"}])
        time.sleep(0.2)
        return keys(source) == {b"kept", b"roll"}

    until(is_removed)
    succeed(node, source, topic, *flags)
    assert keys(node) == {b"kept", b"roll"}


def test_an_unknown_setting_cannot_be_dropped(node, source, topic):
    create(config(source), topic, 1, {"retention.ms": "3600000"})
    code, output = run(node, source, topic, "--drop-setting=retention_ms")
    assert code == 2 and '"retention_ms"' in output
    assert topic not in cli(node.address, "stream", "ls").replace("_", ".")


def test_a_dropped_compaction_enables_no_retention(node, other, topic):
    create(config(other), topic, 1, {"cleanup.policy": "compact", "retention.ms": "1000"})
    succeed(node, other, topic, "--drop-setting=cleanup.policy")
    assert settings(node, topic)["retention.ms"] == "-1"


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_old_timestamps_delete_no_unread_record(node, other, topic, policy):
    create(config(other), topic, 1, {"cleanup.policy": policy})
    old = int(time.time() - 30 * 86_400) * 1000
    produce(
        config(other),
        topic,
        [{"key": key, "value": value, "timestamp": old} for key, value in ["a1", ("a", None), "b1"]],
    )
    succeed(node, other, topic)
    # Expiry would have begun within this time.
    time.sleep(1.5)
    assert contents(node, topic) == contents(other, topic)


def test_retention_by_size_deletes_records_only_on_request(node, kafka, topic):
    create(config(kafka), topic, 1, {"retention.bytes": "100000", "max.message.bytes": "2000"})
    produce(config(kafka, compression_type="zstd", batch_num_messages=10), topic, ["x" * 1_000] * 200 + ["x" * 3_000])
    for flags in (["--dry-run"], ["--no-finish"], []):
        code, output = run(node, kafka, topic, *flags)
        assert code != 0 and "would delete its oldest records" in output
    assert "offset 200: a producer could not send" in run(node, kafka, topic, "--dry-run", "--trim")[1]
    succeed(node, kafka, topic, "--trim")
    until(lambda: ends(node, topic)[0] > 0)


def test_an_import_does_not_finish_while_a_group_has_members(node, source, topic):
    create(config(source), topic)
    produce(config(source), topic, ["a"])
    commit(config(source), topic, topic, 1)
    with Members(config(source), topic) as members:
        members.add()
        members.settle(1)
        code, output = run(node, source, topic)
        assert code != 0 and "has members" in output
        assert error_of(produce, config(node, message_timeout_ms=300), topic, ["b"])
    succeed(node, source, topic)
    assert contents(node, topic) == contents(source, topic)


def test_a_recreated_topic_does_not_continue_the_old_copy(node, source, topic):
    create(config(source), topic)
    produce(config(source), topic, ["old"])
    succeed(node, source, topic, "--no-finish")
    admin(config(source), "delete_topics", topic)
    until(lambda: not error_of(create, config(source), topic))
    produce(config(source), topic, ["new", "new"])
    code, output = run(node, source, topic)
    assert code != 0 and "a stream with this name exists" in output


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        (["--from", "kafka://user:secret@host:9092"], "HOST:PORT"),
        (["--from-ca", "absent.pem"], "absent.pem"),
        (["--from-user", "a", "--from-mechanism", "plain"], "KAFKA_PASSWORD"),
        (["--from-tls"], "cannot read from Kafka"),
        ([], "no such topic"),
    ],
)
def test_bad_input_names_its_cause(node, other, topic, flags, cause):
    code, output = run(node, other, topic, *flags)
    assert code != 0 and cause in output and "secret" not in output


def test_a_dry_run_names_every_obstacle(node, kafka, topic):
    unsupported = {"unclean.leader.election.enable": "true", "message.timestamp.before.max.ms": "60000"}
    create(config(kafka), topic, 1, {**unsupported, "max.message.bytes": "9000000"})
    records = ["fine", "x" * 5_000_000, {"value": "v", "headers": {"Mainstem-Kafka": "1"}}]
    produce(config(kafka, message_max_bytes=9_000_000, compression_type="lz4"), topic, records)
    code, output = run(node, kafka, f"{topic},{topic.replace('.', '_')}", "--dry-run", "--replicas=3")
    assert code != 0
    for obstacle in [*unsupported, "replication factor", "collides", "offset 1", "offset 2"]:
        assert obstacle in output
    code, output = run(node, kafka, topic, f"--drop-setting={','.join(unsupported)}")
    assert code != 0 and "partition 0: offset 1" in output


def test_aborted_and_open_transactions_are_not_copied(node, kafka, topic):
    create(config(kafka), topic)
    first, second = (Producer(config(kafka, transactional_id=f"{topic}-{n}")) for n in range(2))

    def send(producer, value):
        producer.produce(topic, value)
        assert producer.flush(TIMEOUT) == 0

    for producer in (first, second):
        producer.init_transactions(TIMEOUT)
    for round_number in range(4):
        loser, winner = (first, second) if round_number % 2 else (second, first)
        loser.begin_transaction()
        winner.begin_transaction()
        for _ in range(2):
            # Transactions span several fetches.
            send(loser, "aborted" * 100_000)
            send(winner, "winner!" * 100_000)
        loser.abort_transaction(TIMEOUT)
        winner.commit_transaction(TIMEOUT)
    commit(config(kafka), topic, topic, 0)
    first.begin_transaction()
    send(first, "open")
    code, output = run(node, kafka, topic)
    assert code != 0 and "open transaction" in output
    first.abort_transaction(TIMEOUT)
    until(lambda: run(node, kafka, topic)[0] == 0)

    assert committed(config(node), topic, topic).offset == 0
    resumed = contents(node, topic, offset=0)
    assert resumed == contents(kafka, topic)
    assert [value[:7] for _, _, value, _, _ in resumed] == [b"winner!"] * 8
    assert ends(node, topic)[1] == ends(kafka, topic)[1]
    # Kafka Streams deletes the records below its commit, which can be the offset of a marker.
    commit_offset = resumed[1][0] + 1
    admin(config(node), "delete_records", TopicPartition(topic, 0, commit_offset))
    assert contents(node, topic, offset=commit_offset) == resumed[2:]


@pytest.mark.parametrize(
    ("protocol", "mechanism"),
    [("SSL", None), ("SASL_PLAINTEXT", "PLAIN"), ("SASL_SSL", "SCRAM-SHA-256"), ("SASL_SSL", "SCRAM-SHA-512")],
)
def test_tls_and_sasl(node, kafka, topic, protocol, mechanism, tmp_path):
    create(config(kafka), topic)
    produce(config(kafka), topic, ["a"])
    flags, address = ["--from-ca", kafka.certificate] if "SSL" in protocol else [], kafka.addresses[protocol]
    assert run(node, kafka, topic, address=address)[0] != 0
    if mechanism:
        flags += ["--from-user", USER, "--from-mechanism", mechanism]
        code, output = run(node, kafka, topic, *flags, address=address, env={**os.environ, "KAFKA_PASSWORD": "wrong"})
        assert code != 0 and "login" in output
        (tmp_path / "password").write_text(f"\ufeff{PASSWORD}\r\n")
        flags += ["--from-password-file", tmp_path / "password"]
    succeed(node, kafka, topic, *flags, address=address)
    assert contents(node, topic) == contents(kafka, topic)


def test_an_import_survives_a_kill_of_each_process(source, topic, tmp_path):
    create(config(source), topic, 2)
    with listener(tmp_path) as node:
        for victim in (None, source, node):
            produce(config(source), topic, [{"value": os.urandom(2_000), "partition": n % 2} for n in range(6_000)])
            with subprocess.Popen(command(node, source.kafka, topic, "--no-finish")) as process:
                time.sleep(0.15)
                (victim or process).kill()
                if victim:
                    victim.start()
        until(lambda: run(node, source, topic)[0] == 0)
        for partition in range(2):
            copied = contents(node, topic, partition)
            assert len(copied) == 9_000 and copied == contents(source, topic, partition)


def test_a_declaration_neither_copies_nor_removes_the_ends_of_an_import(node, other, topic, tmp_path):
    create(config(other), topic, 1, {"segment.bytes": "10485760"})
    produce(config(other), topic, ["x"])
    succeed(node, other, topic)
    name = topic.replace(".", "_")
    declared = cli(node.address, "export")
    assert "imported.ends" not in declared
    (tmp_path / "streams.toml").write_text(declared.replace("10485760", "20971520"))
    cli(node.address, "apply", str(tmp_path / "streams.toml"), "--yes")
    info = cli(node.address, "stream", "info", name, "--json")
    assert "20971520" in info
    assert "imported.ends" in info


@pytest.mark.parametrize("count", [5, 8])
def test_a_resumed_import_detects_replaced_records(node, topic, tmp_path, count):
    with listener(tmp_path) as source:
        create(config(source), topic)
        produce(config(source), topic, ["kept"] * 5)
        source.stop()
        shutil.copytree(tmp_path / "data", tmp_path / "earlier")
        source.start()
        produce(config(source), topic, ["lost"] * 5)
        succeed(node, source, topic, "--no-finish")
        # An unclean leader election has the same effect.
        source.stop()
        shutil.rmtree(tmp_path / "data")
        (tmp_path / "earlier").rename(tmp_path / "data")
        source.start()
        produce(config(source), topic, ["new"] * count)
        code, output = run(node, source, topic)
    assert code != 0
    assert "offset 5 differs" in output


def test_a_resumed_import_detects_an_unclean_election_despite_equal_records(node, topic, tmp_path):
    def leader():
        return AdminClient(conf).list_topics(topic, TIMEOUT).topics[topic].partitions[0]

    last = [{"value": "same", "timestamp": int(time.time() * 1000)}] * 20
    settings = {"unclean.leader.election.enable": "true", "broker.session.timeout.ms": 3000}
    with running(tmp_path / "1", settings) as first, first.peer(2) as lost, first.peer(3) as stale:
        conf = config(first)
        admin(conf, "create_topics", NewTopic(topic, 1, replica_assignment=[[2, 3]]))
        stale.kill()
        until(lambda: leader().isrs == [2])
        produce(conf, topic, ["lost", *last])
        succeed(node, first, topic, "--no-finish", "--replicas=1")
        lost.kill()
        stale.start()
        until(lambda: leader().leader == 3)
        produce(conf, topic, ["new", *last])
        code, output = run(node, first, topic, "--replicas=1")
    assert code != 0
    assert "an unclean leader election has replaced" in output


def test_an_inherited_retention_does_not_follow_the_node(other, topic, tmp_path):
    create(config(other), topic, 1, COMPACTED)
    with listener(tmp_path / "node", "--kafka-retention", "2s") as node:
        succeed(node, other, topic)
        settings = admin(config(node), "describe_configs", ConfigResource("topic", topic))
        assert settings["retention.ms"].value == "604800000"


def test_a_reader_of_imported_offsets_learns_that_later_records_were_deleted(node, other, topic):
    create(config(other), topic)
    produce(config(other), topic, ["imported"] * 3)
    succeed(node, other, topic)
    produce(config(node), topic, ["later"] * 2)
    admin(config(node), "delete_records", TopicPartition(topic, 0, 4))
    assert "AUTO_OFFSET_RESET" in error_of(read, config(node), topic, 1)


def test_an_import_continues_after_its_output_is_closed(node, other, topic):
    later = f"{topic}z"
    for name in (topic, later):
        create(config(other), name)
        produce(config(other), name, ["value"])
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as closed:
        subprocess.run(command(node, other.kafka, topic, "--topic", later), stdout=closed, timeout=120, check=True)
    assert contents(node, later) == contents(other, later)


def test_an_import_that_a_release_began_is_resumed(other, topic, tmp_path, monkeypatch):
    create(config(other), topic, settings={"cleanup.policy": "compact,delete", "retention.ms": "86400000"})
    produce(config(other), topic, [{"key": "first", "value": "old"}])
    monkeypatch.setenv("MAINSTEM_PROGRAM", released_program())
    with listener(tmp_path) as node:
        succeed(node, other, topic, "--no-finish")
        node.stop()
        monkeypatch.undo()
        node.start()
        produce(config(other), topic, [{"key": "second", "value": "new"}])
        succeed(node, other, topic)
        assert contents(node, topic) == contents(other, topic)
