"""Runs the programs in the README and the Python guide, twice and in order, against a fresh server."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

from servers import Server, until

ADDRESS = "127.0.0.1:7411"
PACKAGE = Path(__file__).resolve().parents[1]


def handles_sigterm(pid: int) -> bool:
    caught = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
    return bool(int(caught, 16) & 1 << (signal.SIGTERM - 1))


def run(source: str) -> list[str]:
    """Runs a program and returns its output lines. A program that waits for SIGTERM receives it after two seconds."""
    program = subprocess.Popen(
        [sys.executable, "-u", "-W", "error", "-c", source],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    if "SIGTERM" in source:
        until(lambda: program.poll() is not None or handles_sigterm(program.pid))
    try:
        printed, errors = program.communicate(timeout=2 if "SIGTERM" in source else 30)
    except subprocess.TimeoutExpired:
        program.terminate()
        printed, errors = program.communicate(timeout=30)
    assert (program.returncode, errors) == (0, "")
    return printed.splitlines()


def run_twice(page: Path, server: Server) -> list[tuple[list[str], ...]]:
    """Runs all programs on a page twice. Returns both outputs of each program."""
    programs = [part.split("```")[0] for part in page.read_text().split("```python\n")[1:]]
    assert all(ADDRESS in program for program in programs)
    printed = [[run(program.replace(ADDRESS, server.address)) for program in programs] for _ in range(2)]
    return list(zip(*printed, strict=True))


def test_the_program_in_the_readme(own_server: Server) -> None:
    assert run_twice(PACKAGE / "README.md", own_server) == [(["1 hello"], ["1 hello"])]


def test_the_programs_in_the_guide(own_server: Server) -> None:
    guide = PACKAGE.parents[1] / "docs/develop/python.md"
    first, service, asyncio_, identity, publisher, reader, bucket, stream = run_twice(guide, own_server)
    assert [len(lines) for lines in first] == [3, 1_001], "the second run handles only the newer messages"
    assert bucket[0] == bucket[1] == ["shop.currency b'CHF'", "holding the lock"]
    assert service == ([], [])
    assert identity[0] == ["anonymous open"]
    assert [len(lines) for lines in (*asyncio_, *publisher, *reader, *stream)] == [1, 1, 0, 0, 100, 100, 1, 1]
