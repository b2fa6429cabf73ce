"""TCP proxies on loopback that hold, meter or throttle the traffic between gateways."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

CHUNK_BYTES = 64 << 10


class Route:
    """The connections that one node opens to another. A mirror's feed arrives in their responses."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._sockets: list[socket.socket] = []
        self._is_held = False
        self._allowance = math.inf
        self._rate = math.inf
        # The number of further connections to close, as a load balancer does if their backend is down.
        self.refusals = 0

    def set(self, *, held: bool = False, allowance: float = math.inf, rate: float = math.inf) -> None:
        """`held` stops both directions. `allowance` (bytes) and `rate` (bytes per second) limit the responses."""
        with self._changed:
            self._is_held, self._allowance, self._rate = held, allowance, rate
            self._changed.notify_all()

    def is_exhausted(self) -> bool:
        return self._allowance == 0

    def disconnect(self) -> None:
        """Closes the open connections, and discards their held bytes."""
        with self._changed:
            while self._sockets:
                close(self._sockets.pop())
            self._changed.notify_all()

    def add(self, caller: socket.socket, callee: socket.socket) -> None:
        with self._changed:
            if self.refusals:
                self.refusals -= 1
                close(callee)
                raise ConnectionRefusedError
            self._sockets += (caller, callee)
        for arguments in ((caller, callee, False), (callee, caller, True)):
            threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(CHUNK_BYTES):
                while data:
                    count = self._admit(sink, len(data), is_response)
                    sink.sendall(data[:count])
                    data = data[count:]
                    if is_response:
                        time.sleep(count / self._rate)
        close(sink)

    def _admit(self, sink: socket.socket, count: int, is_response: bool) -> int:
        """Waits until some of `count` bytes may pass, and returns their number."""
        with self._changed:
            while self._is_held or (is_response and self.is_exhausted()):
                if sink.fileno() < 0:
                    raise ConnectionAbortedError
                self._changed.wait()
            if is_response:
                count = int(min(count, self._allowance))
                self._allowance -= count
            return count


class Proxy:
    """The advertised gateway address of a node.

    All callers use this address, because nodes discover it over the link. `connect` receives each accepted socket.
    """

    def __init__(self, connect: Callable[[socket.socket], None]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        close(self._listener)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                caller, _ = self._listener.accept()
                try:
                    self._connect(caller)
                except OSError:
                    close(caller)


def dial(address: str) -> socket.socket:
    """Connects with small kernel buffers at both ends, so that a held route soon blocks the sender."""
    callee = socket.socket()
    callee.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)
    callee.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    try:
        callee.connect(("127.0.0.1", int(address.rpartition(":")[2])))
    except OSError:
        callee.close()
        raise
    return callee


def caller_pid(accepted: socket.socket, candidates: list[int]) -> int:
    """Returns the process among `candidates` that opened a connection."""
    ports = [f"{port:04X}" for _, port in (accepted.getpeername(), accepted.getsockname())]
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    names = {f"socket:[{row[9]}]" for row in rows if [row[1][-4:], row[2][-4:]] == ports}
    for pid in candidates:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if os.readlink(descriptor) in names:
                    return pid
    raise ConnectionAbortedError


def close(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()
