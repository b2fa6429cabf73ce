"""Fixtures that several test files share."""

import contextlib
import uuid

import pytest

from servers import ANY_PORT
from support import await_health, listener


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with listener(tmp_path_factory.mktemp("node"), "--nats-listen", "127.0.0.1:0") as server:
        yield server


@pytest.fixture
def topic():
    return f"t.{uuid.uuid4().hex[:8]}"


@pytest.fixture
def nodes(tmp_path):
    with contextlib.ExitStack() as stack:
        nodes = []
        for name in ("n1", "n2", "n3"):
            join = ["--join", nodes[0].peer] if nodes else ["--bootstrap"]
            server = listener(tmp_path / name, "--name", name, "--peer-listen", ANY_PORT, *join)
            nodes.append(stack.enter_context(server))
        await_health(nodes[0])
        yield nodes
