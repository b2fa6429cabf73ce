"""A private server for the tests of an application."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
import weakref
from pathlib import Path

__all__ = ["Server"]

_START_TIMEOUT = 60.0


def _stop(processes: list[subprocess.Popen[bytes]], directory: Path, owner: int) -> None:
    # A forked child must leave its parent's server running.
    if os.getpid() == owner:
        for process in processes:
            with process:
                process.kill()
        shutil.rmtree(directory, ignore_errors=True)


class Server:
    """An empty node on a free loopback port. `close`, or the end of `with`, stops it and deletes its data.

    The binary is `MAINSTEM_PROGRAM`, or else `mainstem` on the `PATH`. `flags` are passed to `mainstem server`.
    """

    address: str
    """The `HOST:PORT` for clients."""

    def __init__(self, *flags: str) -> None:
        program = shutil.which(os.environ.get("MAINSTEM_PROGRAM") or "mainstem")
        if program is None:
            raise FileNotFoundError("cannot find the server: put `mainstem` on the PATH, or set MAINSTEM_PROGRAM")
        directory = Path(tempfile.mkdtemp(prefix="mainstem-test-"))
        ports, log = directory / "ports.json", directory / "log"
        command = [program, "server", f"--data-dir={directory / 'data'}", f"--ports-file={ports}"]
        command += ["--listen=127.0.0.1:0", "--monitor-listen=127.0.0.1:0", *flags]
        # The developer's own settings could make the node join a cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MAINSTEM_")}
        with log.open("wb") as output:
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        # If the tests are killed, the pipe closes and the shell cleans up.
        cleanup = ["/bin/sh", "-c", 'read _; kill -9 "$0"; sleep 1; rm -rf "$1"', str(process.pid), str(directory)]
        guard = subprocess.Popen(cleanup, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)
        self._stop = weakref.finalize(self, _stop, [guard, process], directory, os.getpid())
        deadline = time.monotonic() + _START_TIMEOUT
        while not ports.exists():
            if process.poll() is not None or time.monotonic() > deadline:
                text = log.read_text(errors="replace")
                self.close()
                raise RuntimeError(f"the server did not start:\n{text}")
            time.sleep(0.005)
        self.address = json.loads(ports.read_text())["client"]

    def close(self) -> None:
        self._stop()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
