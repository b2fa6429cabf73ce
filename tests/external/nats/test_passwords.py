"""Tests the passwords of NATS clients."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
from pathlib import Path

import pytest

import test_core
from regions import admin
from servers import Server, cli, until
from support import TIMEOUT, listener, run
from test_core import Closed

closed = test_core.closed

# The hash of "secret", from libxcrypt.
HASH = "$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"


def flag(folder: Path, text: str) -> str:
    (folder / "password").write_text(f"{text}\n")
    return f"--password-file {folder}/password"


def start_login(server: Server, user: str, password: str) -> socket.socket:
    host, port = server.nats.split(":")
    connection = socket.create_connection((host, int(port)), TIMEOUT)
    connection.sendall(f"CONNECT {json.dumps({'user': user, 'pass': password})}\r\n".encode())
    return connection


def accepts(server: Server, user: str, password: str) -> bool:
    with start_login(server, user, password) as connection, connection.makefile("rb") as lines:
        lines.readline()
        return lines.readline() == b"+OK\r\n"


@run
async def test_passwords_are_rotated_and_revoked(closed: Closed, tmp_path: Path) -> None:
    server = closed.server
    for _ in range(2):
        assert closed.run(f"user create app {flag(tmp_path, HASH)}") == ""
        assert [accepts(server, "app", text) for text in ("wrong", HASH, "", "secret")] == [False, False, False, True]
    assert not accepts(server, "admin", "secret")
    assert accepts(server, "app", closed.admin_key)
    old = await closed.connect(user="app", password="secret")

    closed.run(f"user edit app --keep-password {flag(tmp_path, 'second one')}")
    assert accepts(server, "app", "second one")
    await old.flush()
    closed.run(f"user edit app {flag(tmp_path, 'third')}")
    await asyncio.to_thread(until, lambda: old.is_closed)
    assert [accepts(server, "app", text) for text in ("secret", "second one", "third")] == [False, False, True]
    assert "password pw-" in closed.run("user info app")
    until(lambda: "pw-" in closed.run("access audit"))
    assert "$2" not in closed.run("access audit") + closed.run("user info app --format json")
    closed.run("user edit app --remove-password")
    assert not accepts(server, "app", "third")

    for invalid in ("", "x" * 73, HASH[:-1], HASH.replace("$04$", "$31$")):
        with pytest.raises(subprocess.CalledProcessError):
            closed.run(f"user edit app {flag(tmp_path, invalid)}")


def test_password_does_not_replace_the_last_administrator(closed: Closed, tmp_path: Path) -> None:
    closed.run(f"user create ops --role admin {flag(tmp_path, HASH)}")
    with pytest.raises(subprocess.CalledProcessError):
        closed.run("user rm admin --yes")


def test_failed_logins_do_not_lock_out_other_clients(closed: Closed, tmp_path: Path) -> None:
    closed.run(f"user create app {flag(tmp_path, 'secret')}")
    assert accepts(closed.server, "app", "secret")
    # Hashing all of these passwords would take longer than a login may wait.
    failing = [start_login(closed.server, "app", str(number)) for number in range(100)]
    assert accepts(closed.server, "app", "secret")
    for connection in failing:
        connection.close()


def test_passwords_are_carried_and_restored(regions: tuple[Server, Server], tmp_path: Path) -> None:
    eu, us = regions
    admin(eu, f"user edit shop {flag(tmp_path, HASH)}")
    until(lambda: accepts(us, "shop", "secret"))
    assert accepts(us, "eu/shop", "secret")
    admin(eu, f"backup run all --users --to {tmp_path}/backup")
    admin(eu, "user edit shop --remove-password")
    until(lambda: not accepts(us, "shop", "secret"))
    with listener(tmp_path / "restored") as restored:
        cli(restored.address, "backup", "restore", "--all-namespaces", "--users", "--from", f"{tmp_path}/backup")
        assert [accepts(restored, "shop", text) for text in ("wrong", "secret")] == [False, True]
