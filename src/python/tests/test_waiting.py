"""Prefetched messages in a busy application, and late acks."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
import time
from collections.abc import Iterator

import pytest

import mainstem
from mainstem import Client, Message, aio
from servers import Server, freeze

from .fake import ACK_WAIT, Fake, Fault, with_fake


def fill(client: Client, stream: str, count: int) -> None:
    client.publish_many(stream, [Message(stream, str(n)) for n in range(count)])


@pytest.mark.parametrize("prefetch", [1, 7, 100])
def test_prefetching_does_not_consume_delivery_attempts(client: Client, stream: str, prefetch: int) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack_wait=1, max_deliver=1)
    fill(client, stream, 30)
    handled = []
    with client.consumer(stream, "c", prefetch=prefetch) as consumer:
        for n in range(30):
            message = next(consumer)
            handled.append(int(message.payload))
            assert message.attempt == 1
            message.ack()
            # Block for longer than the ack wait, in this thread or task only.
            if n in (0, 20):
                time.sleep(2.5)
        assert consumer.next(timeout=0.3) is None
    assert sorted(handled) == list(range(30))
    assert client.dead_letters(stream, "c") == []
    assert client.consumer_info(stream, "c").pending == 0


def test_stale_prefetched_messages_go_to_other_clients(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack_wait=1)
    fill(client, stream, 30)
    with client.consumer(stream, "c") as busy, client.consumer(stream, "c") as other:
        first = next(busy)
        found: list[tuple[int, int]] = []
        end = time.monotonic() + 60
        while len(found) < 29 and time.monotonic() < end:
            first.in_progress()
            if message := other.next(timeout=0.1):
                message.ack()
                found.append((int(message.payload), message.attempt))
        assert sorted(found) == [(n, 1) for n in range(1, 30)]


def test_a_prefetch_of_one_buffers_nothing(client: Client, stream: str) -> None:
    client.create_stream(stream, shards=3)
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(f"{stream}.{n}", str(n)) for n in range(20)])
    with client.consumer(stream, "c", prefetch=1) as one, client.consumer(stream, "c", prefetch=1) as two:
        held = [next(one), next(two)]
        time.sleep(0.3)
        assert client.consumer_info(stream, "c").pending == 2
        held += [next(two) for _ in range(18)]
        assert len({message.payload for message in held}) == 20
        # A message that arrives after the wait timed out is not lost.
        assert one.next(timeout=0.1) is None
        client.publish(stream, "late")
        assert next(one).payload == b"late"


def test_order_is_preserved_while_the_application_is_busy(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", exclusive=True, ack_wait=3, max_deliver=1)
    fill(client, stream, 25)
    with client.consumer(stream, "c", prefetch=20) as consumer:
        for n in range(25):
            message = next(consumer)
            assert (int(message.payload), message.attempt) == (n, 1)
            time.sleep(0.25)
            message.ack()


def test_a_late_ack_suppresses_the_redelivery(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack_wait=0.5)
    fill(client, stream, 5)
    with client.consumer(stream, "c") as consumer:
        messages = [next(consumer) for _ in range(5)]
        time.sleep(1)
        for message in messages:
            message.ack(confirm=message is messages[-1])
        assert consumer.next(timeout=1.5) is None
        # After a reset, all messages are delivered again.
        client.reset_consumer(stream, "c")
        assert [next(consumer).attempt for _ in range(5)] == [1] * 5


def test_a_late_ack_over_a_broken_connection() -> None:
    async def work(fake: Fake) -> None:
        fake.stored[0] = [Message("a", str(n)) for n in range(5)]
        async with aio.Client(fake.address, learn=False) as client, client.consumer("s", "c") as consumer:
            messages = [await anext(consumer) for _ in range(5)]
            await asyncio.sleep(ACK_WAIT * 1.5)
            fake.faults.append(Fault.BREAK)
            for message in messages:
                await message.ack()
            assert await consumer.next(timeout=ACK_WAIT * 2) is None
            assert fake.acknowledged == {1, 2, 3, 4, 5}

    asyncio.run(with_fake(Fake(), work))


def test_closing_sends_acks_in_a_new_session(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        client.create_consumer("s", "c")
        fill(client, "s", 3)
        consumer = client.consumer("s", "c", retry_for=0.1)
        messages = [next(consumer) for _ in range(3)]
        own_server.kill()
        messages[0].ack()
        time.sleep(1)
        messages[1].ack()
        with pytest.raises(mainstem.Unavailable):
            next(consumer)
        own_server.start()
        consumer.close()
        assert client.consumer_info("s", "c").proto.shards[0].acknowledged == 2


def test_closing_without_a_server_reports_unconfirmed_acks(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        client.create_consumer("s", "c")
        fill(client, "s", 3)
        consumer, idle = (client.consumer("s", "c", retry_for=600) for _ in range(2))
        message = next(consumer)
        assert idle.next(timeout=0.1) is None
        own_server.kill()
        message.ack()
        begun = time.monotonic()
        with pytest.raises(mainstem.TimedOut, match="1 acks"):
            consumer.close(timeout=0.5)
        # This consumer has no pending acks, so it closes without waiting.
        idle.close(timeout=600)
        assert time.monotonic() - begun < 60


def test_the_next_call_connects_again(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        client.create_consumer("s", "c")
        with client.consumer("s", "c", retry_for=1) as consumer:
            assert consumer.next(timeout=0.1) is None
            own_server.kill()
            for _ in range(2):
                with pytest.raises(mainstem.Unavailable):
                    next(consumer)
            own_server.start()
            fill(client, "s", 1)
            message = next(consumer)
            message.ack()


def first_of(client: Client, stream: str) -> bytes:
    for message in client.consumer(stream, "c"):
        message.ack()
        return message.payload
    return b""


def test_a_dropped_consumer_returns_its_messages(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    fill(client, stream, 50)
    with pytest.warns(ResourceWarning, match="was not closed"):
        assert first_of(client, stream) == b"0"
        gc.collect()
    with client.consumer(stream, "c") as consumer:
        found = {next(consumer).payload for _ in range(49)}
    assert found == {str(n).encode() for n in range(1, 50)}


def test_a_received_message_outlives_its_consumer(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    fill(client, stream, 50)
    with pytest.warns(ResourceWarning, match="was not closed"):
        message = next(client.consumer(stream, "c"))
        gc.collect()
    with client.consumer(stream, "c") as consumer:
        assert [next(consumer).payload for _ in range(49)][-1] == b"49"
        message.ack(confirm=True)
        del message
        assert consumer.next(timeout=0.3) is None


def test_stopping_ends_the_loop(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    fill(client, stream, 10)
    with client.consumer(stream, "c") as consumer:
        for message in consumer:
            consumer.stop()
            message.ack()
        assert consumer.next() is None
    assert client.consumer_info(stream, "c").proto.shards[0].acknowledged == 1
    with client.consumer(stream, "c") as consumer:
        assert len([next(consumer) for _ in range(9)]) == 9
        threading.Timer(0.3, consumer.stop).start()
        assert list(consumer) == []


@pytest.fixture
def alarm() -> Iterator[None]:
    before = signal.getsignal(signal.SIGALRM)
    yield
    signal.signal(signal.SIGALRM, before)


def test_a_signal_ends_the_loop(client: Client, stream: str, alarm: None) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    with client.consumer(stream, "c") as consumer:
        signal.signal(signal.SIGALRM, lambda *_: consumer.stop())
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        assert list(consumer) == []


def test_a_fetched_batch_is_acknowledged_in_one_call(client: Client, stream: str) -> None:
    client.create_stream(stream, shards=2)
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(f"{stream}.{n}", str(n)) for n in range(20)])
    consumer, other = client.consumer(stream, "c"), client.consumer(stream, "c")
    while messages := consumer.fetch(7, wait=0):
        consumer.ack(messages)
    info = client.consumer_info(stream, "c")
    assert (info.pending, info.behind) == (0, 0)
    fill(client, stream, 1)
    with pytest.raises(mainstem.InvalidArgument, match="another consumer"):
        consumer.ack(other.fetch())
    with pytest.raises(TypeError, match="int"):
        consumer.ack([1])  # type: ignore[list-item]
    consumer.ack([])
    consumer.close()
    with pytest.raises(mainstem.Closed, match="consumer"):
        consumer.fetch()


def test_order_survives_a_late_ack_wait_extension(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, str(n)) for n in range(8)])
    client.create_consumer(stream, "c", ack_wait=3, exclusive=True)
    assert server.process
    with client.consumer(stream, "c", prefetch=4) as consumer:
        next(consumer).ack(confirm=True)
        time.sleep(1.5)
        # The client requests an extension after 2 s and stops waiting for it after 2.7 s.
        freeze(server.process)
        time.sleep(1.35)
        server.process.send_signal(signal.SIGCONT)
        seen: list[int] = []
        for _ in range(7):
            message = consumer.next(timeout=60)
            assert message, seen
            seen.append(message.sequence)
            message.ack(confirm=True)
    assert seen == list(range(2, 9))
