"""API keys and denials."""

from __future__ import annotations

import asyncio
import logging
import secrets
import subprocess
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from issuers import GRACE_SECONDS, Issuer, replace_file
from mainstem import (
    AccessDenied,
    Client,
    Grant,
    InvalidArgument,
    MainstemError,
    PermissionDenied,
    Retry,
    Unauthenticated,
    aio,
)
from mainstem.config import Config
from mainstem.connection import Connection
from mainstem.v1.types_pb2 import ServerNode
from servers import Server, cli, program, until

from .proxy import Proxy

# A call that is retried by mistake exceeds every timeout of these tests.
FOREVER = 3_600


def unknown_key() -> str:
    return f"mst_{secrets.token_hex(3)}_{secrets.token_urlsafe(32)}"


@dataclass
class ClosedCluster:
    address: str
    admin_key_file: Path
    admin: Client

    def run(self, *arguments: str) -> str:
        return cli(self.address, "--key-file", str(self.admin_key_file), *arguments)

    def create_user(self, name: str, *flags: str) -> Path:
        """Returns the user's key file."""
        key_file = self.admin_key_file.with_name(f"{name}.key")
        self.run("user", "create", name, "--key-out", str(key_file), *flags)
        return key_file

    def client(self, key_file: Path) -> Client:
        return Client(self.address, key_file=key_file, retry_for=FOREVER)


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClosedCluster]:
    folder = tmp_path_factory.mktemp("closed")
    key_file = folder / "admin.key"
    subprocess.run([program(), "key", "generate", key_file], check=True, capture_output=True)
    server = Server(folder, "--admin-key-file", key_file)
    server.start()
    try:
        with Client(server.address, key_file=key_file) as admin:
            yield ClosedCluster(server.address, key_file, admin)
    finally:
        server.stop()


def operations(client: Client, stream: str) -> list[Callable[[], object]]:
    """One operation for each way in which the client reaches a server."""

    def send() -> None:
        publisher = client.publisher(stream, retry_for=FOREVER)
        publisher.send(stream, "sent")
        publisher.close()

    def consume() -> None:
        with client.consumer(stream, "c", retry_for=FOREVER) as consumer:
            next(consumer).ack(confirm=True)

    def fetch() -> None:
        with client.consumer(stream, "c") as consumer:
            consumer.fetch()[0].ack()

    def lock() -> None:
        with client.bucket(stream).lock("lock"):
            pass

    def watch() -> None:
        with client.bucket(stream).watch() as entries:
            next(entries)

    return [
        lambda: client.stream(stream),
        lambda: client.publish(stream, "published", id="1"),
        send,
        lambda: list(client.read(stream, retry_for=FOREVER)),
        consume,
        fetch,
        lambda: client.bucket(stream).put("key", "value"),
        watch,
        lock,
    ]


def create_resources(admin: Client, stream: str) -> None:
    admin.create_stream(stream)
    admin.create_consumer(stream, "c")
    admin.create_bucket(stream)


def test_a_key_authenticates_every_operation(closed: ClosedCluster, stream: str) -> None:
    create_resources(closed.admin, stream)
    key_file = closed.create_user(stream, "--publish", stream, "--read", stream, "--consume", stream)
    closed.run("grant", stream, "publish,read", "--bucket", stream)
    with Client(closed.address, key=key_file.read_text()) as client:
        for operation in operations(client, stream):
            operation()
    assert closed.admin.consumer_info(stream, "c").backlog == 0


@pytest.mark.parametrize("credential", ["none", "unknown", "without grants"])
def test_denials_are_typed_and_final(
    closed: ClosedCluster, stream: str, credential: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    create_resources(closed.admin, stream)
    kind: type[AccessDenied]
    if credential == "none":
        key, kind, reason = None, Unauthenticated, "AUTHENTICATION_REQUIRED"
    elif credential == "unknown":
        key, kind, reason = unknown_key(), Unauthenticated, "BAD_CREDENTIAL"
    else:
        key, kind, reason = closed.create_user(stream).read_text().strip(), PermissionDenied, "PERMISSION_DENIED"

    with Client(closed.address, key=key, retry_for=FOREVER) as client:
        for operation in operations(client, stream):
            with pytest.raises(kind) as denial:
                operation()
            assert (denial.value.reason, denial.value.retry) == (reason, Retry.CANNOT_WORK)
            if key:
                assert key[-43:] not in "".join(traceback.format_exception(denial.value)) + caplog.text
        assert client.state == "connected"


def test_a_denial_does_not_mark_a_node_as_failed(closed: ClosedCluster) -> None:
    async def main() -> None:
        alias = closed.address.replace("127.0.0.1", "localhost")
        async with aio.Client([closed.address, alias], key=unknown_key(), retry_for=FOREVER) as client:
            with pytest.raises(Unauthenticated):
                await client.whoami()
            address = client._connection._current
            assert (address.name, address.has_failed) == (closed.address, False)
            assert not await client._connection.check_liveness(address)

    asyncio.run(main())


def test_servers_of_another_cluster_are_skipped(closed: ClosedCluster, server: Server, stream: str) -> None:
    create_resources(closed.admin, stream)
    for index in range(len(operations(closed.admin, stream))):
        with ExitStack() as first:
            proxy = first.enter_context(Proxy(closed.address))
            servers = [proxy.address, server.address, closed.address]
            with Client(servers, key_file=closed.admin_key_file, learn=False) as client:
                client.whoami()
                first.close()
                operations(client, stream)[index]()
                assert client.whoami().user == "admin"


def test_whoami(closed: ClosedCluster, client: Client, stream: str) -> None:
    anonymous = client.whoami()
    assert (anonymous.user, anonymous.credential_id, anonymous.mode) == ("anonymous", None, "open")
    admin = closed.admin.whoami()
    assert (admin.user, admin.roles, admin.expires, admin.mode) == ("admin", ("admin",), None, "closed")

    key_file = closed.create_user(stream, "--publish", "orders", "--expires", "2h")
    with closed.client(key_file) as user:
        identity = user.whoami()
    assert (identity.user, identity.credential_id) == (stream, key_file.read_text()[4:10])
    assert identity.grants == (Grant(("publish",), "default", "orders", (">",)),)
    assert identity.expires and timedelta(hours=1) < identity.expires - datetime.now(timezone.utc) <= timedelta(hours=2)


def test_an_open_cluster_rejects_a_wrong_key(server: Server) -> None:
    with Client(server.address, key=unknown_key()) as client, pytest.raises(Unauthenticated):
        client.info()


def test_revoking_a_key_ends_its_sessions(closed: ClosedCluster, stream: str) -> None:
    create_resources(closed.admin, stream)
    key_file = closed.create_user(stream, "--publish", "*", "--read", "*", "--consume", "*")
    with closed.client(key_file) as client:
        publisher = client.publisher(stream, retry_for=FOREVER)
        publisher.publish(stream)
        reader = client.read(stream, follow=True, retry_for=FOREVER)
        next(reader)
        consumer = client.consumer(stream, "c", retry_for=FOREVER)
        next(consumer).ack(confirm=True)
        subscription = client.consumer(stream, "c").subscribe(print, on_error=lambda _: None)
        watch = client.bucket(stream).watch("other")
        assert list(watch.until_caught_up()) == []
        lock = client.bucket(stream).lock("lock", lease=15)
        lock.acquire()

        closed.run("key", "revoke", key_file.read_text()[4:10])

        assert lock.wait_lost(timeout=30)
        calls: list[Callable[[], object]] = [
            lambda: reader.next(timeout=30),
            lambda: consumer.next(timeout=30),
            lambda: watch.next(timeout=30),
            lambda: publisher.publish(stream),
            subscription.wait,
            lock.release,
        ]
        for call in calls:
            with pytest.raises(Unauthenticated):
                call()


def test_prefetched_messages_are_dropped_after_a_denial(closed: ClosedCluster, stream: str) -> None:
    create_resources(closed.admin, stream)
    for _ in range(3):
        closed.admin.publish(stream)
    with closed.client(closed.create_user(stream, "--consume", stream)) as client:
        consumer = client.consumer(stream, "c")
        next(consumer).ack(confirm=True)
        feed = consumer._aio._feed
        until(lambda: len(feed.buffer) == 2)
        closed.run("revoke", stream, "consume", stream)
        until(lambda: len(feed.buffer) == 0)
        with pytest.raises(PermissionDenied):
            consumer.next(timeout=30)


def test_a_forbidden_subject_fails_only_its_own_message(closed: ClosedCluster, stream: str) -> None:
    closed.admin.create_stream(stream)
    key_file = closed.create_user(stream)
    closed.run("grant", stream, "publish", stream, "--subject", f"{stream}.allowed")
    subjects = [f"{stream}.{last}" for last in ("allowed", "allowed", "forbidden", "allowed")]

    async def main() -> None:
        async with aio.Client(closed.address, key_file=key_file) as client, client.publisher(stream) as publisher:
            # Concurrent publishes share a request or a batch.
            for publish in (client.publish, publisher.publish):
                outcomes = await asyncio.gather(*map(publish, subjects), return_exceptions=True)
                assert [type(outcome).__name__ for outcome in outcomes] == ["Ack", "Ack", "PermissionDenied", "Ack"]

    asyncio.run(main())
    assert [message.subject for message in closed.admin.read(stream)] == [f"{stream}.allowed"] * 6


def test_a_first_session_fails_at_the_session_quota(closed: ClosedCluster, stream: str) -> None:
    create_resources(closed.admin, stream)
    key_file = closed.create_user(stream, "--publish", "*", "--read", "*", "--consume", "*")
    closed.run("user", "edit", stream, "--max-sessions", "1")

    async def main() -> None:
        async with aio.Client(closed.address, key_file=key_file, retry_for=FOREVER) as client:
            await client.read(stream, follow=True).open()
            opening = asyncio.gather(
                client.read(stream, follow=True, retry_for=FOREVER).next(),
                client.consumer(stream, "c", retry_for=FOREVER).next(),
                client.publisher(stream).open(),
                client.bucket(stream).watch().open(),
                return_exceptions=True,
            )
            errors = await asyncio.wait_for(opening, 30)
            assert [getattr(error, "reason", error) for error in errors] == ["QUOTA_EXCEEDED"] * 4

    asyncio.run(main())


def test_a_reconnect_waits_at_the_session_quota(
    closed: ClosedCluster, stream: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mainstem.connection._QUOTA_GRACE", 0.0)
    closed.admin.create_stream(stream)
    key_file = closed.create_user(stream, "--read", stream)
    closed.run("user", "edit", stream, "--max-sessions", "2")
    with (
        Proxy(closed.address) as proxy,
        Client(proxy.address, key_file=key_file, learn=False) as client,
        client.read(stream, follow=True, retry_for=FOREVER) as reader,
    ):
        with closed.client(key_file) as other, other.read(stream, follow=True):
            closed.run("user", "edit", stream, "--max-sessions", "1")
            proxy.cut()
            until(lambda: reader.next(timeout=0.05) is None and "waiting to reconnect" in caplog.text)
        closed.admin.publish(stream, "after")
        message = reader.next(timeout=30)
        assert message and message.payload == b"after"


def test_a_publisher_fails_at_the_byte_quota(closed: ClosedCluster, stream: str) -> None:
    with Client(closed.address, key_file=closed.admin_key_file, namespace=stream, retry_for=FOREVER) as client:
        client.create_stream(stream)
        closed.run("quota", "set", stream, "--bytes", "1KiB")
        with client.publisher(stream, retry_for=FOREVER) as publisher:
            for publish in (publisher.publish, client.publish):
                with pytest.raises(MainstemError, match="QUOTA_EXCEEDED"):
                    until(lambda publish=publish: not publish(stream, bytes(2_048), timeout=30))  # type: ignore[misc]


def test_a_throttled_publisher_warns(
    closed: ClosedCluster, stream: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mainstem.producer._SLOW_WARNING_DELAY", 0.0)
    closed.admin.create_stream(stream)
    key_file = closed.create_user(stream, "--publish", stream)
    closed.run("user", "edit", stream, "--publish-rate", "1KiB")
    with closed.client(key_file) as client, client.publisher(stream) as publisher:
        for _ in range(3):
            publisher.send(stream, bytes(256 << 10))
        until(lambda: "publish rate" in caplog.text)
        closed.run("user", "edit", stream, "--publish-rate", "none")
    assert len(list(closed.admin.read(stream))) == 3


@pytest.mark.parametrize("host", ["n1.example", "192.0.2.1", "[2001:db8::1]", "127.0.0.1.example", "localhost.example"])
def test_a_key_needs_tls_beyond_loopback(host: str) -> None:
    """Creating a client does not connect."""
    servers = f"127.0.0.1:7411,localhost:7411,[::1]:7411,{host}:7411"
    with pytest.raises(InvalidArgument, match="without TLS") as error:
        aio.Client(servers, key=unknown_key())
    assert host in str(error.value)
    aio.Client(servers, key=unknown_key(), insecure_key=True)
    aio.Client(servers, key=unknown_key(), tls=True)


def test_a_key_is_not_sent_to_discovered_nodes_without_tls(caplog: pytest.LogCaptureFixture) -> None:
    advertised = ["127.0.0.2:7411", "n2.example:7411", "n3.example:7411"]

    def discovered(**settings: Any) -> list[str]:
        connection = Connection(Config.of("127.0.0.1:7411", **settings))
        connection.take_nodes(ServerNode(client_address=address) for address in advertised)
        return sorted(connection.servers[1:])

    assert discovered(key=unknown_key()) == advertised[:1]
    assert caplog.text.count("will not fail over") == 1
    assert discovered() == discovered(key=unknown_key(), insecure_key=True) == advertised
    assert discovered(key=unknown_key(), tls=True) == advertised


def test_invalid_settings_do_not_reveal_the_key(tmp_path: Path) -> None:
    key = unknown_key()
    (tmp_path / "two").write_text(f"{key}\n{key}\n")
    cases: list[tuple[dict[str, Any], str]] = [
        ({"key": ""}, "key is empty"),
        ({"key": key[:-1]}, "key is not an API key"),
        ({"key": key.encode()}, "must be a str"),
        ({"key_file": key}, "must be a path"),
        ({"key_file": tmp_path / "two"}, "is not an API key"),
        ({"key_file": tmp_path / "missing"}, "cannot be read"),
        ({"key": key, "key_file": tmp_path / "two"}, "cannot be given together"),
        ({"key": key, "insecure_key": "false"}, "must be a bool"),
    ]
    for settings, message in cases:
        with pytest.raises(InvalidArgument, match=message) as error:
            Client(**settings)
        assert key[11:-1] not in "".join(traceback.format_exception(error.value))


@pytest.mark.parametrize(
    ("encoding", "mark"), [("utf-8", ""), ("utf-8", "\ufeff"), ("utf-16-le", "\ufeff"), ("utf-16-be", "\ufeff")]
)
def test_key_file_encodings(tmp_path: Path, encoding: str, mark: str) -> None:
    key = unknown_key()
    (tmp_path / "windows").write_text(f"{mark}{key}\r\n", encoding=encoding)
    config = Config.of("127.0.0.1:7411", key_file=tmp_path / "windows")
    assert config.key and config.key.header == ("authorization", f"Bearer {key}")
    assert key[11:] not in repr(config)


def test_session_outlives_the_token_that_opened_it(closed: ClosedCluster, stream: str, tmp_path: Path) -> None:
    issuer, file, lifetime = Issuer(tmp_path), tmp_path / "token", 4
    closed.run(*issuer.registration)
    closed.run("user", "create", "pod", "--token=sso:sub=pod", "--consume", stream)
    closed.admin.create_stream(stream)
    # This consumer would redeliver its unacknowledged message after a reconnection.
    closed.admin.create_consumer(stream, "c", sharing="exclusive", ack_wait=600)
    closed.admin.publish(stream, "held")
    replace_file(file, issuer.sign("pod", lifetime))
    ended = time.monotonic() + lifetime + GRACE_SECONDS
    with Client(closed.address, token_file=file) as client, client.consumer(stream, "c") as consumer:
        held = next(consumer)
        replace_file(file, issuer.sign("pod"))
        assert consumer.next(timeout=ended + 0.5 - time.monotonic()) is None
        held.ack(confirm=True)
        assert client.whoami().token_subject == "sso:pod"


def test_worker_survives_the_rotation_of_its_key_file(closed: ClosedCluster, stream: str, tmp_path: Path) -> None:
    file, new = closed.create_user("rotated", "--consume", stream), tmp_path / "new.key"
    closed.run("key", "create", "rotated", "--key-out", str(new))
    closed.admin.create_stream(stream)
    closed.admin.create_consumer(stream, "c")
    closed.admin.publish(stream, "before")
    with closed.client(file) as client, client.consumer(stream, "c") as consumer:
        next(consumer).ack(confirm=True)
        old = client.whoami().credential_id
        replace_file(file, new.read_text())
        closed.run("key", "revoke", str(old))
        assert client.whoami().credential_id != old
        closed.admin.publish(stream, "after")
        next(consumer).ack(confirm=True)


def test_token_file_is_checked_without_revealing_it(tmp_path: Path) -> None:
    file, token = tmp_path / "token", f"eyJ.{'x' * 100}.y"
    file.write_text(f"{token} secret")
    for path in (file, token):
        with pytest.raises(InvalidArgument) as raised:
            Config.of("127.0.0.1:1", token_file=path)
        assert "xxx" not in str(raised.value)
    file.write_text(f"{token}\r\n", encoding="utf-16")
    bearer = Config.of("127.0.0.1:1", token_file=file).key
    file.unlink()
    assert bearer and bearer.reload(0.0) == 0 and bearer.header[1] == f"Bearer {token}"
