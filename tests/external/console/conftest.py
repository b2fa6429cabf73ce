"""Starts the nodes and the browser.

MAINSTEM_PROGRAM names the server binary. `chromium`, `chromedriver`, `glewlwyd` and `openssl` must be in PATH.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support import Browser, Node, three_nodes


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
    with three_nodes(tmp_path) as nodes:
        yield nodes
