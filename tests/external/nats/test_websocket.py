"""Tests NATS over WebSocket."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

from servers import ANY_PORT, Server, program, until
from support import TIMEOUT, listener
from test_core import Closed, monitor

ENABLE = ("--nats-websocket-listen", ANY_PORT)
BINARY, CLOSE, PING, PONG = 0x82, 0x88, 0x89, 0x8A


def address(server: Server) -> str:
    return str(json.loads((server.folder / "ports.json").read_text())["nats_websocket"])


class WebSocket:
    def __init__(self, connection: socket.socket, headers: str) -> None:
        self.connection, self.input = connection, connection.makefile("rb")
        request = "GET / HTTP/1.1\r\nHost: node\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n"
        request += f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        connection.sendall(request.encode())
        self.status = int(self.input.readline().split()[1])
        if self.status == 101:
            assert b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo=" in b"".join(iter(self.input.readline, b"\r\n"))
            self.info = json.loads(self.receive()[1].removeprefix(b"INFO"))

    def send(self, data: bytes, kind: int = BINARY, length: int = 0) -> None:
        """Sends a frame of less than 126 bytes or at least 64 KiB."""
        length = length or len(data)
        header = bytes([kind, 0x80 | length]) if length < 126 else struct.pack(">BBQ", kind, 0xFF, length)
        self.connection.sendall(header + bytes(4) + data)

    def receive(self) -> tuple[int, bytes]:
        kind, length = self.input.read(2)
        if length >= 126:
            length = int.from_bytes(self.input.read(2 if length == 126 else 8), "big")
        return kind, self.input.read(length)

    def login(self, token: str = "") -> bytes:
        self.send(f'CONNECT {{"verbose":false,"auth_token":"{token}"}}\r\nPING\r\n'.encode())
        return self.receive()[1]


@contextlib.contextmanager
def connect(server: Server, headers: str = "", tls: ssl.SSLContext | None = None) -> Iterator[WebSocket]:
    host, port = address(server).split(":")
    plain = socket.create_connection((host, int(port)), TIMEOUT)
    with tls.wrap_socket(plain, server_hostname=host) if tls else plain as connection:
        client = WebSocket(connection, headers)
        with client.input:
            yield client


def test_frames_are_a_bounded_byte_stream(tmp_path: Path) -> None:
    with listener(tmp_path, *ENABLE) as server:
        with connect(server) as client:
            assert client.login() == b"PONG\r\n"
            client.send(b"SUB a 1\r\nPUB a 10")
            client.send(b"hi", PING)
            assert client.receive() == (PONG, b"hi")
            client.send(b"00000\r\n" + bytes(1_000_000) + b"\r\n")
            expected, received = b"MSG a 1 1000000\r\n" + bytes(1_000_000) + b"\r\n", b""
            while len(received) < len(expected):
                received += client.receive()[1]
            assert received == expected
            client.send(b"", length=17 << 20)
            assert client.receive()[0] == CLOSE
        with connect(server, "Origin: http://node\r\n") as client:
            assert client.status == 403
        with connect(server, f"Cookie: {'a' * 40_000}\r\n") as client:
            assert client.status == 431


def test_origins_and_credentials_are_checked(tmp_path: Path) -> None:
    with listener(tmp_path, *ENABLE, "--nats-websocket-origins", "https://app.example:443") as server:
        key = Closed(server).admin_key
        for origin in ("http://app.example", "https://app.example.org", "null"):
            with connect(server, f"Origin: {origin}\r\n") as client:
                assert client.status == 403
        for token, response in ((key, b"PONG"), ("", b"Authorization Violation")):
            with connect(server, "Origin: https://app.example\r\n") as client:
                assert response in client.login(token)


def test_tls_and_the_shared_connection_limit(tmp_path: Path) -> None:
    subprocess.check_output([program(), "certs", "--clusters", "eu", "--out", str(tmp_path)])
    flags = f"--tls-cert {tmp_path}/eu.pem --tls-key {tmp_path}/eu-key.pem --nats-connections-max 2"
    tls = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    with listener(tmp_path, *ENABLE, *flags.split()) as server, connect(server, tls=tls) as first:
        assert first.login() == b"PONG\r\n"
        with socket.create_connection(("127.0.0.1", int(server.nats.split(":")[1])), TIMEOUT) as second:
            second.recv(1)
            with connect(server, tls=tls) as third:
                assert b"maximum connections" in third.login()


def test_clients_discover_only_websocket_addresses(tmp_path: Path) -> None:
    flags = (*ENABLE, "--peer-listen", ANY_PORT)
    advertise = ("--nats-websocket-advertise", "n2.example:443")
    with (
        listener(tmp_path / "n1", *flags, "--name", "n1", "--bootstrap") as first,
        listener(tmp_path / "n2", *flags, *advertise, "--name", "n2", "--join", first.peer) as second,
    ):
        until(lambda: monitor(first, "varz")["connect_urls"] == [first.nats, second.nats])
        with connect(first) as client:
            assert client.info["connect_urls"] == [address(first), "n2.example:443"]
