"""Slow and failing handlers."""

import asyncio
import queue
import subprocess
import sys
import threading
import time

import grpc
import nats
import pytest

from mainstem import Client
from mainstem.v1 import decoded_pb2, decoded_pb2_grpc
from servers import ANY_PORT, Server, cli, freeze


@pytest.fixture
def jobs(server):
    with Client(server.address) as client:
        client.create_stream("jobs", subjects="jobs.>")
        yield client
        client.delete_stream("jobs", grace=0)


def test_backoff_does_not_shorten_the_ack_wait(jobs):
    for _ in range(2):
        jobs.create_consumer("jobs", "both", ack_wait=300, backoff=[0.2])
    jobs.create_consumer("jobs", "backoff", backoff=[0.2])
    jobs.publish("jobs.a", "1")
    with jobs.consumer("jobs", "both") as both, jobs.consumer("jobs", "backoff") as backoff:
        [held], [_] = both.fetch(wait=60), backoff.fetch(wait=60)
        assert not backoff.fetch(wait=0.5)
        assert not both.fetch(wait=0)
        held.nak()
        assert both.fetch(wait=60)[0].attempt == 2


def until(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def test_dead_letter_has_the_last_error(jobs):
    jobs.create_consumer("jobs", "w", ack_wait=300, backoff=[0.01], max_deliver=2)
    jobs.publish("jobs.a", "1")

    def fail(message):
        raise ConnectionError(f"attempt {message.attempt}")

    with jobs.consumer("jobs", "w").subscribe(fail, on_error=lambda _: None):
        [letter] = until(lambda: list(jobs.dead_letters("jobs", "w")))
    assert letter.reason == "ConnectionError: attempt 2"


def test_running_handler_keeps_its_message(jobs):
    jobs.create_consumer("jobs", "w", keyed=True, ack_wait=2)
    calls = []

    def handle(message):
        calls.append(message.payload)
        time.sleep(5 if message.payload == b"debit" else 0)
        calls.append("end")

    with jobs.consumer("jobs", "w").subscribe(handle), jobs.consumer("jobs", "w").subscribe(handle):
        jobs.publish("jobs.a", "debit")
        jobs.publish("jobs.a", "close")
        until(lambda: len(calls) >= 4)
    assert calls == [b"debit", "end", b"close", "end"]


@pytest.mark.parametrize("filters", [[], ["jobs.a"]])
@pytest.mark.parametrize("strict", [False, True])
def test_exclusive_order_holds_across_retries(jobs, filters, strict):
    settings = {"ack_wait": 300, "backoff": [0.2], "max_deliver": 3}
    jobs.create_consumer("jobs", "w", exclusive=True, strict_order=strict, filters=filters, **settings)
    for number in "12345":
        jobs.publish("jobs.a", number)
        if filters:
            jobs.publish("jobs.b", "0")
    calls = []

    def handle(message):
        calls.append(int(message.payload))
        assert calls != [1]
        assert calls[-1] != 3

    with jobs.consumer("jobs", "w").subscribe(handle, concurrency=4, on_error=lambda _: None):
        until(lambda: 5 in calls)
    assert calls == [1, 1, 2, 3, 3, 3, 4, 5]


def test_strict_order_runs_one_handler_across_an_edit_and_a_replay(jobs, server):
    jobs.create_consumer("jobs", "w", exclusive=True, strict_order=True, ack_wait=300)
    calls, finish = [], threading.Event()

    def handle(message):
        calls.append(message.sequence)
        if calls == [1]:
            message.term("later")
        else:
            finish.wait(60)

    jobs.publish("jobs.a", "1")
    jobs.publish("jobs.a", "2")
    first, second = jobs.consumer("jobs", "w"), jobs.consumer("jobs", "w")
    with first.subscribe(handle, concurrency=2), second.subscribe(handle, concurrency=2):
        until(lambda: 2 in calls)
        cli(server.address, "consumer", "dlq", "replay", "jobs", "w")
        jobs.update_consumer("jobs", "w", description="edited")
        time.sleep(3)
        calls.append("finish")
        finish.set()
        until(lambda: len(calls) > 3)
    assert calls == [1, 2, "finish", 1]


def test_frozen_worker_does_not_use_up_the_attempts(jobs, server):
    jobs.create_consumer("jobs", "w", exclusive=True, strict_order=True, ack_wait=5, max_deliver=7)
    jobs.publish("jobs.a", "1")
    consumer = f"mainstem.Client({server.address!r}).consumer('jobs', 'w')"
    command = [sys.executable, "-uc", f"import mainstem\nfor message in {consumer}: print(message.sequence)"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as worker, jobs.consumer("jobs", "w") as standby:
        try:
            assert worker.stdout.readline() == b"1\n"
            freeze(worker)
            assert standby.next(40).payload == b"1"
        finally:
            worker.kill()


def test_cancelled_job_counts_as_an_attempt(jobs, server):
    jobs.create_consumer("jobs", "w", exclusive=True)
    jobs.publish("jobs.a", "1")
    with grpc.insecure_channel(server.address) as channel:
        for attempt in range(1, 21):
            requests = queue.Queue()
            requests.put(decoded_pb2.WorkRequest(open={"stream": "jobs", "consumer": "w"}))
            call = decoded_pb2_grpc.DecodedServiceStub(channel).Work(iter(requests.get, None), timeout=60)
            assert next(call).attempt == attempt
            time.sleep(0.05)
            call.cancel()
            requests.put(None)


def test_nats_edit_keeps_an_explicit_ack_wait(tmp_path):
    async def edit():
        async with await nats.connect(server.nats) as connection:
            info = await connection.jetstream().consumer_info("jobs", "w")
            return await connection.jetstream().add_consumer("jobs", info.config, description="edited")

    server = Server(tmp_path, "--nats-listen", ANY_PORT)
    server.start()
    try:
        for line in ("stream create jobs", "consumer create jobs w --ack-wait 30s --backoff 1s"):
            cli(server.address, *line.split())
        assert asyncio.run(edit()).config.ack_wait == 30
    finally:
        server.stop()
