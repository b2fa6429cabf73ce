"""No edit deletes data unannounced, or a lock that is held."""

import json
import os
import pty
import subprocess
import time

import pytest

from mainstem import Client
from servers import cli, cluster, program, server, stream, until  # noqa: F401


@pytest.fixture
def run(server, stream):  # noqa: F811
    def run(line, code=0, stdin=""):
        command = [program(), "--server", server.address, *line.split()]
        env = {**os.environ, "MAINSTEM_NAMESPACE": stream}
        done = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=30, check=False)
        assert done.returncode == code, done.stderr
        return done

    return run


@pytest.fixture
def client(server, stream):  # noqa: F811
    with Client(server.address, namespace=stream) as client:
        yield client


def test_a_script_needs_yes_for_an_age_that_deletes_keys(run):
    run("kv create settings")
    run("kv put settings key value")
    time.sleep(0.3)
    assert "remove about 1 of 1" in run("kv edit settings --max-age 200ms", code=2).stderr
    assert run("kv get settings key").stdout == "value"


@pytest.mark.parametrize(
    ("setup", "deletion"),
    [
        (["stream create s --allow-schedules", "pub s later --delay 2h"], "stream edit s --max-age 1h"),
        (["stream create s --max-messages 5", "pub s kept"], "bench pub --stream s --count 10"),
        (["stream create s --retention interest", "consumer create s c"], "consumer edit s c --inactive 1h"),
        (["kv create b", "kv put b key value"], "kv rm b key --purge"),
    ],
)
def test_a_script_needs_yes_for_an_indirect_deletion(run, setup, deletion):
    for line in setup:
        run(line)
    assert "nothing was changed" in run(deletion, code=2).stderr
    run(f"{deletion} --yes")


def test_an_edit_cannot_expire_a_held_lock(run, client):
    run("kv create jobs")
    with client.bucket("jobs").lock("nightly", lease=60):
        assert "lock that is held" in run("kv edit jobs --max-age 5s --yes", code=2).stderr
        run("kv edit jobs --max-age 1h --yes")
    run("kv edit jobs --max-age 5s --yes")


@pytest.mark.parametrize("flags", ["", "--now"])
def test_tokens_rise_in_a_recreated_bucket(run, flags):
    def token():
        return int(run("lock job -- printenv MAINSTEM_LOCK_TOKEN").stdout)

    tokens = [token(), token()]
    run(f"stream rm KV_locks --yes {flags}")
    assert token() > max(tokens)


def test_tokens_rise_in_a_bucket_that_is_undeleted_after_its_successor(run):
    def token():
        return int(run("lock job -- printenv MAINSTEM_LOCK_TOKEN").stdout)

    token()
    run("stream rm KV_locks --yes")
    successors = token()
    run("stream rm KV_locks --yes --now")
    run("stream undelete KV_locks")
    assert token() > successors


def test_prune_spares_what_programs_have_created(run, client):
    for line in (
        "kv create jobs",
        "kv create plain",
        "stream create topic --explicit-shards",
        "stream create OBJ_files",
    ):
        run(line)
    with client.bucket("jobs").lock("nightly", lease=60):
        run("apply - --prune --yes", stdin="[streams]\n[buckets]\n")
    left = {one["name"] for one in json.loads(run("stream ls --json").stdout)}
    assert left == {"KV_jobs", "topic", "OBJ_files"}


def test_a_dry_run_reports_drift(run):
    run("stream create omitted")
    run("kv create omitted")
    run("stream create orders --max-age 1h")
    file = "[streams.orders]\n[streams.new]\n[buckets]\n"
    done = run("apply - --dry-run --json --exit-code --prune-only buckets", code=10, stdin=file)
    plan = {
        part: [(step["action"], step["target"]) for step in steps] for part, steps in json.loads(done.stdout).items()
    }
    assert plan["changes"] == [("create", "stream new"), ("delete", "bucket omitted")]
    assert plan["kept"] == [("delete", "stream omitted")]
    assert "keeps max-age" in done.stderr
    run("apply - --dry-run --exit-code", stdin="[streams.orders]\n")


def test_streams_with_one_replica_are_named(cluster):  # noqa: F811
    def run(line):
        command = [program(), "--server", cluster[0].address, *line.split()]
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)

    run("stream create single --replicas 1")
    run("stream create safe")
    # Later paragraphs can name a stream whose first election is still running.
    listed = run("cluster report").stdout.split("streams with one replica")[1].split("\n\n")[0]
    assert "single" in listed
    assert "safe" not in listed


def test_lower_limit_of_an_unreachable_stream_needs_confirmation(cluster):  # noqa: F811
    cli(cluster[0].address, "stream", "create", "single", "--replicas=1")
    cli(cluster[0].address, "pub", "single", "kept")
    [replica] = json.loads(cli(cluster[0].address, "stream", "info", "single", "--json"))["shards"][0]["replicas"]
    holder = cluster[int(replica["node_name"].removeprefix("n")) - 1]
    holder.kill()
    address = next(node.address for node in cluster if node is not holder)
    until(lambda: "unknown" in cli(address, "stream", "ls"))
    command = [program(), "--server", address, "stream", "edit", "single", "--max-age=1s"]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2
    assert "an unknown number of messages" in done.stderr


def test_prune_spares_a_lock_that_is_taken_during_the_prompt(run, client, server, stream, tmp_path):  # noqa: F811
    run("kv create leases")
    (tmp_path / "empty.toml").write_text("[buckets]\n")
    command = [program(), "--server", server.address, "--namespace", stream]
    master, slave = pty.openpty()
    terminal = {"stdin": slave, "stdout": slave, "stderr": slave}
    command += ["apply", tmp_path / "empty.toml", "--prune"]
    with open(master), open(slave), subprocess.Popen(command, **terminal) as apply:
        shown = b""
        while b"[y/N]" not in shown:
            shown += os.read(master, 4096)
        with client.bucket("leases").lock("x", lease=60):
            os.write(master, b"y\n")
            assert apply.wait(30) == 1
    assert client.buckets() == ["leases"]


def test_apply_needs_shrink_to_enable_ttls(run):
    run("stream create sessions")
    run("pub sessions one")
    file = "[streams.sessions]\nallow-ttl = true\n"
    assert "--shrink" in run("apply - --yes", code=2, stdin=file).stderr
    run("apply - --shrink --yes", stdin=file)
