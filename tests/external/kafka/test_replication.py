"""The replication factor of a topic."""

import contextlib

import kafka
from confluent_kafka.admin import AdminClient, NewTopic

from servers import until
from support import TIMEOUT, admin, config, produce


def replicas(conf, topic):
    partitions = AdminClient(conf).list_topics(topic, TIMEOUT).topics[topic].partitions
    return [partitions[index].replicas for index in sorted(partitions)]


def test_factor_two_survives_the_loss_of_a_node(nodes):
    conf = config(*nodes[:2])
    admin(conf, "create_topics", NewTopic("orders", 6, 2, config={"min.insync.replicas": "1"}))
    assert [len(one) for one in replicas(conf, "orders")] == [2] * 6
    nodes[2].kill()
    assert produce(conf, "orders", [{"value": b"v", "partition": index} for index in range(6)]) == [0] * 6
    assert [len(one) for one in replicas(conf, "orders")] == [2] * 6


def test_reassignment_changes_only_the_factor(nodes):
    conf = config(*nodes)
    admin(conf, "create_topics", NewTopic("orders", 2, 1))
    produce(conf, "orders", [{"value": b"v", "partition": 0}])
    with contextlib.closing(kafka.KafkaAdminClient(bootstrap_servers=nodes[0].kafka)) as client:

        def errors(*assignments):
            wanted = {kafka.TopicPartition("orders", index): one for index, one in enumerate(assignments)}
            return {error and error.__name__ for error in client.alter_partition_reassignments(wanted).values()}

        elsewhere = [[one[0] % 3 + 1] for one in replicas(conf, "orders")]
        for rejected in (elsewhere, [[1, 2, 3]], [[1, 2, 3], [1]], [None, None]):
            assert errors(*rejected) == {"InvalidReplicationAssignmentError"}
        for brokers in ([1, 2, 3], [1, 2]):
            assert errors(brokers, brokers) == {None}
            until(lambda brokers=brokers: [len(one) for one in replicas(conf, "orders")] == [len(brokers)] * 2)
    assert produce(conf, "orders", [{"value": b"v", "partition": 0}]) == [1]
