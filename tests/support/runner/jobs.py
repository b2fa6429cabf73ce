"""Runs test processes concurrently, and counts their results."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import zlib
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

# The summary line of a Rust test program or of pytest.
SUMMARY = re.compile(r"^(?:test result: .*|\d+ \w+(?:, \d+ \w+)* in [\d.]+s.*)$", re.MULTILINE)
OUTCOMES = {"passed": "passed", "failed": "failed", "error": "failed", "ignored": "skipped", "skipped": "skipped"}


@dataclass(frozen=True)
class Job:
    """A process that runs one or more tests."""

    name: str
    command: list[str]
    directory: Path = Path()
    timeout_seconds: float = 1200


@dataclass(frozen=True)
class Shard:
    """One of several parts of a suite. The name of a job decides its part, so machines need not agree on an order."""

    number: int
    total: int

    @classmethod
    def parse(cls, text: str) -> Shard:
        match = re.fullmatch(r"(\d+)/(\d+)", text)
        if not match or not 1 <= int(match[1]) <= int(match[2]):
            raise argparse.ArgumentTypeError(f"SHARD must be i/n with i from 1 to n, such as 1/3, not {text!r}")
        return cls(int(match[1]), int(match[2]))

    def has(self, job: Job) -> bool:
        return zlib.crc32(job.name.encode()) % self.total == self.number - 1


def count(output: str, succeeded: bool) -> Counter[str]:
    """Counts the passed, failed and skipped tests in the output of a job."""
    counts: Counter[str] = Counter()
    for line in SUMMARY.findall(output):
        for number, outcome in re.findall(rf"(\d+) ({'|'.join(OUTCOMES)})", line):
            counts[OUTCOMES[outcome]] += int(number)
    # Rust tests cannot skip themselves, so they print this marker and pass.
    skipped = min(counts["passed"], output.count("SKIPPED: "))
    counts.update(passed=-skipped, skipped=skipped)
    if not succeeded:
        counts["failed"] = max(counts["failed"], 1)
    return +counts


def kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


@dataclass
class Run:
    """The running jobs and the results so far. Any thread may call the methods."""

    counts: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    durations: list[str] = field(default_factory=list)
    _running: set[int] = field(default_factory=set)
    _stopped: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def execute(self, job: Job) -> None:
        started = time.monotonic()
        # Concurrent pytest processes would race for the link `pytest-current`.
        scratch = tempfile.mkdtemp(prefix="mainstem-test-")
        # A server that outlives its test would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace") as log:
            with self._lock:
                if self._stopped:
                    return
                process = subprocess.Popen(
                    job.command,
                    cwd=job.directory,
                    env={**os.environ, "PYTEST_DEBUG_TEMPROOT": scratch},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    # A new session would also be a new scheduling group, in which `nice` has no effect.
                    preexec_fn=os.setpgrp,
                )
                self._running.add(process.pid)
            deadline = threading.Timer(job.timeout_seconds, kill_group, [process.pid])
            deadline.start()
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            deadline.cancel()
            kill_group(process.pid)
            log.seek(0)
            output = log.read()
        if process.returncode == 0:
            shutil.rmtree(scratch, ignore_errors=True)
        seconds = time.monotonic() - started
        if seconds >= job.timeout_seconds:
            output += f"\ntimed out after {job.timeout_seconds} s"
        with self._lock:
            self._running.remove(process.pid)
            self.durations.append(f"{job.name}\t{seconds:.1f}\t{usage.ru_utime + usage.ru_stime:.1f}")
        self.record(job.name, output, process.returncode == 0, seconds)

    def record(self, name: str, output: str, succeeded: bool, seconds: float = 0) -> None:
        counts = count(output, succeeded)
        with self._lock:
            if self._stopped:
                return
            self.counts += counts
            label = "FAIL" if counts["failed"] else "skip" if set(counts) == {"skipped"} else "ok"
            print(f"{label:>4} {seconds:6.1f} s  {name}", flush=True)
            if counts["failed"]:
                self.failures.append(name)
                print(output, flush=True)
            else:
                for reason in re.findall(r"^SKIPPED\b.*", output, re.MULTILINE):
                    print(" " * 14, reason, flush=True)

    def stop(self) -> None:
        """Kills the running jobs, and prevents others from starting."""
        with self._lock:
            self._stopped = True
            for pid in self._running:
                kill_group(pid)

    def summary(self) -> str:
        return ", ".join(f"{self.counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
