"""A TCP proxy on loopback that can delay traffic, drop responses and cut connections."""

from __future__ import annotations

import contextlib
import socket
import threading
import time


class Proxy:
    def __init__(self, target: str, *, delay: float = 0.0) -> None:
        """`delay` holds back the first response on each connection."""
        host, _, port = target.rpartition(":")
        self._target = (host, int(port))
        self._delay = delay
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = []
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.drops_responses = False
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(self, *_: object) -> None:
        _close(self._listener)
        self.cut()

    def cut(self) -> None:
        """Breaks the open connections. New ones work normally."""
        sockets, self._sockets = self._sockets, []
        for one in sockets:
            _close(one)
        self.drops_responses = False

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.create_connection(self._target)
                self._sockets += (client, server)
                for arguments in ((client, server, False), (server, client, True)):
                    arguments[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket, is_response: bool) -> None:
        time.sleep(self._delay if is_response else 0)
        with contextlib.suppress(OSError):
            while data := source.recv(65_536):
                if not (is_response and self.drops_responses):
                    sink.sendall(data)
        _close(sink)


def _close(one: socket.socket) -> None:
    with contextlib.suppress(OSError):
        one.shutdown(socket.SHUT_RDWR)
    one.close()
