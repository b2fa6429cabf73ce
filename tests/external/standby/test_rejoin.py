"""A region that rejoins receives the whole state of a stream."""

import os

import pytest

from deployment import create_stream, eventually, holds_within
from kafka_producer import KafkaProducer
from scenarios import JOBS, busy_stream, expire_jobs_in_the_old_region, finish_jobs_in_the_old_region, publish_jobs
from servers import ANY_PORT


def fail_over_with_an_unconfirmed_message(deployment, eu, us):
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    us.fail_over(eu)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")


def test_failback_keeps_the_ids_of_finished_jobs(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="work-queue", duplicate_window=3600)
    eu.client.create_consumer("orders", "worker")
    publish_jobs(eu)
    assert eu.finish_jobs("orders", "worker", len(JOBS)) == JOBS
    eu.client.publish("orders", "waiting")
    eventually(lambda: us.payloads("orders") == ["waiting"])
    fail_over_with_an_unconfirmed_message(deployment, eu, us)
    assert us.client.publish("orders", JOBS[0], id=JOBS[0]).duplicate
    eu.fail_back(us)

    assert sum(ack.duplicate for ack in publish_jobs(eu)) == len(JOBS)
    assert eu.payloads("orders") == ["waiting"]


def test_failback_keeps_the_offsets_of_trimmed_kafka_batches(deployment):
    eu, us = deployment.add("eu", "--kafka-listen", ANY_PORT), deployment.add("us")
    us.protect(eu)
    create_stream(eu, us, "orders", max_messages=2)
    assert eu.client.publish("orders", "first", id="1").mirrored
    producer = KafkaProducer(eu.nodes[0].kafka, "orders")
    acks = [producer.produce(sequence) for sequence in range(4)]
    assert not any(error for error, _ in acks)
    assert producer.produce(0) == acks[0]
    fail_over_with_an_unconfirmed_message(deployment, eu, us)
    # Both copies now have the same floor, so the rejoin can reuse the old one.
    us.client.publish("orders", "later")
    eu.fail_back(us)
    assert eu.client.publish("orders", "last", id="2").sequence

    for sequence, ack in enumerate(acks):
        assert producer.produce(sequence) == ack


@pytest.mark.parametrize(
    "history", [finish_jobs_in_the_old_region, expire_jobs_in_the_old_region], ids=["consumed", "expired"]
)
def test_rejoin_fetches_deleted_messages_before_the_level_is_restored(deployment, regions, history):
    eu, us = regions
    history(deployment, eu, us)
    with busy_stream(us):
        eventually(lambda: eu.client.rejoin_mirror("orders"))
        eventually(lambda: us.is_level_in_force("orders"))
        assert eu.payloads("orders")[: len(JOBS)] == JOBS
    eventually(lambda: eu.stream_names() == ["orders"])
    expected = us.payloads("orders")
    deployment.lose(us)
    eu.client.promote_mirror("orders", force=True)
    assert eu.payloads("orders") == expected


def test_failback_rebuilds_an_incomplete_copy_without_stalling_publishes(deployment, regions):
    eu, us = regions
    finish_jobs_in_the_old_region(deployment, eu, us)
    with busy_stream(us) as durations:
        eu.fail_back(us)

    assert max(durations) < 15
    assert eu.payloads("orders") == JOBS + ["later"] * len(durations)
    assert eu.finish_jobs("orders", "audit", len(JOBS)) == JOBS
    eventually(lambda: eu.is_level_in_force("orders"))
    eventually(lambda: eu.stream_names() == ["orders"])


def test_former_copy_is_kept_if_a_third_region_takes_over_during_the_rebuild(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders", subjects=["orders.>"])
    ap.client.create_mirror("orders", "eu")
    eu.client.publish("orders.kept", "first", id="first")
    eventually(lambda: ap.tail("orders") == 2)
    deployment.cut(ap, eu)
    deployment.cut(ap, us)
    for subject in ("orders.purged", "orders.kept"):
        assert eu.client.publish(subject, os.urandom(900_000), id=subject).mirrored
    deployment.cut(eu, us)
    us.fail_over(eu)
    # `ap` learns the epoch, but receives no message. With equal epoch numbers, a random token would choose the writer.
    feed = deployment.feed(us, ap)
    feed.disconnect()
    feed.set(allowance=500_000)
    eventually(lambda: ap.client.stream("orders").proto.written_in == "us")
    eu.run("stream purge orders --subject orders.purged --yes")
    deployment.heal(eu, us)
    deployment.feed(us, eu).set(rate=100_000)
    eventually(lambda: eu.client.rejoin_mirror("orders"))
    eventually(lambda: "orders-aside-1" in eu.stream_names())

    deployment.lose(us)
    assert "orders-aside-1" in eu.run("region failover --from us orders --force --dry-run")
    ap.run("mirror promote orders --force --ignore-standby --yes")
    deployment.heal(ap, eu)
    for job in JOBS:
        ap.client.publish("orders.kept", job, id=job)
    eventually(lambda: eu.payloads("orders") == ["first", *JOBS], 60, interval=1)
    assert not holds_within(3, lambda: eu.stream_names() == ["orders"], interval=0.5)


def test_backup_has_the_messages_that_a_rebuild_restores(deployment, regions, tmp_path):
    eu, us = regions
    create_stream(eu, us, "orders", subjects=["orders.>"])
    subjects = ["purged", "kept", "purged", "kept"]
    for index, subject in enumerate(subjects):
        assert eu.client.publish(f"orders.{subject}", subject, id=str(index)).mirrored
    deployment.cut(eu, us)
    us.fail_over(eu)
    eu.run("stream purge orders --subject orders.purged --yes")
    eu.run(f"backup run nightly --to {tmp_path}/backups")
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.fail_back(us)
    eventually(lambda: eu.stream_names() == ["orders"])

    eu.run(f"backup run nightly --to {tmp_path}/backups")
    eu.run(f"backup restore orders --from {tmp_path}/backups --as restored")
    assert eu.payloads("restored") == subjects


def test_failback_keeps_ids_that_only_the_old_region_has_purged(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="work-queue", duplicate_window=3600)
    eu.client.create_consumer("orders", "worker")
    publish_jobs(eu)
    deployment.cut(eu, us)
    us.fail_over(eu)
    eu.run("stream purge orders --yes")
    assert us.finish_jobs("orders", "worker", len(JOBS)) == JOBS
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.fail_back(us)

    assert all(ack.duplicate for ack in publish_jobs(eu))


def test_third_region_regains_ids_that_the_old_region_has_purged(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders", retention="work-queue", duplicate_window=3600)
    ap.client.create_mirror("orders", "eu")
    ap.wait_for_mirror("orders")
    eu.client.create_consumer("orders", "worker")
    publish_jobs(eu)
    assert eu.finish_jobs("orders", "worker", len(JOBS)) == JOBS
    eventually(lambda: ap.tail("orders") > len(JOBS) and us.client.stream("orders").messages == 0)
    deployment.cut(eu, us)
    eu.run("stream purge orders --yes")
    eventually(lambda: ap.client.stream("orders").proto.shards[0].message_ids == 0)
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    eventually(lambda: ap.client.stream("orders").proto.written_in == "us")
    us.run("stream edit orders --standby ap", succeeds=None)
    eventually(lambda: us.is_level_in_force("orders") and ap.spec("orders").standby == "ap")
    deployment.lose(us)
    ap.client.promote_mirror("orders", force=True)

    assert all(ack.duplicate for ack in publish_jobs(ap))


def test_rejoined_region_can_be_promoted_after_its_first_confirmation(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    deployment.cut(eu, us)
    us.client.promote_mirror("orders", force=True)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.run("mirror rejoin orders --yes")
    eventually(lambda: us.client.publish("orders", "later").mirrored, interval=0.02)
    expected = us.payloads("orders")
    deployment.lose(us)

    eu.client.promote_mirror("orders", force=True)
    assert eu.payloads("orders") == expected
