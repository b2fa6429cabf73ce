"""A standby follows its writer's settings and grants."""

import os
import shutil
import subprocess
import time

import pytest

from deployment import create_stream, eventually, wait_for_settings
from mainstem import MainstemError
from servers import cli, program

LIMITS = {"local_bytes": 100_000, "local_age": 3600}


def set_tier(deployment, region):
    region.run(f"cluster tier set {deployment.folder}/objects-{region.name}")


def local_limits(region):
    spec = region.spec("orders")
    return {"local_bytes": spec.local_bytes, "local_age": spec.local_age_us // 1_000_000}


def test_mirror_follows_local_limits_until_they_are_overridden(deployment, regions):
    eu, us = regions
    for region in regions:
        set_tier(deployment, region)
    create_stream(eu, us, "orders")
    eu.client.update_stream("orders", **LIMITS)
    eventually(lambda: local_limits(us) == LIMITS, 15)
    for index in range(4):
        eu.client.publish("orders", os.urandom(200_000), id=str(index))
    eventually(lambda: us.client.stream("orders").proto.shards[0].offloaded_bytes)

    overridden = {"local_bytes": 200_000, "local_age": 7200}
    us.client.update_stream("orders", **overridden)
    eu.client.update_stream("orders", local_bytes=300_000, local_age=60)
    wait_for_settings(eu, us, "orders")
    assert local_limits(us) == overridden


@pytest.mark.parametrize("role", ["mirror", "promoted"])
def test_local_limits_arrive_once_the_standby_has_a_tier(deployment, regions, role):
    eu, us = regions
    set_tier(deployment, eu)
    create_stream(eu, us, "orders")
    eu.client.update_stream("orders", **LIMITS)
    wait_for_settings(eu, us, "orders")
    if role == "promoted":
        deployment.lose(eu)
        us.fail_over(eu)
    else:
        assert "tier" in us.run("region status", succeeds=None)

    set_tier(deployment, us)
    eventually(lambda: local_limits(us) == LIMITS, 15)


def test_rebuilt_region_regains_its_local_limits(deployment, regions):
    eu, us = regions
    for region in regions:
        set_tier(deployment, region)
    create_stream(eu, us, "orders", **LIMITS)
    deployment.lose(eu)
    us.fail_over(eu)
    shutil.rmtree(eu.nodes[0].folder / "data")
    eu.start()
    deployment.link(eu, renew=True)
    eu.fail_back(us)

    set_tier(deployment, eu)
    eventually(lambda: local_limits(eu) == local_limits(us) == LIMITS, 15)
    eu.client.create_stream("orders", durability="mirrored", **LIMITS)


def test_revocation_reaches_the_standby_after_export_and_apply(deployment, tmp_path):
    subprocess.check_output([program(), "certs", "--clusters", "eu,us", "--out", tmp_path])
    tls = "--gateway-ca {0}/ca.pem --gateway-cert {0}/{1}.pem --gateway-key {0}/{1}-key.pem"
    eu, us = (deployment.add(name, *tls.format(tmp_path, name).split()) for name in ("eu", "us"))
    us.protect(eu)
    create_stream(eu, us, "payments", "quorum")
    us.client.create_stream("reports")
    for here, there in ((eu, us), (us, eu)):
        key_file = tmp_path / f"{here.name}-admin.key"
        here.run(f"user create admin --role admin --key-out {key_file}")
        here.key_file = key_file
        here.run("access close --yes")
        here.run(f"gateway add {there.name} --share users")
    eu.run(f"user create app --read payments --publish payments --key-out {tmp_path}/app.key")
    key = (tmp_path / "app.key").read_text().strip()

    def read_status(stream):
        return us.http("GET", f"/v1/streams/{stream}/messages?consistency=local", Authorization=f"Bearer {key}")[0]

    eventually(lambda: read_status("payments") == 200)
    exported = cli(us.address, "--key-file", str(us.key_file), "export")
    # The export may omit a user that has only carried grants.
    header = '[users."eu/app"]'
    before, _, section = exported.partition(header)
    grant = '{ actions = ["read"], stream = "reports" }'
    section = (section or "\ngrants = []\n").replace("grants = [", f"grants = [{grant},", 1)
    (tmp_path / "us.toml").write_text(before + header + section)
    us.run(f"apply {tmp_path}/us.toml")
    eventually(lambda: read_status("reports") == 200)

    eu.run("revoke app read payments")
    eventually(lambda: read_status("payments") == 403, 15)
    assert read_status("reports") == 200


def test_mirror_keeps_a_suspended_ttl(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("orders", allow_ttl=True)
    eu.client.publish("orders", "offer", ttl=4)
    eu.client.update_stream("orders", allow_ttl=False)
    us.client.create_mirror("orders", "eu")
    eventually(lambda: us.payloads("orders") == ["offer"])
    us.client.promote_mirror("orders")

    us.client.update_stream("orders", allow_ttl=True)
    eventually(lambda: us.client.stream("orders").messages == 0, 15)


def test_standby_keeps_ids_if_the_window_was_raised_during_its_outage(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", duplicate_window=1)
    deployment.lose(us)
    eu.run("region lower-durability --standby us --yes --hold 1s")
    eu.client.update_stream("orders", duplicate_window=3600)
    eventually(lambda: eu.client.publish("orders", id="one"))
    time.sleep(1.5)
    eu.client.publish("orders", "later")
    us.start()
    eventually(lambda: eu.is_level_in_force("orders"), interval=0.5)
    us.client.promote_mirror("orders")

    assert us.client.publish("orders", id="one").duplicate


@pytest.mark.parametrize("edit", ["--compression zstd", "--subject refunds", "--metadata nats.config={}"])
def test_edit_waits_for_the_standby(deployment, regions, edit):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.publish("orders", "a")
    deployment.cut(eu, us)
    assert "NOT_SETTLED" in eu.run(f"stream edit orders {edit}", succeeds=False)


def test_mirrors_follow_an_exchange_of_subjects(deployment, regions):
    eu, us = regions
    for name in "ab":
        create_stream(eu, us, name, "quorum", subjects=[f"{name}.>"])
    deployment.cut(eu, us)
    for name, subject in [("a", "spare"), ("b", "a.>"), ("a", "b.>")]:
        eu.client.update_stream(name, subjects=[subject])
    deployment.heal(eu, us)
    eventually(lambda: [list(us.spec(name).subjects) for name in "ab"] == [["b.>"], ["a.>"]])


def test_a_promotion_waits_until_another_mirror_releases_a_subject(regions):
    eu, us = regions
    for name in "ab":
        create_stream(eu, us, name, "quorum", subjects=[f"{name}.>"])
    for name, subject in [("a", "spare"), ("b", "a.>")]:
        eu.client.update_stream(name, subjects=[subject])
    us.run("mirror promote b --yes")
    us.client.publish("a.1", "x")
    assert us.payloads("b") == ["x"]


def test_edit_fails_if_the_standby_cannot_adopt_a_subject(regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    us.client.create_stream("refunds")
    assert "has other subjects" in eu.run("stream edit orders --subject refunds", succeeds=False)
    assert eu.client.publish("refunds", "a").mirrored
    us.client.delete_stream("refunds", grace=0)
    eu.run("stream edit orders --subject refunds")
    assert list(us.spec("orders").subjects) == ["refunds"]


def test_tier_jobs_reject_the_stream_of_another_cluster(deployment, tmp_path):
    eu, us = deployment.add("eu"), deployment.add("us")
    for region, stream in [(eu, "remote"), (us, "local")]:
        region.run(f"cluster tier set {tmp_path}")
        region.run(f"stream create {stream} --local-bytes 0")
    for here, there in [(eu, us), (us, eu)]:
        here.run(f"gateway add {there.name} --url {there.nodes[0].gateway} --allow read,publish --share names")
    eventually(lambda: "shard" in us.run("stream info remote", succeeds=None))
    assert "does not store the stream" in us.run("cluster tier erase remote", succeeds=False)


def test_the_tier_keeps_two_mirrors_of_a_stream_apart(deployment, tmp_path):
    eu, us = deployment.add("eu"), deployment.add("us")
    for region in (eu, us):
        region.run(f"cluster tier set {tmp_path}")
    eu.run("stream create events --local-bytes 0")
    for expected in (["first"], ["first", "second"]):
        eu.run(f"pub events {expected[-1]}")
        us.run("mirror create events --from eu")
        eventually(lambda expected=expected: us.payloads("events") == expected)
        eventually(lambda: " 0 B local" in us.run("stream info events"))
        us.run("stream rm events --now --yes")
    assert "2 streams named" in us.run("cluster tier restore events --of-cluster us --as copy", succeeds=False)


def test_a_changed_declaration_is_applied_after_a_restore_and_a_promotion(deployment, regions, tmp_path):
    def limit(region, declared, name="s"):
        return region.client.ensure_stream(name, max_messages=declared).proto.spec.limits.max_messages

    eu, us = regions
    limit(eu, 3)
    eu.client.update_stream("s", max_messages=5)
    eventually(lambda: any(stream.proto.declared_settings for stream in us.client.streams()))
    eventually(lambda: limit(us, 3) == 5)
    deployment.cut(eu, us)
    with pytest.raises(MainstemError):
        us.client.ensure_stream("s", max_messages=1000)
    deployment.heal(eu, us)
    eventually(lambda: "error" not in us.run("mirror promote s --yes", succeeds=None))
    assert limit(us, 1000) == 1000

    eu.client.ensure_stream("r", max_messages=3)
    eu.client.update_stream("r", max_messages=5)
    eu.run(f"backup run nightly --to {tmp_path}/backup")
    eu.run("stream rm r --now --yes")
    eu.run(f"backup restore r --from {tmp_path}/backup")
    assert (limit(eu, 3, "r"), limit(eu, 1000, "r")) == (5, 1000)
    eu.run(f"backup restore r --from {tmp_path}/backup --as renamed")
    assert limit(eu, 1000, "renamed") == 1000
