"""Edits the filters of running consumers and the history of buckets, natively and over NATS."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nats
import pytest

from mainstem import Client, MainstemError, Message, PermissionDenied
from servers import Server, cli, program, until
from support import TIMEOUT, listener, run


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("edits")) as server:
        yield server


def publish(client: Client, stream: str, names: str) -> None:
    """Publishes each name, such as `a1`, on the subject that its first letter selects."""
    client.publish_many(stream, [Message(f"{stream}.{name[0]}", name) for name in names.split()])


def drain(client: Client, stream: str, count: int) -> str:
    names = []
    with client.consumer(stream, "c") as consumer:
        for _ in range(count):
            message = consumer.next(timeout=TIMEOUT)
            assert message
            message.ack(confirm=True)
            names.append(message.payload.decode())
    return " ".join(sorted(names))


@pytest.mark.parametrize("keyed", [False, True])
def test_open_session_follows_the_filters(client: Client, stream: str, keyed: bool) -> None:
    client.create_stream(stream, shards=2)
    client.create_consumer(stream, "c", filters=f"{stream}.a", keyed=keyed)
    with client.consumer(stream, "c") as consumer:
        for names, then in [("a1", "b"), ("a2 b2", "c"), ("b3 c3", "d")]:
            publish(client, stream, names)
            message = consumer.next(timeout=TIMEOUT)
            assert message
            assert message.payload.decode() == names[-2:]
            client.update_consumer(stream, "c", filters=f"{stream}.{then}")
            message.ack(confirm=True)
    publish(client, stream, "c4 d4 d5")
    assert client.consumer_info(stream, "c").backlog == 2


@pytest.mark.parametrize("keyed", [False, True])
def test_removed_subject_is_not_redelivered(client: Client, stream: str, keyed: bool) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", keyed=keyed)
    publish(client, stream, "a1 b1 a2 b2")
    with client.consumer(stream, "c") as consumer:
        assert consumer.next(timeout=TIMEOUT)
    client.update_consumer(stream, "c", filters=f"{stream}.b")
    assert drain(client, stream, 2) == "b1 b2"
    until(lambda: client.consumer_info(stream, "c").pending == 0)


def test_waiting_fetch_skips_nothing(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream)
    client.create_consumer(stream, "c", filters=f"{stream}.a", headers_only=True)
    with client.consumer(stream, "c") as consumer, ThreadPoolExecutor() as pool:
        waiting = pool.submit(lambda: consumer.fetch(wait=TIMEOUT))
        cli(server.address, "consumer", "edit", stream, "c", "--filter", f"{stream}.b", "--headers-only=false")
        publish(client, stream, "a1 b1")
        messages = waiting.result() or consumer.fetch(wait=TIMEOUT)
        assert [(message.payload, message.attempt) for message in messages] == [(b"b1", 1)]


def test_work_queue_delivers_skipped_messages(client: Client, stream: str) -> None:
    client.create_stream(stream, retention="work-queue")
    client.create_consumer(stream, "c", filters=f"{stream}.a")
    client.create_consumer(stream, "other", filters=f"{stream}.c", keyed=True)
    publish(client, stream, "b1 a1 b2 c1 a2")
    assert drain(client, stream, 2) == "a1 a2"
    with pytest.raises(MainstemError, match="only one consumer"):
        client.update_consumer(stream, "c", filters=">")
    with pytest.raises(MainstemError, match="it is keyed"):
        client.update_consumer(stream, "other", filters=f"{stream}.b")
    assert client.update_consumer(stream, "c", filters=[f"{stream}.a", f"{stream}.b"]).backlog == 2
    assert drain(client, stream, 2) == "b1 b2"
    assert client.stream(stream).messages == 1


def test_deleting_edits_need_confirmation(server: Server, client: Client, stream: str) -> None:
    client.create_stream(stream, retention="interest")
    client.create_consumer(stream, "c")
    publish(client, stream, "a1 b1")
    bucket = client.create_bucket(stream)
    client.set_bucket_history(stream, 2)
    for value in "123":
        bucket.put("key", value)
    for name, edit in [
        (stream, f"consumer edit {stream} c --filter {stream}.a"),
        (f"KV_{stream}", f"kv edit {stream} --history 1"),
    ]:
        command = [program(), "--server", server.address, *edit.split()]
        assert b"--yes" in subprocess.run(command, input=b"", capture_output=True, check=False).stderr
        assert client.stream(name).messages == 2
        cli(server.address, *edit.split(), "--yes")
        assert client.stream(name).messages == 1


def test_filters_stay_within_grants(tmp_path: Path) -> None:
    admin_key, key = str(tmp_path / "admin.key"), str(tmp_path / "user.key")
    subprocess.run([program(), "key", "generate", admin_key], check=True, capture_output=True)
    with listener(tmp_path, "--admin-key-file", admin_key) as node, Client(node.address, key_file=admin_key) as admin:
        admin.create_stream("s")
        admin.create_consumer("s", "c", filters="s.a")
        grant = ["--consume", "s", "--manage", "s", "--subject", "s.a"]
        cli(node.address, "--key-file", admin_key, "user", "create", "user", "--key-out", key, *grant)
        publish(admin, "s", "a1")
        with Client(node.address, key_file=key) as user, user.consumer("s", "c") as consumer:
            next(consumer).ack(confirm=True)
            user.update_consumer("s", "c", headers_only=True)
            with pytest.raises(PermissionDenied):
                user.update_consumer("s", "c", filters="s.*")
            admin.update_consumer("s", "c", filters="s.*")
            publish(admin, "s", "b1")
            with pytest.raises(PermissionDenied):
                consumer.next(timeout=TIMEOUT)


def test_lowered_limit_survives_a_node_failure(cluster: list[Server]) -> None:
    with Client(cluster[1].address) as client:
        client.create_stream("s", replicas=3)
        client.publish_many("s", [Message(f"s.{n % 10_000}", "") for n in range(20_000)])
        cli(cluster[1].address, "stream", "edit", "s", "--max-per-subject", "1", "--yes")
        cluster[0].kill()
        until(lambda: client.stream("s").messages == 10_000)
        client.update_stream("s", max_per_subject=0)
        client.publish("s.0", "")
        until(lambda: client.stream("s").messages == 10_001)


@run
async def test_nats_updates(server: Server, stream: str) -> None:
    async with await nats.connect(server.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=stream, subjects=[f"{stream}.>"])
        subscription = await js.pull_subscribe_bind("c", stream)
        for subjects, tokens, expected in [("a", "ba", 2), ("*", "b", 3), ("a", "ba", 5)]:
            await js.add_consumer(stream, durable_name="c", filter_subject=f"{stream}.{subjects}")
            for token in tokens:
                await js.publish(f"{stream}.{token}", b"")
            (message,) = await subscription.fetch(timeout=TIMEOUT)
            assert message.metadata.sequence.stream == expected
            await message.ack_sync(TIMEOUT)
        info = await js.update_stream(name=stream, subjects=[f"{stream}.>"], max_msgs_per_subject=1)
        assert info.state.messages == 2
