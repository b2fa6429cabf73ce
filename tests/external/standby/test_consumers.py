"""A promotion keeps the writer's consumers, and the messages that they need."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from deployment import create_stream, eventually, holds_within
from mainstem import MainstemError, Message
from scenarios import JOBS, publish_jobs


@pytest.mark.parametrize("force", [False, True], ids=["planned", "forced"])
def test_local_consumer_does_not_take_the_jobs_of_a_worker(regions, force):
    eu, us = regions
    create_stream(eu, us, "orders", retention="work-queue")
    us.client.create_consumer("orders", "audit")
    eu.client.create_consumer("orders", "worker")
    publish_jobs(eu)
    assert us.finish_jobs("orders", "audit", len(JOBS)) == JOBS
    eventually(lambda: len(us.client.consumers("orders")) == 2)
    us.client.promote_mirror("orders", force=force)

    assert us.finish_jobs("orders", "worker", len(JOBS)) == JOBS
    assert [consumer.name for consumer in us.client.consumers("orders")] == ["worker"]


NAMESAKES = {
    "late": {"start": "new"},
    "headers": {"headers_only": True},
    "narrowed": {},
    "widened": {"filters": ["orders.us"]},
    "removed": {},
}


@pytest.mark.parametrize("namesake", NAMESAKES)
def test_consumer_keeps_its_messages_despite_a_local_namesake(deployment, regions, namesake):
    eu, us = regions
    create_stream(eu, us, "orders", retention="interest", shards=2, max_messages=1000)
    eu.client.create_consumer("orders", "other")
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    us.client.create_consumer("orders", "billing", **NAMESAKES[namesake])
    eu.client.create_consumer("orders", "billing")
    eu.client.delete_consumer("orders", "other")
    eventually(lambda: len(us.client.consumers("orders")) == 1)
    for job in JOBS:
        eu.client.publish(f"orders.{job}", job)
    deployment.lose(eu)
    if namesake == "narrowed":
        us.client.update_consumer("orders", "billing", filters=["orders.us"])
    elif namesake == "widened":
        with us.client.consumer("orders", "billing") as worker:
            assert not worker.fetch(1, wait=1)
        us.client.update_consumer("orders", "billing", filters=[])
    elif namesake == "removed":
        us.client.delete_consumer("orders", "billing")
    us.fail_over(eu)

    assert sorted(us.finish_jobs("orders", "billing", 2 * len(JOBS))) == sorted(2 * JOBS)


def test_ack_waits_for_an_edit_of_the_inactivity_timeout(regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="interest")
    eu.client.create_consumer("orders", "billing", inactive=60)

    def timeout(region):
        return region.client.consumer_info("orders", "billing").proto.spec.inactive_us // 1_000_000

    with ThreadPoolExecutor(1) as pool:
        # One round could coincide with an export of the consumers.
        for seconds in (100, 200, 300):
            edit = pool.submit(eu.client.update_consumer, "orders", "billing", inactive=seconds)
            eventually(lambda seconds=seconds: timeout(eu) == seconds, interval=0.01)
            assert eu.client.publish("orders", id=str(seconds)).mirrored
            assert timeout(us) == seconds
            edit.result()


def test_original_replaces_a_namesake_that_overlaps_another_worker(regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="work-queue")
    us.client.create_consumer("orders", "a")
    for name in "ab":
        eu.client.create_consumer("orders", name, filters=[f"orders.{name}"])
        eu.client.publish(f"orders.{name}", name, id=name)
    us.client.promote_mirror("orders")

    assert [us.finish_jobs("orders", name, 1) for name in "ab"] == [["a"], ["b"]]


def test_original_replaces_a_namesake_that_may_soon_expire(regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="interest")
    us.client.create_consumer("orders", "billing", inactive=60)
    original = eu.client.create_consumer("orders", "billing", inactive=60)
    us.client.promote_mirror("orders")

    assert us.client.consumer_info("orders", "billing").proto.id == original.proto.id


@pytest.mark.parametrize("limit", [{}, {"max_messages": 1000}], ids=["unlimited", "limited"])
def test_local_consumer_does_not_take_the_jobs_of_a_lagging_shard(deployment, wide_regions, limit):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="work-queue", **limit)
    us.client.create_consumer("orders", "audit")
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    assert sorted(us.finish_jobs("orders", "audit", len(JOBS))) == sorted(JOBS)
    deployment.hold_shard(eu, us, "orders", 1)
    eu.client.create_consumer("orders", "worker")
    eventually(lambda: len(us.client.consumers("orders")) == 2)
    deployment.lose(eu)
    us.fail_over(eu)

    assert sorted(us.finish_jobs("orders", "worker", len(JOBS))) == sorted(JOBS)
    eventually(lambda: us.client.stream("orders").messages == 0, interval=0.5)


def test_new_consumers_start_before_a_message_whose_replacement_is_lost(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, max_per_subject=1)
    shards = [eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS]
    deployment.hold_shard(eu, us, "orders", 1)
    assert not eu.try_publish(f"orders.{JOBS[shards.index(1)]}", "unconfirmed")
    starts = ["beginning", "1h"]
    for start in starts:
        eu.run(f"consumer create orders from-{start} --from {start}")
    eventually(lambda: len(us.client.consumers("orders")) == len(starts))
    deployment.lose(eu)
    us.fail_over(eu)

    for start in starts:
        assert sorted(us.finish_jobs("orders", f"from-{start}", len(JOBS))) == sorted(JOBS)


LOST_EDITS = {"filter": "edit orders billing --filter orders.other", "reset": "reset orders billing --from new --yes"}


@pytest.mark.parametrize(
    ("lost", "later"), [("filter", {}), ("filter", {"ack_wait": 45}), ("reset", {"filters": ["orders.*"]})]
)
def test_failover_that_undoes_an_edit_continues_at_the_earlier_position(deployment, wide_regions, lost, later):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True)
    eu.client.create_consumer("orders", "billing")

    def floors(region):
        return [shard.ack_floor for shard in region.client.consumer_info("orders", "billing").proto.shards]

    assert {eu.client.publish(f"orders.{job}", f"early-{job}", id=job).shard for job in JOBS} == {0, 1}
    assert len(eu.finish_jobs("orders", "billing", len(JOBS))) == len(JOBS)
    before = floors(eu)
    eventually(lambda: floors(us) == before)
    for job in JOBS:
        eu.client.publish(f"orders.{job}", job)
    deployment.hold_shard(eu, us, "orders", 0)
    assert "NOT_SETTLED" in eu.run(f"consumer {LOST_EDITS[lost]}", succeeds=False)
    with eu.client.consumer("orders", "billing") as worker:
        assert not worker.fetch(1, wait=1)
    eventually(lambda: floors(us)[1] > before[1])
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    if later:
        # This reuses the revision of the lost edit.
        eventually(lambda: us.client.update_consumer("orders", "billing", **later))

    eventually(lambda: floors(us) == before, interval=0.5)
    assert sorted(us.finish_jobs("orders", "billing", len(JOBS))) == sorted(JOBS)


def test_failback_waits_until_every_shard_has_the_consumers(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="interest")
    deployment.hold_shard(eu, us, "orders", 1)
    eu.client.create_consumer("orders", "billing")
    eventually(lambda: us.client.consumers("orders"))
    deployment.cut(eu, us)
    us.client.promote_mirror("orders", force=True)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.run("mirror rejoin orders --yes")
    eventually(lambda: eu.client.promote_mirror("orders"))
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}

    assert sorted(eu.finish_jobs("orders", "billing", len(JOBS))) == sorted(JOBS)


def test_consumer_returns_to_a_shard_in_which_a_former_writer_deleted_it(deployment):
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    us.protect(eu)
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="interest")
    eu.client.create_consumer("orders", "billing")
    deployment.cut(eu, us)
    us.fail_over(eu)
    eu.client.delete_consumer("orders", "billing")
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    deployment.hold_shard(us, eu, "orders", 1)
    eu.run("mirror rejoin orders --yes")
    eventually(lambda: eu.client.consumers("orders") and eu.spec("orders").standby == "eu")
    deployment.lose(us)
    eu.client.promote_mirror("orders", force=True)
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}

    assert sorted(eu.finish_jobs("orders", "billing", len(JOBS))) == sorted(JOBS)


def test_shard_that_missed_a_wider_filter_skips_nothing(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="interest")
    eu.client.create_consumer("orders", "audit")
    eu.run("consumer create orders billing --filter orders.none --sharing keyed")
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    deployment.hold_shard(eu, us, "orders", 1)
    eu.run("consumer edit orders billing --filter orders.> --yes")
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)

    received = set()
    with us.client.consumer("orders", "billing") as worker:
        while len(received) < len(JOBS) and (job := worker.next(timeout=15)):
            received.add(job.payload.decode())
            job.ack()
    assert received == set(JOBS)


def test_repeated_creation_waits_for_the_standby(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    feed = deployment.feed(eu, us)
    feed.set(held=True)
    # This creation stops waiting after 3 seconds.
    eu.client.create_consumer("orders", "billing")
    release = threading.Timer(0.5, feed.set)
    release.start()
    eu.client.create_consumer("orders", "billing")
    deployment.lose(eu)
    release.join()

    us.client.promote_mirror("orders", force=True)
    assert [one.name for one in us.client.consumers("orders")] == ["billing"]


@pytest.mark.parametrize("has_gap", [False, True], ids=["dense", "sparse"])
def test_start_at_the_last_messages_counts_only_confirmed_ones(deployment, regions, has_gap):
    eu, us = regions
    create_stream(eu, us, "orders")
    publish_jobs(eu)
    if has_gap:
        eu.call("StreamService/PurgeStream", name="orders", onlySequence=2)
    deployment.feed(eu, us).set(held=True)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    eu.run("consumer create orders billing --from last-2 --inactive 10m")

    assert eu.finish_jobs("orders", "billing", 2) == JOBS[-2:]


@pytest.mark.parametrize("durability", ["mirrored", "quorum"])
def test_start_per_subject_keeps_a_value_whose_successor_is_lost(deployment, regions, durability):
    eu, us = regions
    create_stream(eu, us, "orders", durability)
    for name in "ab":
        eu.client.publish(f"orders.{name}", name)
    eventually(lambda: us.tail("orders") == 3)
    feed = deployment.feed(eu, us)
    feed.set(held=True)
    for _ in range(12):
        assert eu.store_without_ack("orders", "/v1/pub/orders.bulk", os.urandom(800_000))
    assert eu.store_without_ack("orders", "/v1/pub/orders.a", b"lost")
    eu.run("consumer create orders cache --from last-per-subject --filter orders.a --filter orders.b --inactive 10m")
    feed.disconnect()
    feed.set(rate=1_500_000)
    eventually(lambda: us.client.consumers("orders"), interval=0.01)
    deployment.lose(eu)
    assert us.tail("orders") < 16
    us.client.promote_mirror("orders", force=True)

    assert us.finish_jobs("orders", "cache", 2) == ["a", "b"]


def make_dead_letters(writer, standby):
    writer.client.create_consumer("orders", "billing")
    shards = {writer.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS}
    assert len(shards) == writer.spec("orders").shards
    with writer.client.consumer("orders", "billing") as worker:
        for _ in JOBS:
            worker.next(timeout=15).term()
    eventually(lambda: standby.client.consumer_info("orders", "billing").dead_letters == len(JOBS))


def test_replay_of_dead_letters_waits_for_every_shard(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True)
    make_dead_letters(eu, us)
    deployment.hold_shard(eu, us, "orders", 1)
    with ThreadPoolExecutor() as pool:
        replay = pool.submit(eu.client.settle_dead_letters, "orders", "billing")
        assert not holds_within(2, replay.done)
        assert "NOT_SETTLED" in eu.run("stream edit orders --durability mirrored", succeeds=False)
        deployment.heal(eu, us)
        replay.exception()
    eventually(lambda: eu.client.settle_dead_letters("orders", "billing") == 0)
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)

    assert sorted(us.finish_jobs("orders", "billing", len(JOBS))) == sorted(JOBS)


def test_raise_of_the_level_waits_for_an_earlier_replay(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders", durability="quorum", shards=2, dedicated=True)
    make_dead_letters(eu, us)
    deployment.hold_shard(eu, us, "orders", 1)
    assert eu.client.settle_dead_letters("orders", "billing") == len(JOBS)
    with ThreadPoolExecutor() as pool:
        edit = pool.submit(eu.run, "stream edit orders --durability mirrored --standby us")
        assert not holds_within(6, edit.done)
        deployment.heal(eu, us)
        edit.result()
    assert not us.client.dead_letters("orders", "billing")


def test_consumers_that_are_created_during_a_planned_promotion_get_their_messages(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    us.protect(eu)
    eu.run("stream create s --shards 6 --partition-by key --retention interest")
    us.wait_for_mirror("s")
    created, is_promoted = [], threading.Event()

    def create(worker):
        with contextlib.suppress(MainstemError):
            while not is_promoted.is_set():
                name = f"c{worker}-{len(created)}"
                eu.client.create_consumer("s", name, filters=[f"s.{name}"])
                created.append(name)

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(create, worker) for worker in range(4)]
        try:
            eventually(lambda: len(created) > 4)
            us.run("mirror promote s --yes")
        finally:
            is_promoted.set()
        for worker in workers:
            worker.result()
    # A creation after the promotion is local to the former writer.
    names = {consumer.name for consumer in us.client.consumers("s")} & set(created)
    us.client.publish_many("s", [Message(f"s.{name}", "x", key=str(key)) for name in names for key in range(20)])
    assert us.client.stream("s").messages == 20 * len(names) > 0
