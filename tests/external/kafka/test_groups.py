"""Consumer groups and their offsets."""

import contextlib
import json
import subprocess

import pytest
from confluent_kafka import OFFSET_INVALID, Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from servers import ANY_PORT, cli, program, until
from support import (
    TIMEOUT,
    Members,
    admin,
    await_health,
    commit,
    committed,
    config,
    create,
    error_of,
    listener,
    produce,
    read,
)

PROTOCOLS = [{}, {"partition_assignment_strategy": "cooperative-sticky"}, {"group_protocol": "consumer"}]


@pytest.mark.parametrize("protocol", PROTOCOLS, ids=["eager", "cooperative", "incremental"])
def test_members_share_the_partitions(node, stream, protocol):
    conf = config(node)
    create(conf, stream, 6)
    with Members(config(node, **protocol), stream) as group:
        group.add()
        group.settle(6)
        group.add()
        group.add()
        group.settle(2)
        produce(conf, stream, [{"value": b"%d" % index, "partition": index} for index in range(6)])
        group.poll_until(lambda: len(group.values) == 6)
        for client in group.clients:
            client.commit(asynchronous=False)
        assert len(admin(conf, "describe_consumer_groups", stream).members) == 3
        assert "NON_EMPTY_GROUP" in error_of(admin, conf, "delete_consumer_groups", stream)
        assert "UNKNOWN_MEMBER_ID" in error_of(commit, conf, stream, stream, 0)
        group.clients.pop().close()
        group.settle(3)
        produce(conf, stream, [{"value": b"%d" % (6 + index), "partition": index} for index in range(6)])
        group.poll_until(lambda: len(group.values) >= 12)
        assert sorted(map(int, group.values)) == list(range(12))


def test_static_member_restarts_without_a_rebalance(node, stream):
    create(config(node), stream, 2)
    with Members(config(node), stream) as group:
        for instance in "ab":
            group.add({"group.instance.id": instance})
        group.settle(1)
        before = group.rebalances
        group.clients.pop().close()
        group.add({"group.instance.id": "b"})
        group.settle(1)
        assert group.rebalances == before + 1


def test_offsets_are_native_consumers(node, stream, tmp_path):
    conf, topic, native, group = config(node), f"{stream}.eu", f"{stream}_eu", f"{stream} billing.v2"
    create(conf, topic, 2, {"cleanup.policy": "compact"})
    produce(conf, topic, [{"key": b"k", "value": b"v", "partition": 0}] * 5)
    commit(conf, group, topic, 4)
    commit(conf, group, topic, 2, "note")
    commit(conf, stream, topic, 3)
    cli(node.address, "consumer", "reset", native, stream, "--from=beginning", "--yes")
    assert committed(conf, stream, topic).offset == 0
    assert f"[consumers.{native}." not in cli(node.address, "export")
    assert "redeliver after" not in cli(node.address, "consumer", "info", native, stream)
    consume = [program(), "-s", node.address, "consume", native, stream]
    assert b"Kafka group" in subprocess.run(consume, capture_output=True, check=False, timeout=TIMEOUT).stderr

    cli(node.address, "backup", "run", native, "--to", f"{tmp_path}/backup")
    assert '"format":3' in next(tmp_path.glob("backup/runs/*/*.json")).read_text()
    with listener(tmp_path / "restored") as restored:
        cli(restored.address, "backup", "restore", native, "--from", f"{tmp_path}/backup")
        conf = config(restored)
        assert len(read(conf, topic)) == 5
        [found] = admin(conf, "list_consumer_group_offsets", ConsumerGroupTopicPartitions(group)).topic_partitions
        assert (found.topic, found.offset, found.metadata) == (topic, 2, "note")
        admin(conf, "delete_consumer_groups", stream)
        assert [one.group_id for one in admin(conf, "list_consumer_groups").valid] == [group]
        assert committed(conf, stream, topic).offset == OFFSET_INVALID


def test_killing_each_node_duplicates_nothing_and_causes_no_rebalance(nodes):
    conf = config(*nodes, reconnect_backoff_max_ms=500)
    create(conf, "orders", 3)
    with Members(conf, "orders") as group:
        for _ in range(3):
            group.add()
        group.settle(1)
        before, sent = group.rebalances, 0
        producer = Producer({**conf, "enable.idempotence": True, "batch.num.messages": 10})
        for server in nodes:
            for number in range(sent, sent := sent + 600):
                producer.produce("orders", b"%d" % number, partition=number % 3)
            group.poll_until(lambda sent=sent: len(group.values) > sent - 600)
            server.kill()
            group.poll_until(lambda sent=sent: len(group.values) >= sent)
            for client in group.clients:
                until(lambda client=client: not error_of(client.commit, asynchronous=False))
            server.start()
            await_health(server)
        assert group.rebalances == before
        for partition in range(3):
            values = [int(one.value()) for one in read(conf, "orders", partition=partition)]
            assert values == list(range(partition, sent, 3))
            assert committed(conf, "orders", "orders", partition).offset == sent // 3


@pytest.fixture
def regions(tmp_path):
    """Yields the writer and the mirror of a topic with three records and a committed offset."""
    with contextlib.ExitStack() as stack:
        eu, us = (
            stack.enter_context(listener(tmp_path / name, "--cluster-name", name, "--gateway-listen", ANY_PORT))
            for name in ("eu", "us")
        )
        for here, there in [(eu, us), (us, eu)]:
            cli(here.address, "gateway", "add", there.folder.name, "--url", there.gateway, "--allow=mirror,take-over")
        create(config(eu), "shop.orders", 2)
        produce(config(eu), "shop.orders", [{"value": b"v", "partition": 0}] * 3)
        mirror = [program(), "-s", us.address, "mirror", "create", "shop_orders", "--from=eu"]
        until(lambda: subprocess.run(mirror, check=False, timeout=TIMEOUT).returncode == 0)
        commit(config(eu), "billing", "shop.orders", 2, "note")
        yield eu, us


def test_offsets_follow_a_promotion(regions):
    _, us = regions
    cli(us.address, "mirror", "promote", "shop_orders", "--yes")
    found = committed(config(us), "billing", "shop.orders")
    assert (found.offset, found.metadata) == (2, "note")
    assert committed(config(us), "billing", "shop.orders", 1).offset == OFFSET_INVALID
    commit(config(us), "billing", "shop.orders", 3)
    assert produce(config(us), "shop.orders", [{"value": b"v", "partition": 0}]) == [3]


def test_copy_that_was_set_aside_is_read_only_by_name(regions):
    eu, us = regions
    cli(us.address, "gateway", "pause", "eu")
    produce(config(eu), "shop.orders", [{"value": b"only in eu", "partition": 1}])
    cli(us.address, "mirror", "promote", "shop_orders", "--force", "--yes")
    cli(us.address, "gateway", "resume", "eu")
    rejoin = [program(), "-s", eu.address, "mirror", "rejoin", "shop_orders", "--yes"]
    until(lambda: subprocess.run(rejoin, check=False, timeout=TIMEOUT).returncode == 0)
    assert [one.value() for one in read(config(eu), "shop_orders-aside-1", partition=1)] == [b"only in eu"]
    assert "shop_orders-aside-1" not in AdminClient(config(eu)).list_topics(timeout=TIMEOUT).topics


def test_former_writer_makes_its_clients_reconnect(regions):
    eu, us = regions

    def connections(name):
        return {one["id"] for one in json.loads(cli(eu.address, "client", "ls", "--json")) if one["name"] == name}

    producer = Producer(config(eu, client_id="producer"))
    producer.produce("shop.orders", b"v")
    assert producer.flush(TIMEOUT) == 0
    member = Consumer(config(eu, client_id="member", group_id="billing", enable_auto_commit=False))
    offsets = [TopicPartition("shop.orders", 0, 3)]
    member.commit(offsets=offsets, asynchronous=False)
    cli(us.address, "mirror", "promote", "shop_orders", "--yes")
    producing, committing = connections("producer"), connections("member")
    producer.produce("shop.orders", b"v")

    def commit_again():
        error_of(member.commit, offsets=offsets, asynchronous=False)
        return connections("member") - committing

    until(commit_again)
    until(lambda: connections("producer") - producing)
    producer.purge()
    member.close()


def test_topic_is_created_while_a_node_is_down(nodes):
    nodes.pop().kill()
    conf = config(*nodes)
    until(lambda: "TOPIC_ALREADY_EXISTS" in error_of(admin, conf, "create_topics", NewTopic("later", 1, 3)))
    assert produce(conf, "later", [b"first"]) == [0]


def test_member_waits_for_an_offline_partition(nodes):
    conf = config(*nodes, reconnect_backoff_max_ms=500)
    cli(nodes[0].address, "stream", "create", "single", "--explicit-shards", "--replicas=1")
    produce(conf, "single", [b"old", b"new"])
    commit(conf, "single", "single", 1)

    def leader(*servers):
        return AdminClient(config(*servers)).list_topics("single", TIMEOUT).topics["single"].partitions[0].leader

    owner = nodes.pop(leader(*nodes) - 1)
    owner.kill()
    until(lambda: leader(*nodes) == -1)
    with Members(conf, "single") as group:
        group.add()
        group.poll_until(lambda: any("code=CoordinatorLoad" in (one.folder / "log").read_text() for one in nodes))
        owner.start()
        group.poll_until(lambda: group.values == [b"new"])
    # A node that may be isolated sends its clients to the others, if it has seen their listeners.
    until(lambda: len(AdminClient(config(nodes[1])).list_topics(timeout=TIMEOUT).brokers) == 3)
    owner.kill()
    nodes[0].kill()
    # The cluster may have moved the replica since the restart, so any leader is valid.
    assert leader(nodes[1]) != -1
