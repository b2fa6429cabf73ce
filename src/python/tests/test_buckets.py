"""Buckets and locks, also together with the command line, which uses the Rust client."""

from __future__ import annotations

import asyncio
import queue
import signal
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import pytest

import mainstem
from mainstem import Client, Entry, Message, aio
from servers import Server, cli, program, until

from .proxy import Proxy


def values(entries: Iterable[Entry | None]) -> list[tuple[str, bytes | None]]:
    return [(entry.key, entry.value) for entry in entries if entry]


def test_server_raises_the_id_limit_of_new_buckets_only(client: Client, stream: str) -> None:
    for limit in (8_000_000, 1_000_000):
        for _ in range(2):
            client.create_bucket(stream)
            assert client.stream(f"KV_{stream}").proto.spec.duplicate_ids_max == limit
        client.update_stream(f"KV_{stream}", duplicate_ids_max=1_000_000)


def test_values_and_revisions(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream, history=5)
    assert stream in client.buckets() and bucket.get("a.b") is None
    first = bucket.create("a.b", "1")
    with pytest.raises(mainstem.ExpectationFailed):
        bucket.create("a.b", "x")
    second = bucket.update("a.b", "", first)
    with pytest.raises(mainstem.ExpectationFailed) as error:
        bucket.delete("a.b", revision=first)
    assert error.value.actual == second
    assert values([bucket.get("a.b")]) == [("a.b", b"")]
    bucket.delete("a.b")
    bucket.put("c", "3")
    assert (bucket.get("a.b"), bucket.keys()) == (None, ["c"])
    bucket.create("a.b", "4")
    assert [entry.value for entry in bucket.history("a.b")] == [b"1", b"", None, b"4"]
    assert bucket.keys("a.*") == ["a.b"]
    bucket.purge("a.b")
    assert values(bucket.history("a.b")) == [("a.b", None)]
    assert bucket.compact() == 1
    until(lambda: client.stream(bucket.stream).messages == 1)
    client.delete_bucket(stream)
    assert stream not in client.buckets()


@pytest.mark.parametrize("key", ["", "two words", "a.*", ">", "a..b", pytest.param("x" * 2_048, id="long")])
def test_invalid_keys_are_named(client: Client, key: str) -> None:
    bucket = client.bucket("b")
    for operation in (bucket.get, bucket.delete, bucket.purge, bucket.history, bucket.lock):
        with pytest.raises(mainstem.InvalidArgument, match="key"):
            operation(key)


def test_an_expired_value_does_not_reveal_an_older_one(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream, history=5)
    bucket.put("a", "old")
    bucket.put("a", "new", ttl=0.2)
    until(lambda: bucket.get("a") is None)
    bucket.create("a", "again")


def test_a_bucket_is_shared_with_the_command_line(server: Server, client: Client, stream: str) -> None:
    cli(server.address, "kv", "create", stream)
    bucket = client.create_bucket(stream)
    bucket.put("a", "from Python")
    assert cli(server.address, "kv", "get", stream, "a").strip() == "from Python"
    cli(server.address, "kv", "put", stream, "b", "from Rust")
    cli(server.address, "kv", "rm", stream, "a")
    assert values([bucket.get("a"), bucket.get("b")]) == [("b", b"from Rust")]
    bucket.delete("b")
    with pytest.raises(subprocess.CalledProcessError):
        cli(server.address, "kv", "get", stream, "b")


def test_a_watch_starts_with_the_current_values(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream, history=5)
    for key, value in ("a1", "a2", "b3"):
        bucket.put(key, value)
    bucket.delete("b")
    with bucket.watch() as watch, bucket.watch(from_now=True) as changes, bucket.watch("a", history=True) as history:
        assert not watch.caught_up
        assert values(watch.until_caught_up()) == [("a", b"2")]
        assert values(history.until_caught_up()) == [("a", b"1"), ("a", b"2")]
        assert watch.next(timeout=0.1) is None
        bucket.put("c", "4")
        bucket.delete("a")
        for one in (watch, changes):
            assert values([next(one), next(one)]) == [("c", b"4"), ("a", None)]


def test_a_watch_skips_revisions_that_were_replaced(client: Client, stream: str) -> None:
    bucket, seen = client.create_bucket(stream), queue.SimpleQueue[Entry]()
    with bucket.watch().subscribe(seen.put, on_error=lambda error: pytest.fail(str(error))):
        for n in range(0, 20, 2):
            client.publish_many(bucket.stream, [Message(f"$KV.{stream}.a", str(n + step)) for step in (0, 1)])
        while seen.get(timeout=20).value != b"19":
            pass


def test_a_watch_reports_a_deletion_whose_marker_has_expired(server: Server, client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream, marker_ttl=1)
    for key in "ab":
        bucket.put(key, "1")
    with Proxy(server.address) as proxy, Client(proxy.address, learn=False) as other:
        watch = other.bucket(stream).watch()
        assert len(list(watch.until_caught_up())) == 2
        proxy.drops_responses = True
        bucket.delete("a")
        until(lambda: bucket.last_entry("a") is None)
        bucket.put("c", "1")
        proxy.cut()
        assert sorted(values([watch.next(20), watch.next(20)])) == [("a", None), ("c", b"1")]
        assert watch.next(0.2) is None


def test_buckets_with_asyncio(server: Server, stream: str) -> None:
    async def main() -> None:
        async with aio.Client(server.address) as client:
            bucket = await client.create_bucket(stream, shards=3)
            await asyncio.gather(*(bucket.put(f"k{n}", str(n)) for n in range(50)))
            async with bucket.watch() as watch:
                assert len([entry async for entry in watch.until_caught_up()]) == 50
                async with bucket.lock("l") as lock:
                    assert (await anext(watch)).revision == lock.token

    asyncio.run(main())


def test_a_lock_has_one_holder_at_a_time(client: Client, stream: str) -> None:
    bucket, tokens = client.create_bucket(stream), []
    bucket.put("count", "0")

    def increment(_: int) -> None:
        with bucket.lock("l", lease=5) as lock:
            entry = bucket.get("count")
            assert entry and entry.value
            bucket.put("count", str(int(entry.value) + 1))
            tokens.append(lock.token)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(increment, range(9)))
    assert values([bucket.get("count")]) == [("count", b"9")]
    assert tokens == sorted(set(tokens))
    with pytest.raises(mainstem.MainstemError, match="NOT_A_LOCK"):
        bucket.lock("count").acquire()


def test_a_lock_is_renewed_until_it_is_lost(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream)
    with pytest.raises(mainstem.LockLost), bucket.lock("l", lease=3) as lock:
        assert not bucket.lock("l").acquire(timeout=3.5)
        assert not lock.wait_lost(0)
        bucket.put("l", "overwritten")
        assert lock.wait_lost(20) and not lock.is_held


def test_a_renewal_leaves_a_silent_server_in_time(server: Server, client: Client, stream: str) -> None:
    """With this lease, the lock would be lost before an ordinary call leaves the server."""
    bucket = client.create_bucket(stream)
    with (
        Proxy(server.address) as proxy,
        Client([proxy.address, server.address], learn=False) as holder,
        bucket.watch() as watch,
        holder.bucket(stream).lock("l", lease=9) as lock,
    ):
        proxy.drops_responses = True
        # The entries are the acquisition, the renewal whose response is dropped, and its retry.
        for _ in range(3):
            assert watch.next(timeout=20)
        assert lock.is_held


def test_a_lease_is_capped_at_the_maximum_age(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream, max_age=10)
    with bucket.watch() as watch, bucket.lock("l", lease=3_600):
        # The second entry is a renewal, and not the marker of the expired value.
        for _ in range(2):
            entry = watch.next(timeout=60)
            assert entry and entry.value and entry.value.startswith(b"lease_ms=10000 ")


def test_closing_a_client_releases_its_locks(server: Server, client: Client, stream: str) -> None:
    with Client(server.address) as other:
        lock = other.create_bucket(stream).lock("l", lease=600)
        lock.acquire()
    assert client.bucket(stream).lock("l").acquire(timeout=0)


def test_a_lock_is_shared_with_the_command_line(server: Server, client: Client, stream: str) -> None:
    command = [program(), "--server", server.address, "lock", stream, "--lease", "3s", "--"]
    wait = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen([*command, *wait], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout and holder.stdout.readline()
        lock = client.bucket("locks").lock(stream)
        assert not lock.acquire(timeout=0)
        holder.send_signal(signal.SIGKILL)
    assert lock.acquire(timeout=30)
    with subprocess.Popen([*command, "true"]) as waiter:
        with pytest.raises(subprocess.TimeoutExpired):
            waiter.wait(1)
        lock.release()
        assert waiter.wait(30) == 0


def test_a_watch_reports_a_deletion_once_despite_compaction(client: Client, stream: str) -> None:
    bucket = client.create_bucket(stream)
    bucket.put("a", "1")
    with bucket.watch() as watch:
        assert values(watch.until_caught_up()) == [("a", b"1")]
        bucket.delete("a")
        assert values([watch.next(timeout=60)]) == [("a", None)]
        assert bucket.compact() == 1
        bucket.put("b", "2")
        assert values([watch.next(timeout=60)]) == [("b", b"2")]


def test_a_missing_bucket_is_named(client: Client) -> None:
    bucket = client.bucket("missing")
    for call in (lambda: bucket.get("a"), lambda: bucket.put("a", "b"), bucket.keys):
        with pytest.raises(mainstem.StreamNotFound, match='bucket "missing"'):
            call()
