"""Builds and runs the Rust and Python tests. Use it through `make test` or `make test-all`.

Tests start as soon as their program is compiled. cargo-nextest cannot do that, does not run pytest, and would be
another tool to compile.
"""

from __future__ import annotations

import argparse
import atexit
import json
import os
import re
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import chain
from pathlib import Path

import suites
from jobs import Job, Run, Shard

CARGO_TEST = ["cargo", "test", "--locked", "--workspace"]
# Unlike `cargo test`, `cargo build` can continue after an error. But it cannot select unit tests without all others.
BUILD_ALL = ["cargo", "build", "--locked", "--workspace", "--keep-going", "--tests"]
BUILD_QUICK = [
    *("cargo", "test", "--locked", "--no-run", "--lib", "--package=mainstem"),
    *(f"--package=mainstem-{crate}" for crate in suites.QUICK_CRATES),
    *(f"--test={program}" for program in suites.QUICK_PROGRAMS),
]
# A node preallocates about 150 MiB, so the directories of passed tests would fill the disk.
PYTEST = ["pytest", "-q", "-rsfE", "--color=no", "-p", "no:cacheprovider", "-o", "tmp_path_retention_policy=failed"]
VENV = "src/python/venv.sh"


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def list_tests(run: Run, name: str, command: list[str], pattern: str) -> list[str]:
    """Returns the lines of a test listing that match `pattern`. An empty listing is a failure."""
    listing = subprocess.run(command, capture_output=True, text=True)
    tests = re.findall(pattern, listing.stdout, re.MULTILINE)
    if listing.returncode or not tests:
        run.record(f"listing {name}", listing.stdout + listing.stderr, succeeded=False)
    return tests


def python_jobs(run: Run) -> Iterator[Job]:
    # The tests of one file share a server.
    files = (path for directory in suites.PROCESS_PER_FILE for path in sorted(Path(directory).glob("test_*.py")))
    for path in [*files, Path("tests/support/runner")]:
        yield Job(str(path), [VENV, *PYTEST, str(path)])
    listing = [VENV, *PYTEST, "--collect-only", "tests/external/manual"]
    for page in list_tests(run, "tests/external/manual", listing, r"::test_examples_run\[(.*)\]$"):
        yield Job(page, [VENV, *PYTEST, f"tests/external/manual/test_manual.py::test_examples_run[{page}]"])
    yield Job("tests/external/manual", [VENV, *PYTEST, "tests/external/manual", "-k", "not test_examples_run"])
    # These tests mostly wait, so each release is a job.
    upgrade = [VENV, *PYTEST, "tests/external/upgrade/test_clusters.py"]
    for release in list_tests(run, upgrade[-1], [*upgrade, "--collect-only"], r"::test_all_nodes_start\[(.*)\]$"):
        yield Job(f"tests/external/upgrade/{release}", [*upgrade, "-k", release])
    for directory in suites.NEED_TOOLS:
        yield Job(directory, [VENV, "--all", *PYTEST, directory])


def rust_jobs(run: Run, build: list[str]) -> Iterator[Job]:
    """Compiles the test programs, and yields the jobs of each as soon as it is ready."""
    command = ["nice", *build]
    with subprocess.Popen([*command, "--message-format=json-render-diagnostics"], stdout=subprocess.PIPE) as cargo:
        atexit.register(cargo.terminate)
        for artifact in map(json.loads, cargo.stdout or ()):
            if artifact["reason"] != "compiler-artifact":
                continue
            for file in artifact["filenames"]:
                # It is a dependency of the tests that preload it, so Cargo reports it before them.
                if file.endswith("/libmainstem_faults.so"):
                    os.environ["MAINSTEM_FAULTS_LIB"] = file
            if not artifact["profile"]["test"]:
                continue
            program = artifact["executable"]
            name, directory = artifact["target"]["name"], Path(artifact["manifest_path"]).parent
            if name in suites.PROCESS_PER_TEST:
                for test in list_tests(run, name, [program, "--list"], r"^(.*): test$"):
                    yield Job(f"{name}/{test}", [program, "--show-output", "--exact", test], directory)
            else:
                yield Job(name, [program, "--nocapture"], directory)
    if cargo.returncode:
        run.record("compiling the Rust tests", "See the compiler's errors above.", succeeded=False)
    yield Job("doc", [*CARGO_TEST, "--no-fail-fast", "--doc"])
    yield Job("code-size", ["make", "check-size"])


def execute(run: Run, jobs: Iterable[Job]) -> None:
    cores = len(os.sched_getaffinity(0))
    # Most tests wait for server processes. The CPU-bound ones use the time that those leave.
    waiting = ThreadPoolExecutor(int(os.environ.get("JOBS") or min(3 * cores // 2, 24)))
    loaded = ThreadPoolExecutor(max(cores // 2, 1))
    computing = ThreadPoolExecutor(cores)
    compiling = ThreadPoolExecutor(1)
    foreground: list[Future[None]] = []
    background: list[Future[None]] = []
    alone = []
    for job in jobs:
        if matches(job.name, suites.ALONE):
            alone.append(job)
        elif matches(job.name, [*suites.CPU_BOUND, *suites.USE_CARGO]):
            job = replace(job, command=["nice", "-n", "19", *job.command], timeout_seconds=4 * job.timeout_seconds)
            pool = compiling if matches(job.name, suites.USE_CARGO) else computing
            background.append(pool.submit(run.execute, job))
        else:
            foreground.append((loaded if matches(job.name, suites.LOADED) else waiting).submit(run.execute, job))
    for future in foreground:
        future.result()
    for job in alone:
        run.execute(job)
    for future in background:
        future.result()


def select(run: Run, suite: str, only: list[str], skip: list[str]) -> Iterator[Job]:
    """Yields the jobs of a suite. A pattern that matches nothing is a failure, so no renamed test drops out."""
    quick = suite == "quick" and not only
    patterns = [f"*{text}*" for text in only] or (suites.QUICK if quick else ["*"])
    skipped = [f"*{text}*" for text in skip]
    omitted = [*skipped, *suites.QUICK] if suite == "rest" else skipped
    names = []
    for job in chain(python_jobs(run), rust_jobs(run, BUILD_QUICK if quick else BUILD_ALL)):
        names.append(job.name)
        if matches(job.name, patterns) and not matches(job.name, omitted):
            yield job
    for pattern in patterns if quick else [*patterns, *skipped, *suites.ALONE]:
        if not any(fnmatchcase(name, pattern) for name in names):
            run.record(pattern, "No test matches this pattern.", succeeded=False)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["quick", "rest", "all"])
    parser.add_argument("only", nargs="*", help="run the jobs whose names contain one of these texts")
    parser.add_argument("--skip", action="append", default=[], help="omit the jobs whose names contain this text")
    parser.add_argument("--shard", type=Shard.parse, default="1/1", metavar="I/N", help="run the Ith of N parts")
    parser.add_argument("--lint", action="store_true", help="also run `make lint`, in the time that the tests leave")
    arguments = parser.parse_args()
    # As in .cargo/config.toml.
    os.environ.setdefault("PROPTEST_RNG_SEED", os.environ.get("SEED") or "1")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    run, started = Run(), time.monotonic()
    tests = filter(arguments.shard.has, select(run, arguments.suite, arguments.only, arguments.skip))
    try:
        execute(run, chain(tests, [Job("lint", ["make", "lint"])] if arguments.lint else []))
    except KeyboardInterrupt:
        run.record("interrupted", "`make clean-data` removes the files of the unfinished tests.", succeeded=False)
    finally:
        run.stop()
    report = Path(os.environ["CARGO_TARGET_DIR"], f"test-durations-{arguments.suite}.tsv")
    report.write_text("\n".join(["job\tseconds\tCPU seconds", *sorted(run.durations), ""]))
    for name in run.failures:
        print(f"failed: {name}")
    if run.failures:
        print("To run a test again: make test ONLY=NAME")
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{run.summary()} in {time.monotonic() - started:.0f} s, with {usage.ru_utime + usage.ru_stime:.0f} s of CPU")
    return bool(run.failures)


if __name__ == "__main__":
    sys.exit(main())
