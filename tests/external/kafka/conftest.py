"""Fixtures that several test files share."""

import pytest

from support import listener


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with listener(tmp_path_factory.mktemp("node"), "--nats-listen", "127.0.0.1:0") as server:
        yield server
