"""Programs that exit without closing their publishers and consumers."""

from __future__ import annotations

import subprocess
import sys

import pytest

from mainstem import Client, Message
from servers import Server


def run(source: str, server: str, stream: str) -> str:
    """Runs a program and returns its stderr."""
    program = subprocess.run(
        [sys.executable, "-c", source, server, stream], capture_output=True, text=True, timeout=40, check=True
    )
    return program.stderr


HEAD = "import asyncio, os, signal, sys; from mainstem import Client, aio; server, stream = sys.argv[1:]\n"


@pytest.mark.parametrize(
    "source",
    [
        """
client = Client(server)
publisher = client.publisher(stream)
for n in range(20_000):
    publisher.send(stream, str(n))
""",
        """
def work():
    publisher = Client(server).publisher(stream)
    for n in range(20_000):
        publisher.send(stream, str(n))
work()
""",
        """
with Client(server) as client:
    publisher = client.publisher(stream)
    for n in range(20_000):
        publisher.send(stream, str(n))
""",
        """
import multiprocessing
def work():
    publisher = Client(server).publisher(stream)
    for n in range(20_000):
        publisher.send(stream, str(n))
process = multiprocessing.get_context("fork").Process(target=work)
process.start()
process.join()
""",
        """
async def main():
    async with aio.Client(server) as client:
        publisher = client.publisher(stream)
        for n in range(20_000):
            await publisher.send(stream, str(n))
asyncio.run(main())
""",
        """
async def main():
    publisher = aio.Client(server).publisher(stream)
    for n in range(20_000):
        await publisher.send(stream, str(n))
asyncio.run(main())
""",
    ],
    ids=["module", "function", "client closed", "child process", "asyncio, client closed", "asyncio"],
)
def test_an_unclosed_publisher_is_flushed_at_exit(client: Client, stream: str, source: str) -> None:
    client.create_stream(stream)
    stderr = run(HEAD + source, client.info().servers[0], stream)
    assert "was not closed" in stderr
    assert client.stream(stream).messages == 20_000


def test_messages_lost_at_exit_are_reported(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        source = f"""
publisher = Client(server).publisher(stream)
publisher.publish(stream)
os.kill({own_server.process.pid if own_server.process else 0}, signal.SIGKILL)
publisher.send(stream)
"""
        stderr = run(HEAD + source, own_server.address, "s")
        assert "was not closed" in stderr and "may not be stored" in stderr


def test_a_publisher_that_never_found_a_server_is_reported() -> None:
    source = "Client(server, retry_for=0.1).publisher(stream).send(stream)"
    assert "may not be stored: cannot reach a server" in run(HEAD + source, "127.0.0.1:1", "s")


@pytest.mark.parametrize(
    "source",
    [
        """
consumer = Client(server).consumer(stream, "c")
for _ in range(500):
    next(consumer).ack()
""",
        """
async def main():
    consumer = aio.Client(server).consumer(stream, "c")
    for _ in range(500):
        await (await anext(consumer)).ack()
asyncio.run(main())
""",
    ],
    ids=["blocking", "asyncio"],
)
def test_acks_are_flushed_at_exit(client: Client, stream: str, source: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", max_deliver=1)
    client.publish_many(stream, [Message(stream, str(n)) for n in range(600)])
    run(HEAD + source, client.info().servers[0], stream)
    assert client.consumer_info(stream, "c").proto.shards[0].acknowledged == 500
    if "asyncio" not in source:
        # The prefetched messages are available to other clients immediately.
        assert len(client.consumer(stream, "c").fetch(200, wait=0)) == 100
