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
