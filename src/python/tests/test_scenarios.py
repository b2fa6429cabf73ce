"""Scenarios that every client must pass. They run against the blocking, asyncio, Rust and Go clients.

A worker program reads one command per line from stdin, and writes one response line to stdout:

    publish STREAM ID [LAST]   stored SEQUENCE | duplicate SEQUENCE   (LAST: the subject's expected sequence)
    open STREAM CONSUMER       ok                                     (with a prefetch of 100)
    next MILLISECONDS          message SEQUENCE ATTEMPT | none
    ack SEQUENCE               ok
    confirm SEQUENCE           ok                                     (an ack that waits until it is durable)
    nak SEQUENCE [MILLISECONDS]  ok
    close                      ok

Any command may respond with `error REASON`. MAINSTEM_SCENARIO_WORKER names the Rust worker. The default is the example
`scenario-worker` that Cargo builds beside the server.

The Go library does not prefetch, because each delivered message has a running handler. A scenario therefore states
how many messages it holds at a time.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from mainstem import Client, Message
from servers import Server, program, until

from .proxy import Proxy


class Worker:
    def __init__(self, command: list[str]) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def receive(self) -> str:
        assert self.process.stdout
        return str(self.process.stdout.readline()).strip()

    def ask(self, line: str) -> str:
        self.send(line)
        return self.receive()

    def do(self, line: str) -> None:
        assert self.ask(line) == "ok"

    def next(self) -> tuple[int, int]:
        """The sequence and attempt of a message that must arrive."""
        kind, *numbers = self.ask("next 20000").split()
        assert kind == "message", (kind, numbers)
        return int(numbers[0]), int(numbers[1])

    def handle(self, count: int) -> list[tuple[int, int]]:
        """Takes and acknowledges messages."""
        handled = []
        for _ in range(count):
            handled.append(self.next())
            self.do(f"ack {handled[-1][0]}")
        return handled

    def work_until_interrupted(self) -> tuple[list[int], str]:
        """Works slowly through the prefetched messages. Returns their sequences, and the response that ended it."""
        handled = []
        while (response := self.ask("next 500")).startswith("message"):
            handled.append(int(response.split()[1]))
            time.sleep(0.1)
            self.do(f"ack {handled[-1]}")
        return handled, response

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


Start = Callable[..., Worker]


@pytest.fixture(params=["blocking", "asyncio", "rust", "go"])
def start(request: pytest.FixtureRequest) -> Iterator[Start]:
    """Starts a worker for an address."""
    rust = os.environ.get("MAINSTEM_SCENARIO_WORKER")
    if request.param == "rust" and not rust:
        rust = str(Path(program()).parent / "examples" / "scenario-worker")
        if not Path(rust).exists():
            pytest.skip("set MAINSTEM_SCENARIO_WORKER to the Rust worker")
    workers: list[Worker] = []

    go = request.getfixturevalue("go_worker") if request.param == "go" else None

    def start(address: str, held: int = 1) -> Worker:
        python = [sys.executable, str(Path(__file__).with_name("scenario_worker.py")), address, request.param]
        others = {"rust": [str(rust), address], "go": [str(go), address, str(held)]}
        workers.append(Worker(others.get(request.param, python)))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()


def fill(client: Client, stream: str, count: int) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream)] * count)


def test_an_orderly_restart_costs_no_delivery(start: Start, own_server: Server, request: pytest.FixtureRequest) -> None:
    with Client(own_server.address) as client:
        fill(client, "s", 300)
        client.create_consumer("s", "c", max_deliver=1)
        worker = start(own_server.address)
        worker.do("open s c")
        handled = worker.handle(130)
        restart = threading.Thread(target=lambda: (own_server.stop(), own_server.start()))
        restart.start()
        # A stopping node waits for Go's running handler. The other clients return their prefetched messages.
        if request.node.callspec.id != "go":
            restart.join()
        handled += worker.handle(170)
        restart.join()
        worker.do("close")
        assert sorted(handled) == [(sequence, 1) for sequence in range(1, 301)]
        assert (client.consumer_info("s", "c").pending, client.dead_letters("s", "c")) == (0, [])


def test_an_ack_survives_a_lost_session(start: Start, server: Server, client: Client, stream: str) -> None:
    fill(client, stream, 10)
    client.create_consumer(stream, "c")
    with Proxy(server.address) as proxy:
        worker = start(proxy.address, held=10)
        worker.do(f"open {stream} c")
        taken = [worker.next() for _ in range(10)]
        proxy.cut()
        for sequence, _ in taken:
            worker.do(f"confirm {sequence}")
        assert client.consumer_info(stream, "c").pending == 0
        client.publish(stream)
        assert worker.next()[0] == 11


def test_a_poison_message_becomes_a_dead_letter_alone(
    start: Start, server: Server, client: Client, stream: str
) -> None:
    fill(client, stream, 8)
    client.create_consumer(stream, "c", max_deliver=2, ack_wait=2)
    done: set[int] = set()
    worker = None
    while client.consumer_info(stream, "c").pending or len(done) < 7:
        if worker is None:
            worker = start(server.address)
            worker.do(f"open {stream} c")
        response = worker.ask("next 300").split()
        if response[:2] == ["message", "3"]:
            worker.process.kill()
            worker = None
        elif response[0] == "message":
            worker.do(f"confirm {response[1]}")
            done.add(int(response[1]))
    assert [letter.sequence for letter in client.dead_letters(stream, "c")] == [3]
    assert done == {1, 2, 4, 5, 6, 7, 8}


def test_a_nak_follows_the_backoff_unless_it_has_a_delay(
    start: Start, server: Server, client: Client, stream: str
) -> None:
    fill(client, stream, 2)
    client.create_consumer(stream, "c", backoff=[600])
    worker = start(server.address, held=2)
    worker.do(f"open {stream} c")
    assert sorted([worker.next(), worker.next()]) == [(1, 1), (2, 1)]
    worker.do("nak 1")
    worker.do("nak 2 0")
    assert worker.handle(1) == [(2, 2)]
    assert worker.ask("next 300") == "none"


def test_a_nak_holds_back_the_later_messages_of_its_key(
    start: Start, server: Server, client: Client, stream: str
) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(f"{stream}.{key}") for key in "aaabb"])
    client.create_consumer(stream, "c", keyed=True)
    worker = start(server.address, held=5)
    worker.do(f"open {stream} c")
    handled = []
    for _ in range(6):
        sequence, attempt = worker.next()
        if (sequence, attempt) == (1, 1):
            worker.do("nak 1 200")
        else:
            worker.do(f"ack {sequence}")
            handled.append((sequence, attempt))
    assert [one for one in handled if one[0] <= 3] == [(1, 2), (2, 1), (3, 1)]
    assert [one for one in handled if one[0] > 3] == [(4, 1), (5, 1)]


def test_a_pause_stops_prefetched_messages(start: Start, server: Server, client: Client, stream: str) -> None:
    fill(client, stream, 90)
    client.create_consumer(stream, "c", max_deliver=1)
    worker = start(server.address)
    worker.do(f"open {stream} c")
    assert worker.handle(1) == [(1, 1)]
    client.update_consumer(stream, "c", paused_until=datetime.now(timezone.utc) + timedelta(hours=1))
    handled, response = worker.work_until_interrupted()
    assert len(handled) < 89 and response == "none"
    client.update_consumer(stream, "c", paused_until=None)
    rest = worker.handle(89 - len(handled))
    assert sorted(rest) == [(sequence, 1) for sequence in range(2, 91) if sequence not in handled]


@pytest.mark.parametrize("change", ["reset", "delete"])
def test_a_reset_or_removal_stops_prefetched_messages(
    start: Start, server: Server, client: Client, stream: str, change: str
) -> None:
    fill(client, stream, 90)
    client.create_consumer(stream, "c")
    worker = start(server.address)
    worker.do(f"open {stream} c")
    worker.handle(1)
    if change == "reset":
        client.reset_consumer(stream, "c", "new")
    else:
        client.delete_consumer(stream, "c")
    handled, response = worker.work_until_interrupted()
    if (change, response) == ("delete", "none"):
        response = worker.ask("next 20000")
    assert len(handled) < 89
    assert response == ("none" if change == "reset" else "error CONSUMER_NOT_FOUND")


@pytest.mark.parametrize("expectation", ["", "1"], ids=["plain", "expectation"])
def test_a_publish_with_an_id_is_retried(
    start: Start, server: Server, client: Client, stream: str, expectation: str
) -> None:
    client.create_stream(stream)
    with Proxy(server.address) as proxy:
        worker = start(proxy.address)
        assert worker.ask(f"publish {stream} first") == "stored 1"
        proxy.drops_responses = True
        worker.send(f"publish {stream} second {expectation}")
        until(lambda: client.stream(stream).messages == 2)
        proxy.cut()
        assert worker.receive() == "duplicate 2"
    assert client.stream(stream).messages == 2
