"""The binary under test, which MAINSTEM_PROGRAM names."""

from __future__ import annotations

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def program() -> Path:
    if not os.environ.get("MAINSTEM_PROGRAM"):
        pytest.exit("set MAINSTEM_PROGRAM to the server binary, or run `make test-dist`", returncode=2)
    return Path(os.environ["MAINSTEM_PROGRAM"]).resolve()
