"""The restored backup of a standby keeps the writer's consumers, and the messages that they need."""

import pytest

from deployment import create_stream, eventually
from scenarios import JOBS, publish_jobs


def restore_copy(region, folder):
    region.run(f"backup run nightly --to {folder}/backup")
    region.run(f"backup restore orders --from {folder}/backup --as copy")


@pytest.mark.parametrize(("retention", "local"), [("work-queue", "audit"), ("interest", "worker")])
def test_local_consumer_does_not_take_the_jobs_of_a_worker(regions, tmp_path, retention, local):
    eu, us = regions
    create_stream(eu, us, "orders", retention=retention)
    us.client.create_consumer("orders", local)
    eu.client.create_consumer("orders", "worker")
    publish_jobs(eu)
    if local == "audit":
        assert us.finish_jobs("orders", local, len(JOBS)) == JOBS
        eventually(lambda: len(us.client.consumers("orders")) == 2)
    else:
        us.client.update_consumer("orders", local, filters=["orders.other"])
    restore_copy(us, tmp_path)

    assert us.finish_jobs("copy", "worker", len(JOBS)) == JOBS


def test_reset_that_the_first_shard_is_missing_deletes_nothing(deployment, wide_regions, tmp_path):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="interest")
    for name in ("billing", "other"):
        eu.client.create_consumer("orders", name)
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    deployment.hold_shard(eu, us, "orders", 0)
    assert "NOT_SETTLED" in eu.run("consumer reset orders billing --from new --yes", succeeds=False)
    restore_copy(us, tmp_path)

    for name in ("other", "billing"):
        assert sorted(us.finish_jobs("copy", name, len(JOBS))) == sorted(JOBS)


def test_reset_returns_to_the_start_of_a_shard_whose_copy_was_lagging(deployment, wide_regions, tmp_path):
    eu, us = wide_regions
    create_stream(eu, us, "orders", "quorum", shards=2, dedicated=True)
    deployment.hold_shard(eu, us, "orders", 1)
    assert {eu.client.publish(f"orders.{job}", job, id=job).shard for job in JOBS} == {0, 1}
    eu.client.create_consumer("orders", "billing", start="new")
    eventually(lambda: us.client.consumers("orders"))
    restore_copy(us, tmp_path)
    us.client.update_stream("copy", subjects=["copy.>"])
    for job in JOBS:
        us.client.publish(f"copy.{job}", job)
    us.run("consumer reset copy billing --yes")

    assert sorted(us.finish_jobs("copy", "billing", len(JOBS))) == sorted(JOBS)
