"""Consumers against a real server. The tests are skipped if the server does not support consumers."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

import grpc
import pytest

import mainstem
from mainstem import Client, Message, Source, Start, aio
from mainstem.v1 import consumer_pb2 as wire
from mainstem.v1.consumer_pb2_grpc import ConsumerServiceStub
from servers import Server, until


def test_each_message_is_handled_once(client: Client, stream: str) -> None:
    client.create_stream(stream, shards=2)
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(f"{stream}.{n % 9}", str(n)) for n in range(2_000)])
    handled = []
    for _ in range(2):
        with client.consumer(stream, "c") as consumer:
            for _ in range(1_000):
                message = next(consumer)
                assert message.attempt == 1
                handled.append(int(message.payload))
                message.ack()
    assert sorted(handled) == list(range(2_000))
    info = client.consumer_info(stream, "c")
    assert (info.pending, info.behind) == (0, 0)


def test_flush_covers_the_acks_of_each_thread(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(stream) for _ in range(800)])
    with client.consumer(stream, "c") as consumer, ThreadPoolExecutor(8) as threads:

        def work(_: int) -> None:
            for _ in range(10):
                next(consumer).ack()
            consumer.flush()

        for done in range(80, 801, 80):
            list(threads.map(work, range(8)))
            assert client.consumer_info(stream, "c").proto.shards[0].acknowledged == done


def test_redelivery_ends_in_a_dead_letter(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", max_deliver=2, ack_wait=0.5)
    client.publish_many(stream, [Message(stream, "a"), Message(stream, "b"), Message(stream, "c")])
    with client.consumer(stream, "c") as consumer:
        first, second, third = (next(consumer) for _ in range(3))
        first.nak(delay=0.1)
        with pytest.raises(TypeError, match="the reason is a str"):
            second.term(ValueError("no such account"))  # type: ignore[arg-type]
        second.term("no such account")
        third.ack(confirm=True)
        again = next(consumer)
        assert (again.payload, again.attempt) == (b"a", 2)
        again.nak()
        until(lambda: len(client.dead_letters(stream, "c")) == 2)
        letters = client.dead_letters(stream, "c")
        assert {letter.payload: letter.reason for letter in letters} == {b"a": "", b"b": "no such account"}
        assert client.settle_dead_letters(stream, "c", letters[:1]) == 1
        assert next(consumer).payload == letters[0].payload
    assert client.settle_dead_letters(stream, "c", drop=True) == 1
    assert client.dead_letters(stream, "c") == []


def test_ack_of_a_list_spares_rejected_messages(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, payload) for payload in ("dead", "again", "done")])
    client.create_consumer(stream, "c")
    consumer = client.consumer(stream, "c")
    dead, again, _ = messages = consumer.fetch(3)
    dead.term("unreadable")
    again.nak()
    consumer.ack(messages)
    assert [letter.payload for letter in client.dead_letters(stream, "c")] == [b"dead"]
    assert [message.payload for message in consumer.fetch(3)] == [b"again"]


def test_fetch(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, str(n)) for n in range(1, 6)])
    client.create_consumer(stream, "c", start=Start.sequence(3))
    consumer = client.consumer(stream, "c")
    messages = consumer.fetch(2)
    assert [message.payload for message in messages] == [b"3", b"4"]
    for message in messages:
        message.ack()
    assert [message.payload for message in consumer.fetch(10)] == [b"5"]
    assert consumer.fetch(10, wait=0) == []
    assert client.consumer_info(stream, "c").pending == 1


def test_fetch_waits_for_longer_than_one_call(client: Client, stream: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mainstem.dispatcher._FETCH_SECONDS", 0.2)
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    threading.Timer(0.7, client.publish, (stream, "late")).start()
    assert [message.payload for message in client.consumer(stream, "c").fetch(wait=60)] == [b"late"]
    begun = time.monotonic()
    assert client.consumer(stream, "c").fetch(wait=0.5) == []
    assert time.monotonic() - begun > 0.4


def test_administration(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish(f"{stream}.a")
    created = client.create_consumer(stream, "c", filters=f"{stream}.*", metadata={"a": "b"})
    assert client.create_consumer(stream, "c", filters=f"{stream}.*", metadata={"a": "b"}).proto.id == created.proto.id
    assert [info.name for info in client.consumers(stream)] == ["c"]
    with client.consumer(stream, "c") as consumer:
        next(consumer).ack()
    client.reset_consumer(stream, "c")
    with client.consumer(stream, "c") as consumer:
        assert next(consumer).sequence == 1
    client.delete_consumer(stream, "c")
    with pytest.raises(mainstem.NotFound):
        client.consumer_info(stream, "c")
    with pytest.raises(mainstem.NotFound), client.consumer(stream, "c") as consumer:
        next(consumer)


def test_a_consumer_survives_a_server_restart(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        client.create_consumer("s", "c", ack_wait=2)
        client.publish_many("s", [Message("s", str(n)) for n in range(1_000)])
        handled = []
        with client.consumer("s", "c") as consumer:
            for n in range(1_000):
                message = next(consumer)
                handled.append(int(message.payload))
                message.ack()
                if n == 500:
                    own_server.kill()
                    own_server.start()
        assert sorted(handled) == list(range(1_000))
        assert client.consumer_info("s", "c").pending == 0


def test_an_exclusive_consumer_keeps_the_order(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        client.create_consumer("s", "c", exclusive=True, ack="all")
        client.publish_many("s", [Message("s", str(n)) for n in range(1_000)])
        handled = []
        with client.consumer("s", "c") as consumer:
            for n in range(1_000):
                message = next(consumer)
                handled.append(int(message.payload))
                if n % 10 == 9:
                    message.ack()
                if n == 505:
                    own_server.kill()
                    own_server.start()
        assert handled == list(range(1_000))
        assert client.consumer_info("s", "c").pending == 0


def test_consumer_info_and_conflicting_settings(client: Client, stream: str) -> None:
    client.create_stream(stream)
    info = client.create_consumer(stream, "c", filters=[f"{stream}.a"], ack_wait=5, max_deliver=3)
    assert (info.filters, info.ack_wait, info.max_deliver) == ((f"{stream}.a",), timedelta(seconds=5), 3)
    info = client.create_consumer(stream, "d", start="new")
    assert (info.filters, info.ack_wait, info.max_deliver) == ((), timedelta(seconds=30), None)
    with pytest.raises(mainstem.AlreadyExists, match=r"differs in filters \(.*\.a there, all asked\).*ack_wait_us"):
        client.create_consumer(stream, "c", max_deliver=3)
    with pytest.raises(mainstem.AlreadyExists, match=r"ack_wait_us \(30000000 there, 5000000 asked\)"):
        client.create_consumer(stream, "d", start="new", ack_wait=5)
    with pytest.raises(mainstem.InvalidArgument, match=r"sharing \(shared there, keyed asked\)"):
        client.update_consumer(stream, "d", keyed=True)  # type: ignore[call-arg]
    client.publish_many(stream, [Message(stream, str(n)) for n in range(5)])
    client.reset_consumer(stream, "d", 4)
    assert [message.sequence for message in client.consumer(stream, "d").fetch(10)] == [4, 5]


def test_a_work_queue_deletes_acknowledged_messages(client: Client, stream: str) -> None:
    client.create_stream(stream, retention="work-queue")
    client.create_consumer(stream, "c")
    client.publish_many(stream, [Message(stream, str(n)) for n in range(10)])
    with client.consumer(stream, "c") as consumer:
        for _ in range(10):
            next(consumer).ack()
    until(lambda: client.stream(stream).messages == 0)


def test_client_priority(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    with client.consumer(stream, "c", priority=1) as second, client.consumer(stream, "c") as first:
        assert second.next(timeout=0.3) is None
        assert first.next(timeout=0.3) is None
        client.publish_many(stream, [Message(stream, str(n)) for n in range(10)])
        for _ in range(10):
            next(first).ack()
        assert second.next(timeout=0.3) is None
        first.close()
        client.publish(stream, "last")
        assert next(second).payload == b"last"


def test_an_exclusive_consumer_can_be_released(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", exclusive=True)
    assert client.release_consumer(stream, "c") is None
    client.publish(stream, "first")
    with client.consumer(stream, "c", client_name="one") as one:
        next(one).ack()
        assert (client.release_consumer(stream, "c") or "").startswith("one, at ")


def test_consumer_settings_can_be_updated(client: Client, stream: str) -> None:
    client.create_stream(stream)
    info = client.create_consumer(stream, "c", ack_wait=5, bytes_per_second=1_000_000, replay="original")
    assert (info.proto.spec.bytes_per_second, info.proto.spec.replay) == (1_000_000, 2)
    client.update_consumer(stream, "c", bytes_per_second=0, replay="instant")
    info = client.update_consumer(stream, "c", ack_wait=timedelta(seconds=7), description="x", backoff=[1, 2.5])
    assert (info.proto.spec.ack_wait_us, info.description) == (7_000_000, "x")
    assert list(info.proto.spec.backoff_us) == [1_000_000, 2_500_000]
    client.publish(stream)
    client.update_consumer(stream, "c", paused_until=datetime.now(timezone.utc) + timedelta(minutes=1))
    assert client.consumer(stream, "c").fetch(wait=0.2) == []
    client.update_consumer(stream, "c", paused_until=None)
    assert len(client.consumer(stream, "c").fetch()) == 1


def test_a_cumulative_ack_covers_only_received_messages(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack="all")
    client.publish_many(stream, [Message(stream, str(n)) for n in range(30)])

    def acknowledged() -> int:
        return sum(shard.acknowledged for shard in client.consumer_info(stream, "c").proto.shards)

    with client.consumer(stream, "c", prefetch=10) as other, client.consumer(stream, "c") as consumer:
        next(other)
        taken = [next(consumer) for _ in range(10)]
        taken[-1].ack(confirm=True)
        assert acknowledged() == 10
    batch = client.consumer(stream, "c").fetch(5)
    batch[-1].ack()
    assert acknowledged() == 15


def test_a_repeated_cumulative_ack_covers_earlier_messages(client: Client, server: Server, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack="all")
    client.publish_many(stream, [Message(stream, str(n)) for n in range(5)])

    async def work() -> None:
        async with aio.Client(server.address) as other:
            batch = await other.consumer(stream, "c").fetch(5)
            # Cancelled before anything is sent.
            first = asyncio.ensure_future(batch[-1].ack())
            await asyncio.sleep(0)
            first.cancel()
            await asyncio.gather(first, return_exceptions=True)
            await batch[-1].ack()

    asyncio.run(work())
    assert client.consumer_info(stream, "c").pending == 0


def test_a_source_is_republished_counted_and_consumed_by_last_subject(client: Client, stream: str) -> None:
    copy = f"{stream}-copy"
    client.create_stream(stream)
    client.publish_many(stream, [Message(f"{stream}.{key}", str(n)) for n, key in enumerate("aba")])
    client.create_stream(copy, sources=[Source(stream, f"{stream}.*", f"{copy}.*")])
    assert client.stream(copy).sources == (Source(stream, f"{stream}.*", f"{copy}.*"),)
    with pytest.raises(TypeError, match="sources is a list"):
        client.update_stream(copy, sources=[stream])  # type: ignore[list-item]
    end = time.monotonic() + 20
    while client.stream(copy).messages < 3 and time.monotonic() < end:
        time.sleep(0.05)
    counted = [(one.subject, one.messages, one.last_sequence) for one in client.subjects(copy)]
    assert counted == [(f"{copy}.a", 2, 3), (f"{copy}.b", 1, 2)]
    assert [one.subject for one in client.subjects(copy, f"{copy}.b")] == [f"{copy}.b"]
    client.create_consumer(copy, "latest", last_per_subject=True)
    with client.consumer(copy, "latest") as consumer:
        assert [next(consumer).payload for _ in range(2)] == [b"1", b"2"]


def test_a_confirmed_ack_discards_an_early_redelivery(client: Client, server: Server, stream: str) -> None:
    """A clock correction can end the ack wait early. A nak from outside the session has the same effect."""
    client.create_stream(stream)
    client.create_consumer(stream, "c", ack_wait=600)
    with grpc.insecure_channel(server.address) as channel, client.consumer(stream, "c", prefetch=4) as consumer:
        stub = ConsumerServiceStub(channel)  # type: ignore[no-untyped-call]
        for n in range(50):
            client.publish(stream, str(n))
            message = consumer.next(timeout=30)
            assert message and (int(message.payload), message.attempt) == (n, 1)
            nak = wire.ConsumeAcks(acks=[wire.Ack(sequence=message.sequence, count=1, kind=wire.ACK_KIND_RETURN)])
            opening = wire.ConsumeSessionRequest(open=wire.ConsumeOpen(stream=stream, consumer="c"))
            list(stub.ConsumeSession(iter([opening, wire.ConsumeSessionRequest(acks=nak)])))
            # Vary the delay, so that the second copy is sometimes prefetched and sometimes still in flight.
            time.sleep(n % 10 / 1000)
            message.ack(confirm=n % 3 > 0)
            consumer.flush()
