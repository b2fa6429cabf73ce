"""Slow and failing handlers."""

import time

import pytest

from mainstem import Client


@pytest.fixture
def jobs(server):
    with Client(server.address) as client:
        client.create_stream("jobs", subjects="jobs.>")
        yield client
        client.delete_stream("jobs", grace=0)


def test_backoff_does_not_shorten_an_explicit_ack_wait(jobs):
    for _ in range(2):
        jobs.create_consumer("jobs", "both", ack_wait=300, backoff=[0.2])
    jobs.create_consumer("jobs", "backoff", backoff=[0.2])
    jobs.publish("jobs.a", "1")
    with jobs.consumer("jobs", "both") as both, jobs.consumer("jobs", "backoff") as backoff:
        [held], [_] = both.fetch(wait=60), backoff.fetch(wait=60)
        assert backoff.fetch(wait=60)
        time.sleep(0.2)
        assert not both.fetch(wait=0)
        held.nak()
        assert both.fetch(wait=60)[0].attempt == 2
