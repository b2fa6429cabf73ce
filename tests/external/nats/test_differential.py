"""Sends the same random JetStream requests to nats-server and to Mainstem.

SEED is the first seed, SEEDS the number of seeds, and STEPS the number of operations on each stream.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from differential.compare import ALLOWED
from differential.history import KINDS, History
from differential.pair import Pair
from differential.wire import Connection
from servers import until
from support import listener

SEED = int(os.environ.get("SEED") or 1)
SEEDS = int(os.environ.get("SEEDS") or 1)
STEPS = int(os.environ.get("STEPS") or 80)
PAGE = Path(__file__).parents[3] / "docs/operate/nats.md"


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    binary = Path(os.environ.get("NATS_REFERENCE") or cache / "mainstem/nats/nats-server")
    if not binary.exists():
        reason = f"{binary} is missing: run `deploy/build/deps.sh nats`, or set NATS_REFERENCE"
        assert not os.environ.get("MAINSTEM_REQUIRE_TOOLS"), reason
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("reference")
    flags = ["-js", "-sd", str(folder), "-a", "127.0.0.1", "-p", "-1", "--ports_file_dir", str(folder)]
    with subprocess.Popen([binary, *flags], stderr=subprocess.DEVNULL) as process:
        try:
            ports = folder / f"{binary.name}_{process.pid}.ports"
            until(lambda: ports.exists() and ports.read_text())
            yield json.loads(ports.read_text())["nats"][0]
        finally:
            process.kill()


@pytest.fixture(scope="module")
def mainstem(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with listener(tmp_path_factory.mktemp("mainstem")) as server:
        yield server.nats


@pytest.mark.parametrize("seed", range(SEED, SEED + SEEDS))
@pytest.mark.parametrize("kind", KINDS)
def test_both_servers_respond_alike(reference: str, mainstem: str, kind: str, seed: int) -> None:
    with closing(Connection(reference)) as expected, closing(Connection(mainstem)) as actual:
        print(f"SEED={seed} STEPS={STEPS}, nats-server {expected.version}")
        History(Pair(expected, actual), kind, seed).run(STEPS)


def test_the_allowed_differences_are_documented() -> None:
    rows = [line.split("|")[1:3] for line in PAGE.read_text().splitlines() if line.startswith("|")]
    assert [one for one in ALLOWED if not any(one.row in topic and one.quote in text for topic, text in rows)] == []
