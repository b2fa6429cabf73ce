"""Retry loops have a backoff and a deadline, even if every attempt fails immediately."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest

from mainstem import ExpectationFailed, MainstemError, TimedOut, Unavailable, aio, rpc
from mainstem.connection import Connection
from mainstem.errors import error_of
from mainstem.v1 import consumer_pb2, key_value_pb2, read_pb2

from .fake import Fake, with_fake

ATTEMPTS_MAX = 20


class Attempts:
    """Fails a test as soon as a loop has made too many attempts."""

    count = 0

    def add(self):
        self.count += 1
        assert self.count < ATTEMPTS_MAX

    def failing(self, reason):
        async def fail(*arguments, **keywords):
            self.add()
            raise error_of("a test", reason, "cannot_work", grpc.StatusCode.FAILED_PRECONDITION)

        return fail


class Flapping(Fake):
    """Opens each session, and ends it immediately."""

    def __init__(self, *, goes_away=False):
        super().__init__()
        self.goes_away = goes_away

    async def _consume(self, requests, context):
        self.sessions += 1
        await anext(requests)
        yield consumer_pb2.ConsumeSessionResponse(opened={})

    async def _read(self, requests, context):
        self.sessions += 1
        await anext(requests)
        yield read_pb2.ReadSessionResponse(opened={})
        if self.goes_away:
            yield read_pb2.ReadSessionResponse(go_away={})


@pytest.mark.parametrize("kind", ["reader", "go_away", "consumer"])
def test_sessions_that_end_immediately(kind):
    async def work(fake):
        async with aio.Client(fake.address, learn=False) as client:
            source = client.consumer("s", "c", retry_for=0) if kind == "consumer" else client.read("s", retry_for=0)
            with pytest.raises(Unavailable):
                await source.next(timeout=3)
            assert 1 < fake.sessions < ATTEMPTS_MAX

    asyncio.run(with_fake(Flapping(goes_away=kind == "go_away"), work))


def test_connections_that_end_immediately(monkeypatch):
    attempts = []

    async def ready(self, address):
        attempts.append(address)
        return SimpleNamespace(wait_for_state_change=lambda state: asyncio.sleep(0))

    async def work(fake):
        async with aio.Client(fake.address, on_state_change=lambda state: None) as client:
            client._connection.check_loop()
            await asyncio.sleep(0.2)

    monkeypatch.setattr(Connection, "_ready", ready)
    asyncio.run(with_fake(Fake(), work))
    assert 1 < len(attempts) < ATTEMPTS_MAX


@pytest.fixture
def bucket(server, client, stream):
    """An asyncio bucket whose client has short time limits."""
    client.create_bucket(stream)
    return aio.Client(server.address, timeout=0.5, retry_for=0).bucket(stream)


def run(bucket, work):
    async def main():
        async with bucket._client:
            return await work

    return asyncio.run(main())


def replace_call(monkeypatch, method, replacement):
    call = Connection.call

    def replaced(self, called, *arguments, **keywords):
        return replacement() if called is method else call(self, called, *arguments, **keywords)

    monkeypatch.setattr(Connection, "call", replaced)


def test_a_contended_lock(bucket, monkeypatch):
    replace_call(monkeypatch, rpc.ACQUIRE_LOCK, Attempts().failing("KEY_CONTENDED"))
    assert not run(bucket, bucket.lock("l").acquire(timeout=0.2))


def test_a_lock_whose_lease_is_always_too_short(bucket, monkeypatch):
    attempts = Attempts()

    async def granted():
        attempts.add()
        return key_value_pb2.AcquireLockResponse(lease_us=0)

    replace_call(monkeypatch, rpc.ACQUIRE_LOCK, granted)
    with pytest.raises(TimedOut):
        run(bucket, bucket.lock("l").acquire(timeout=0))


@pytest.mark.parametrize(
    ("method", "call"),
    [
        (rpc.ACQUIRE_LOCK, lambda bucket: bucket.lock("l").acquire()),
        (rpc.PUT_KEY, lambda bucket: bucket.create("k", "v")),
        (rpc.CREATE_BUCKET, lambda bucket: bucket._client.create_bucket(bucket.name)),
        (rpc.ENSURE_STREAM, lambda bucket: bucket._client.ensure_stream(bucket.name)),
    ],
)
def test_a_denial_by_a_linked_cluster_is_final(bucket, monkeypatch, method, call):
    replace_call(monkeypatch, method, Attempts().failing("REMOTE_DENIED"))
    with pytest.raises(MainstemError) as raised:
        run(bucket, call(bucket))
    assert raised.value.reason == "REMOTE_DENIED"


def test_a_contended_create_without_expiry_markers(bucket, monkeypatch):
    replace_call(monkeypatch, rpc.PUT_KEY, Attempts().failing("HEADER_NOT_ALLOWED"))
    monkeypatch.setattr(bucket, "_write", Attempts().failing("EXPECTATION_FAILED"))
    with pytest.raises(ExpectationFailed):
        run(bucket, bucket.create("k", "v"))


def test_a_watch_that_always_expires(bucket, monkeypatch):
    monkeypatch.setattr(aio.Reader, "fill", Attempts().failing("WATCH_EXPIRED"))
    monkeypatch.setattr("mainstem.bucket._RESYNC_SECONDS", 0.0, raising=False)
    with pytest.raises(MainstemError, match="WATCH_EXPIRED"):
        run(bucket, bucket.watch().next())


def test_a_long_poll_that_returns_immediately():
    async def work(fake):
        async with aio.Client(fake.address, learn=False) as client, client.consumer("s", "c") as consumer:
            await consumer.fetch(wait=30.3)
        assert len(fake.pull_waits) < ATTEMPTS_MAX

    asyncio.run(with_fake(Fake(), work))
