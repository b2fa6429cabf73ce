"""Runs the programs of the README, one after the other and then again, against a node as `mainstem dev` starts it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from .conftest import Server

ADDRESS = "127.0.0.1:7411"


def run(source: str) -> list[str]:
    """Runs a program, and returns the lines that it has printed. One that waits for SIGTERM gets it."""
    program = subprocess.Popen(
        [sys.executable, "-u", "-W", "error", "-c", source],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        printed, errors = program.communicate(timeout=2 if "SIGTERM" in source else 30)
    except subprocess.TimeoutExpired:
        program.terminate()
        printed, errors = program.communicate(timeout=30)
    assert (program.returncode, errors) == (0, "")
    return printed.splitlines()


def test_the_programs_of_the_readme(own_server: Server) -> None:
    text = (Path(__file__).parents[1] / "README.md").read_text()
    programs = [part.split("```")[0] for part in text.split("```python\n")[1:]]
    assert all(ADDRESS in program for program in programs)
    printed = [[run(program.replace(ADDRESS, own_server.address)) for program in programs] for _ in range(2)]
    first, service, asyncio_, publisher, reader, bucket, stream = zip(*printed, strict=True)
    assert [len(lines) for lines in first] == [3, 1_001], "the second time, only what came after is handled"
    assert bucket[0] == bucket[1] == ["shop.currency b'CHF'", "holding the lock"]
    assert service == ([], [])
    assert [len(lines) for lines in (*asyncio_, *publisher, *reader, *stream)] == [1, 1, 0, 0, 100, 100, 1, 1]
