"""Two linked clusters."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import mainstem
from mainstem import Client
from servers import Server, program, until

Regions = tuple[Server, Server]


def command(server: Server, line: str) -> str:
    return subprocess.check_output([program(), "-s", server.address, *line.split()], text=True)


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    eu, us = (
        Server(tmp_path_factory.mktemp(name), "--cluster-name", name, "--gateway-listen", "127.0.0.1:0")
        for name in ("eu", "us")
    )
    try:
        eu.start()
        us.start()
        rights = "--allow read,publish,admin,mirror,take-over"
        command(eu, f"gateway add us --url {us.gateway} {rights}")
        command(us, f"gateway add eu --url {eu.gateway} {rights}")
        yield eu, us
    finally:
        eu.stop()
        us.stop()


def test_calls_are_forwarded_to_a_linked_cluster(regions: Regions, stream: str) -> None:
    eu, us = regions
    with Client(us.address, cluster="eu") as far, Client(us.address) as near, Client(eu.address) as there:
        far.create_stream(stream)
        far.create_consumer(stream, "c")
        far.publish(stream, "one")
        with far.publisher(stream) as publisher:
            publisher.publish(stream, "two")
        with far.consumer(stream, "c") as consumer:
            messages = [next(consumer), next(consumer)]
            consumer.ack(messages)
        assert [message.payload for message in messages] == [b"one", b"two"]
        assert there.consumer_info(stream, "c").pending == 0

        # The stream's name is replicated within a few seconds. Only reads and publishes are redirected.
        end = time.monotonic() + 30
        while True:
            try:
                assert [message.payload for message in near.read(stream)] == [b"one", b"two"]
                break
            except mainstem.NotFound:
                assert time.monotonic() < end
                time.sleep(0.2)
        with pytest.raises(mainstem.NotFound):
            near.delete_stream(stream)


def test_a_publisher_follows_failover_and_failback(regions: Regions, stream: str) -> None:
    eu, us = regions
    with Client(eu.address) as client, Client(us.address) as other:
        client.create_stream(stream)
        command(us, f"mirror create {stream} --from eu")
        assert other.publish(stream, "0").sequence == 1
        sent, stop = [1], threading.Event()
        failures: list[Exception] = []

        def publish() -> None:
            try:
                with client.publisher(stream) as publisher:
                    while not stop.wait(0.002):
                        publisher.send(stream, str(sent[0]))
                        sent[0] += 1
            except Exception as error:
                failures.append(error)

        thread = threading.Thread(target=publish)
        thread.start()
        try:
            for region in (us, eu, us, eu):
                time.sleep(0.5)
                command(region, f"mirror promote {stream}")
            time.sleep(0.5)
        finally:
            stop.set()
            thread.join()
        assert not failures
        assert [int(message.payload) for message in client.read(stream)] == list(range(sent[0]))


def test_a_publisher_continues_after_a_forced_promotion(regions: Regions, stream: str) -> None:
    eu, us = regions
    with Client(eu.address) as client, Client(us.address) as other:
        client.create_stream(stream)
        command(us, f"mirror create {stream} --from eu")
        with client.publisher(stream) as publisher:
            publisher.publish(stream, "mirrored")
            next(other.read(stream, follow=True))
            command(us, "gateway pause eu")
            publisher.publish(stream, "only in eu")
            command(us, f"mirror promote {stream} --force --yes")
            command(us, "gateway resume eu")
            end = time.monotonic() + 60
            while "taken over" not in command(eu, "mirror ls"):
                assert time.monotonic() < end
                time.sleep(0.2)
            publisher.publish(stream, "in us")
        assert [message.payload for message in other.read(stream)] == [b"mirrored", b"in us"]


def test_a_worker_that_starts_during_an_outage_waits_for_the_promotion(
    regions: Regions, stream: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    eu, us = regions
    monkeypatch.setattr("mainstem.feed._RETRY_FOR_DEFAULT", 3.0)
    with Client(eu.address) as there, Client(us.address) as client:
        there.create_stream(stream)
        there.create_consumer(stream, "c")
        there.publish(stream, "job")
        command(us, f"mirror create {stream} --from eu")
        until(lambda: "consumers: 1 followed, up to date" in command(us, f"mirror status {stream}"))
        command(us, "gateway pause eu")
        try:
            with ThreadPoolExecutor(1) as pool, client.consumer(stream, "c") as consumer:
                received = pool.submit(consumer.next)
                until(lambda: "is waiting for its writer" in caplog.text or received.done())
                command(us, f"mirror promote {stream} --force --yes")
                message = received.result(timeout=60)
                assert message is not None and message.payload == b"job"
        finally:
            command(us, "gateway resume eu")
        until(lambda: "taken over" in command(eu, f"mirror status {stream}"))


def test_unary_publishes_survive_promotions(regions: Regions, stream: str) -> None:
    eu, us = regions

    def promote() -> None:
        for region in (us, eu, us):
            time.sleep(0.3)
            command(region, f"mirror promote {stream}")

    with Client(eu.address) as there, Client(us.address) as client:
        there.create_stream(stream)
        command(us, f"mirror create {stream} --from eu")
        thread = threading.Thread(target=promote)
        thread.start()
        sent = 0
        try:
            while thread.is_alive():
                client.publish(stream, str(sent), id=str(sent))
                sent += 1
        finally:
            thread.join()
        assert "written here" in command(us, "mirror ls").split(stream)[1].splitlines()[0]
        assert [int(message.payload) for message in client.read(stream)] == list(range(sent))


def test_buckets_and_consumers_use_the_writer_behind_a_lagging_mirror(regions: Regions, stream: str) -> None:
    eu, us = regions
    with Client(eu.address) as there, Client(us.address) as here:
        there.create_stream(stream)
        there.create_bucket(stream)
        far, near = there.bucket(stream), here.bucket(stream)
        far.put("k", "mirrored")
        here.create_mirror(f"KV_{stream}", "eu")
        until(lambda: near.get("k"))
        try:
            # Without the `mirror` right, the mirror stops receiving changes.
            command(eu, "gateway add us --allow read,publish")
            far.delete("k")
            revision = near.create("k", "latest")
            with far.lock("lock"):
                assert not near.lock("lock").acquire(timeout=0)

            command(eu, "gateway add us --share names")
            command(us, "gateway add eu --share names")
            until(lambda: (entry := near.get("k")) and entry.revision == revision)
            near.purge("k")
            assert near.get("k") is None
            here.create_consumer(stream, "c")
            here.publish(stream, "job")
            with here.consumer(stream, "c") as consumer:
                next(consumer).ack(confirm=True)
            assert here.consumer_info(stream, "c").pending == 0
        finally:
            command(eu, "gateway add us --allow read,publish,admin,mirror,take-over --share none")
            command(us, "gateway add eu --share none")
