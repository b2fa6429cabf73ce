"""A promotion keeps the writer's consumers, and the messages that they need."""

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


def test_local_namesake_receives_the_messages_that_it_skipped(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="interest", shards=2, max_messages=1000)
    eu.client.create_consumer("orders", "other")
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    us.client.create_consumer("orders", "billing", start="new")
    eu.client.create_consumer("orders", "billing")
    eu.client.delete_consumer("orders", "other")
    eventually(lambda: len(us.client.consumers("orders")) == 1)
    for job in JOBS:
        eu.client.publish(f"orders.{job}", job)
    deployment.lose(eu)
    us.fail_over(eu)

    assert sorted(us.finish_jobs("orders", "billing", 2 * len(JOBS))) == sorted(2 * JOBS)
