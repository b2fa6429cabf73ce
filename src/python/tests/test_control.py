"""Subscriptions, batched acks, and stopping or closing from elsewhere."""

from __future__ import annotations

import asyncio
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mainstem
from mainstem import Client, Delivery, Message, StoredMessage, aio, rpc
from mainstem.connection import Connection
from mainstem.errors import lost
from servers import Server, until


def fill(client: Client, stream: str, count: int) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(stream, str(n)) for n in range(count)])


@pytest.fixture
def consume_calls(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The requests of all unary calls that fetch or acknowledge messages."""
    requests, call = [], Connection.call

    async def record(self: Connection, method: Any, request: Any, **options: Any) -> Any:
        if method in (rpc.PULL, rpc.SETTLE):
            requests.append(request)
        return await call(self, method, request, **options)

    monkeypatch.setattr(Connection, "call", record)
    return requests


def test_batched_acks_share_calls(server: Server, client: Client, stream: str, consume_calls: list[Any]) -> None:
    fill(client, stream, 200)

    async def main() -> None:
        async with aio.Client(server.address) as other, other.consumer(stream, "c", batch_acks=True) as consumer:
            for message in await consumer.fetch(100):
                await message.ack()

    asyncio.run(main())
    assert len(consume_calls) == 2 and client.consumer_info(stream, "c").pending == 0
    with client.consumer(stream, "c", batch_acks=True) as consumer:
        for message in consumer.fetch(100):
            message.ack()
        consumer.flush()
        assert client.consumer_info(stream, "c").pending == 0


@pytest.mark.parametrize("ack", ["explicit", "all"])
def test_a_stale_ack_is_reported_and_changes_nothing(client: Client, stream: str, ack: Any) -> None:
    fill(client, stream, 2)
    client.create_consumer(stream, "d", ack=ack)
    with client.consumer(stream, "d") as slow, client.consumer(stream, "d") as other:
        _, old = slow.fetch(2)
        client.reset_consumer(stream, "d")
        assert len(other.fetch(2)) == 2
        with pytest.raises(mainstem.MainstemError, match="was reset"):
            old.ack(confirm=True)
        assert client.consumer_info(stream, "d").pending == 2


def test_fetch_recovers_a_lost_response(client: Client, stream: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(client, stream, 2)
    unary = Connection._unary

    async def lose_first(self: Connection, address: Any, method: Any, request: Any, *rest: Any, **options: Any) -> Any:
        response = await unary(self, address, method, request, *rest, **options)
        if method is rpc.PULL and request.retry == 0:
            raise lost("the response was lost")
        return response

    monkeypatch.setattr(Connection, "_unary", lose_first)
    with client.consumer(stream, "c") as consumer:
        assert [(message.sequence, message.attempt) for message in consumer.fetch(1)] == [(1, 1)]


def test_a_failed_batched_ack_is_reported(client: Client, stream: str) -> None:
    fill(client, stream, 1)
    consumer = client.consumer(stream, "c", batch_acks=True)
    (message,) = consumer.fetch()
    client.delete_consumer(stream, "c")
    message.ack()
    with pytest.raises(mainstem.ConsumerNotFound):
        consumer.close()


def test_a_nak_after_fetch_follows_the_backoff(client: Client, stream: str) -> None:
    fill(client, stream, 2)
    client.update_consumer(stream, "c", backoff=[600])
    with client.consumer(stream, "c") as consumer:
        first, second = consumer.fetch(2)
        first.nak()
        second.nak(0)
        assert [message.sequence for message in consumer.fetch(2)] == [2]


@pytest.mark.parametrize("how", ["stop", "close"])
def test_a_waiting_fetch_ends(client: Client, stream: str, how: str, consume_calls: list[Any]) -> None:
    fill(client, stream, 0)
    consumer = client.consumer(stream, "c")
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(consumer.fetch, wait=25)
        until(lambda: consume_calls)
        getattr(consumer, how)()
        if how == "close":
            assert isinstance(waiting.exception(10), mainstem.Closed)
            return
        assert waiting.result(10) == []
    client.publish(stream)
    assert consumer.fetch() == []


@pytest.fixture
def on_alarm() -> Iterator[Callable[[Callable[[], object]], None]]:
    """Installs a handler for SIGALRM."""
    before = signal.getsignal(signal.SIGALRM)

    def install(handler: Callable[[], object]) -> None:
        signal.signal(signal.SIGALRM, lambda *_: handler())

    yield install
    signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("target", ["consumer", "reader", "client"])
def test_close_in_a_signal_handler_ends_the_loop(
    server: Server, client: Client, stream: str, target: str, on_alarm: Any
) -> None:
    fill(client, stream, 1)
    with Client(server.address) as other:
        source: Any = other.read(stream, follow=True) if target == "reader" else other.consumer(stream, "c")
        on_alarm(other.close if target == "client" else source.close)
        for _ in source:
            signal.setitimer(signal.ITIMER_REAL, 0.2)
        with pytest.raises(mainstem.Closed):
            list(source)


def test_close_in_a_signal_handler_does_not_deadlock(client: Client, stream: str, on_alarm: Any) -> None:
    fill(client, stream, 5)
    with client.consumer(stream, "c") as consumer:
        on_alarm(consumer.close)
        for message in consumer:
            with consumer._aio._feed.buffer._lock:
                signal.raise_signal(signal.SIGALRM)
            until(lambda: consumer._aio._feed.is_closed)
            consumer.close()
            message.ack()
    assert client.consumer_info(stream, "c").proto.shards[0].acknowledged == 1


def test_a_reader_times_out_catches_up_and_stops(client: Client, stream: str) -> None:
    fill(client, stream, 3)
    with client.read(stream, follow=True) as reader:
        assert not reader.caught_up
        assert [message.sequence for message in reader.until_caught_up()] == [1, 2, 3]
        assert reader.next(timeout=0.1) is None
        client.publish(stream)
        assert next(reader).sequence == 4
        threading.Timer(0.1, reader.stop).start()
        assert list(reader) == []
        client.publish(stream)
        assert [message.sequence for message in client.read(stream, start=mainstem.Start.cursor(reader.cursor))] == [5]


def test_timeouts_lose_no_messages_of_a_reader(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, bytes(10_000))] * 1_000)

    async def main() -> list[int]:
        found = []
        async with aio.Client(server.address) as other, other.read(stream) as reader:
            while not reader.caught_up:
                if message := await reader.next(timeout=0):
                    found.append(message.sequence)
        return found

    assert asyncio.run(main()) == list(range(1, 1_001))


def test_a_subscription_acknowledges_and_retries(client: Client, stream: str) -> None:
    fill(client, stream, 4)
    seen, errors = [], queue.SimpleQueue[Exception]()
    together = threading.Barrier(4, timeout=20)

    def handle(message: Delivery) -> None:
        seen.append((message.sequence, message.attempt))
        if message.attempt == 1:
            together.wait()
            # A handler may use the client.
            client.info()
            if message.sequence == 2:
                raise ValueError("once")
            if message.sequence == 3:
                message.term("never")

    with client.consumer(stream, "c").subscribe(handle, concurrency=4, on_error=errors.put):
        until(lambda: len(seen) == 5)
    assert sorted(seen) == [(1, 1), (2, 1), (2, 2), (3, 1), (4, 1)]
    assert str(errors.get_nowait()) == "once" and errors.empty()
    info = client.consumer_info(stream, "c")
    assert (info.pending, info.dead_letters) == (0, 1)


def test_a_subscription_ends_with_a_permanent_error(client: Client, stream: str) -> None:
    client.create_stream(stream)
    with client.consumer(stream, "missing").subscribe(print) as subscription, pytest.raises(mainstem.ConsumerNotFound):
        subscription.wait()


def test_a_handler_can_close_its_subscription(client: Client, stream: str) -> None:
    fill(client, stream, 0)
    seen: list[StoredMessage] = []

    def handle(message: StoredMessage) -> None:
        subscription.close(timeout=600)
        seen.append(message)

    subscription = client.read(stream, start="new", follow=True).subscribe(handle)
    client.publish_many(stream, [Message(stream)] * 2)
    subscription.wait()
    assert len(seen) == 1


def test_closing_a_client_lets_handlers_finish(server: Server, client: Client, stream: str) -> None:
    fill(client, stream, 3)

    async def main() -> None:
        started = asyncio.Event()

        async def handle(message: aio.Delivery) -> None:
            started.set()
            await asyncio.sleep(0.1)
            await other.info()

        async with aio.Client(server.address) as other:
            await other.consumer(stream, "c").subscribe(handle)
            await started.wait()

    asyncio.run(main())
    assert client.consumer_info(stream, "c").proto.shards[0].acknowledged == 1
