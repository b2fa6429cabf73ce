"""Server restarts during publishing and reading must cause no loss and no duplicates."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import TypeVar

import pytest

import mainstem
from mainstem import Client, Message, Start, aio
from servers import Server, freeze, until

T = TypeVar("T")
# These messages fill more batches than the window of a publish session, so some batches are queued during a restart.
UNREAD_MAX = 1_500
BATCH_BYTES = 300


def start(work: Callable[[], T]) -> Future[T]:
    """Runs `work` in another thread."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Traffic:
    """Publishes numbers to `s` until `stop` is set, at most `UNREAD_MAX` ahead of a reader."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.stop = threading.Event()
        self.sent = 0
        self._received: list[int] = []
        self._window = threading.Semaphore(UNREAD_MAX)

    def _messages(self) -> Iterator[Message]:
        is_last = False
        while not is_last:
            self._window.acquire()
            is_last = self.stop.is_set()
            yield Message("s.last" if is_last else f"s.{self.sent % 5}", str(self.sent))
            self.sent += 1

    def publish(self) -> list[int]:
        """Returns the sequences."""
        with self.client.publisher("s", batch_bytes=BATCH_BYTES) as publisher:
            return [ack.sequence or 0 for ack in publisher.publish_many(self._messages())]

    def read(self) -> list[int]:
        for message in self.client.read("s", follow=True):
            self._received.append(int(message.payload))
            self._window.release()
            if message.subject == "s.last":
                break
        return self._received

    def wait_for_progress(self) -> None:
        """Waits until the reader has received messages that were sent after this call."""
        goal = self.sent + 100
        until(lambda: len(self._received) >= goal)


@pytest.mark.parametrize("how", [Server.kill, Server.stop])
def test_a_restart_loses_and_repeats_nothing(own_server: Server, how: Callable[[Server], None]) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        traffic = Traffic(client)
        published, found = start(traffic.publish), start(traffic.read)
        for _ in range(2):
            traffic.wait_for_progress()
            how(own_server)
            time.sleep(0.2)
            own_server.start()
        assert not published.done(), "the server was not restarted in the middle"
        traffic.stop.set()
        sequences = published.result(60)
        assert found.result(60) == list(range(traffic.sent))
        assert [s for s in sequences if s] == sorted({s for s in sequences if s})
        assert client.stream("s").messages == traffic.sent


def test_single_messages_with_ids_survive_a_restart(own_server: Server) -> None:
    with Client(own_server.address, retry_for=30) as client:
        client.create_stream("s")
        published = start(lambda: [client.publish("s", str(n), id=str(n)) for n in range(150)])
        until(lambda: client.stream("s").messages >= 10)
        own_server.kill()
        own_server.start()
        published.result(60)
        assert [int(message.payload) for message in client.read("s")] == list(range(150))


def test_a_publisher_fails_after_its_retry_timeout(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        publisher = client.publisher("s", retry_for=0.5)
        publisher.publish("s")
        own_server.kill()
        with pytest.raises(mainstem.Unavailable) as error:
            publisher.publish("s")
        # The message may have been sent before the client noticed the broken connection.
        assert error.value.retry is not mainstem.Retry.CANNOT_WORK
        with pytest.raises(mainstem.Closed, match="open a new one"):
            publisher.publish("s")
        publisher.close()


def test_closing_a_publisher_respects_its_timeout(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        publisher = client.publisher("s", retry_for=600)
        publisher.publish("s")
        own_server.kill()
        publisher.send("s")
        begun = time.monotonic()
        with pytest.raises(mainstem.TimedOut, match="not stored"):
            publisher.close(timeout=0.5)
        assert time.monotonic() - begun < 60


def test_lost_connections_are_logged(own_server: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "mainstem")
    with Client(own_server.address) as client:
        client.create_stream("s")
        with client.publisher("s") as publisher, client.read("s", follow=True) as reader:
            publisher.publish("s", "0")
            assert next(reader).payload == b"0"
            own_server.kill()
            own_server.start()
            publisher.publish("s", "1")
            assert next(reader).payload == b"1"
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    for session in ("PublishSession of s", "ReadSession of s"):
        mine = [level for level, text in logged if text.startswith(session)]
        assert mine == ["INFO", "WARNING", "INFO"]


def test_a_stream_that_is_replaced_is_reported(own_server: Server) -> None:
    with Client(own_server.address) as client:
        client.create_stream("s")
        with client.publisher("s") as publisher, client.read("s", follow=True) as reader:
            publisher.publish("s")
            assert next(reader).sequence == 1
            client.delete_stream("s", grace=0)
            client.create_stream("s")
            with pytest.raises(mainstem.MainstemError) as error:
                publisher.publish("s")
            assert error.value.reason in ("STREAM_REPLACED", "STREAM_REMOVED")
            with pytest.raises(mainstem.MainstemError) as error:
                next(reader)
            assert error.value.reason in ("STREAM_REPLACED", "STREAM_REMOVED", "BAD_CURSOR")


def test_other_nodes_are_found_and_used(cluster: list[Server]) -> None:
    """The client is configured with one address, and that node exits."""

    async def main() -> None:
        async with aio.Client(cluster[0].address, retry_for=30) as client:
            await client.create_stream("s", replicas=3)
            reader = client.read("s", start=Start.new(), follow=True)
            async with reader, client.publisher("s") as publisher:
                for n in range(60):
                    if n == 20:
                        cluster[0].kill()
                    await publisher.publish("s", str(n))
                    await client.publish("s.alone", id=str(n))
                found = [message async for message in _first(reader, 120)]
                assert [int(m.payload) for m in found if m.subject == "s"] == list(range(60))
                assert [m.id for m in found if m.subject == "s.alone"] == [str(n) for n in range(60)]

    asyncio.run(main())


async def _first(reader: aio.Reader, count: int):  # type: ignore[no-untyped-def]
    for _ in range(count):
        yield await anext(reader)


def test_a_consumer_fails_over_to_another_node(cluster: list[Server]) -> None:
    with Client(cluster[0].address, retry_for=30) as client:
        client.create_stream("s", replicas=3)
        client.publish_many("s", [Message("s", str(n)) for n in range(80)])
        client.create_consumer("s", "many", ack_wait=5)
        client.create_consumer("s", "one", ack_wait=5)
        with client.consumer("s", "many", prefetch=20) as many, client.consumer("s", "one", prefetch=1) as one:
            handled: dict[str, set[int]] = {"many": set(), "one": set()}
            for n in range(80):
                if n == 20:
                    cluster[0].kill()
                for consumer in (many, one):
                    message = next(consumer)
                    assert message.sequence not in handled[consumer.name]
                    handled[consumer.name].add(message.sequence)
                    message.ack()
        for name, found in handled.items():
            assert len(found) == 80
            assert client.consumer_info("s", name).pending == 0


def test_a_client_fails_over_from_a_paused_node(cluster: list[Server]) -> None:
    """A paused node keeps its connections open but does not respond."""
    process = cluster[0].process
    assert process
    with Client(cluster[0].address, retry_for=30) as client:
        client.create_stream("s", replicas=3)
        with client.publisher("s") as publisher, client.read("s", follow=True) as reader:
            publisher.publish("s", "0")
            client.publish("s", "1", id="1")
            assert [next(reader).payload for _ in range(2)] == [b"0", b"1"]
            freeze(process)
            single = start(lambda: client.publish("s", "2", id="2"))
            steady = start(lambda: publisher.publish("s", "2"))
            assert [next(reader).payload for _ in range(2)] == [b"2", b"2"]
            assert single.result(10).sequence != steady.result(10).sequence
