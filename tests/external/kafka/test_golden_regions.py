"""Two regions of a release keep their tier objects, Kafka groups and mirrored durability, and so does their backup.

To write the archive of a new release, add its commit to RELEASES, and run this file with UPDATE=1 and that release's
binary in MAINSTEM_PROGRAM. A committed archive must not change.
"""

import contextlib
import json
import os
import subprocess
import time
from pathlib import Path

import pytest

from servers import cli, until
from support import Members, commit, committed, config, listener, produce, read

RELEASES = ["373eedb9", "e73d651a"]
# The catalog stores an absolute path. This one is valid wherever the archive is unpacked.
TIER = "/proc/self/cwd/objects"
TOPICS = {"cold": "--local-bytes 1", "packed": "--local-bytes 1 --compression zstd", "safe": "--durability mirrored"}
VALUES = [str(number).encode() * 500 for number in range(4)]


def run(node, line):
    return cli(node.address, *line.split())


def retry(node, line):
    def succeeds():
        with contextlib.suppress(subprocess.CalledProcessError):
            run(node, line)
            return True
        time.sleep(0.2)

    until(succeeds)


def region(name, host="127.0.0.1"):
    return listener(Path(name), "--name", name, "--cluster-name", name, "--gateway-listen", f"{host}:0")


def link(one, other, names=("eu", "us")):
    run(one, f"gateway add {names[1]} --url {other.gateway} --allow read,publish,mirror,take-over")
    run(other, f"gateway add {names[0]} --url {one.gateway} --allow read,publish,mirror,take-over")


def await_offload(node):
    def is_offloaded(topic):
        [shard] = json.loads(run(node, f"stream info {topic} --json"))["shards"]
        return shard["offloaded_bytes"] == shard["bytes"] > 0

    until(lambda: is_offloaded("cold") and is_offloaded("packed"))


def values(node, topic):
    return [record.value() for record in read(config(node), topic)]


def fill(eu, us, end):
    for topic in TOPICS:
        produce(config(eu, enable_idempotence=True), topic, VALUES[end - 2 : end])
        commit(config(eu), topic, topic, end - 1, "note")
    until(lambda: all(committed(config(us), topic, topic).offset == end - 1 for topic in TOPICS))
    await_offload(eu)
    await_offload(us)
    run(eu, "backup run nightly --to vault --all-namespaces")


def write_archive(archive):
    # The regions later dial the stored addresses, so those must not belong to another test.
    with region("eu", "127.0.73.1") as eu, region("us", "127.0.73.2") as us:
        link(eu, us)
        Path("objects").mkdir()
        for node in (eu, us):
            run(node, f"cluster tier set {TIER}")
        retry(us, "region protect --from eu */*")
        for topic, flags in TOPICS.items():
            retry(eu, f"stream create {topic} --explicit-shards {flags}")
            retry(us, f"stream info {topic}")
        fill(eu, us, 2)
        # The shutdown flushes the first round. The second round exists only in the log.
        for node in (eu, us):
            node.stop()
            node.start()
        link(eu, us)
        fill(eu, us, 4)
    options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--exclude=LOG*", "--exclude=OPTIONS*"]
    subprocess.run(["tar", *options, "-czf", archive, "eu/data", "us/data", "objects", "vault"], check=True)


@pytest.fixture(autouse=True, params=RELEASES)
def unpacked(request, monkeypatch, tmp_path, tmp_path_factory):
    archive = Path(__file__).parents[2] / f"support/golden/regions-{request.param}.tar.gz"
    if os.environ.get("UPDATE") and not archive.exists():
        monkeypatch.chdir(tmp_path_factory.mktemp("golden"))
        write_archive(archive)
    monkeypatch.chdir(tmp_path)
    subprocess.run(["tar", "-xzf", archive], check=True)


def assert_content(node, *added):
    for topic in TOPICS:
        until(lambda topic=topic: values(node, topic) == [*VALUES, *added])
        position = committed(config(node), topic, topic)
        assert (position.offset, position.metadata) == (3, "note")


def test_regions_continue_and_fail_over():
    with region("eu") as eu, region("us") as us:
        link(eu, us)
        assert "mirrored" in run(eu, "stream info safe")
        for topic in TOPICS:
            retry(eu, f"pub {topic} {'n' * 500} --msg-id new")
        for node in (eu, us):
            assert_content(node, b"n" * 500)
            await_offload(node)
            run(node, "cluster tier verify")
        eu.kill()
        run(us, "region failover --from eu --force --yes")
        with Members(config(us), "safe") as group:
            group.add()
            group.poll_until(lambda: len(group.values) >= 2)
            assert group.values == [VALUES[3], b"n" * 500]


def test_backup_is_restored():
    with region("new") as node:
        run(node, f"cluster tier set {Path('other').absolute()}")
        run(node, "backup verify --from vault --all")
        run(node, "backup restore --all-namespaces --from vault")
        await_offload(node)
        assert_content(node)
