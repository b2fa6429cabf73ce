"""Regions that run the latest release, whose binary MAINSTEM_RELEASED names."""

import os

import pytest

from deployment import create_bucket, create_stream, eventually
from servers import cli, program

RELEASED = os.environ.get("MAINSTEM_RELEASED")
pytestmark = pytest.mark.skipif(not RELEASED, reason="set MAINSTEM_RELEASED to the binary of the latest release")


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


@pytest.mark.parametrize("job", ["erase", "recall"])
def test_tombstones_that_the_release_has_offloaded_expire(deployment, tmp_path, job):
    eu = deployment.add("eu", binary=RELEASED)
    (tier := tmp_path / "tier").mkdir()
    eu.run(f"cluster tier set {tier}")
    eu.run("stream create t --local-bytes 0 --compact-after 1s --compact-by-key")
    # The release replaces the ID with 8 bytes of padding, which resemble the payload of the second message.
    eu.client.publish("t.padded", id="1234567", headers={"KV-Operation": "DEL"})
    eu.client.publish("t.value", "8 bytes.", headers={"KV-Operation": "DEL"})
    eu.client.publish("t.unpadded", headers={"KV-Operation": "DEL"})
    eu.client.publish("t.last", "last")
    eventually(lambda: " 0 B local" in eu.run("stream info t"))
    eu.run("stream edit t --tombstone-ttl 1s --local-bytes none --yes")
    eventually(lambda: eu.payloads("t") == ["", "8 bytes.", "last"])
    eu.kill()
    eu.binary = program()
    eu.start()
    eventually(lambda: "error" not in eu.run("cluster upgrade --finish", succeeds=None))

    # An erasure includes a sweep, which would otherwise start later.
    eu.run(f"cluster tier {job} t")
    eventually(lambda: eu.payloads("t") == ["8 bytes.", "last"])
