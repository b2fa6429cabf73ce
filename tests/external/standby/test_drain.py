"""A consumer reports that it has no more messages only after every shard has responded."""

import pytest

from deployment import create_stream, eventually
from mainstem import Client
from servers import cli, leaders

JOBS = [str(number) for number in range(12)]


def drain_with_command(client, address):
    return cli(address, "consume", "orders", "worker", "--ack", "--raw").split()


def drain_with_next(client, address):
    jobs = []
    with client.consumer("orders", "worker") as worker:
        while job := worker.next(timeout=0.05):
            jobs.append(job.payload.decode())
            job.ack()
    return jobs


def fill(client):
    client.create_consumer("orders", "worker")
    assert len({client.publish(f"orders.{job}", job).shard for job in JOBS}) == 3


@pytest.mark.parametrize("drain", [drain_with_command, drain_with_next])
def test_drain_after_a_forced_promotion(deployment, regions, drain):
    eu, us = regions
    create_stream(eu, us, "orders", shards=3)
    fill(eu.client)
    eventually(lambda: len(us.client.consumers("orders")) == 1)
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    assert sorted(drain(us.client, us.address), key=int) == JOBS


def test_drain_during_the_failover_of_a_shard(deployment):
    eu = deployment.add("eu", nodes=3)
    eu.run("stream create orders --shards 3 --replicas 3 --dedicated")
    fill(eu.client)
    eventually(lambda: len(set(leaders(eu.address, "orders"))) > 1)
    first, *others = leaders(eu.address, "orders")
    victim = next((node for node in others if node != first), first)
    survivor = eu.nodes[victim % 3]
    eu.nodes[victim - 1].kill()
    with Client(survivor.address) as client:
        assert sorted(drain_with_next(client, survivor.address), key=int) == JOBS
