"""A promotion keeps the writer's consumers, and the messages that they need."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from deployment import create_stream, eventually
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


NAMESAKES = {"late": {"start": "new"}, "narrowed": {}, "widened": {"filters": ["orders.us"]}, "removed": {}}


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


@pytest.mark.parametrize("reuses_revision", [False, True])
def test_failover_that_undoes_a_filter_edit_skips_no_message(deployment, wide_regions, reuses_revision):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True)
    eu.client.create_consumer("orders", "billing")
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    deployment.hold_shard(eu, us, "orders", 0)
    assert "NOT_SETTLED" in eu.run("consumer edit orders billing --filter orders.other", succeeds=False)
    with eu.client.consumer("orders", "billing") as worker:
        assert not worker.fetch(1, wait=1)
    eventually(lambda: us.client.consumer_info("orders", "billing").proto.shards[1].ack_floor > 1)
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    if reuses_revision:
        eventually(lambda: us.client.update_consumer("orders", "billing", ack_wait=45))

    eventually(lambda: us.client.consumer_info("orders", "billing").proto.shards[1].ack_floor == 1, interval=0.5)
    assert sorted(us.finish_jobs("orders", "billing", len(JOBS))) == sorted(JOBS)
