"""Order and loss in consumer sessions."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from mainstem import Client, Message, aio, rpc
from mainstem.session import Session
from mainstem.v1 import read_pb2
from servers import Server, cli, leaders, until


def keyed(client: Client, stream: str, keys: str, ack_wait: float = 30) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(f"{stream}.{key}") for key in keys])
    client.create_consumer(stream, "c", keyed=True, ack_wait=ack_wait)


def test_frames_survive_a_write_after_the_server_has_ended_the_call(
    server: Server, client: Client, stream: str
) -> None:
    client.create_stream(stream)
    for _ in range(5):
        client.publish(stream)

    async def main() -> None:
        async with aio.Client(server.address) as other:
            credit = read_pb2.ReadCredit(messages=100, bytes=1 << 20)
            first = read_pb2.ReadSessionRequest(open=read_pb2.ReadOpen(stream=stream, stop_at_tail=True, credit=credit))
            session, _ = await other._connection.open(rpc.READ_SESSION, lambda: first, stream, 10)
            for _ in range(10):
                await asyncio.sleep(0.05)
                await session.send(read_pb2.ReadSessionRequest(credit=credit))
            received = 0
            while response := await session.receive(10):
                received += response.batch.messages
            assert received == 5

    asyncio.run(main())


def test_a_long_read_logs_no_warning(client: Client, stream: str, caplog: pytest.LogCaptureFixture) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, bytes(1_000))] * 5_000)
    for _ in range(3):
        assert len(list(client.read(stream))) == 5_000
    assert caplog.messages == []


def test_tasks_do_not_work_on_one_key_at_the_same_time(server: Server, client: Client, stream: str) -> None:
    keyed(client, stream, "aaaabbbb" * 3)
    finished: dict[str, list[int]] = defaultdict(list)

    async def work(consumer: aio.Consumer) -> None:
        async for message in consumer:
            await asyncio.sleep(0.05 if message.sequence % 4 == 1 else 0)
            finished[message.subject].append(message.sequence)
            await message.ack()
            if sum(map(len, finished.values())) == 24:
                consumer.stop()

    async def main() -> None:
        async with aio.Client(server.address) as other, other.consumer(stream, "c") as consumer:
            await asyncio.wait_for(asyncio.gather(*(work(consumer) for _ in range(4))), 20)

    asyncio.run(main())
    assert all(sequences == sorted(sequences) for sequences in finished.values())


def test_a_thread_gets_another_key_or_waits(client: Client, stream: str) -> None:
    keyed(client, stream, "aaa")
    with client.consumer(stream, "c") as consumer, ThreadPoolExecutor(1) as thread:
        held = [next(consumer)]
        client.publish(f"{stream}.b")
        other = thread.submit(consumer.next, 10).result()
        assert other and other.sequence == 4
        # The thread that has the key may take more of it.
        held.append(next(consumer))
        assert thread.submit(consumer.next, 0.2).result() is None
        waiting = thread.submit(consumer.next, 10)
        consumer.ack(held)
        last = waiting.result()
        assert last and last.sequence == 3


def test_a_key_whose_message_was_dropped_starts_over(client: Client, stream: str) -> None:
    keyed(client, stream, "aaa", ack_wait=1)
    with client.consumer(stream, "c") as consumer, ThreadPoolExecutor(1) as thread:
        assert next(consumer).sequence == 1
        again = thread.submit(consumer.next, 20).result()
        assert again and (again.sequence, again.attempt) == (1, 2)


def test_order_holds_when_the_event_loop_stalls(
    server: Server, client: Client, stream: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that arrives while the client returns its prefetched messages must not overtake them."""
    client.create_stream(stream)
    for _ in range(4):
        client.publish(stream)
    client.create_consumer(stream, "c", keyed=True, ack_wait=1)
    receive, stalled = Session.receive, asyncio.Event()

    async def stalling(self: Any, *arguments: Any) -> Any:
        response = await receive(self, *arguments)
        if response and response.batch.batch.base_sequence == 3 and not stalled.is_set():
            time.sleep(1)  # noqa: ASYNC251
            await asyncio.sleep(0.05)
            stalled.set()
        return response

    async def main() -> None:
        async with aio.Client(server.address) as other, other.consumer(stream, "c") as consumer:
            consumer._feed.check_loop()
            consumer._feed._start()
            await asyncio.wait_for(stalled.wait(), 20)
            for sequence in range(1, 5):
                message = await anext(consumer)
                assert message.sequence == sequence
                await message.ack()

    monkeypatch.setattr(Session, "receive", stalling)
    asyncio.run(main())


def test_an_offline_shard_does_not_hold_up_the_acks_of_others(cluster: list[Server]) -> None:
    with Client(cluster[0].address, learn=False, retry_for=30) as client:
        until(lambda: len(client.info().servers) == 3)

        def is_on_every_node() -> bool:
            # A node that responds slowly receives no shards.
            client.create_stream("s", shards=6, replicas=1, dedicated=True)
            is_spread = len(set(leaders(cluster[0].address, "s"))) == 3
            if not is_spread:
                client.delete_stream("s")
            return is_spread

        until(is_on_every_node)
        client.publish_many("s", [Message(f"s.{n}") for n in range(60)])
        client.create_consumer("s", "c", ack_wait=600)
        consumer = client.consumer("s", "c")
        by_shard = {message.shard: message for message in (next(consumer) for _ in range(60))}
        # `consumer_info` needs shard 0, and the client uses only n1. Kill a node that is neither.
        cluster[1 if leaders(cluster[0].address, "s")[0] == 3 else 2].kill()
        offline = {shard.index for shard in client.consumer_info("s", "c").proto.shards if shard.silent}
        assert offline and offline != set(by_shard), cli(cluster[0].address, "stream", "info", "s")
        for shard in offline:
            by_shard.pop(shard).ack()
        with ThreadPoolExecutor(1) as thread:
            try:
                thread.submit(consumer.ack, by_shard.values(), confirm=True).result(20)
            finally:
                client.close(timeout=0)
