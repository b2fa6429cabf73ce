"""Sessions under repeated disconnects, rejections and late responses."""

from __future__ import annotations

import asyncio
import os
import random

import pytest

from mainstem import Message, Unavailable, aio

from .fake import Fake, Fault, with_fake

SEED = int(os.environ.get("SEED", "0"))


@pytest.mark.parametrize("seed", range(SEED, SEED + 12))
def test_each_message_is_stored_once_and_in_order(seed: int) -> None:
    chance = random.Random(seed)

    async def work(fake: Fake) -> None:
        for _ in range(chance.randrange(20, 120)):
            fake.faults.append(chance.choice([*Fault, Fault.NONE, Fault.NONE, Fault.NONE]))
        count, size = 3_000, chance.choice([200, 1_000, 5_000])
        async with (
            aio.Client(fake.address, learn=False) as client,
            client.publisher("s", batch_bytes=size) as publisher,
        ):
            acks = await publisher.publish_many(Message(f"a.{n % 7}", str(n)) for n in range(count))
        assert sum(map(len, fake.stored)) == count
        for n, ack in enumerate(acks):
            assert ack.sequence and fake.stored[ack.shard][ack.sequence - 1].payload == str(n).encode()
        for messages in fake.stored:
            numbers = [int(message.payload) for message in messages]
            assert numbers == sorted(numbers)

    asyncio.run(with_fake(Fake(shards=chance.randrange(1, 4)), work))


@pytest.mark.parametrize("seed", range(SEED, SEED + 6))
def test_acks_survive_lost_connections(seed: int) -> None:
    """Each message is handled once, although the sessions break all the time."""
    chance = random.Random(seed)

    async def work(fake: Fake) -> None:
        fake.stored[0] = [Message("a", str(n)) for n in range(300)]
        fake.faults.extend(
            chance.choice([Fault.NONE, Fault.NONE, Fault.BREAK, Fault.STORE_AND_BREAK]) for _ in range(40)
        )
        handled: list[int] = []
        size = 1 if seed % 3 == 0 else 16
        async with (
            aio.Client(fake.address, learn=False) as client,
            client.consumer("s", "c", prefetch=size) as consumer,
        ):
            while len(handled) < 300:
                message = await anext(consumer)
                handled.append(message.sequence)
                if chance.random() < 0.2:
                    await asyncio.sleep(0)
                await message.ack(confirm=chance.random() < 0.1)
        assert sorted(handled) == list(range(1, 301))
        assert fake.acknowledged == set(handled)
        assert fake.sessions > 2

    asyncio.run(with_fake(Fake(exclusive=seed % 2 == 0), work))


@pytest.mark.parametrize("is_prefetched", [False, True])
def test_a_redelivery_is_dropped_while_its_ack_is_unconfirmed(is_prefetched: bool) -> None:
    """The ack is on time by the client's deadline, but the server's ack wait expires before the ack is applied."""

    async def work(fake: Fake) -> None:
        fake.stored[0] = [Message("a", "1")]
        fake.withholds_acks = True
        async with aio.Client(fake.address, learn=False) as client, client.consumer("s", "c") as consumer:
            first = await anext(consumer)
            fake.delivered.clear()
            fake.stored[0].append(Message("a", "2"))
            if is_prefetched:
                # Any frame makes the mock server deliver.
                await first.in_progress()
                consumer._feed._arrived.clear()
                await consumer._feed._arrived.wait()
            await first.ack()
            second = await anext(consumer)
            fake.withholds_acks = False
            await second.ack(confirm=True)
        assert second.sequence == 2
        assert fake.attempts == {1: 2, 2: 1}
        assert fake.acknowledged == {1, 2}

    asyncio.run(with_fake(Fake(ack_wait=600), work))


def test_each_kind_of_ack_is_sent() -> None:
    async def work(fake: Fake) -> None:
        fake.stored[0] = [Message("a", "1"), Message("a", "2")]
        async with aio.Client(fake.address, learn=False) as client, client.consumer("s", "c") as consumer:
            first, second = await anext(consumer), await anext(consumer)
            assert (first.payload, first.attempt, second.payload) == (b"1", 1, b"2")
            await second.in_progress()
            await second.term()
            await first.nak()
            again = await anext(consumer)
            assert (again.payload, again.attempt) == (b"1", 2)
            await again.ack(confirm=True)
            assert fake.acknowledged == {1, 2}

    asyncio.run(with_fake(Fake(), work))


def test_idle_long_poll_keeps_its_retry_budget() -> None:
    async def work(fake: Fake) -> None:
        async with aio.Client(fake.address, learn=False, retry_for=0.5) as client:
            consumer = client.consumer("s", "c")
            fake.pull_failures.append(0.6)
            assert await consumer.fetch(wait=20) == []
            first, second = fake.pull_waits
            assert 0 < second < first - 0.5
            # Persistent failures still exhaust the budget, long before the wait ends.
            fake.pull_failures.extend([0.0] * 1_000)
            with pytest.raises(Unavailable):
                await asyncio.wait_for(consumer.fetch(wait=20), 10)

    asyncio.run(with_fake(Fake(), work))
