"""Handlers that return before their work has run."""

from __future__ import annotations

import asyncio
import contextlib
import queue
from concurrent import futures

import pytest

from mainstem import Client, aio
from servers import until


async def coroutine(message):
    pass


def generator(message):
    yield


async def async_generator(message):
    yield


async def returns_generator(message):
    return generator(message)


class Awaitable:
    def __init__(self, message):
        pass

    def __await__(self):
        yield


def cancelled_future(message):
    future = futures.Future()
    future.cancel()
    return future


LAZY = [
    generator,
    async_generator,
    contextlib.contextmanager(generator),
    contextlib.asynccontextmanager(async_generator),
    lambda message: map(print, [message]),
]


@pytest.fixture
def job(client, stream):
    """A stream with one message, which becomes a dead letter unless its first delivery is acknowledged."""
    client.create_stream(stream)
    client.create_consumer(stream, "c", max_deliver=1, backoff=[0.5])
    client.publish(stream)
    return stream


def assert_unused(client, stream):
    with client.consumer(stream, "c") as consumer:
        assert [message.attempt for message in consumer.fetch(wait=0)] == [1]


@pytest.mark.parametrize("handle", [coroutine, Awaitable, *LAZY])
def test_blocking_client_rejects_a_result_that_has_not_run(client, job, handle):
    errors = queue.SimpleQueue()
    for source in (client.read(job), client.consumer(job, "c")):
        with source.subscribe(lambda message: handle(message), on_error=errors.put):
            assert isinstance(errors.get(timeout=2), TypeError)
    assert_unused(client, job)


@pytest.mark.parametrize("handle", [returns_generator, *LAZY])
def test_asyncio_client_rejects_a_result_that_has_not_run(server, client, job, handle):
    async def main():
        errors = asyncio.Queue()
        async with aio.Client(server.address) as other:
            for source in (other.read(job), other.consumer(job, "c")):
                async with await source.subscribe(lambda message: handle(message), on_error=errors.put):
                    assert isinstance(await asyncio.wait_for(errors.get(), 2), TypeError)

    asyncio.run(main())
    assert_unused(client, job)


def test_unusable_handler_ends_its_subscription(client, job):
    subscription = client.consumer(job, "c").subscribe(lambda message: generator(message))
    with subscription, pytest.raises(TypeError, match="generator"):
        subscription.wait()
    with client.consumer(job, "c") as consumer, pytest.raises(TypeError, match="one argument"):
        consumer.subscribe(lambda: None)
    assert_unused(client, job)


@pytest.mark.parametrize("handler", [generator, async_generator])
def test_subscribe_rejects_a_generator_function(server, client, job, handler):
    async def main():
        async with aio.Client(server.address) as other:
            for source in (other.read(job), other.consumer(job, "c")):
                with pytest.raises(TypeError, match="generator"):
                    await source.subscribe(handler)

    asyncio.run(main())
    for source in (client.read(job), client.consumer(job, "c")):
        with pytest.raises(TypeError, match="generator"):
            source.subscribe(handler)


def test_a_coroutine_that_a_coroutine_returns_is_awaited(server, job):
    async def main():
        handled = asyncio.Queue()

        async def handler(message):
            return handled.put(message)

        async with aio.Client(server.address) as client, await client.consumer(job, "c").subscribe(handler):
            await asyncio.wait_for(handled.get(), 2)

    asyncio.run(main())


def test_the_ack_waits_for_a_returned_future(client, job):
    future, started = futures.Future(), queue.SimpleQueue()
    consumer = client.consumer(job, "c")
    with consumer.subscribe(lambda message: started.put(message) or future):
        started.get(timeout=5)
        consumer.flush()
        assert client.consumer_info(job, "c").pending == 1
        future.set_result(None)
    info = client.consumer_info(job, "c")
    assert (info.pending, info.dead_letters) == (0, 0)


def test_a_cancelled_future_is_a_failure(client, job):
    errors = queue.SimpleQueue()
    with client.consumer(job, "c").subscribe(cancelled_future, on_error=errors.put):
        errors.get(timeout=2)
    until(lambda: client.dead_letters(job, "c"))


def test_a_state_callback_that_cannot_run_is_logged(server, caplog):
    with Client(server.address, on_state_change=generator) as client:
        client.info()
    until(lambda: "generator" in caplog.text)


def test_the_log_names_the_message_of_a_failed_handler(client, job, caplog):
    with client.consumer(job, "c").subscribe(cancelled_future):
        until(lambda: f"{job} (consumer c, shard 0, sequence 1, attempt 1)" in caplog.text)
