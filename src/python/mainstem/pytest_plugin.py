"""The pytest fixtures `mainstem_server` and `mainstem_client`. pytest loads them when this package is installed."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from mainstem import Client
from mainstem.testing import Server


@pytest.fixture
def mainstem_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """An empty server for one test. `MAINSTEM_SERVER` has its address."""
    for name in list(os.environ):
        if name.startswith("MAINSTEM_") and name != "MAINSTEM_PROGRAM":
            monkeypatch.delenv(name)
    with Server() as server:
        monkeypatch.setenv("MAINSTEM_SERVER", server.address)
        yield server


@pytest.fixture
def mainstem_client(mainstem_server: Server) -> Iterator[Client]:
    """A client of `mainstem_server`."""
    with Client(mainstem_server.address) as client:
        yield client
