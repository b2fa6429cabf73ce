"""Reads, buckets and sequences of regions with asynchronous mirrors, while they cannot reach each other."""

import json

import pytest

from deployment import create_bucket, create_stream, eventually
from mainstem import Client, MainstemError

LOCAL = "--consistency local"


def test_a_read_at_a_mirror_is_current_or_fails(regions):
    eu, us = regions
    flags = create_bucket(eu, us, "flags", durability="quorum")
    for round in range(20):
        flags.put("mode", str(round))
        found = us.client.bucket("flags").get("mode")
        assert (found.value, found.stale) == (str(round).encode(), False)
    flags.put("gone", "x")
    assert sorted(us.client.bucket("flags").keys()) == ["gone", "mode"]
    eu.run("stream purge KV_flags --filter $KV.flags.gone --yes")
    assert [one.subject for one in us.client.subjects("KV_flags")] == ["$KV.flags.mode"]

    reader = us.client.read("KV_flags", follow=True, retry_for=1)
    assert next(reader).payload == b"19"
    us.run("gateway pause eu")
    flags.put("mode", "new")
    for path in ("kv/flags/mode?", "kv/flags?", "streams/KV_flags/messages?"):
        status, body = us.http("GET", f"/v1/{path}")
        assert status == 503 and "CLUSTER_UNREACHABLE" in body, body
        assert us.http("GET", f"/v1/{path}consistency=local")[0] == 200
    with pytest.raises(MainstemError, match="may be out of date"):
        next(reader)
    assert us.run(f"kv get flags mode {LOCAL} --raw").startswith("19")
    assert us.run(f"kv keys flags {LOCAL}") == "mode\n"
    with Client(us.address, consistency="local") as client:
        found = client.bucket("flags").get("mode")
        assert (found.value, found.stale) == (b"19", True)
        assert [message.payload for message in client.read("KV_flags")] == [b"19"]


def test_a_mirror_of_a_mirror_asks_the_writer(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders", durability="quorum")
    ap.run("mirror create orders --from us")
    eu.client.publish("orders", "first")
    assert [message.payload for message in ap.client.read("orders")] == [b"first"]
    us.run("gateway pause eu")
    eu.client.publish("orders", "second")
    status, body = ap.http("GET", "/v1/streams/orders/messages")
    assert status == 503 and "has not caught up" in body, body


def test_a_bucket_is_not_created_while_a_cluster_that_shares_names_is_unreachable(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("gateway add us --share names")
    us.run("gateway add eu --share names")
    us.run("gateway pause eu")
    for region in (eu, us):
        status, body = region.http("POST", "/mainstem.v1.KeyValueService/CreateBucket", '{"bucket": "locks"}')
        assert status == 503 and "may have a bucket" in body, body
        region.client.create_stream(f"orders-{region.name}")
    us.run("gateway add eu --share none")
    us.client.create_bucket("locks")


def test_a_forced_promotion_reuses_no_sequence(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", durability="quorum")
    eu.client.create_consumer("orders", "billing")
    eu.client.publish("orders", "mirrored")
    eventually(lambda: us.payloads("orders") == ["mirrored"] and us.client.consumer_info("orders", "billing"))
    deployment.cut(eu, us)
    lost = eu.client.publish("orders", "lost")
    us.client.promote_mirror("orders", force=True)
    new = us.client.publish("orders", "new")
    assert new.sequence > lost.sequence
    assert us.finish_jobs("orders", "billing", 2) == ["mirrored", "new"]
    assert us.client.consumer_info("orders", "billing").skipped == 0

    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    assert eu.call("GatewayService/RejoinMirror", name="orders")["asideMessages"] == "1"
    eu.fail_back(us)
    assert eu.client.publish("orders", "back").sequence == new.sequence + 1
    assert [message.payload for message in us.client.read("orders")] == [b"mirrored", b"new", b"back"]


def test_a_rejoin_does_not_count_a_gap_as_messages(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    ap.protect(eu)
    create_stream(eu, us, "orders", durability="quorum")
    eu.client.publish("orders", "first")
    eventually(lambda: us.payloads("orders") == ap.payloads("orders") == ["first"])
    deployment.lose(eu)
    deployment.cut(us, ap)
    for region in (us, ap):
        region.client.promote_mirror("orders", force=True)
    deployment.heal(us, ap)
    eventually(lambda: "fenced" in {region.client.mirrors()[0].role for region in (us, ap)})
    [loser] = [region for region in (us, ap) if region.client.mirrors()[0].role == "fenced"]
    responses = []
    rejoin = ("POST", "/mainstem.v1.GatewayService/RejoinMirror", '{"name": "orders"}')
    eventually(lambda: responses.append(loser.http(*rejoin)) or responses[-1][0] == 200)
    assert json.loads(responses[-1][1]).get("asideMessages", "0") == "0"
    eventually(lambda: loser.stream_names() == ["orders"] and loser.payloads("orders") == ["first"])
