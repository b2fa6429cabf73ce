"""`mainstem import kafka` while the broker in KAFKA_REFERENCE changes its leaders and settings between runs."""

import os
import signal
import subprocess
import time

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from broker import running
from servers import cli, freeze, until
from support import TIMEOUT, admin, commit, committed, config, consumer, create, produce
from test_import import COMPACTED, command, contents, messages, run, settings, succeed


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


@pytest.mark.parametrize("is_first_commit", [False, True])
def test_an_import_does_not_finish_while_a_commit_is_in_a_transaction(node, first, topic, is_first_commit):
    conf = config(first)
    create(conf, topic, 1)
    produce(conf, topic, ["v"] * 10)
    if not is_first_commit:
        commit(conf, topic, topic, 2)
    producer = Producer({**conf, "transactional.id": topic})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    with consumer(conf, topic) as reader:
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 10)], reader.consumer_group_metadata(), TIMEOUT)
    for flag in ("--dry-run", "--no-finish"):
        succeed(node, first, topic, flag)
    assert "commit in an open transaction" in run(node, first, topic)[1]
    producer.commit_transaction(TIMEOUT)
    until(lambda: run(node, first, topic)[0] == 0)
    assert committed(config(node), topic, topic).offset == 10


def test_an_import_follows_the_leaders_of_three_brokers(node, tmp_path, topic):
    def leaders():
        return [one.leader for one in AdminClient(conf).list_topics(topic, TIMEOUT).topics[topic].partitions.values()]

    values = {"broker.session.timeout.ms": 6000, "offsets.topic.replication.factor": 3}
    values["offsets.topic.num.partitions"] = 6
    with running(tmp_path / "1", values) as first, first.peer(2) as second, first.peer(3):
        conf, groups = config(first), [f"group-{n}" for n in range(6)]
        admin(conf, "create_topics", NewTopic(topic, 3, replica_assignment=[[1, 2, 3], [2, 3, 1], [3, 1, 2]]))
        produce(conf, topic, [{"value": os.urandom(10_000), "partition": n % 3} for n in range(3_000)])
        for offset, group in enumerate(groups):
            commit(conf, group, topic, offset)
        # The quota keeps the copy running until the broker is killed.
        with first.quota("mainstem-import", 300_000):
            importing = subprocess.Popen(command(node, first.kafka, topic, "--replicas=1"))
            until(lambda: topic.replace(".", "_") in cli(node.address, "stream", "ls") and messages(node, topic) > 0)
            second.kill()
            assert messages(node, topic) < 3_000
            until(lambda: 2 not in leaders())
        assert importing.wait(120) == 0
        for partition in range(3):
            assert contents(node, topic, partition) == contents(first, topic, partition)
    assert [committed(config(node), group, topic).offset for group in groups] == list(range(6))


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
