"""A proxy that makes a Kafka listener behave like another broker towards `mainstem import kafka`.

The requests of other clients pass unchanged.
"""

import contextlib
import socket
import socketserver
import ssl
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from servers import Server
from support import listener

FETCH, LIST_OFFSETS, METADATA, OFFSET_FETCH, FIND_COORDINATOR, LIST_GROUPS, API_VERSIONS = 1, 2, 3, 9, 10, 16, 18
CLIENT_ID = b"\0\x0fmainstem-import"
TLS_HANDSHAKE = b"\x16"

# Receives the body of a request, and returns that of its response, or `None` to forward the request.
Handler = Callable[[bytes], bytes | None]


@dataclass
class Fetch:
    """A request for one partition, in version 8."""

    topic_and_partition: bytes
    offset: int
    max_bytes: int

    def respond(self, records: bytes, end: int) -> bytes:
        partition = struct.pack(">hqqqii", 0, end, end, 0, 0, len(records))
        return struct.pack(">ihii", 0, 0, 0, 1) + self.topic_and_partition + partition + records

    def throttle(self, ms: int) -> bytes:
        return struct.pack(">ihii", ms, 0, 0, 0)


def receive(connection: socket.socket) -> bytes:
    def exactly(size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            if not (part := connection.recv(size - len(data))):
                raise ConnectionResetError
            data += part
        return bytes(data)

    return exactly(int.from_bytes(exactly(4), "big"))


def send(connection: socket.socket, frame: bytes) -> None:
    connection.sendall(len(frame).to_bytes(4, "big") + frame)


class Proxy(socketserver.ThreadingTCPServer):
    """`kafka` is its address. `versions` limits the version of each API, and `requests` counts the import's calls."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.kafka = f"127.0.0.1:{self.server_address[1]}"
        self.upstream: Server
        self.reset()

    def reset(self) -> None:
        self.versions: dict[int, int] = {}
        self.handlers: dict[int, Handler] = {}
        self.requests: Counter[int] = Counter()
        self.tls: ssl.SSLContext | None = None

    def on_fetch(self, handler: Callable[[Fetch], bytes | None]) -> None:
        def decode(body: bytes) -> bytes | None:
            offset, _, max_bytes, _ = struct.unpack(">qqii", body[-24:])
            return handler(Fetch(body[29:-24], offset, max_bytes))

        self.versions[FETCH], self.handlers[FETCH] = 8, decode

    def on_list_offsets(self, start: int, end: int) -> None:
        def respond(body: bytes) -> bytes:
            is_earliest = body.endswith(struct.pack(">q", -2))
            return bytes(4) + body[5:-8] + struct.pack(">hqq", 0, -1, start if is_earliest else end)

        self.versions[LIST_OFFSETS], self.handlers[LIST_OFFSETS] = 2, respond

    def finish_request(self, request: socket.socket, _: object) -> None:
        host, port = self.upstream.kafka.rsplit(":", 1)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            upstream = stack.enter_context(socket.create_connection((host, int(port))))
            if self.tls and request.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
                request = stack.enter_context(self.tls.wrap_socket(request, server_side=True))
            while True:
                send(request, self._respond(receive(request), upstream))

    def _respond(self, frame: bytes, upstream: socket.socket) -> bytes:
        key, is_import = int.from_bytes(frame[:2], "big"), frame.startswith(CLIENT_ID, 8)
        self.requests[key] += is_import
        if is_import and key in self.handlers and (body := self.handlers[key](frame[8 + len(CLIENT_ID) :])):
            return frame[4:8] + body
        send(upstream, frame)
        response = receive(upstream)
        if not is_import or key != API_VERSIONS:
            return response
        apis = struct.iter_unpack(">hhh", response[10:])
        return response[:10] + b"".join(
            struct.pack(">hhh", api, low, self.versions.get(api, high)) for api, low, high in apis
        )


@contextlib.contextmanager
def proxied(folder: Path) -> Iterator[Proxy]:
    with Proxy() as proxy, listener(folder, "--kafka-advertise", proxy.kafka) as proxy.upstream:
        threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
