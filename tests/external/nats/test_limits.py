"""Long subjects and large settings, through the Python client, the command line and NATS."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import nats
import pytest
from nats.js.api import ConsumerConfig

from mainstem import Client, MainstemError, Message
from mainstem.session import Session
from mainstem.v1.consumer_pb2 import ListConsumersRequest, ListConsumersResponse
from servers import ANY_PORT, Server, cli, until
from support import TIMEOUT, listener, run

GOLDEN = Path(__file__).parents[3] / "tests" / "support" / "golden"
WEEK = 7 * 86_400
LARGE_SETTINGS: dict[str, Any] = {
    "filters": [f"*.{n}" for n in range(500)],
    "backoff": [0.05] * 20,
    "ack_wait": 0.001,
    "max_ack_pending": 2**31 - 1,
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("limits"), "--cluster-name", "eu", "--gateway-listen", ANY_PORT) as server:
        yield server


def from_golden(archive: str, folder: Path) -> Server:
    subprocess.run(["tar", "xzf", GOLDEN / archive, "-C", folder], check=True)
    server = Server(folder, "--name", "golden", "--cluster-name", "golden", "--gateway-listen", ANY_PORT)
    server.start()
    return server


@pytest.fixture
def migrated(tmp_path: Path) -> Iterator[Server]:
    """A server at cluster version 6."""
    server = from_golden("release-4385113.tar.gz", tmp_path)
    try:
        cli(server.address, "access", "open", "--yes", "--key-file", str(tmp_path / "root.key"))
        yield server
    finally:
        server.kill()


def padded(prefix: str, size: int) -> str:
    return f"{prefix}.".ljust(size, "x")


def subjects_of(client: Client, stream: str, *filters: str) -> list[str]:
    with client.read(stream, filters=filters) as reader:
        return sorted(message.subject for message in reader.until_caught_up())


def test_long_subjects_survive_a_crash_and_a_restore(own_server: Server, tmp_path: Path) -> None:
    subjects = [padded("s", size) for size in (3, 255, 256, 257, 1_024, 2_048)]
    with Client(own_server.address) as client:
        client.create_stream("s", shards=4, partition_by=[2], max_per_subject=1)
        client.publish_many("s", [Message(subject, "old") for subject in subjects])
        with client.publisher("s") as publisher:
            for subject in subjects:
                publisher.publish(subject, "python")
        cli(own_server.address, "pub", subjects[-1], "rust")
        client.create_consumer("s", "c" * 255, filters=subjects[-1:])
    own_server.kill()
    own_server.start()
    with Client(own_server.address) as client:
        assert subjects_of(client, "s") == subjects
        cli(own_server.address, "backup", "run", "b", "--to", str(tmp_path / "vault"))
        cli(own_server.address, "backup", "restore", "s", "--from", str(tmp_path / "vault"), "--as", "copy")
        assert subjects_of(client, "copy") == subjects
        assert "rust" in cli(own_server.address, "consume", "copy", "c" * 255, "--ack", "--count=1")
        cli(own_server.address, "stream", "purge", "s", "--filter", subjects[-1], "--yes")
        assert subjects_of(client, "s") == subjects[:-1]


def test_golden_long_subjects(tmp_path: Path) -> None:
    """The archive has a killed node and its backup. The longest subject was published after the last flush."""
    server = from_golden("long-subjects-v4.tar.gz", tmp_path)
    subjects = [padded("s", size) for size in (255, 256, 2_048)]
    try:
        cli(server.address, "backup", "restore", "s", "--from", str(tmp_path / "vault"), "--as", "copy")
        with Client(server.address) as client:
            assert subjects_of(client, "s", *subjects) == subjects_of(client, "copy") == subjects
            assert [consumer.name for consumer in client.consumers("s")] == ["c" * 255]
    finally:
        server.kill()


def test_filters_with_the_most_tokens(own_server: Server) -> None:
    subject = "a." * 1_023 + "a"
    with Client(own_server.address) as client:
        client.create_stream("s", subjects=[subject], retention="work-queue")
        for overlapping in (subject, "a.>", "a" + ".*" * 1_023):
            with pytest.raises(MainstemError, match='stream "s"'):
                client.create_stream("t", subjects=[overlapping])
        client.create_consumer("s", "c", filters=[subject])
        cli(own_server.address, "pub", subject, "deep")
        assert "deep" in cli(own_server.address, "consume", "s", "c", "--ack", "--count=1")
        client.delete_stream("s")
        client.create_stream("t", subjects=["a.>"])


@pytest.mark.parametrize(("sent", "stored"), [(100, 300), (300, 100), (300, 600)])
def test_transforms_change_the_encoding(client: Client, stream: str, sent: int, stored: int) -> None:
    client.create_stream(stream, transform=(padded(stream, sent), padded(stream, stored)))
    client.publish(padded(stream, sent), "payload", id="1")
    with client.read(stream) as reader:
        message = next(reader)
    assert (message.subject, message.id, message.payload) == (padded(stream, stored), "1", b"payload")


def test_the_server_writes_long_subjects(client: Client, stream: str) -> None:
    """A schedule is delivered on a long subject, and a long key expires."""
    client.create_stream(stream, allow_schedules=True)
    client.publish(stream, "later", delay=0.1, target=padded(stream, 300))
    bucket, key = client.create_bucket(stream, history=2), "k" * 1_024
    bucket.put(key, "value", ttl=0.1)
    until(lambda: [entry.value for entry in bucket.history(key)] == [None])
    until(lambda: subjects_of(client, stream) == [padded(stream, 300)])


def test_older_clients_get_an_explanation(client: Client, stream: str, monkeypatch: pytest.MonkeyPatch) -> None:
    start = Session.start
    monkeypatch.setattr(Session, "start", lambda *arguments: start(*arguments[:-1], ()))  # type: ignore[call-arg]
    client.create_stream(stream)
    client.create_consumer(stream, "c")
    client.publish_atomic(stream, [Message(padded(stream, 256), "long"), Message(stream, "short")])
    assert subjects_of(client, stream, stream) == [stream]
    with client.read(stream, start=2) as reader:
        assert next(reader).subject == stream
    with pytest.raises(MainstemError, match="upgrade the client"):
        subjects_of(client, stream)
    with pytest.raises(MainstemError, match="upgrade the client"), client.consumer(stream, "c") as consumer:
        consumer.next(TIMEOUT)


def test_large_settings(client: Client, stream: str) -> None:
    client.create_stream(stream, subjects=[f"{stream}.{n}" for n in range(1_024)], duplicate_window=WEEK)
    client.create_consumer(stream, "c", **LARGE_SETTINGS)
    client.publish_many(stream, [Message(f"{stream}.{n}", "") for n in (1_023, 499)])
    assert subjects_of(client, stream, *LARGE_SETTINGS["filters"]) == [f"{stream}.499"]
    with client.consumer(stream, "c") as consumer:
        assert [next(consumer).sequence for _ in range(2)] == [2, 2]
    with pytest.raises(MainstemError, match="bytes in total"):
        client.create_consumer(stream, "d", filters=[padded(str(n), 2_048) for n in range(17)])


@run
async def test_large_settings_over_nats(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        subjects = [padded(stream, 2_048), *(f"{stream}.{n}" for n in range(100))]
        await js.add_stream(name=stream, subjects=subjects, duplicate_window=WEEK)
        name = "c" * 255
        config = ConsumerConfig(
            durable_name=name, filter_subjects=subjects, backoff=[0.001] * 20, max_ack_pending=2**31 - 1
        )
        assert (await js.add_consumer(stream, config)).config.max_ack_pending == 2**31 - 1
        await nc.publish(subjects[0], b"core")
        subscription = await js.pull_subscribe_bind(name, stream)
        for _ in range(2):
            [message] = await subscription.fetch(1, timeout=TIMEOUT)
            assert message.subject == subjects[0]
        await message.ack_sync(TIMEOUT)

        bucket, key = await js.create_key_value(bucket=stream, direct=True), "k." * 511 + "kk"
        await bucket.update(key, b"second", await bucket.create(key, b"first"))
        assert (await bucket.get(key)).value == b"second"
        assert [entry.key for entry in await bucket.history(key)] == [key]
        assert "second" in cli(node.address, "kv", "get", stream, key)


def test_consumer_lists_exceed_one_response(own_server: Server) -> None:
    filters = [padded(f"s.{n}", 2_000) for n in range(16)]
    names = [f"c{n:03}" for n in range(400)]
    with Client(own_server.address) as client:
        client.create_stream("s")
        for index, name in enumerate(names):
            client.create_consumer("s", name, filters=filters if index >= 260 else [])
        assert [consumer.name for consumer in client.consumers("s")] == names
    # A channel accepts 4 MiB by default.
    with grpc.insecure_channel(own_server.address) as channel:
        call: Any = channel.unary_unary("/mainstem.v1.ConsumerService/ListConsumers")
        page = ListConsumersResponse.FromString(call(ListConsumersRequest(stream="s").SerializeToString(), TIMEOUT))
    assert page.next == page.consumers[-1].spec.name > names[260]


def test_upgrade_separates_the_ack_wait_of_native_consumers(migrated: Server) -> None:
    with Client(migrated.address) as client:
        client.create_stream("retried")
        client.create_consumer("retried", "native", backoff=[2, 1])
        # JetStream's ack wait is the first step.
        client.create_consumer("retried", "jetstream", ack_wait=2, backoff=[2, 1])

        def independent() -> list[str]:
            return [one.name for one in client.consumers("retried") if one.proto.spec.independent_ack_wait]

        assert not independent()
        cli(migrated.address, "cluster", "upgrade", "--finish")
        until(independent)
        assert independent() == ["native"]
