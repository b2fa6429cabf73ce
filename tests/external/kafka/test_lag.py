"""The lag of groups, as Kafka's tools and the native ones report it."""

import contextlib
import json
import subprocess

import kafka
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from mainstem import Client
from servers import cli, until
from support import TIMEOUT, admin, commit, committed, config, consumer, create, produce, read
from test_golden_regions import link, region, retry, run

# librdkafka counts an offset below this value back from the end, as `kcat -o -3` does.
OFFSET_TAIL = -2000


def test_backlog_includes_the_partitions_without_an_offset(node, stream):
    conf = config(node)
    create(conf, stream, 2)
    produce(conf, stream, [{"value": b"v", "partition": index % 2} for index in range(10)])
    with (
        Client(node.address) as client,
        contextlib.closing(kafka.KafkaAdminClient(bootstrap_servers=node.kafka)) as tool,
    ):

        def backlogs():
            return [[shard.backlog for shard in one.proto.shards] for one in client.consumers(stream)]

        def delete(*indexes):
            errors = tool.delete_group_offsets(stream, [kafka.TopicPartition(stream, index) for index in indexes])
            assert set(errors.values()) == {kafka.errors.NoError}

        commit(conf, stream, stream, 4)
        assert backlogs() == [[1, 5]]
        delete(0)
        assert backlogs() == [[5, 5]]
        delete(0, 1)
        assert backlogs() == []


def end_offset(conf, topic):
    with consumer(conf) as client:
        return client.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT)[1]


def test_the_end_offset_follows_the_last_record(node, stream):
    conf = config(node)
    create(conf, stream)
    produce(conf, stream, ["x"] * 3)
    commit(conf, stream, stream, 3)
    for sequence, end in [(3, 2), (2, 1), (1, 3)]:
        cli(node.address, "stream", "delete-message", stream, str(sequence), "--yes")
        assert (end_offset(conf, stream), committed(conf, stream, stream).offset) == (end, end)
    assert produce(conf, stream, ["x"]) == [3]


def test_unused_sequences_are_not_messages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us, Client(us.address) as client:
        link(eu, us)
        retry(us, "region protect --from eu */*")
        retry(eu, "stream create t")
        produce(config(eu), "t", map(str, range(10)))
        run(eu, "consumer create t workers")
        commit(config(eu), "g", "t", 10)
        retry(us, "consumer info t workers")
        retry(us, "consumer info t g")
        until(lambda: committed(config(us), "g", "t").offset == 10)
        eu.kill()
        run(us, "region failover --from eu --yes --force")

        assert json.loads(run(us, "consumer info t workers --json"))["behind"] == 10
        assert client.consumer_info("t", "workers").behind == 10
        assert (end_offset(config(us), "t"), committed(config(us), "g", "t").offset) == (10, 10)
        assert [record.value() for record in read(config(us), "t", OFFSET_TAIL - 3)] == [b"7", b"8", b"9"]
        run(us, "pub t 10 --expect-last-sequence 10")
        with pytest.raises(subprocess.CalledProcessError):
            run(us, "pub t 11 --expect-last-sequence 10")
        assert run(us, "sub t --from last-3 --raw").split() == ["8", "9", "10"]


def listed(conf):
    found = admin(conf, "list_consumer_groups")
    return sorted(group.group_id for group in found.valid)


def test_list_follows_commits_and_deletions(node, stream):
    conf = config(node)
    create(conf, stream)
    assert stream not in listed(conf)
    commit(conf, stream, stream, 0)
    assert stream in listed(conf)
    admin(conf, "delete_consumer_groups", stream)
    assert stream not in listed(conf)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_offline_topic_does_not_hide_the_groups_of_others(nodes, is_restarted):
    conf = config(*nodes)
    create(conf, "orders")
    commit(conf, "billing", "orders", 0)
    admin(conf, "create_topics", NewTopic("scratch", 1, 1))
    until(lambda: listed(conf) == ["billing"])
    [broker] = AdminClient(conf).list_topics("scratch", TIMEOUT).topics["scratch"].partitions[0].replicas
    nodes.pop(broker - 1).kill()
    # A restarted node knows neither the groups nor the address of the missing broker.
    for node in nodes if is_restarted else []:
        node.kill()
        node.start()

    conf = config(*nodes)
    until(lambda: listed(conf) == ["billing"])
    [found] = admin(conf, "list_consumer_group_offsets", ConsumerGroupTopicPartitions("billing")).topic_partitions
    assert (found.topic, found.offset) == ("orders", 0)
    assert admin(conf, "describe_consumer_groups", "billing").state.name == "EMPTY"
