"""Regions that run release 0.3.0, whose binary MAINSTEM_RELEASED names."""

import os

import pytest

from deployment import create_bucket, create_stream, eventually, holds_within
from scenarios import JOBS, busy_stream, finish_jobs_in_the_old_region
from servers import cli, program

RELEASED = os.environ.get("MAINSTEM_RELEASED")
pytestmark = pytest.mark.skipif(not RELEASED, reason="set MAINSTEM_RELEASED to the binary of release 0.3.0")


@pytest.mark.parametrize("older", ["eu", "us"], ids=["older-writer", "older-standby"])
def test_regions_of_different_releases_protect_each_other(deployment, older):
    eu, us = (deployment.add(name, binary=RELEASED if name == older else None) for name in ("eu", "us"))
    us.protect(eu)
    create_stream(eu, us, "orders")
    create_bucket(eu, us, "state").put("unchanged", "first")
    streams, published = ["KV_state", "orders"], []

    def has_everything(region):
        return region.payloads("orders") == published and region.payloads("KV_state") == ["first", published[-1]]

    def write(writer, value):
        eventually(lambda: all(map(writer.is_level_in_force, streams)))
        assert writer.client.publish("orders", value, id=value).mirrored
        published.append(value)
        for revision in ("overwritten", value):
            writer.client.bucket("state").put("key", revision)
        eventually(lambda: has_everything(eu) and has_everything(us))

    write(eu, "initial")
    status = (us if older == "eu" else eu).run("region status", succeeds=None)
    us.run("region failover --from eu --yes")
    write(us, "after the planned failover")
    eu.fail_back(us)
    write(eu, "after the failback")

    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    us.fail_over(eu)
    assert has_everything(us)
    deployment.heal(eu, us)
    for stream in streams:
        eu.wait_for_takeover(stream)
        eventually(lambda stream=stream: eu.client.rejoin_mirror(stream))
    write(us, "after the rejoin")
    eu.fail_back(us)
    write(eu, "after the second failback")
    assert "cluster version 6" in status


def test_upgrade_repairs_an_incomplete_standby(deployment):
    eu, us = (deployment.add(name, binary=RELEASED) for name in ("eu", "us"))
    us.protect(eu)
    finish_jobs_in_the_old_region(deployment, eu, us)
    with busy_stream(us):
        eventually(lambda: eu.client.rejoin_mirror("orders"))
        eventually(lambda: us.is_level_in_force("orders"))
    assert set(eu.payloads("orders")) == {"later"}

    for region in (eu, us):
        deployment.lose(region)
        region.binary = program()
        region.start()
        region.run("cluster upgrade --finish")
    # The standby keeps its confirmed messages until an operator lowers the level.
    eventually(lambda: "lower-durability" in eu.run("cluster health", succeeds=None), interval=1)
    eventually(lambda: us.client.publish("orders", "later").mirrored, interval=1)
    assert not holds_within(6, lambda: eu.stream_names() != ["orders"], interval=0.5)
    us.run("region lower-durability --standby eu --hold 10s --yes")
    with busy_stream(us):
        eventually(lambda: eu.payloads("orders")[: len(JOBS)] == JOBS, 75, interval=1)
    eventually(lambda: us.client.publish("orders", "last").mirrored, interval=1)
    assert eu.payloads("orders") == us.payloads("orders")
    eventually(lambda: eu.stream_names() == ["orders"])


def test_upgraded_standby_confirms_the_oldest_message_of_an_older_writer(deployment):
    eu, us = (deployment.add(name, binary=RELEASED) for name in ("eu", "us"))
    us.protect(eu)
    create_stream(eu, us, "orders", max_messages=1)
    assert eu.client.publish("orders", "first", id="first").mirrored
    deployment.cut(eu, us)
    us.fail_over(eu)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eventually(lambda: eu.client.rejoin_mirror("orders"))
    eventually(lambda: us.client.publish("orders", "second").mirrored)

    deployment.cut(eu, us)
    assert us.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    eu.kill()
    eu.binary = program()
    eu.start()
    eu.run("cluster upgrade --finish")
    deployment.heal(eu, us)
    eventually(lambda: us.try_publish("orders", "last"), interval=1)


def test_objects_of_the_release_are_restored_after_an_upgrade(deployment, own_server, tmp_path):
    eu = deployment.add("eu", binary=RELEASED)
    (tier := tmp_path / "tier").mkdir()
    eu.run(f"cluster tier set {tier}")
    eu.run("stream create events --local-bytes 0")
    for payload in ("first", "second"):
        eu.run(f"pub events {payload}")
        eventually(lambda: " 0 B local" in eu.run("stream info events"))
    eu.kill()
    eu.binary = program()
    eu.start()
    eventually(
        lambda: (
            eu.run("cluster upgrade --finish", succeeds=None) and "events" in eu.run("cluster tier ls", succeeds=None)
        )
    )
    eu.kill()

    cli(own_server.address, "cluster", "tier", "restore", "events", "--from", tier, "--no-tier")
    assert cli(own_server.address, "sub", "events", "--raw").split() == ["first", "second"]
