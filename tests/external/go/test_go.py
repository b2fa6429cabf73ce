"""Builds the manual's Go program with Debian's Go packages, and runs it. MAINSTEM_PROGRAM names the server binary."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[3]
DECLARE, GENERATE, _ = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/develop/stubs.md").read_text(), re.DOTALL)
TIMEOUT_SECONDS = 90
BUILD_TIMEOUT_SECONDS = 600


def wait_until(condition: Callable[[], Any], description: str) -> Any:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.02)
    return result


@pytest.fixture(scope="module")
def example(tmp_path_factory: pytest.TempPathFactory) -> Path:
    gopath = tmp_path_factory.mktemp("go")
    directory = gopath / "src/example"
    directory.mkdir(parents=True)
    env = {**os.environ, "SOURCE": str(ROOT), "GO111MODULE": "off", "GOPATH": f"{gopath}:/usr/share/gocode"}
    # Most of the test's time is spent compiling gRPC and the standard library, so make that cheap.
    env["GOGC"] = "800"
    build = "go build -trimpath -ldflags=-w -gcflags='all=-N -l -dwarf=false'"
    worker = 'cp -r "$SOURCE/docs/examples/go/worker" .; cd worker'
    command = ["bash", "-ec", f"{GENERATE}{build}; {worker}; {build}"]
    subprocess.run(command, cwd=directory, env=env, check=True, timeout=BUILD_TIMEOUT_SECONDS)
    return directory / "example"


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "mainstem").symlink_to(Path(os.environ["MAINSTEM_PROGRAM"]).resolve())
    return {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}


@pytest.fixture
def nodes(tmp_path: Path, env: dict[str, str]) -> Iterator[dict[str, Any]]:
    """The ports files of a cluster, by node name."""
    command = "mainstem dev --nodes 3 --data-dir cluster --listen 127.0.0.1:0 --monitor-listen 127.0.0.1:0"
    log = tmp_path / "dev.log"
    with log.open("w") as out, subprocess.Popen(command.split(), cwd=tmp_path, env=env, stdout=out, stderr=out) as dev:
        try:
            wait_until(lambda: dev.poll() is not None or "\nCtrl-C" in log.read_text(), "the cluster")
            assert dev.poll() is None, log.read_text()
            yield {n: json.loads((tmp_path / f"cluster/{n}.ports.json").read_text()) for n in ("n1", "n2", "n3")}
        finally:
            dev.terminate()


def test_program_survives_a_leader_kill(
    example: Path, nodes: dict[str, Any], env: dict[str, str], tmp_path: Path
) -> None:
    assert len(example.with_name("main.go").read_text().splitlines()) < 100
    env["MAINSTEM_SERVER"] = ",".join(node["client"] for node in nodes.values())
    output = tmp_path / "output"

    def shell(script: str) -> str:
        return subprocess.check_output(["bash", "-ec", script], env=env, text=True, timeout=TIMEOUT_SECONDS)

    def leader() -> Any:
        shard = json.loads(shell("mainstem stream info jobs --format json"))["shards"][0]
        # `mainstem dev` starts its nodes in order, so node N has the ID N.
        return nodes.get(f"n{shard['leader_node']}")

    def printed(verb: str) -> list[int]:
        return [int(number) for number in re.findall(rf"{verb} (\d+)\n", output.read_text())]

    missing = subprocess.run([example, nodes["n1"]["client"]], input=b"", capture_output=True, timeout=TIMEOUT_SECONDS)
    assert missing.returncode == 1 and b"NotFound" in missing.stderr

    shell(DECLARE)
    victim = wait_until(leader, "a leader")
    addresses = [node["client"] for node in sorted(nodes.values(), key=lambda node: node != victim)]
    with (
        output.open("w") as out,
        subprocess.Popen([example, *addresses], stdin=subprocess.PIPE, stdout=out, bufsize=0) as program,
    ):
        try:
            assert program.stdin
            program.stdin.writelines(b"%d\n" % number for number in range(200))
            wait_until(lambda: printed("read") and printed("processed"), "the first job")
            os.kill(victim["pid"], signal.SIGKILL)
            program.stdin.writelines(b"%d\n" % number for number in range(200, 300))
            wait_until(lambda: 299 in printed("read") and 299 in printed("processed"), "the last job")
        finally:
            program.kill()
    assert printed("read") == list(range(300))
    assert list(dict.fromkeys(printed("processed"))) == list(range(300))

    assert len(example.with_name("worker").joinpath("main.go").read_text().splitlines()) <= 40
    shell("mainstem pub jobs 300")
    with (
        output.open("w") as out,
        subprocess.Popen([example.parent / "worker/worker", *addresses], stderr=out) as worker,
    ):
        try:
            wait_until(lambda: 300 in printed("processed"), "the job of the small worker")
        finally:
            worker.kill()
