"""A tier through its life: recovery, rewriting, erasure, moves and removal."""

import contextlib
import json
import random
import shlex
import shutil
import subprocess
import threading
import time
from pathlib import Path

import pytest

from servers import ANY_PORT, Server, cluster, program, until  # noqa: F401
from test_s3 import WEED, site  # noqa: F401


def run(node, line, stdin="", code=0):
    command = [program(), "--server", node.address, *shlex.split(line)]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=90, check=False)
    assert code is None or done.returncode == code, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout if code == 0 else done.stdout + done.stderr


def messages(node, stream):
    return [json.loads(line) for line in run(node, f"sub {stream} --jsonl").splitlines()]


def payloads(count, size=1_000):
    return [random.Random(f"{n} {count}").randbytes(size // 2).hex() for n in range(count)]


def offload(node, stream, values, flags=""):
    run(node, f"pub {stream} {flags}", "".join(f"{value}\n" for value in values))
    until(lambda: " 0 B local" in run(node, f"stream info {stream}"))


def segments(tier):
    return sorted(path for path in tier.rglob("0000*-*") if not path.suffix)


def stored_bytes(tier):
    total = 0
    for path in segments(tier):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


@contextlib.contextmanager
def running(folder, *flags):
    folder.mkdir(exist_ok=True)
    node = Server(folder, *flags)
    node.start()
    try:
        yield node
    finally:
        node.kill()


@pytest.fixture
def tier(tmp_path) -> Path:
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.fixture
def node(tmp_path, tier):
    with running(tmp_path / "node") as started:
        run(started, f"cluster tier set {tier}")
        run(started, "stream create s --local-bytes 0 --max-age 365days")
        yield started


def test_another_cluster_restores_a_stream_and_reports_a_lost_object(node, tier, tmp_path):
    for count in (3, 4, 5):
        offload(node, "s", payloads(count))
    run(node, "stream delete-message s 2 --yes")
    run(node, "cluster tier erase s")
    original = messages(node, "s")
    node.kill()

    with running(tmp_path / "new") as new:
        [listed] = json.loads(run(new, f"cluster tier ls --from {tier} --json"))
        assert (listed["stream"], listed["live"], listed["shards"][0]["last_sequence"]) == ("s", False, 12)
        restore = f"cluster tier restore s --from {tier} --no-tier"
        assert "shard 0 ends at sequence 12; deletions after" in run(new, restore)
        assert messages(new, "s") == original
        assert json.loads(run(new, "stream info s --json"))["limits"]["max_age_us"] == 365 * 86_400 * 10**6
        run(new, restore)

        lost = segments(tier)[-1]
        first = int(lost.name.split("-")[0])
        lost.write_bytes(lost.read_bytes()[1:])
        assert f"sequences {first} to 12" in run(new, f"{restore} --as partial", code=None)
        run(new, f"{restore} --as partial --accept-loss")
        assert len(messages(new, "partial")) == sum(message["sequence"] < first for message in original)

        assert "--force" in run(new, f"cluster tier rm s --from {tier} --yes", code=2)
        run(new, f"cluster tier rm s --from {tier} --yes --force")
        assert not segments(tier)


def use_bucket(site, name, monkeypatch):  # noqa: F811
    """Creates a bucket, and gives its credentials to the nodes that start later."""
    site.s3("PUT", name)
    for variable, value in site.env.items():
        if variable.startswith("AWS_"):
            monkeypatch.setenv(variable, value)


def test_a_destroyed_cluster_loses_no_offloaded_message(site, tmp_path, monkeypatch, request):  # noqa: F811
    use_bucket(site, "destroyed", monkeypatch)
    nodes = request.getfixturevalue("cluster")
    run(nodes[0], "cluster tier set s3://destroyed/prod --delete-after 1s")
    run(nodes[0], "stream create s --shards 2 --replicas 3 --local-bytes 0")
    offload(nodes[0], "s", payloads(200), "--subject s.{n}")
    stop = threading.Event()

    def publish():
        while not stop.is_set():
            run(nodes[0], "pub s --subject s.{n} --retry-for 0s", "\n".join(payloads(50)), code=None)

    publisher = threading.Thread(target=publish)
    publisher.start()
    time.sleep(4)
    original = messages(nodes[0], "s")
    ends = [shard["last_sequence"] for shard in json.loads(run(nodes[0], "cluster tier ls --json"))[0]["shards"]]
    stop.set()
    for one in nodes:
        one.kill()
    publisher.join()

    def offloaded(found):
        kept = [message for message in found if message["sequence"] <= ends[message["shard"]]]
        return {(message["shard"], message["sequence"]): message for message in kept}

    with running(tmp_path / "new") as new:
        run(new, "cluster tier set s3://destroyed/prod")
        run(new, "cluster tier restore s --replicas 1")
        restored = offloaded(messages(new, "s"))
    assert len(restored) == sum(ends) > 200
    assert offloaded(original).items() <= restored.items()


def test_the_objects_of_a_lost_shard_outlive_its_stream(cluster, tier):  # noqa: F811
    run(cluster[0], f"cluster tier set {tier} --delete-after 1s")
    run(cluster[0], "stream create s --replicas 1 --local-bytes 0")
    offload(cluster[0], "s", payloads(20))
    original = messages(cluster[0], "s")
    lost = json.loads(run(cluster[0], "stream info s --json"))["shards"][0]["leader_node"]
    cluster[lost - 1].kill()
    survivor = cluster[lost % 3]
    run(survivor, f"node remove n{lost} --force --accept-loss --yes")
    run(survivor, "stream rm s --now --yes", code=None)
    time.sleep(5)

    run(survivor, "cluster tier restore s")
    assert messages(survivor, "s") == original


def test_a_sweep_reports_a_missing_object(node, tier):
    offload(node, "s", payloads(5))
    segments(tier)[0].unlink()
    run(node, "cluster tier set --delete-after 1s")
    until(lambda: "tier_damaged" in run(node, "info"))


def test_an_unmounted_directory_is_not_set_again(node, tier):
    offload(node, "s", payloads(5))
    tier.rename(tier.with_name("unmounted"))
    tier.mkdir()
    assert "--accept-loss" in run(node, f"cluster tier set {tier}", code=2)


def test_overwritten_values_leave_the_store(node, tier):
    run(node, "cluster tier set --delete-after 1s")
    run(node, "stream create keys --max-per-subject 1 --local-bytes 0")
    offload(node, "keys", ["constant"], "--subject keys.constant")
    for extra in range(6):
        offload(node, "keys", payloads(300 + extra)[:300], "--subject keys.{n}")
    # Hexadecimal digits compress to half of their size.
    until(lambda: stored_bytes(tier) < 2 * 300 * 500)
    until(lambda: "in the tier" in run(node, "stream info keys"))
    assert len(messages(node, "keys")) == 301
    run(node, "cluster tier verify")


def test_a_deleted_payload_is_erased_and_never_copied(node, tier, tmp_path):
    secret, other = payloads(2, 200_000)
    run(node, "stream create local")
    run(node, "pub local --linger 1s", f"a\n{other}\nb\n")
    run(node, "stream delete-message local 2 --yes")
    run(node, "stream edit local --local-bytes 0 --yes")
    until(lambda: " 0 B local" in run(node, "stream info local"))
    assert stored_bytes(tier) < 10_000

    offload(node, "s", ["a", secret, "b"], "--linger 1s")
    run(node, "stream delete-message s 2 --yes")
    run(node, f"backup run b --to {tmp_path}/vault")
    assert sum(path.stat().st_size for path in (tmp_path / "vault").rglob("*") if path.is_file()) < 20_000
    assert stored_bytes(tier) > 90_000
    run(node, "cluster tier erase s")
    assert stored_bytes(tier) < 10_000
    assert run(node, "sub s --raw").split() == ["a", "b"]


def test_a_tier_moves_and_is_unset_after_a_recall(node, tier, tmp_path):
    values = payloads(30)
    offload(node, "s", values[:20])
    (moved := tmp_path / "moved").mkdir()
    run(node, f"cluster tier move {moved}")
    assert len(list(moved.rglob("shards/*"))) >= 1
    run(node, f"cluster tier move {moved}")
    shutil.rmtree(tier)
    (alias := tmp_path / "alias").symlink_to(moved)
    assert "another path" in run(node, f"cluster tier move {alias}", code=2)
    assert "belongs to this cluster" in run(node, f"cluster tier rm s --from {alias} --yes", code=2)
    offload(node, "s", values[20:])
    run(node, "cluster tier verify")

    assert "local limits" in run(node, "cluster tier unset", code=2)
    run(node, "stream edit s --local-bytes none --yes")
    assert "recall" in run(node, "cluster tier unset", code=2)
    run(node, "cluster tier recall s")
    run(node, "cluster tier unset")
    shutil.rmtree(moved)
    node.kill()
    node.start()
    assert run(node, "sub s --raw").split() == values
    run(node, "cluster health")


def test_a_copy_of_a_node_keeps_the_objects_of_the_original(node, tier, tmp_path):
    run(node, "cluster tier set --delete-after 1s")
    offload(node, "s", values := payloads(5))
    node.stop()
    shutil.copytree(node.folder / "data", tmp_path / "copy/data")
    with running(tmp_path / "copy") as copy:
        run(copy, "stream purge s --yes")
        until(lambda: "tier_shared" in run(copy, "info"))
        offload(copy, "s", ["foreign"])
        assert "claim" in run(copy, "cluster tier erase s", code=2)
        time.sleep(3)
    node.start()
    assert run(node, "sub s --raw").split() == values

    offload(node, "s", ["own", "own"], "--linger 1s")
    run(node, "cluster tier set --delete-after 1h")
    run(node, "cluster tier claim --yes")
    run(node, "cluster tier erase s")
    assert "can be mixed" in run(node, "cluster tier restore s --as restored", code=10)
    run(node, "cluster tier restore s --as restored --accept-loss")
    assert run(node, "sub restored --raw").split() == [*values, "own", "own"]


def test_extract_reads_the_tier_and_the_log(node, tmp_path):
    offload(node, "s", values := payloads(5))
    node.stop()
    node.start()
    run(node, "pub s recent")
    run(node, "stream delete-message s 1 --yes")
    node.kill()
    command = [program(), "extract", "--data-dir", node.folder / "data", "--to", tmp_path / "out"]
    assert "messages that were deleted" in subprocess.check_output(command, text=True, timeout=60)

    def read(pattern):
        [path] = (tmp_path / "out").glob(pattern)
        return [json.loads(line)["payload"] for line in path.read_text().splitlines()]

    assert read("default.s.*[0-9].jsonl") == values
    assert read("default.s.*.log.jsonl") == ["recent"]


def test_a_restore_reports_a_damaged_object_that_no_sweep_has_seen(node, tier):
    for count in (3, 4):
        offload(node, "s", payloads(count))
    segments(tier)[-1].write_bytes(b"damaged")
    assert "sequences 4 to 7" in run(node, "cluster tier restore s --as copy", code=None)


def test_a_rejected_duplicate_is_not_offloaded(node, tier):
    def lines(*pairs):
        return [json.dumps({"subject": "s", "payload": payload, "message_id": key}) for key, payload in pairs]

    secret = payloads(1, 20_000)[0]
    offload(node, "s", lines(("a", secret)), "--jsonl")
    offload(node, "s", lines(("a", secret), ("b", "kept" * 10_000)), "--jsonl --linger 1s")
    run(node, "stream delete-message s 1 --yes")
    run(node, "cluster tier erase s")
    assert stored_bytes(tier) < 5_000
    assert run(node, "sub s --raw").split() == ["kept" * 10_000]


def test_a_sweep_replaces_a_lost_description(node, tier):
    offload(node, "s", payloads(3))
    [description] = [path for path in tier.rglob("shards/*") if not path.suffix]
    description.unlink()
    assert "description" in run(node, "cluster tier verify", code=None)
    run(node, "cluster tier erase s")
    until(description.exists)


@pytest.mark.skipif(bool(WEED), reason="SeaweedFS does not archive objects")
def test_an_archived_object_hides_no_other_problem(site, tmp_path, monkeypatch):  # noqa: F811
    def archive(key):
        site.s3("PUT", f"cold/{key}", {"x-amz-copy-source": f"cold/{key}", "x-amz-storage-class": "GLACIER"})

    use_bucket(site, "cold", monkeypatch)
    with running(tmp_path / "node") as node:
        run(node, "cluster tier set s3://cold/prod")
        for stream in ("first", "second"):
            run(node, f"stream create {stream} --local-bytes 0")
            # Several messages can end up in several objects.
            offload(node, stream, payloads(1))
        first, second = (key for key in site.keys("cold") if "/0000" in key and "/shards/" not in key)
        archive(first)
        site.s3("DELETE", f"cold/{second}")
        report = run(node, "cluster tier verify", code=10)
        assert "archived" in report
        assert second.rsplit("/", 1)[1] in report

        archive(next(key for key in site.keys("cold") if "/shards/" in key))
        assert "second" in run(node, "cluster tier ls")


def test_golden_store_is_restored(node, tmp_path):
    """The store has the format of cluster version 6: a description, a swept state, a rewritten and a later segment."""
    shutil.unpack_archive(Path(__file__).parents[2] / "support/golden/tier-v6.tar.gz", tmp_path / "golden")
    run(node, f"cluster tier restore golden --from {tmp_path}/golden")
    found = [(message["sequence"], message["payload"]) for message in messages(node, "golden")]
    assert found == [(1, "a"), (3, "c"), (4, "d")]
    assert json.loads(run(node, "stream info golden --json"))["description"] == "kept"


def test_a_size_limit_deletes_no_restored_message(node):
    run(node, "stream create few --local-bytes 0 --max-messages 3")
    offload(node, "few", ["1", "2"])
    run(node, "cluster tier restore few --as within")
    assert json.loads(run(node, "stream info within --json"))["limits"]["max_messages"] == 3
    run(node, "stream edit within --max-messages none")
    run(node, "cluster tier restore few --as within")
    assert not json.loads(run(node, "stream info within --json"))["limits"].get("max_messages")

    offload(node, "few", ["3"])
    run(node, "stream delete-message few 3 --yes")
    offload(node, "few", ["4"])
    run(node, "cluster tier restore few --as beyond")
    assert {"1", "2", "4"} <= set(run(node, "sub beyond --raw").split())


def test_a_resumed_restore_claims_no_deletion_that_it_has_missed(node, tier):
    for count in (3, 4):
        offload(node, "s", payloads(count))
    last = segments(tier)[-1]
    hidden = last.rename(tier / "hidden")
    last.write_bytes(b"damaged")
    run(node, "cluster tier restore s --as copy", code=None)
    hidden.rename(last)
    run(node, "stream delete-message s 2 --yes")
    run(node, "cluster tier erase s")
    assert "any deletion" in run(node, "cluster tier restore s --as copy")


def test_an_erasure_removes_the_later_objects_of_another_copy(node, tier, tmp_path):
    run(node, "stream create local")
    run(node, "pub local", payloads(1, 20_000)[0])
    run(node, "stream edit local --local-bytes 1GiB --yes")
    node.stop()
    shutil.copytree(node.folder / "data", tmp_path / "copy/data")
    node.start()
    for _ in range(3):
        run(node, "cluster tier erase local")
    run(node, "stream edit local --local-bytes 0 --yes")
    until(lambda: segments(tier))
    node.kill()
    with running(tmp_path / "copy") as copy:
        run(copy, "cluster tier claim --yes")
        run(copy, "stream delete-message local 1 --yes")
        run(copy, "cluster tier erase local")
    assert not segments(tier)


def test_a_repeated_restore_reports_that_the_store_has_more(node):
    offload(node, "s", ["1"])
    run(node, "cluster tier restore s --as copy")
    offload(node, "s", ["2"])
    assert "the store has messages up to 2" in run(node, "cluster tier restore s --as copy", code=1)


def test_a_recovery_keeps_the_rewrite_that_the_survivor_missed(cluster, tier):  # noqa: F811
    survivor, other, _ = cluster
    run(other, f"cluster tier set {tier}")
    run(other, "stream create s --replicas 3 --local-bytes 0")
    offload(other, "s", payloads(3), "--linger 1s")
    run(survivor, "sub s --no-learn")
    survivor.stop()
    run(other, "stream purge s --keep 2 --yes")
    run(other, "cluster tier erase s")
    kept = messages(other, "s")
    for lost in cluster[1:]:
        lost.kill()
    survivor.start()

    run(survivor, "cluster recover --lost n2,n3 --yes")
    offload(survivor, "s", ["new"])
    run(survivor, "cluster tier claim --yes")
    assert "missing or damaged" in run(survivor, "cluster tier erase s", code=2)
    run(survivor, "cluster tier restore s --as copy --replicas 1 --accept-loss")
    *restored, new = messages(survivor, "copy")
    assert {one["sequence"]: one["payload"] for one in restored} == {2: kept[0]["payload"], 3: kept[1]["payload"]}
    assert new["payload"] == "new"


def test_a_recovery_stops_at_later_messages_in_the_tier_and_ends_healthy(cluster, tier, tmp_path):  # noqa: F811
    survivor, other, _ = cluster
    run(other, f"cluster tier set {tier}")
    run(other, "stream create s --local-bytes 0")
    offload(other, "s", ["kept"])
    run(survivor, "sub s --no-learn")
    survivor.stop()
    offload(other, "s", ["missed"])
    for lost in cluster[1:]:
        lost.kill()
    survivor.start()

    recover = "cluster recover --lost n2,n3 --yes"
    unmounted = tier.rename(tmp_path / "unmounted")
    assert "cannot check whether the tier has later messages" in run(survivor, recover, code=2)
    unmounted.rename(tier)
    refused = run(survivor, recover, code=2)
    assert "the tier up to 2" in refused
    assert "the tier has later messages of s" in refused
    assert "mainstem cluster tier claim" in run(survivor, f"{recover} --ignore-copies", code=None)
    run(survivor, "cluster tier claim --yes")

    with contextlib.ExitStack() as replacements:
        for name in ("n2", "n3"):
            flags = ("--name", name, "--peer-listen", ANY_PORT, "--join", survivor.peer)
            replacements.enter_context(running(tmp_path / f"new-{name}", *flags))
        run(survivor, "cluster health --within 1m --nodes 3 --interval 100ms")


@pytest.mark.parametrize("restore", ["backup restore clicks --from {}", "cluster tier restore clicks"])
def test_a_stream_resumes_copying_from_a_restored_source(node, tmp_path, restore):
    run(node, "stream create clicks --local-bytes 0")
    run(node, "stream create archive --source clicks")
    offload(node, "clicks", ["1", "2"])
    run(node, f"backup run nightly --to {tmp_path}/backup --stream clicks")
    run(node, "stream edit clicks --local-bytes 1GiB --yes")
    run(node, "pub clicks lost")
    until(lambda: len(messages(node, "archive")) == 3)
    run(node, "stream rm clicks --now --yes")

    run(node, restore.format(tmp_path / "backup"))
    run(node, "pub clicks new")
    until(lambda: "new" in run(node, "sub archive --raw"))
    assert run(node, "sub archive --raw").split() == ["1", "2", "lost", "new"]


def test_a_restored_queue_awaits_the_streams_that_copied_it(node, tier, tmp_path):
    run(node, "stream create jobs --retention work-queue --local-bytes 0")
    run(node, "stream create audit --source jobs")
    offload(node, "jobs", ["1"])
    with running(tmp_path / "new") as new:
        output = run(new, f"cluster tier restore jobs --from {tier} --no-tier", code=None)
        assert "until it is a source of audit again" in output


def test_a_restore_keeps_the_age_limit_of_a_topic_with_an_empty_partition(node, tier, tmp_path):
    settings = "--shards 2 --explicit-shards --local-bytes 0 --max-age 30days"
    run(node, f"stream create shop_orders --kafka-topic shop.orders {settings}")
    offload(node, "shop_orders", ["1"])
    until(lambda: sum(len(stream["shards"]) for stream in json.loads(run(node, "cluster tier ls --json"))) == 3)
    with running(tmp_path / "new") as new:
        run(new, f"cluster tier restore shop.orders --from {tier} --no-tier")
        limits = json.loads(run(new, "stream info shop_orders --json"))["limits"]
        assert limits.get("max_age_us") == 30 * 86_400 * 10**6
