"""Histories after which the old writer `eu` has the same tail as `us`, but has deleted messages that `us` retains."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from deployment import create_stream, eventually

JOBS = [f"job{index}" for index in range(20)]


def publish_jobs(region):
    return [region.client.publish("orders", job, id=job) for job in JOBS]


def finish_jobs_in_the_old_region(deployment, eu, us):
    create_stream(eu, us, "orders", retention="interest")
    eu.client.create_consumer("orders", "billing")
    assert all(ack.mirrored for ack in publish_jobs(eu))
    deployment.cut(eu, us)
    us.fail_over(eu)
    us.client.create_consumer("orders", "audit")
    assert eu.finish_jobs("orders", "billing", len(JOBS)) == JOBS
    eventually(lambda: eu.client.stream("orders").messages == 0)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")


def expire_jobs_in_the_old_region(deployment, eu, us):
    create_stream(eu, us, "orders", max_age=12)
    assert all(ack.mirrored for ack in publish_jobs(eu))
    deployment.cut(eu, us)
    us.client.promote_mirror("orders", force=True)
    us.client.update_stream("orders", max_age=None)
    assert us.payloads("orders") == JOBS
    eventually(lambda: eu.client.stream("orders").messages == 0, interval=0.5)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")


@contextlib.contextmanager
def busy_stream(region):
    """Publishes five messages a second. Yields a list that receives the duration of each publish."""
    stopped, durations = threading.Event(), []

    def publish():
        with region.client.publisher("orders") as publisher:
            while not stopped.wait(0.2):
                started = time.monotonic()
                publisher.publish("orders", "later")
                publisher.flush()
                durations.append(time.monotonic() - started)

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish)
        try:
            eventually(lambda: durations or publishing.done())
            yield durations
        finally:
            stopped.set()
        publishing.result()
