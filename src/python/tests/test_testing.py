"""The private server for the tests of applications."""

import os
import subprocess
import sys

import pytest

from mainstem.testing import Server

TESTS = """
import pytest

@pytest.mark.parametrize("round", range(2))
def test_is_empty(mainstem_client, round):
    assert mainstem_client.streams() == []
    mainstem_client.create_stream("orders")
"""


def test_each_test_gets_its_own_server_and_leaves_nothing(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    env = os.environ | {"TMPDIR": str(tmp_path), "MAINSTEM_KEY": "mst_of_production", "MAINSTEM_JOIN": "invalid"}
    subprocess.run([sys.executable, "-m", "pytest", "-p", "mainstem"], cwd=tmp_path, env=env, check=True, timeout=120)
    assert not list(tmp_path.glob("mainstem-test-*"))


def test_failed_start_has_the_output_of_the_server():
    with pytest.raises(RuntimeError, match="--no-such-flag"):
        Server("--no-such-flag")


def test_server_ends_with_a_killed_test(tmp_path):
    code = "import os, mainstem.testing as t; s = t.Server(); print(s.address, flush=True); os._exit(0)"
    env = os.environ | {"TMPDIR": str(tmp_path)}
    address = subprocess.check_output([sys.executable, "-c", code], env=env, text=True, timeout=120)
    assert address
    assert not list(tmp_path.iterdir())
