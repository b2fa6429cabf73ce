"""Connections, TLS, forking, and the generated modules."""

from __future__ import annotations

import asyncio
import os
import queue
import re
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

import mainstem
from mainstem import Client, ConnectionState, aio, rpc
from mainstem.errors import error_of, error_of_rpc
from mainstem.session import Session
from mainstem.v1 import admin_pb2, admin_pb2_grpc
from servers import Server, freeze, program

from .proxy import Proxy


def run(source: str, *arguments: str, **environment: str) -> str:
    command = [sys.executable, "-c", source, *arguments]
    return subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=60, check=True, env={**os.environ, **environment}
    ).stdout.strip()


def test_the_state_follows_the_connection(own_server: Server) -> None:
    states = queue.SimpleQueue[ConnectionState]()
    with Client(own_server.address, on_state_change=states.put) as client:
        assert str(client.state) == "idle"
        client.info()
        assert (states.get(timeout=20), client.state) == ("connected", "connected")
        own_server.kill()
        assert (states.get(timeout=20), client.state) == ("disconnected", "disconnected")
        own_server.start()
        assert states.get(timeout=20) == "connected"
    assert (states.get(timeout=20), client.state) == ("closed", "closed")


def test_a_slow_handshake_succeeds(server: Server) -> None:
    with Proxy(server.address, delay=1.5) as proxy, Client(proxy.address, learn=False, retry_for=0) as client:
        client.info()


def test_a_call_without_a_connection_did_not_happen(own_server: Server) -> None:
    """A connection can end between the client's check and the call."""
    own_server.kill()

    async def main() -> mainstem.MainstemError:
        async with grpc.aio.insecure_channel(own_server.address) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await channel.unary_unary(rpc.PUBLISH.path)(b"")
        return error_of_rpc(error.value)

    assert asyncio.run(main()).retry is mainstem.Retry.DID_NOT_HAPPEN


def test_sessions_beyond_the_limit_of_a_connection(tmp_path: Path) -> None:
    server = Server(tmp_path, "--connection-requests-max", "8")
    server.start()

    async def main() -> None:
        async with aio.Client(server.address) as client, aio.Client(server.address) as other:
            await client.create_stream("s")
            readers = [one.read("s", follow=True) for one in (client, other) for _ in range(14)]
            await asyncio.wait_for(asyncio.gather(*(reader.open() for reader in readers)), 30)
            await client.publish("s")
            assert [(await anext(reader)).sequence for reader in readers] == [1] * 28

    try:
        asyncio.run(main())
    finally:
        server.stop()


def test_a_publish_without_an_id_does_not_wait_for_a_frozen_node(cluster: list[Server]) -> None:
    frozen = cluster[0]
    assert frozen.process
    with Client([node.address for node in cluster]) as client:
        client.create_stream("s")
        freeze(frozen.process)
        started = time.monotonic()
        try:
            with pytest.raises(mainstem.Unavailable, match="not responding") as error:
                client.publish("s", "x")
            assert error.value.retry is mainstem.Retry.MAY_HAVE_HAPPENED
            client.info()
            assert time.monotonic() - started < 12
        finally:
            frozen.kill()


def test_a_renewed_certificate_is_used(tmp_path: Path) -> None:
    subprocess.run([program(), "certs", "--clusters", "eu", "--out", tmp_path], check=True, stdout=subprocess.DEVNULL)
    ca, cert, key, own = (tmp_path / name for name in ("ca.pem", "eu.pem", "eu-key.pem", "own.pem"))
    # Move both validity dates into the past.
    der = ssl.PEM_cert_to_DER_cert(cert.read_text())
    der = re.sub(rb"\x17\x0d\d{12}Z", b"\x17\x0d210203000000Z", der)
    own.write_text(ssl.DER_cert_to_PEM_cert(re.sub(rb"\x18\x0f\d{14}Z", b"\x18\x0f20210203000000Z", der)))
    clients = ("--tls-client-ca", ca, "--tls-client-auth", "required")
    server = Server(tmp_path, "--tls-cert", cert, "--tls-key", key, *clients)
    server.start()
    try:
        with Client(server.address, tls_ca=ca, tls_cert=own, tls_key=key, retry_for=0) as client:
            with pytest.raises(mainstem.Unavailable, match="certificate expired on 2021-02-03"):
                client.info()
            own.write_bytes(cert.read_bytes())
            client.info()
    finally:
        server.stop()


def test_tls_uses_the_system_trust_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run([program(), "certs", "--clusters", "eu", "--out", tmp_path], check=True, stdout=subprocess.DEVNULL)
    server = Server(tmp_path, "--tls-cert", tmp_path / "eu.pem", "--tls-key", tmp_path / "eu-key.pem")
    server.start()
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    try:
        with Client(server.address, tls=True, retry_for=0) as client:
            client.info()
    finally:
        server.stop()


CHILD = """
if os.fork() == 0:
    import mainstem
    try:
        with mainstem.Client(server) as client:
            print(client.publish(stream).duplicate, flush=True)
    except mainstem.MainstemError as error:
        print(error.reason, flush=True)
    os._exit(0)
os.wait()
"""
BLOCKING = """
import mainstem
with mainstem.Client(server) as client:
    try:
        client.stream("missing")
    except mainstem.NotFound:
        client.create_consumer(stream, "c")
    with client.publisher(stream) as publisher, client.consumer(stream, "c") as consumer:
        publisher.publish(stream)
        message = next(consumer)
        message.ack()
    reader = client.read(stream, follow=True)
    next(reader)
"""
ASYNCIO = """
from mainstem import aio
client = aio.Client(server)
async def main():
    async with client:
        await client.publish(stream)
asyncio.run(main())
"""
FOREIGN = """
import grpc
async def main():
    return grpc.aio.insecure_channel(server)
channel = asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("parent", "outcome"),
    [(BLOCKING, "False"), (ASYNCIO, "False"), (FOREIGN, "FORKED"), (f"import mainstem\n{FOREIGN}", "FORKED")],
    ids=["closed client", "closed asyncio client", "other channel", "other channel, imported first"],
)
def test_a_forked_child(server: Server, client: Client, stream: str, parent: str, outcome: str) -> None:
    client.create_stream(stream)
    head = "import asyncio, os, sys; server, stream = sys.argv[1:]\n"
    assert run(head + parent + CHILD, server.address, stream) == outcome


def test_the_first_send_starts_grpc(server: Server, client: Client, stream: str) -> None:
    """Some versions of Python crash if gRPC first starts in `atexit`."""
    client.create_stream(stream)
    source = """
import sys, threading, mainstem
mainstem.Client(sys.argv[1]).publisher(sys.argv[2]).send(sys.argv[2])
print(any("_poll_wrapper" in thread.name for thread in threading.enumerate()))
"""
    assert run(source, server.address, stream) == "True"


def test_the_package_has_the_service_stubs(server: Server) -> None:
    """The package shadows any `mainstem.v1` that a program generates, so it must be a complete replacement."""
    generated = Path(mainstem.__file__).parent / "v1"
    for proto in (Path(__file__).parents[3] / "proto/mainstem/v1").glob("*.proto"):
        assert (generated / f"{proto.stem}_pb2_grpc.py").exists()
    with grpc.insecure_channel(server.address) as channel:
        stub = admin_pb2_grpc.ServerServiceStub(channel)  # type: ignore[no-untyped-call]
        assert stub.GetServerInfo(admin_pb2.GetServerInfoRequest()).version


def test_a_busy_event_loop_is_not_a_full_connection(server: Server, stream: str) -> None:
    async def main() -> None:
        async with aio.Client(server.address) as client:
            await client.create_stream(stream)
            readers = [client.read(stream, follow=True) for _ in range(4)]
            opening = asyncio.gather(*(reader.open() for reader in readers))
            await asyncio.sleep(0)
            # The first frames of all sessions are pending while the loop is blocked.
            time.sleep(2.1)  # noqa: ASYNC251
            await asyncio.wait_for(opening, 10)
            await client.publish(stream)
            assert [(await anext(reader)).sequence for reader in readers] == [1] * 4
            assert [link.sessions_max for link in client._connection._current._links] == [4]

    asyncio.run(main())


def test_full_connections_are_retried_with_backoff_until_a_deadline(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    async def start(*arguments: object) -> None:
        attempts.append(arguments)
        assert len(attempts) < 10
        raise error_of("full", "CONNECTION_FULL", "did_not_happen", grpc.StatusCode.UNAVAILABLE)

    async def main() -> None:
        async with aio.Client(server.address, timeout=0.5) as client:
            with pytest.raises(mainstem.Unavailable, match="full"):
                await client.read("s", retry_for=0).open()

    monkeypatch.setattr(Session, "start", start)
    asyncio.run(main())
    assert len(attempts) > 1


def test_a_port_of_another_service_is_named() -> None:
    with ThreadPoolExecutor(1) as pool:
        other = grpc.server(pool)
        address = f"127.0.0.1:{other.add_insecure_port('127.0.0.1:0')}"
        other.start()
        try:
            with Client(address) as client, pytest.raises(mainstem.Unsupported, match=f"{address} .* client port"):
                client.publish("a")
        finally:
            other.stop(None).wait()
