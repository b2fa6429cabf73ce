"""A consumer reports that it has no more messages only after every shard has responded."""

import json
from concurrent.futures import ThreadPoolExecutor

from deployment import create_stream, eventually
from mainstem import Client
from servers import leaders

JOBS = [str(number) for number in range(12)]


def drain_with_pull(region):
    """Repeats failed calls immediately, so that it reaches the shards as soon as they are promoted."""
    jobs = []

    def is_drained():
        status, body = region.http("POST", "/v1/streams/orders/consumers/worker/next?limit=100")
        pulled = json.loads(body)["messages"] if status == 200 else None
        jobs.extend(job["payload"] for job in pulled or ())
        return pulled == []

    eventually(is_drained, interval=0.01)
    return jobs


def drain_with_next(client, consumer, prefetch):
    jobs = []
    with client.consumer("orders", consumer, prefetch=prefetch) as worker:
        while job := worker.next(timeout=0.05):
            jobs.append(job.payload.decode())
            job.ack()
    return jobs


def fill(client):
    client.create_consumer("orders", "worker")
    assert len({client.publish(f"orders.{job}", job).shard for job in JOBS}) == 3


def test_drain_during_a_forced_promotion(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", shards=3)
    eu.client.create_consumer("orders", "sessions")
    fill(eu.client)
    eventually(lambda: len(us.client.consumers("orders")) == 2)
    deployment.lose(eu)
    with ThreadPoolExecutor() as pool:
        pulled = pool.submit(drain_with_pull, us)
        us.client.promote_mirror("orders", force=True)
        received = drain_with_next(us.client, "sessions", prefetch=100)
        assert sorted(pulled.result(), key=int) == JOBS
        assert sorted(received, key=int) == JOBS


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
        assert sorted(drain_with_next(client, "worker", prefetch=1), key=int) == JOBS
