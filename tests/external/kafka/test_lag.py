"""The lag of groups, as Kafka's tools and the native ones report it."""

import contextlib

import kafka
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient, NewTopic

from mainstem import Client
from servers import until
from support import TIMEOUT, admin, commit, config, create, produce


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
