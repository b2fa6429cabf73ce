"""Sends each request to both servers, and compares the responses."""

from __future__ import annotations

import json
import time
from typing import Any

from .compare import differences, fields
from .wire import Connection, Message, Request

CONVERGENCE_TIMEOUT = 10.0


class Pair:
    def __init__(self, reference: Connection, mainstem: Connection) -> None:
        self.reference, self.mainstem = reference, mainstem

    def send(self, request: Request, for_mainstem: Request | None = None) -> list[tuple[Message, Message]]:
        """Returns the responses of nats-server, each with that of Mainstem."""
        print(request)
        expected, actual = self.reference.request(request), self.mainstem.request(for_mainstem or request)
        self.check(request, expected, actual)
        return list(zip(expected, actual, strict=True))

    def api(self, operation: str, body: object = "") -> bool:
        """Returns whether the request succeeded."""
        return "error" not in json.loads(self.send(Request(f"$JS.API.{operation}", body))[0][0].body)

    def converge(self, operation: str) -> dict[str, Any]:
        """Repeats a query until the responses are equal. Both servers delete and count messages asynchronously."""
        request, deadline = Request(f"$JS.API.{operation}"), time.monotonic() + CONVERGENCE_TIMEOUT
        while True:
            actual, expected = self.mainstem.request(request), self.reference.request(request)
            if fields(expected) == fields(actual) or time.monotonic() > deadline:
                self.check(request, expected, actual)
                return dict(json.loads(expected[0].body))
            time.sleep(0.01)

    def check(self, request: Request, expected: list[Message], actual: list[Message]) -> None:
        found = differences(fields(expected), fields(actual))
        assert not found, "\n".join([str(request), *found, f"nats-server: {expected}", f"Mainstem: {actual}"])
