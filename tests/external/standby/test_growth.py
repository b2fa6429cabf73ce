"""Mirrors follow a stream that gains shards, and a failover can lose the new ones."""

from deployment import create_stream, eventually
from kafka_producer import KafkaProducer
from servers import ANY_PORT


def kafka_regions(deployment):
    eu, us = (deployment.add(name, "--kafka-listen", ANY_PORT) for name in ("eu", "us"))
    us.protect(eu)
    return eu, us


def produce(region, partition):
    producer = KafkaProducer(region.nodes[0].kafka, "orders", partition)
    eventually(lambda: producer.produce(0)[0] == 0)


def counts(region, stream="orders"):
    return [shard.messages for shard in region.client.stream(stream).shards]


def test_standby_has_the_acknowledged_records_of_a_new_shard(deployment):
    eu, us = kafka_regions(deployment)
    create_stream(eu, us, "orders", explicit_shards=True)
    eu.client.create_consumer("orders", "worker")
    eu.run("stream edit orders --shards 2")
    produce(eu, 1)
    us.client.promote_mirror("orders")
    us.run("stream edit orders --shards 3")
    produce(us, 2)
    deployment.lose(us)
    eu.client.promote_mirror("orders", force=True)

    assert counts(eu) == [0, 1, 1]
    assert eu.finish_jobs("orders", "worker", 2) == ["x", "x"]


def test_former_writer_sets_aside_the_shards_that_its_successor_has_missed(deployment):
    eu, us = kafka_regions(deployment)
    create_stream(eu, us, "orders", "quorum", explicit_shards=True)
    produce(eu, 0)
    eventually(lambda: counts(us) == [1])
    deployment.cut(eu, us)
    eu.run("stream edit orders --shards 3")
    produce(eu, 1)
    produce(eu, 2)
    us.fail_over(eu)
    us.run("stream edit orders --shards 2")
    produce(us, 1)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.fail_back(us)

    assert counts(eu) == [1, 1]
    assert counts(eu, "orders-aside-1") == [1, 1, 1]


def test_mirror_with_too_few_nodes_adds_the_shards(deployment):
    eu, us = deployment.add("eu", "--kafka-listen", ANY_PORT), deployment.add("us", nodes=3)
    eu.client.create_stream("orders", explicit_shards=True)
    us.run("mirror create orders --from eu --replicas 3")
    us.nodes[2].kill()
    eventually(lambda: "error" not in us.run("node rm us3 --force --yes", succeeds=None))
    eu.run("stream edit orders --shards 2")
    produce(eu, 1)
    eventually(lambda: counts(us) == [0, 1])


def test_third_region_with_a_lost_shard_follows_the_settings_of_the_new_writer(deployment):
    eu, us = kafka_regions(deployment)
    ap = deployment.add("ap")
    create_stream(eu, us, "orders", "quorum", explicit_shards=True, max_messages=10)
    ap.client.create_mirror("orders", "eu")
    deployment.cut(eu, us)
    eu.run("stream edit orders --shards 2")
    eventually(lambda: counts(ap) == [0, 0])
    deployment.lose(eu)
    us.fail_over(eu)
    us.client.update_stream("orders", max_messages=1000)
    eventually(lambda: ap.spec("orders").limits.max_messages == 1000)
