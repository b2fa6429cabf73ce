"""Concurrent publishes, their arguments, and what the client reports about streams."""

from __future__ import annotations

import asyncio
import pickle
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import mainstem
from mainstem import Ack, Client, Message, aio
from servers import Server, until

from .proxy import Proxy


def publish_together(server: Server, messages: list[tuple[str, dict[str, Any]]]) -> list[Ack | BaseException]:
    async def main() -> list[Ack | BaseException]:
        async with aio.Client(server.address) as client:
            calls = (client.publish(subject, **options) for subject, options in messages)
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(main())


def test_concurrent_publishes_share_requests(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream)
    acks = publish_together(server, [(f"{stream}.{n}", {}) for n in range(200)])
    stored = {message.subject: message.sequence for message in client.read(stream)}
    assert [ack.sequence for ack in acks if isinstance(ack, Ack)] == [stored[f"{stream}.{n}"] for n in range(200)]
    assert len({ack.append_time_us for ack in acks if isinstance(ack, Ack)}) <= 2


@pytest.mark.parametrize("shards", [1, 3])
def test_a_concurrent_publish_fails_alone(server: Server, client: Client, stream: str, shards: int) -> None:
    client.create_stream(stream, subjects=f"{stream}.a.>", shards=shards, max_message_bytes=200)
    client.create_stream(f"{stream}b", subjects=f"{stream}.b")
    client.publish(f"{stream}.a.0", id="known")
    plain: list[tuple[str, dict[str, Any]]] = [(f"{stream}.a.{n}", {}) for n in range(10)]
    with_ids = [(f"{stream}.a.0", {"id": id}) for id in ("first", "known", "twice", "twice")]
    *acks, too_large, no_stream = publish_together(
        server,
        [*plain, (f"{stream}.b", {}), *with_ids, (f"{stream}.a.0", {"payload": bytes(300)}), (f"{stream}.c", {})],
    )
    assert isinstance(too_large, mainstem.MainstemError) and too_large.reason == "MESSAGE_TOO_LARGE"
    assert isinstance(no_stream, mainstem.StreamNotFound)
    assert sorted(ack.duplicate for ack in acks if isinstance(ack, Ack)) == [False] * 13 + [True] * 2
    assert (client.stream(stream).messages, client.stream(f"{stream}b").messages) == (13, 1)


def test_a_publish_times_out(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream)
    with Proxy(server.address) as proxy, Client(proxy.address, learn=False) as other:
        with other.publisher(stream) as publisher:
            proxy.drops_responses = True
            for publish in (other.publish, publisher.publish):
                with pytest.raises(mainstem.TimedOut, match=r"0\.2 s") as error:
                    publish(stream, timeout=0.2)
                assert error.value.retry is mainstem.Retry.MAY_HAVE_HAPPENED
            proxy.cut()
        assert other.publish(stream, timeout=20).sequence


def test_an_expectation_with_a_pattern(client: Client, stream: str) -> None:
    client.create_stream(stream)
    order = f"{stream}.17.*"
    created = client.publish(f"{stream}.17.created", expect_subject=order, expect_last_subject_sequence=0)
    with pytest.raises(mainstem.ExpectationFailed):
        client.publish(f"{stream}.17.paid", expect_subject=order, expect_last_subject_sequence=0)
    client.publish(f"{stream}.17.paid", expect_subject=order, expect_last_subject_sequence=created.sequence)
    last = client.get_last(stream, order)
    assert last and last.subject == f"{stream}.17.paid"


def test_a_repeating_schedule_with_a_start(client: Client, stream: str) -> None:
    client.create_stream(stream, allow_schedules=True)
    at = datetime.now(timezone.utc) + timedelta(hours=1)
    client.publish(f"{stream}.plan", at=at, every=60, target=f"{stream}.tick")
    assert b" from " in client.get(stream, 1).headers["Mainstem-Schedule"]


def test_a_publisher_warns_at_the_id_cap(client: Client, stream: str, caplog: pytest.LogCaptureFixture) -> None:
    client.create_stream(stream, duplicate_ids_max=5, duplicate_window=600)
    publisher = client.publisher(stream)
    for n in range(6):
        publisher.send(stream, id=str(n))
    until(lambda: "duplicate_ids_max" in caplog.text)
    with pytest.raises(mainstem.TimedOut):
        publisher.close(timeout=0.1)


def test_errors_name_the_argument(client: Client, stream: str) -> None:
    publisher = client.publisher(stream)
    calls: list[tuple[str, Any]] = [("publish", client.publish), ("send", publisher.send), ("Message", Message)]
    for name, call in calls:
        with pytest.raises(TypeError, match=rf"^{name}\(\) got an unexpected keyword argument 'msg_id'"):
            call(stream, msg_id="1")
    with pytest.raises(mainstem.InvalidArgument, match="max_deliver=-1"):
        client.create_consumer(stream, "c", max_deliver=-1)
    with pytest.raises(mainstem.InvalidArgument, match="max_messages=-1"):
        client.create_stream(stream, max_messages=-1)


def test_an_empty_selection_is_not_everything(client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    client.publish(stream)
    with pytest.raises(mainstem.InvalidArgument, match="filter is empty"):
        client.purge(stream, filter="")
    with pytest.raises(mainstem.InvalidArgument, match="shards is empty"):
        client.purge(stream, shards=[])
    client.consumer(stream, "c").fetch()[0].term()
    assert client.settle_dead_letters(stream, "c", iter(()), drop=True) == 0
    letters: list[mainstem.DeadLetter] = client.dead_letters(stream, "c")
    assert (client.stream(stream).messages, len(letters)) == (1, 1)


def test_headers_are_pairs_and_a_mapping(client: Client, stream: str) -> None:
    pairs = (("a", b"1"), ("b", b"2"), ("a", b"3"))
    client.create_stream(stream)
    client.publish(stream, headers=pairs)
    for message in (client.get(stream, 1), *client.read(stream)):
        headers = message.headers
        assert (headers, tuple(headers), pickle.loads(pickle.dumps(headers))) == (pairs,) * 3
        assert (headers[0], headers[1:], len(headers)) == (pairs[0], pairs[1:], 3)
        assert dict(headers) == dict(pairs) == dict(headers.items())
        assert (headers["b"], headers.get("c"), headers.get_all("a")) == (b"2", None, [b"1", b"3"])
        assert "a" in headers and ("b", b"2") in headers and "c" not in headers
        assert Message(stream, headers=headers).headers == pairs


def test_limits_and_backlog(client: Client, stream: str) -> None:
    limits = client.create_stream(stream, max_age=3_600, max_messages=4).limits
    assert (limits.max_age, limits.max_messages, limits.max_bytes) == (timedelta(hours=1), 4, None)
    client.create_consumer(stream, "all")
    client.create_consumer(stream, "some", filters=f"{stream}.a")
    client.publish_many(stream, [Message(f"{stream}.{key}") for key in "bbbbab"])
    until(lambda: client.consumer_info(stream, "all").skipped == 2)
    assert [info.backlog for info in client.consumers(stream)] == [4, 1]
