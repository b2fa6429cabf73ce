"""Tests the Go library with Debian's Go packages. test_scenarios.py has the faults that all libraries share."""

import contextlib
import os
import re
import signal
import subprocess
import threading
from pathlib import Path

import pytest

from deployment import Deployment
from issuers import Issuer
from servers import Server, cli, freeze, go, leaders, program, until

ROOT = Path(__file__).resolve().parents[3]
PROGRAMS = ["docs/examples/go", "tests/support/scenarios", "bench/go-publisher"]


@pytest.fixture(scope="module")
def examples(tmp_path_factory):
    folder = tmp_path_factory.mktemp("examples")
    go("build", "-o", f"{folder}/", "programs/publisher", "programs/worker")
    return folder


def test_code_is_formatted_vetted_and_current(tmp_path):
    go("vet", "mainstem/...", "programs/...")
    assert subprocess.check_output(["gofmt", "-l", "src/go", *PROGRAMS], cwd=ROOT, text=True) == ""
    subprocess.run([ROOT / "src/go/generate.sh", tmp_path], check=True)
    # The comments name the versions of the generators.
    current = subprocess.run(["diff", "-rq", "-I", "^// .*protoc", tmp_path / "v1", ROOT / "src/go/v1"], check=False)
    assert current.returncode == 0, "run src/go/generate.sh"


def test_manual_shows_the_examples():
    manual = (ROOT / "docs/develop/go.md").read_text()
    for name in ("publisher", "worker"):
        source = (ROOT / f"docs/examples/go/{name}/main.go").read_text()
        assert len(source.splitlines()) <= 20 and source in manual


def test_library(server, tmp_path):
    certificates, key = tmp_path / "certs", tmp_path / "admin.key"
    subprocess.run([program(), "certs", "--clusters", "eu", "--out", certificates], check=True)
    key.write_text("mst_gotest_" + "A" * 43)
    key.chmod(0o600)
    tls = ["--tls-cert", certificates / "eu.pem", "--tls-key", certificates / "eu-key.pem"]
    closed = Server(tmp_path, *tls, "--admin-key-file", key)
    closed.start()
    try:
        issuer, address = Issuer(tmp_path), closed.address.replace("127.0.0.1", "localhost")
        admin = (f"--tls-ca={certificates}/ca.pem", f"--key-file={key}")
        cli(address, *issuer.registration, *admin)
        cli(address, "user", "create", "pod", "--role=admin", "--token=sso:sub=pod", *admin)
        go(
            *("test", "-count=1", "-vet=off", "mainstem", "mainstem/otelmainstem"),
            MAINSTEM_SERVER=server.address,
            CLOSED_SERVER=address,
            CLOSED_CA=str(certificates / "ca.pem"),
            CLOSED_KEY=key.read_text(),
            CLOSED_TOKEN=issuer.sign("pod"),
        )
    finally:
        closed.kill()


class Load:
    """Publishes numbered messages from one Go client, and processes them with the manual's worker."""

    def __init__(self, go_worker, examples, address, folder):
        self.acks, self._is_stopped, self._log = [], False, folder / "worker.log"
        pipe = subprocess.PIPE
        self._publisher = subprocess.Popen([go_worker, address, "1"], stdin=pipe, stdout=pipe, text=True, bufsize=1)
        with self._log.open("w") as log:
            self._worker = subprocess.Popen([examples / "worker", address], stderr=log)
        self._thread = threading.Thread(target=self._publish)
        self._thread.start()

    def _publish(self):
        while not self._is_stopped:
            print(f"publish jobs {len(self.acks)}", file=self._publisher.stdin)
            self.acks.append(self._publisher.stdout.readline().split())

    def _processed(self):
        assert self._worker.poll() is None, self._log.read_text()
        return len(re.findall("processed", self._log.read_text()))

    def advance(self):
        acks, processed = len(self.acks), self._processed()
        until(lambda: len(self.acks) > acks + 20)
        until(lambda: self._processed() > processed + 20)

    def finish(self):
        """Checks that no publish has failed, and that each message was stored once."""
        self._is_stopped = True
        self._thread.join()
        assert [ack[1] for ack in self.acks] == [str(number + 1) for number in range(len(self.acks))]
        until(lambda: self._processed() >= len(self.acks))

    def close(self):
        self._is_stopped = True
        for process in (self._publisher, self._worker):
            process.kill()
        self._thread.join()
        self._publisher.communicate()
        self._worker.wait()


def declare(address):
    cli(address, "stream", "create", "jobs")
    cli(address, "consumer", "create", "jobs", "workers", "--ack-wait", "2s")


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_client_finds_the_other_nodes_when_the_leader_fails(cluster, go_worker, examples, tmp_path, fault):
    declare(cluster[0].address)
    leader = cluster[leaders(cluster[0].address, "jobs")[0] - 1]
    with contextlib.closing(Load(go_worker, examples, leader.address, tmp_path)) as load:
        load.advance()
        if fault == "kill":
            os.kill(leader.process.pid, signal.SIGKILL)
        else:
            freeze(leader.process)
        load.advance()
        load.finish()
    # Without the client's probes, the worker would wait 15 s for gRPC's keepalive.
    assert fault == "kill" or "is not responding" in (tmp_path / "worker.log").read_text()


@pytest.mark.parametrize("shares_names", [False, True])
def test_planned_region_failover_fails_no_call(go_worker, examples, tmp_path, shares_names):
    with contextlib.closing(Deployment(tmp_path)) as deployment:
        eu, us = deployment.add("eu"), deployment.add("us")
        if shares_names:
            eu.run("gateway add us --share names --yes")
            us.run("gateway add eu --share names --yes")
        declare(eu.address)
        us.protect(eu)
        us.wait_for_mirror("jobs")
        with contextlib.closing(Load(go_worker, examples, eu.address, tmp_path)) as load:
            load.advance()
            us.run("region failover --from eu --yes")
            load.advance()
            eu.fail_back(us)
            load.advance()
            load.finish()


def test_publisher_reports_a_missing_stream(server, examples):
    failed = subprocess.run([examples / "publisher", "x", server.address], capture_output=True, text=True, check=False)
    assert failed.returncode == 1 and "NO_STREAM_FOR_SUBJECT" in failed.stderr
