"""Builds and runs docs/examples/java with the commands of its README and Debian's grpc-java."""

import contextlib
import json
import os
import queue
import re
import shlex
import shutil
import socket
import subprocess
import threading
from collections import Counter

import pytest

from servers import ANY_PORT, Server, cli, program, until
from support import ROOT, attempts, require, samples

EXAMPLE = "docs/examples/java"
BUILD, CREATE_USER, RUN = re.findall(r"```sh\n(.*?)```", (ROOT / EXAMPLE / "README.md").read_text(), re.DOTALL)
HOST = "mainstem.test"
IPS = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
# These save CPU time in short runs.
JVM_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"


class Cluster:
    """A closed cluster with TLS, whose three nodes have one name and one port."""

    def __init__(self, folder, port):
        self.folder, self.port, self.nodes = folder, port, []
        self.hosts, self.ca = folder / "hosts", folder / "ca.pem"

    def start(self):
        folder = self.folder
        self.hosts.write_text("".join(f"{ip} {HOST}\n" for ip in IPS))
        hosts = ",".join([HOST, *IPS])
        subprocess.run([program(), "certs", "--clusters=eu", "--hosts", hosts, "--out", folder], check=True)
        for name, secret in (("admin.key", "mst_admin1_" + "A" * 43), ("token", "the cluster's token")):
            (folder / name).touch(0o600)
            (folder / name).write_text(secret)
        security = ["--tls-cert", folder / "eu.pem", "--tls-key", folder / "eu-key.pem"]
        security += ["--token-file", folder / "token", "--admin-key-file", folder / "admin.key"]
        for number, ip in enumerate(IPS, 1):
            name = f"n{number}"
            (folder / name).mkdir()
            join = ["--join", self.nodes[0].peer] if self.nodes else ["--bootstrap"]
            node = Server(folder / name, "--name", name, "--peer-listen", ANY_PORT, *security, *join)
            node.address = f"{ip}:{self.port}"
            self.nodes.append(node)
            node.start()
        self.wait_until_healthy()

    def run(self, command):
        """Runs a command as the administrator."""
        addresses = ",".join(node.address for node in self.nodes if node.process)
        return cli(addresses, *shlex.split(command), f"--tls-ca={self.ca}", f"--key-file={self.folder / 'admin.key'}")

    def wait_until_healthy(self):
        self.run("cluster health --exit-when-healthy --nodes=3 --interval=250ms")

    def leader(self, stream):
        """Returns the leader of a stream's only shard, which may not have reported yet."""
        found = []

        def is_known():
            found.append(json.loads(self.run(f"stream info {stream} --json"))["shards"][0]["leader_node"])
            return found[-1]

        until(is_known)
        return self.nodes[found[-1] - 1]

    def close(self):
        for node in self.nodes:
            node.kill()


class Example:
    """A running example. The test follows its output instead of waiting for fixed times."""

    def __init__(self, folder, cluster, key):
        shutil.copy(cluster.ca, folder / "ca.pem")
        shutil.copy(key, folder / "example.key")
        environment = {
            **os.environ,
            "ADDRESS": f"{HOST}:{cluster.port}",
            "CLASSPATH": (folder / "classpath").read_text(),
            "JAVA_TOOL_OPTIONS": f"{JVM_OPTIONS} -Djdk.net.hosts.file={cluster.hosts}",
        }
        self.process = subprocess.Popen(
            ["bash", "-c", f"exec {RUN}"],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            bufsize=1,
        )
        self.sent, self.output, self._lines = [], [], queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def _advance(self):
        """Receives a line of output, and returns False at the end."""
        line = self._lines.get(timeout=180)
        if line is not None:
            print(line)
            self.output.append(line)
        return line is not None

    def send(self, count):
        lines = [f"line {len(self.sent) + index}" for index in range(count)]
        self.sent += lines
        print(*lines, sep="\n", file=self.process.stdin)

    def wait_for(self, *prefixes):
        for prefix in prefixes:
            while not any(f"{line}\n".startswith(prefix) for line in self.output):
                assert self._advance(), f"the example exited before it printed {prefix!r}"

    def wait_until_done(self):
        self.wait_for(*(f"published {line}\n" for line in self.sent))
        self.wait_for(*(f"processed {line.upper()}\n" for line in self.sent))

    def wait_for_exit(self):
        while self._advance():
            pass
        return self.process.wait()

    def close(self):
        self.process.kill()
        self._reader.join()
        self.process.communicate()


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    require("java")
    root = tmp_path_factory.mktemp("java")
    shutil.copytree(ROOT / "proto", root / "proto")
    folder = shutil.copytree(ROOT / EXAMPLE, root / EXAMPLE, ignore=shutil.ignore_patterns("out"))
    script = BUILD + 'printf %s "$CLASSPATH" >classpath'
    subprocess.run(
        ["bash", "-ec", script], cwd=folder, env={**os.environ, "JAVA_TOOL_OPTIONS": JVM_OPTIONS}, check=True
    )
    return folder


@pytest.fixture(scope="module")
def cluster(built, tmp_path_factory):
    with socket.socket() as reservation:
        # This socket never listens. It keeps other tests from getting the port on any address.
        reservation.bind(("", 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.closing(Cluster(tmp_path_factory.mktemp("cluster"), reservation.getsockname()[1])) as cluster:
            cluster.start()
            yield cluster


def assert_fails_after_one_attempt(built, cluster, key, method, code):
    with contextlib.closing(Example(built, cluster, key)) as example:
        assert example.wait_for_exit() == 1
        assert any(f"StatusRuntimeException: {code}" in line for line in example.output)
    until(lambda: attempts(cluster.nodes, method)[code])
    assert attempts(cluster.nodes, method)[code] == 1


def test_wrong_key_fails_without_a_retry(built, cluster, tmp_path):
    key = tmp_path / "wrong.key"
    key.write_text("mst_admin1_" + "B" * 42 + "A")
    assert_fails_after_one_attempt(built, cluster, key, "EnsureStream", "UNAUTHENTICATED")


def test_missing_grant_fails_without_a_retry(built, cluster, tmp_path):
    """The declarations succeed, so this tests the example's own loop around Work."""
    key = tmp_path / "manager.key"
    cluster.run(f"user create manager --manage lines,results --key-out {key}")
    assert_fails_after_one_attempt(built, cluster, key, "Work", "PERMISSION_DENIED")


def test_messages_and_results_are_stored_once_across_kills(built, cluster, tmp_path):
    key = tmp_path / "example.key"
    cluster.run(CREATE_USER.removeprefix("mainstem ").replace(key.name, str(key)))

    def kill_under_load(node):
        example.send(10)
        example.wait_for(f"published {example.sent[-10]}\n")
        node.kill()
        example.send(3)
        example.wait_until_done()

    with contextlib.closing(Example(built, cluster, key)) as example:
        example.send(1)
        example.wait_until_done()

        # The channel retries before the example repeats the call.
        cluster.run("stream edit lines --max-messages=1 --discard=new --yes")
        example.send(1)
        example.wait_for("repeating Publish after RESOURCE_EXHAUSTED")
        assert attempts(cluster.nodes, "Publish")["RESOURCE_EXHAUSTED"] > 1
        cluster.run("stream edit lines --max-messages=1000")
        example.wait_until_done()

        leader = cluster.leader("lines")
        kill_under_load(leader)

        # The channel chooses the worker's node, which need not have been the leader.
        leader.start()
        cluster.wait_until_healthy()
        serving = []

        def is_worker_connected():
            serving[:] = [node for node in cluster.nodes if samples(node, "mainstem_api_open_requests", "Work")]
            return len(serving) == 1

        until(is_worker_connected)
        kill_under_load(serving[0])
        example.wait_for("repeating Work")

        # A kill rarely falls between a result and its ack, so redeliver every job.
        example.output.clear()
        cluster.run("consumer reset lines upper --from beginning --yes")
        example.wait_for(*(f"processed {line.upper()}\n" for line in example.sent))

    assert cluster.run("sub lines --raw").splitlines() == example.sent
    assert Counter(cluster.run("sub results --raw").splitlines()) == Counter(map(str.upper, example.sent))
