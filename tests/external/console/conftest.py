"""Starts the nodes and the browser.

MAINSTEM_PROGRAM names the server binary. `chromium` and `chromedriver` must be in PATH.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support import Browser, Node


@pytest.fixture(scope="session")
def shared_browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    browser = Browser(tmp_path_factory.mktemp("browser"))
    yield browser
    browser.driver.quit()


@pytest.fixture
def browser(shared_browser: Browser) -> Iterator[Browser]:
    """The browser. The test fails if a page logs an error or requests anything from another origin."""
    shared_browser.reset()
    yield shared_browser
    shared_browser.check_logs()


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """An open node that the tests share."""
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def own_node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path) as node:
        yield node


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[dict[str, Node]]:
    """Three nodes, by name."""
    peers = ("--peer-listen", "127.0.0.1:0")
    with (
        Node(tmp_path / "n1", "--name", "n1", *peers, "--bootstrap") as n1,
        Node(tmp_path / "n2", "--name", "n2", *peers, "--join", n1.peer) as n2,
        Node(tmp_path / "n3", "--name", "n3", *peers, "--join", n1.peer) as n3,
    ):
        n1.run("cluster", "health", "--nodes", "3", "--within", "60s")
        yield {"n1": n1, "n2": n2, "n3": n3}
