"""A blocking NATS client that sends invalid requests unchanged, and shows status messages."""

from __future__ import annotations

import json
import socket
from dataclasses import dataclass, field

from support import TIMEOUT


@dataclass
class Request:
    subject: str
    body: object = ""
    """A string is sent as it is, and anything else as JSON."""
    headers: dict[str, str] = field(default_factory=dict)
    responses: int = 1
    """The maximum number of responses. A status message is always the last."""

    def __str__(self) -> str:
        return f"{self.subject} {json.dumps(self.body)} {self.headers or ''}"


@dataclass
class Message:
    subject: str
    reply: str
    status: str
    headers: dict[str, str]
    body: str


class Connection:
    def __init__(self, address: str) -> None:
        host, port = address.removeprefix("nats://").split(":")
        with socket.create_connection((host, int(port)), TIMEOUT) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.file = connection.makefile("rwb")
        self.version: str = json.loads(self.file.readline().removeprefix(b"INFO"))["version"]
        self.sid = 0
        self._send('CONNECT {"verbose":false,"headers":true,"no_responders":true}')

    def close(self) -> None:
        self.file.close()

    def request(self, request: Request) -> list[Message]:
        self.sid += 1
        inbox = f"_INBOX.{self.sid}"
        body = request.body if isinstance(request.body, str) else json.dumps(request.body)
        publish = f"PUB {request.subject} {inbox} {len(body)}\r\n{body}"
        if request.headers:
            head = "\r\n".join(["NATS/1.0", *(f"{name}: {value}" for name, value in request.headers.items()), "", ""])
            publish = f"HPUB {request.subject} {inbox} {len(head)} {len(head + body)}\r\n{head}{body}"
        self._send(f"UNSUB {self.sid - 1}\r\nSUB {inbox} {self.sid}\r\n{publish}")
        messages = [self._receive()]
        while len(messages) < request.responses and not messages[-1].status:
            messages.append(self._receive())
        return messages

    def _send(self, text: str) -> None:
        self.file.write(f"{text}\r\n".encode("ascii"))
        self.file.flush()

    def _receive(self) -> Message:
        while True:
            line = self.file.readline().decode()
            if line.startswith("PING"):
                self._send("PONG")
            if line.startswith(("PING", "INFO")):
                continue
            if not line.startswith(("MSG", "HMSG")):
                raise ConnectionError(f"expected a message, but received {line!r}")
            operation, subject, sid, *rest = line.split()
            content = self.file.read(int(rest.pop()) + 2)[:-2]
            head_size = int(rest.pop()) if operation == "HMSG" else 0
            status, headers = parse_headers(content[:head_size])
            if int(sid) == self.sid:
                return Message(subject, "".join(rest), status, headers, content[head_size:].decode())
            if not status:
                raise ConnectionError(f"an earlier request got a surplus response: {content!r}")


def parse_headers(head: bytes) -> tuple[str, dict[str, str]]:
    """Returns the status code and the headers."""
    first, *lines = head.decode().split("\r\n")
    pairs = (line.split(":", 1) for line in lines if line)
    return "".join(first.split()[1:2]), {name: value.strip() for name, value in pairs}
