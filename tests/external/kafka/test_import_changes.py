"""`mainstem import kafka` while the broker in KAFKA_REFERENCE changes its leaders and settings between runs."""

import signal
import subprocess
import time

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from broker import running
from servers import cli, freeze, until
from support import TIMEOUT, admin, commit, committed, config, consumer, create, produce
from test_import import COMPACTED, command, contents, run, settings, succeed


def alter_broker(conf, name, value):
    operation = AlterConfigOpType.DELETE if value is None else AlterConfigOpType.SET
    entries = [ConfigEntry(name, value, incremental_operation=operation)]
    admin(conf, "incremental_alter_configs", ConfigResource("broker", "1", incremental_configs=entries))

    def is_applied():
        entry = admin(conf, "describe_configs", ConfigResource("broker", "1"))[name]
        return entry.is_default if value is None else entry.value == value

    until(is_applied)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    values = {"unclean.leader.election.enable": "true", "broker.session.timeout.ms": 3000}
    with running(tmp_path_factory.mktemp("kafka") / "1", values) as broker:
        yield broker


def test_a_resumed_import_disables_retention(node, first):
    conf = config(first)
    alter_broker(conf, "log.retention.ms", "600000")
    create(conf, "unlimited", 1)
    produce(conf, "unlimited", ["a"])
    succeed(node, first, "unlimited", "--no-finish")
    alter_broker(conf, "log.retention.ms", "-1")
    succeed(node, first, "unlimited")
    assert settings(node, "unlimited")["retention.ms"] == "-1"


def test_a_key_stays_deleted_after_a_period_of_short_tombstone_retention(node, first):
    conf, topic = config(first), "shortened"
    create(conf, topic, 1, COMPACTED)
    produce(conf, topic, [{"key": "deleted", "value": "old"}] + [{"key": f"k{n}", "value": "v"} for n in range(30)])
    succeed(node, first, topic, "--no-finish")
    alter_broker(conf, "log.cleaner.delete.retention.ms", "100")
    produce(conf, topic, [{"key": "deleted", "value": None}])

    def has_key(server):
        return b"deleted" in {key for _, key, *_ in contents(server, topic)}

    def is_removed():
        produce(conf, topic, [{"key": "roll", "value": "x"}])
        time.sleep(0.2)
        return not has_key(first)

    until(is_removed)
    alter_broker(conf, "log.cleaner.delete.retention.ms", None)
    succeed(node, first, topic)
    assert not has_key(node)


def test_an_empty_copy_detects_an_unclean_election(node, first):
    conf, topic = config(first), "emptied"

    def partition():
        return AdminClient(conf).list_topics(topic, TIMEOUT).topics[topic].partitions[0]

    with first.peer(2) as lost, first.peer(3) as stale:
        admin(conf, "create_topics", NewTopic(topic, 1, replica_assignment=[[2, 3]]))
        stale.kill()
        until(lambda: partition().isrs == [2])
        produce(conf, topic, ["lost"] * 30)
        admin(conf, "delete_records", TopicPartition(topic, 0, 30))
        succeed(node, first, topic, "--no-finish", "--replicas=1")
        lost.kill()
        stale.start()
        until(lambda: partition().leader == 3)
        produce(conf, topic, ["new"] * 40)
        code, output = run(node, first, topic, "--replicas=1")
    # Until the controller fences the killed peer, it can assign the topic of the next test to that peer.
    until(lambda: list(AdminClient(conf).list_topics(timeout=TIMEOUT).brokers) == [1])
    assert code != 0
    assert "unclean leader election" in output


def test_an_import_does_not_finish_while_a_commit_is_in_a_transaction(node, first):
    conf, topic = config(first), "pending"
    create(conf, topic, 1)
    produce(conf, topic, ["v"] * 10)
    commit(conf, "readers", topic, 2)
    producer = Producer({**conf, "transactional.id": topic})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    with consumer(conf, "readers") as reader:
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 10)], reader.consumer_group_metadata(), TIMEOUT)
    assert run(node, first, topic)[0] != 0
    producer.commit_transaction(TIMEOUT)
    succeed(node, first, topic)
    assert committed(config(node), "readers", topic).offset == 10


def test_a_dropped_empty_policy_enables_no_retention(node, first):
    create(config(first), "unpoliced", 1, {"cleanup.policy": "", "retention.ms": "1000"})
    succeed(node, first, "unpoliced", "--drop-setting=cleanup.policy")
    assert settings(node, "unpoliced")["retention.ms"] == "-1"


def test_an_import_does_not_finish_with_outdated_settings(node, first):
    conf, topic = config(first), "outdated"
    alter_broker(conf, "log.retention.ms", "600000")
    create(conf, topic, 1)
    produce(conf, topic, ["x" * 100_000] * 500)
    with subprocess.Popen(command(node, first.kafka, topic), stderr=subprocess.PIPE, text=True) as importing:
        while topic not in cli(node.address, "stream", "ls"):
            assert importing.poll() is None
        freeze(importing)
        alter_broker(conf, "log.retention.ms", "-1")
        importing.send_signal(signal.SIGCONT)
        assert "settings have changed" in importing.communicate()[1]
