"""Starts and operates closed regions of one node each."""

from __future__ import annotations

import contextlib
import http.client
import subprocess
from pathlib import Path

from servers import ANY_PORT, Server, cli, program, until
from support import listener

RIGHTS = "read,publish,mirror,take-over,messages"


def admin(server: Server, line: str) -> None:
    """Repeats a command until it succeeds."""
    command = [program(), "-s", server.address, "--key-file", str(server.folder / "admin.key"), *line.split()]
    until(lambda: subprocess.run(command, check=False, timeout=60).returncode == 0)


def says(server: Server, line: str, key: Path | None = None) -> str:
    command = [program(), "-s", server.address, "--key-file", str(key or server.folder / "admin.key"), *line.split()]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False, timeout=60)
    return done.stdout + done.stderr


def mirrored(server: Server, stream: str, *flags: str) -> str:
    return cli(server.address, "--key-file", f"{server.folder}/admin.key", "sub", stream, "--raw", *flags)


def key_of(server):
    return (server.folder / "admin.key").read_text().strip()


def http_call(server, method, path, body=None):
    """Returns the headers and the body of the response to an administrator's request."""
    with contextlib.closing(http.client.HTTPConnection(server.address, timeout=60)) as connection:
        connection.request(method, path, body, {"Authorization": f"Bearer {key_of(server)}"})
        response = connection.getresponse()
        return f"{response.headers}{response.read().decode()}"


@contextlib.contextmanager
def region(folder, name):
    """Runs a region whose certificates are in `folder`."""
    flags = f"--cluster-name {name} --gateway-listen {ANY_PORT} --gateway-ca {folder}/ca.pem"
    flags += f" --gateway-cert {folder}/{name}.pem --gateway-key {folder}/{name}-key.pem"
    with listener(folder / name, *flags.split()) as server:
        cli(server.address, "user", "create", "admin", "--role", "admin", "--key-out", f"{server.folder}/admin.key")
        admin(server, "access close --yes")
        yield server


def link(one, other):
    for here, there in [(one, other), (other, one)]:
        admin(here, f"gateway add {there.folder.name} --url {there.gateway} --allow {RIGHTS} --share names,users")
