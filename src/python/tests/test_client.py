"""Publishing, reading and administration against a real server."""

from __future__ import annotations

import asyncio
import os
import pickle
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

import mainstem
from mainstem import Client, Message, Start, aio
from mainstem.batch import Compression
from servers import Server, cli, program, until


def test_publish_and_read_back(client: Client, stream: str) -> None:
    client.create_stream(stream, partition_by="key")
    at = datetime(2024, 5, 6, 7, 8, 9, 123456, tzinfo=timezone.utc)
    ack = client.publish(f"{stream}.é", "hällo", key="k", id="one", headers=[("a", "1"), ("a", b"\xff")], event_time=at)
    assert (ack.shard, ack.sequence, ack.duplicate) == (0, 1, False)
    again = client.publish(f"{stream}.é", "hällo", key="k", id="one")
    assert (again.sequence, again.duplicate) == (1, True)
    (message,) = client.read(stream)
    assert message == client.get(stream, 1)
    assert (message.subject, message.payload, message.key, message.id) == (f"{stream}.é", "hällo".encode(), b"k", "one")
    assert message.headers == (("a", b"1"), ("a", b"\xff")) and message.header("a") == b"1"
    assert message.header("b") is None
    assert message.event_time == at
    assert abs(message.append_time - datetime.now(timezone.utc)) < timedelta(minutes=1)
    assert message.append_time == ack.append_time


def test_expectations(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish(stream, expect_last_sequence=0)
    client.publish(f"{stream}.a", expect_last_subject_sequence=0)
    with pytest.raises(mainstem.ExpectationFailed) as error:
        client.publish(stream, expect_last_sequence=1)
    assert (error.value.actual, error.value.retry, error.value.metadata["actual"]) == (2, "cannot_work", "2")
    with client.publisher(stream) as publisher:
        with pytest.raises(mainstem.ExpectationFailed) as error:
            publisher.publish(f"{stream}.a", expect_last_subject_sequence=1)
        assert error.value.actual == 2
        assert publisher.publish(f"{stream}.a", expect_last_subject_sequence=2).sequence == 3


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_many_messages_over_several_shards(client: Client, stream: str, compression: Compression) -> None:
    client.create_stream(stream, shards=3)
    messages = [Message(f"{stream}.{n % 7}", f"payload {n}" * 5) for n in range(20_000)]
    with client.publisher(stream, compression=compression, batch_bytes=10_000) as publisher:
        acks = publisher.publish_many(messages)
    stored = {(m.shard, m.sequence): m for m in client.read(stream)}
    assert len(stored) == len(messages) == client.stream(stream).messages
    for ack, message in zip(acks, messages, strict=True):
        assert ack.sequence is not None
        found = stored[ack.shard, ack.sequence]
        assert (found.subject, found.payload) == (message.subject, message.payload)


def test_a_rejected_message_does_not_fail_its_batch(client: Client, stream: str) -> None:
    client.create_stream(stream, max_message_bytes=1_000)
    good, large, foreign = Message(stream, "good"), Message(stream, b"x" * 2_000), Message("elsewhere")
    with pytest.raises(mainstem.InvalidArgument) as error:
        client.publish_many(stream, [good, large, good, good, foreign, good])
    reasons = [getattr(outcome, "reason", None) for outcome in error.value.outcomes]
    assert reasons == [None, "MESSAGE_TOO_LARGE", None, None, "SUBJECT_NOT_IN_STREAM", None]
    assert len(list(client.read(stream))) == 4
    with client.publisher(stream) as publisher:
        publisher.send(stream, "good")
        publisher.send("elsewhere")
        publisher.send(stream, "good")
        with pytest.raises(mainstem.InvalidArgument):
            publisher.flush()
        publisher.flush()
    assert len(list(client.read(stream))) == 6
    # The client rejects this message locally.
    with pytest.raises(mainstem.InvalidArgument) as error:
        client.publish_many(stream, [good, Message(stream, b"x" * (4 << 20)), good])
    assert [getattr(outcome, "sequence", None) for outcome in error.value.outcomes] == [7, None, 8]
    with client.publisher(stream) as publisher:
        publisher.send(stream, b"x" * (4 << 20))
        publisher.send(stream, "good")
        with pytest.raises(mainstem.InvalidArgument, match="4 MiB"):
            publisher.flush()
        assert publisher.publish(stream, "good").sequence == 10
    with pytest.raises(mainstem.Closed):
        publisher.send(stream)


def test_a_publish_many_source_may_use_the_client(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, str(n)) for n in range(3_000)])
    acks = client.publish_many(stream, (Message(stream, message.payload) for message in client.read(stream)))
    assert [ack.sequence for ack in acks] == list(range(3_001, 6_001))
    with pytest.raises(ZeroDivisionError):
        client.publish_many(stream, (Message(stream, str(1 // n)) for n in (1, 0)))
    assert client.publish(stream).sequence == 6_002
    source = (Message("none", str(n)) for n in range(5))
    with pytest.raises(mainstem.NotFound):
        client.publish_many("none", source)
    with pytest.raises(mainstem.NotFound):
        client.publisher("none").publish_many(source)
    assert len(list(source)) == 5


def test_a_source_error_reports_the_outcomes(client: Client, stream: str) -> None:
    client.create_stream(stream)

    def failing() -> Iterator[Message]:
        yield Message(stream)
        raise mainstem.Unavailable("the source has failed", reason="NO_QUORUM", retry=mainstem.Retry.DID_NOT_HAPPEN)

    with pytest.raises(mainstem.Unavailable) as error:
        client.publish_many(stream, failing())
    assert error.value.retry is mainstem.Retry.MAY_HAVE_HAPPENED
    assert [getattr(outcome, "sequence", None) for outcome in error.value.outcomes] == [1]


def test_a_source_may_modify_a_yielded_message(client: Client, stream: str) -> None:
    client.create_stream(stream)

    def reused_message() -> Iterator[Message]:
        message = Message(stream)
        for n in range(500):
            message.payload = b"%d" % n
            yield message

    client.publish_many(stream, reused_message())
    assert [int(message.payload) for message in client.read(stream)] == list(range(500))


def test_concurrent_flushes_all_report_a_failure(server: Server, stream: str) -> None:
    async def main() -> None:
        async with aio.Client(server.address) as client:
            await client.create_stream(stream)
            async with client.publisher(stream) as publisher:
                await publisher.send("elsewhere")
                flushed = await asyncio.gather(publisher.flush(), publisher.flush(), return_exceptions=True)
                assert [type(outcome) for outcome in flushed] == [mainstem.InvalidArgument] * 2

    asyncio.run(main())


def test_send_raises_if_the_publisher_cannot_open(client: Client) -> None:
    publisher = client.publisher("none")
    with pytest.raises(mainstem.NotFound):
        for _ in range(10_000):
            publisher.send("none")
    with pytest.raises(mainstem.NotFound):
        publisher.close()


def test_a_full_stream_stores_every_message_that_fits(client: Client, stream: str) -> None:
    client.create_stream(stream, max_messages=10, discard="new")
    client.publish(stream)
    with pytest.raises(mainstem.StreamFull) as error:
        client.publish_many(stream, [Message(stream, str(n)) for n in range(25)])
    assert [isinstance(outcome, mainstem.Ack) for outcome in error.value.outcomes] == [True] * 9 + [False] * 16
    assert error.value.retry is not mainstem.Retry.DID_NOT_HAPPEN
    assert [m.payload for m in client.read(stream)][1:] == [str(n).encode() for n in range(9)]


def test_scheduled_messages_are_delivered_when_due(client: Client, stream: str) -> None:
    client.create_stream(stream, retention="work-queue")
    with pytest.raises(mainstem.InvalidArgument) as error:
        client.publish(stream, delay=1)
    assert error.value.reason == "HEADER_NOT_ALLOWED"
    client.update_stream(stream, allow_schedules=True)
    client.create_consumer(stream, "workers")
    now = datetime.now(timezone.utc)
    client.publish(stream, "third", delay=1.2)
    second = Message(f"{stream}.timer", "second", at=now + timedelta(seconds=0.4), target=f"{stream}.b")
    client.publish_many(stream, [second])
    client.publish(stream, "first")
    with client.consumer(stream, "workers") as consumer:
        for expected in (b"first", b"second", b"third"):
            delivery = next(consumer)
            assert delivery.payload == expected and delivery.header("Mainstem-Schedule") is None
            delivery.ack()
    assert datetime.now(timezone.utc) - now > timedelta(seconds=1.2)
    for wrong in ({"delay": 1, "every": 1}, {"every": 1}, {"delay": 1, "target": "else where"}):
        with pytest.raises(mainstem.InvalidArgument):
            client.publish(stream, **wrong)


def test_messages_expire_after_their_ttl(client: Client, stream: str) -> None:
    client.create_stream(stream)
    with pytest.raises(mainstem.InvalidArgument) as error:
        client.publish(stream, ttl=1)
    assert error.value.reason == "HEADER_NOT_ALLOWED"
    client.update_stream(stream, allow_ttl=True, delete_marker_ttl=3_600)
    client.publish(stream, "stays")
    client.publish(f"{stream}.a", "goes", ttl=0.3)
    client.publish_many(stream, [Message(f"{stream}.a", "goes, too", ttl=0.3)])
    until(lambda: [m.payload for m in client.read(stream)] == [b"stays", b""])
    marker = client.get_last(stream, f"{stream}.a")
    assert marker is not None and marker.header("Mainstem-Marker-Reason") == b"Expired"


def test_a_message_replaces_earlier_ones(client: Client, stream: str) -> None:
    client.create_stream(stream)
    with pytest.raises(mainstem.InvalidArgument) as error:
        client.publish(stream, rollup="subject")
    assert error.value.reason == "HEADER_NOT_ALLOWED"
    client.update_stream(stream, allow_rollup=True)
    client.publish_many(stream, [Message(f"{stream}.{n % 2}", str(n)) for n in range(6)])
    with client.publisher(stream) as publisher:
        publisher.publish(f"{stream}.0", "sum", rollup="subject")
    assert [m.payload for m in client.read(stream)] == [b"1", b"3", b"5", b"sum"]
    # Together they exceed the rollup limit of a batch, so the publisher splits it.
    keys = [Message(f"{stream}.{n}", rollup="subject") for n in range(5_000)]
    with client.publisher(stream) as publisher:
        for _ in range(2):
            assert len(publisher.publish_many(keys)) == len(keys)
    client.publish_many(stream, [Message(stream, "all", rollup="all"), Message(stream, "next")])
    assert [m.payload for m in client.read(stream)] == [b"all", b"next"]


def test_duplicates_in_batches(client: Client, stream: str) -> None:
    client.create_stream(stream)
    acks = client.publish_many(stream, [Message(stream, id=str(n % 3)) for n in range(6)])
    assert [(ack.sequence, ack.duplicate) for ack in acks] == [(1, False), (2, False), (3, False)] + [(None, True)] * 3


def test_a_publisher_takes_over_a_producer_id(client: Client, stream: str) -> None:
    client.create_stream(stream)
    with client.publisher(stream) as first:
        first.publish(stream)
        assert first.producer_id and first.producer_epoch == 1
        with client.publisher(stream, producer_id=first.producer_id, producer_epoch=2) as second:
            second.publish(stream)
            with pytest.raises(mainstem.ProducerFenced):
                first.publish(stream)


def test_start_positions(client: Client, stream: str) -> None:
    client.create_stream(stream)
    for n in range(1, 11):
        client.publish(f"{stream}.{'odd' if n % 2 else 'even'}", str(n))

    def read(start: Any = None, **settings: Any) -> list[int]:
        return [message.sequence for message in client.read(stream, start=start, **settings)]

    assert read() == read(Start.beginning()) == list(range(1, 11))
    assert read(Start.sequence(8)) == read(Start.last(3)) == read(8) == [8, 9, 10]
    assert read("beginning") == read()
    assert read(Start.time(client.get(stream, 9).append_time)) == [9, 10]
    assert read(filters=f"{stream}.even") == [2, 4, 6, 8, 10]
    assert read(shards=[0], filters=[f"{stream}.even", f"{stream}.odd"]) == list(range(1, 11))
    last = client.get_last(stream, f"{stream}.odd")
    assert last and last.sequence == 9
    assert client.get_last(stream, f"{stream}.none") is None
    named = client.get_last_of(stream, [f"{stream}.{name}" for name in ("odd", "none", "even")])
    assert {subject: message.sequence for subject, message in named.items()} == {
        f"{stream}.odd": 9,
        f"{stream}.even": 10,
    }
    assert client.get_last_of(stream, [f"{stream}.*"])[f"{stream}.*"].sequence == 10
    after = client.get_next(stream, f"{stream}.even", 5)
    assert after and after.sequence == 6
    assert client.get_next(stream, f"{stream}.odd", 10) is None
    assert client.get_first(stream, datetime.now(timezone.utc) + timedelta(hours=1)) is None


def test_a_cursor_is_exact(client: Client, stream: str) -> None:
    client.create_stream(stream, shards=2)
    client.publish_many(stream, [Message(f"{stream}.{n}", str(n)) for n in range(100)])
    seen: list[bytes] = []
    cursor = b""
    while len(seen) < 100:
        with client.read(stream, start=Start.cursor(cursor) if cursor else None) as reader:
            seen += [next(reader).payload for _ in range(min(7, 100 - len(seen)))]
            cursor = reader.cursor
    assert len(set(seen)) == 100
    assert list(client.read(stream, start=Start.cursor(cursor))) == []


def test_removed_messages_are_reported_once(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.publish_many(stream, [Message(stream, str(n)) for n in range(10)])
    assert client.purge(stream, before_sequence=5) == 4
    assert [message.sequence for message in client.read(stream)] == [5, 6, 7, 8, 9, 10]
    reader = client.read(stream, start=Start.sequence(2))
    with pytest.raises(mainstem.Truncated) as error:
        next(reader)
    assert (error.value.shard, error.value.first, error.value.last) == (0, 2, 4)
    assert [message.sequence for message in reader] == [5, 6, 7, 8, 9, 10]
    with pytest.raises(mainstem.MessageNotFound):
        client.get(stream, 4)
    assert client.purge(stream, keep=1) == 5
    assert client.purge(stream) == 1


def test_administration(client: Client, stream: str) -> None:
    info = client.create_stream(stream, subjects=f"{stream}.>", max_age=timedelta(hours=1), metadata={"a": "b"})
    assert (info.name, info.subjects, info.metadata) == (stream, (f"{stream}.>",), {"a": "b"})
    assert client.create_stream(stream, subjects=f"{stream}.>", max_age=3600, metadata={"a": "b"}).id == info.id
    with pytest.raises(mainstem.AlreadyExists):
        client.create_stream(stream, subjects=f"{stream}.>")
    changed = client.update_stream(stream, expected_revision=info.revision, max_age=None, description="x")
    assert not changed.proto.spec.limits.HasField("max_age_us") and changed.description == "x"
    with pytest.raises(mainstem.MainstemError) as error:
        client.update_stream(stream, expected_revision=info.revision, description="y")
    assert error.value.reason == "REVISION_MISMATCH"
    assert [found.id for found in client.streams(stream)] == [info.id]
    client.delete_stream(stream)
    with pytest.raises(mainstem.StreamNotFound):
        client.stream(stream)
    assert client.undelete_stream(stream).id == info.id
    client.delete_stream(stream, grace=0)
    with pytest.raises(mainstem.MainstemError):
        client.undelete_stream(stream)
    assert client.info().servers


def test_bad_input_is_reported(client: Client, stream: str) -> None:
    client.create_stream(stream)
    for subject in ("", "a b", "a..b", ".a", "a.", "a.*", ">", "x" * 2_049, "a\n", "\ud800"):
        with pytest.raises(mainstem.InvalidArgument, match="subject"):
            client.publish(subject)
    wrong: list[tuple[type[Exception], str, dict[str, Any]]] = [
        (TypeError, "json.dumps", {"payload": {"a": 1}}),
        (TypeError, "key", {"key": 1}),
        (ValueError, "time zone", {"event_time": datetime(2024, 1, 1)}),
        (ValueError, "1970", {"event_time": datetime(1960, 1, 1, tzinfo=timezone.utc)}),
        (ValueError, "message id", {"id": ""}),
        (ValueError, "key", {"key": b"x" * 2_000}),
        (ValueError, "headers", {"headers": [("a", b"")] * 65}),
    ]
    for kind, text, fields in wrong:
        with pytest.raises(kind, match=text):
            client.publish(stream, **fields)
    with pytest.raises(mainstem.InvalidArgument, match="4 MiB"):
        client.publish_many(stream, [Message(stream, b"x" * (4 << 20))])
    with pytest.raises(TypeError, match="Message"):
        client.publish_many(stream, [b"x"])  # type: ignore[list-item]
    with pytest.raises(TypeError, match="no setting 'shard'"):
        client.create_stream(stream, shard=2)  # type: ignore[call-arg]
    with pytest.raises(mainstem.InvalidArgument, match="follow"):
        client.read(stream, start=Start.new())
    with pytest.raises(mainstem.InvalidArgument, match="such as Start"):
        client.read(stream, start="last")  # type: ignore[arg-type]
    with pytest.raises(mainstem.StreamNotFound):
        next(client.read("nothing"))
    with pytest.raises(mainstem.StreamNotFound):
        client.publisher("nothing").open()
    with pytest.raises(mainstem.StreamNotFound):
        client.publish("nothing.there")
    assert list(client.read(stream)) == []


def test_bad_addresses_are_reported() -> None:
    wrong: list[Any] = ["localhost", "localhost:", "a:b", "http://localhost:1", "localhost:70000", [], 23011, None, [1]]
    for servers in wrong:
        with pytest.raises(mainstem.InvalidArgument, match=r"HOST:PORT|no server"):
            Client(servers)
    with pytest.raises(mainstem.InvalidArgument, match="nowhere"):
        Client(tls_ca="nowhere.pem")
    with Client("127.0.0.1:1", retry_for=0.1) as client, pytest.raises(mainstem.Unavailable) as error:
        client.publish("a")
    assert error.value.retry is mainstem.Retry.DID_NOT_HAPPEN and "127.0.0.1:1" in str(error.value)
    copy = pickle.loads(pickle.dumps(error.value))
    assert (type(copy), str(copy), copy.retry) == (mainstem.Unavailable, str(error.value), error.value.retry)


def test_closed_objects_raise_closed(client: Client, stream: str) -> None:
    client.create_stream(stream)
    with client.publisher(stream) as publisher:
        publisher.publish(stream)
    with pytest.raises(mainstem.Closed, match="publisher"):
        publisher.publish(stream)
    reader = client.read(stream, follow=True)
    assert next(reader).sequence == 1
    reader.close()
    with pytest.raises(mainstem.Closed, match="reader"):
        next(reader)
    other = Client(client.info().servers)
    other.info()
    other.close()
    with pytest.raises(mainstem.Closed, match="client"):
        other.publish(stream)


def test_asyncio(client: Client, stream: str) -> None:
    async def main() -> None:
        async with aio.Client(client.info().servers) as own:
            await own.create_stream(stream)
            reader = own.read(stream, start=Start.new(), follow=True)
            async with reader, own.publisher(stream) as publisher:
                acks = await asyncio.gather(*(publisher.publish(stream, str(n)) for n in range(1_000)))
                assert [ack.sequence for ack in acks] == list(range(1, 1_001))
                for n in range(1_000):
                    assert (await anext(reader)).payload == str(n).encode()
                # Cancelling a wait loses no message.
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(reader), 0.1)
                await publisher.publish(stream, "last")
                assert (await anext(reader)).payload == b"last"

    asyncio.run(main())


def test_a_client_belongs_to_one_event_loop(client: Client, stream: str) -> None:
    client.create_stream(stream)
    own = aio.Client(client.info().servers)
    publisher, consumer, reader = own.publisher(stream), own.consumer(stream, "c"), own.read(stream, follow=True)

    async def first() -> None:
        await own.create_consumer(stream, "c")
        await publisher.publish(stream)
        await anext(consumer)
        await anext(reader)

    asyncio.run(first())
    for work in (
        lambda: own.info(),
        lambda: publisher.publish(stream),
        lambda: anext(consumer),
        lambda: consumer.fetch(),
        lambda: anext(reader),
        lambda: own.close(),
    ):

        async def second(work: Any = work) -> None:
            await work()

        with pytest.raises(mainstem.MainstemError, match="another event loop, which is closed"):
            asyncio.run(second())


def test_a_client_cannot_be_pickled(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    client.publish(stream, "x")
    with client.consumer(stream, "c") as consumer, client.publisher(stream) as publisher:
        message = next(consumer)
        for thing in (client, aio.Client(), consumer, publisher, client.read(stream), message):
            with pytest.raises(TypeError, match="create a client in each process"):
                pickle.dumps(thing)
    (stored,) = client.read(stream)
    assert pickle.loads(pickle.dumps(stored)) == stored


def test_large_messages(client: Client, stream: str) -> None:
    client.create_stream(stream)
    payload = bytes(range(256)) * 16_000
    assert client.publish(stream, payload).sequence == 1
    with client.publisher(stream, batch_bytes=100 << 20) as publisher:
        assert publisher.publish_many([Message(stream, payload)] * 3)[-1].sequence == 4
        assert len(publisher.publish_many(Message(stream, payload[:1_000]) for _ in range(20_000))) == 20_000
    assert [message.payload == payload for message in client.read(stream, filters=stream)][:4] == [True] * 4


def test_tls(tmp_path: Path) -> None:
    subprocess.run([program(), "certs", "--clusters", "eu", "--out", tmp_path], check=True, stdout=subprocess.DEVNULL)
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "eu.pem", "eu-key.pem"))
    clients = ("--tls-client-ca", ca, "--tls-client-auth", "required")
    server = Server(tmp_path, "--tls-cert", cert, "--tls-key", key, *clients)
    server.start()
    try:
        with Client(server.address, tls_ca=ca, tls_cert=cert, tls_key=key.read_bytes()) as client:
            client.create_stream("s")
            assert client.publish("s").sequence == 1
        with Client(server.address) as client, pytest.raises(mainstem.MainstemError, match="speaks TLS"):
            client.info()
        for wrong in (Client(server.address, tls_ca=ca, retry_for=0), Client(server.address, tls=True, retry_for=0)):
            with wrong, pytest.raises(mainstem.Unavailable):
                wrong.info()
    finally:
        server.stop()


def test_closing_a_client_ends_pending_calls(client: Client, stream: str) -> None:
    client.create_stream(stream)
    other = Client(client.info().servers)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(next, other.read(stream, follow=True))
        publisher = other.publisher(stream)
        publisher.publish(stream)
        assert waiting.result(10).sequence == 1
        waiting = threads.submit(next, other.read(stream, start=Start.new(), follow=True))
        time.sleep(0.2)
        other.close()
        with pytest.raises(mainstem.Closed):
            waiting.result(10)
        with pytest.raises(mainstem.Closed):
            publisher.publish(stream)


def test_use_in_a_forked_process_is_reported(client: Client) -> None:
    client.info()
    if (child := os.fork()) == 0:
        try:
            Client("127.0.0.1:1").info()
        except mainstem.MainstemError as error:
            os._exit(7 if error.reason == "FORKED" else 1)
        os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


def test_stream_restrictions_are_enforced(client: Client, stream: str) -> None:
    client.create_stream(stream, max_per_subject=1, discard="new-per-subject")
    client.publish(f"{stream}.a", "x")
    with client.publisher(stream) as publisher:
        waiting = [publisher.publish_many([Message(f"{stream}.b"), Message(f"{stream}.c")])]
        assert [ack.sequence for acks in waiting for ack in acks] == [2, 3]
        with pytest.raises(mainstem.MainstemError) as error:
            publisher.publish(f"{stream}.a")
        assert (error.value.reason, error.value.retry) == ("SUBJECT_FULL", "cannot_work")
    assert client.delete_message(stream, 1) and not client.delete_message(stream, 1)
    client.update_stream(stream, deny_purge=True)
    with pytest.raises(mainstem.MainstemError) as error:
        client.purge(stream)
    assert error.value.reason == "REMOVAL_DENIED"
    client.update_stream(stream, sealed=True)
    with pytest.raises(mainstem.MainstemError) as error:
        client.publish(f"{stream}.a")
    assert error.value.reason == "STREAM_SEALED"


def test_an_atomic_publish_spans_several_subjects(client: Client, stream: str) -> None:
    client.create_stream(stream)
    anna, bert = f"{stream}.anna", f"{stream}.bert"
    acks = client.publish_atomic(stream, [Message(anna, "5"), Message(bert, "5")], expect={anna: 0, bert: 0})
    assert [ack.sequence for ack in acks] == [1, 2]
    transfer = [Message(anna, "4"), Message(bert, "6")]
    with pytest.raises(mainstem.ExpectationFailed) as error:
        client.publish_atomic(stream, transfer, expect={anna: 1, bert: 1})
    assert error.value.actual == 2 and bert in str(error.value)
    assert client.stream(stream).messages == 2
    client.publish_atomic(stream, transfer, expect={anna: 1, bert: 2}, expect_last_sequence=2)
    assert [message.payload for message in client.read(stream)] == [b"5", b"5", b"4", b"6"]
    client.create_stream(f"{stream}-wide", shards=8)
    with pytest.raises(mainstem.MainstemError) as refused:
        client.publish_atomic(f"{stream}-wide", [Message(f"{stream}-wide.{n}") for n in range(50)])
    assert refused.value.reason == "SEVERAL_SHARDS"


def test_counters_and_transforms(client: Client, stream: str) -> None:
    client.create_stream(stream, counters=True, first_sequence=100)
    assert [client.increment(stream, f"{stream}.a", by) for by in (1, 5, -2)] == [1, 6, 4]
    assert client.get(stream, 102).payload == b"4"

    other = f"{stream}x"
    client.create_stream(other, subjects=f"{other}.>", shards=8, transform=(f"{other}.in.*.>", f"{other}.out.*.>"))
    with client.publisher(other) as publisher:
        publisher.publish_many([Message(f"{other}.in.{n}.b.c", str(n)) for n in range(100)])
    client.publish(f"{other}.in.7.b.c", "new")
    for n in range(100):
        found = client.get_last(other, f"{other}.out.{n}.b.c")
        assert found is not None and found.payload == (b"new" if n == 7 else str(n).encode())


def test_ensure_stream_keeps_the_edits_of_an_operator(client, stream):
    client.ensure_stream(stream, subjects=f"{stream}.a", max_age=60)
    client.update_stream(stream, subjects=f"{stream}.*", max_age=600)
    assert client.ensure_stream(stream, subjects=f"{stream}.a", max_age=60).proto.spec.limits.max_age_us == 600e6
    for settings in ({}, {"subjects": f"{stream}.a", "shards": 2}):
        with pytest.raises(mainstem.MainstemError) as refusal:
            client.ensure_stream(stream, **settings)
        assert refusal.value.reason == "STREAM_DIFFERS"


def test_ensure_consumer_keeps_the_edits_of_an_operator(server, client, stream):
    client.create_stream(stream)
    settings = {"keyed": True, "start": "new", "ack_wait": 5, "filters": f"{stream}.a"}
    assert client.ensure_consumer(stream, "c", **settings).max_deliver is None
    cli(server.address, "consumer", "edit", stream, "c", "--max-deliver=5", "--ack-wait=1m", f"--filter={stream}.*")
    client.reset_consumer(stream, "c", "beginning")
    found = client.ensure_consumer(stream, "c", **settings)
    assert (found.max_deliver, found.ack_wait, found.filters) == (5, timedelta(minutes=1), (f"{stream}.*",))
    for fixed in ({"keyed": False}, {"start": "beginning"}, {"ack": "all", "keyed": False, "exclusive": True}):
        with pytest.raises(mainstem.AlreadyExists, match="CONSUMER_DIFFERS"):
            client.ensure_consumer(stream, "c", **settings | fixed)


@pytest.mark.parametrize("settings", [{}, {"shards": 2, "history": 3}, {"max_value_bytes": 100}])
def test_ensure_bucket_keeps_the_edits_of_an_operator(server, client, stream, settings):
    client.ensure_bucket(stream, **settings).put("k", "v")
    edits = ("--history=9", "--max-age=1h", "--max-value-size=1KiB", "--marker-ttl=5m")
    cli(server.address, "kv", "edit", stream, *edits)
    bucket = client.ensure_bucket(stream, **settings)
    assert bucket.get("k").value == b"v"
    assert client.stream(bucket.stream).limits.max_per_subject == 9
    with pytest.raises(mainstem.AlreadyExists, match="STREAM_DIFFERS"):
        client.ensure_bucket(stream, shards=3)
