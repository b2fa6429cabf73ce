"""Helpers for the tests of the server's NATS listener."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, ParamSpec

from servers import Server

P = ParamSpec("P")
TIMEOUT = 30


def run(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Runs an async test."""

    @functools.wraps(test)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), 4 * TIMEOUT))

    return wrapper


@contextlib.contextmanager
def listener(folder: Path, *arguments: str | Path) -> Iterator[Server]:
    """Runs a server with the NATS listeners."""
    folder.mkdir(exist_ok=True)
    server = Server(folder, "--nats-listen", "127.0.0.1:0", "--nats-monitor-listen", "127.0.0.1:0", *arguments)
    server.start()
    try:
        yield server
    finally:
        server.kill()
