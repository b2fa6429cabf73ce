"""A mirror never applies a deletion before the message that replaces the deleted one."""

import os
import time

import pytest

from deployment import create_bucket, create_stream, eventually, holds_within

KEYS = [f"k{index}" for index in range(20)]
VALUE_BYTES = 300_000
# One frame of the feed, and a part of the next.
PARTIAL_FEED_BYTES = 3_000_000


def wait_until_applied(feed, mirror):
    """Waits until the feed has used its allowance, and the mirror's tail has stopped advancing."""
    holds_within(15, feed.is_exhausted)
    tail = None
    while tail != (tail := mirror.tail("KV_state")):
        time.sleep(1)


def test_failover_keeps_a_key_that_is_overwritten_while_the_feed_lags(deployment, regions):
    eu, us = regions
    bucket = create_bucket(eu, us, "state")
    bucket.put("unchanged", "first")
    bucket.put("key", "first")
    large = os.urandom(750_000)
    feed = deployment.feed(eu, us)

    def put_after_backlog(fillers, value):
        puts = [*((f"filler{index}", large) for index in fillers), ("key", value)]
        if not all(eu.store_without_ack("KV_state", f"/v1/kv/state/{key}", payload) for key, payload in puts):
            pytest.skip("the machine is too busy to store the backlog before the writer rejects puts")

    feed.set(allowance=0)
    put_after_backlog(range(10), b"second")
    # The feed advances enough to find the first value deleted, but not enough to read the second.
    feed.set(allowance=2 * len(large))
    holds_within(5, feed.is_exhausted, interval=0.01)
    put_after_backlog(range(10, 14), large)
    # The second value is now a hole, and only half of the third value arrives.
    feed.set(allowance=12.5 * len(large))
    wait_until_applied(feed, us)
    deployment.lose(eu)
    us.fail_over(eu)

    promoted = us.client.bucket("state")
    assert {"unchanged", "key"} <= set(promoted.keys())
    assert promoted.get("key").value in (b"first", b"second", large)


@pytest.mark.parametrize("durability", ["mirrored", "quorum"], ids=["lowered", "asynchronous"])
def test_failover_during_a_catch_up_keeps_every_key(deployment, regions, durability):
    eu, us = regions
    bucket = create_bucket(eu, us, "state", durability)
    for key in KEYS:
        bucket.put(key, "first")
    eventually(lambda: us.tail("KV_state") == eu.tail("KV_state"))
    deployment.lose(us)
    if durability == "mirrored":
        eu.run("region lower-durability --standby us --yes")
    large = os.urandom(VALUE_BYTES)
    for key in [*KEYS, KEYS[0]]:
        bucket.put(key, large)
    feed = deployment.feed(eu, us)
    feed.set(allowance=PARTIAL_FEED_BYTES)
    us.start()
    wait_until_applied(feed, us)
    deployment.lose(eu)
    us.fail_over(eu)

    promoted = us.client.bucket("state")
    assert sorted(promoted.keys()) == sorted(KEYS)
    assert all(promoted.get(key).value in (b"first", large) for key in KEYS)


def test_third_region_keeps_a_key_whose_overwrite_was_not_confirmed(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    bucket = create_bucket(eu, us, "state")
    bucket.put("unchanged", "first")
    ap.client.create_mirror("KV_state", "eu")
    ap.wait_for_mirror("KV_state")
    deployment.lose(ap)
    revision = bucket.put("key", "acknowledged")
    deployment.cut(eu, us)
    assert eu.store_without_ack("KV_state", "/v1/kv/state/key", b"unconfirmed")
    ap.start()
    # A correct feed may withhold this revision.
    holds_within(4, lambda: ap.tail("KV_state") > revision)
    deployment.lose(eu)
    us.fail_over(eu)
    us.client.bucket("state").put("later", "last")

    eventually(lambda: "last" in ap.payloads("KV_state"))
    assert ap.payloads("KV_state") == ["first", "acknowledged", "last"]
    ap.client.promote_mirror("KV_state")
    assert ap.client.bucket("state").get("key").value == b"acknowledged"


def test_unfinished_first_copy_is_reported(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    bucket = eu.client.create_bucket("state")
    for value in (b"first", os.urandom(VALUE_BYTES)):
        for key in KEYS:
            bucket.put(key, value)
    feed = deployment.feed(eu, us)
    feed.set(allowance=PARTIAL_FEED_BYTES)
    us.protect(eu)
    eventually(us.stream_names)
    wait_until_applied(feed, us)
    deployment.lose(eu)

    reports = ("region status", "region failover --from eu --force --dry-run")
    for line in reports:
        assert "never been complete" in us.run(line, succeeds=None)
    eu.start()
    us.wait_for_mirror("KV_state")
    eventually(lambda: all("never been complete" not in us.run(line, succeeds=None) for line in reports), interval=1)


def test_recent_deletion_precedes_a_confirmation_after_a_reconnection(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", "quorum", max_per_subject=2, max_messages=1000)
    eu.client.publish("orders.first", "keeps the later batches")
    for _ in range(300):
        eu.client.publish("orders.busy")
    eu.client.update_stream("orders", durability="mirrored")
    eu.client.publish("orders.key", "kept")
    mistake = eu.client.publish("orders.key", "mistake")
    deployment.cut(eu, us)
    eu.call("StreamService/PurgeStream", name="orders", shards=[0], onlySequence=mistake.sequence)
    assert eu.store_without_ack("orders", "/v1/pub/orders.key", b"last")
    feed = deployment.feed(eu, us)
    feed.disconnect()
    # Pass a little at a time, to stop at the first frame that has the new message.
    for _ in range(200):
        feed.set(allowance=300)
        if holds_within(0.2, lambda: us.tail("orders") == mistake.sequence + 2):
            break
    deployment.lose(eu)
    us.fail_over(eu)

    assert us.payloads("orders")[-2:] == ["kept", "last"]


@pytest.mark.parametrize(
    ("durability", "limit", "change"),
    [
        ("mirrored", {"max_per_subject": 1}, None),
        ("mirrored", {"max_messages": 14}, "region lower-durability --standby us --yes"),
        ("quorum", {"max_per_subject": 1}, "stream edit orders --max-per-subject 0"),
    ],
    ids=["overwritten", "displaced-before-the-level-was-lowered", "overwritten-by-a-former-limit"],
)
def test_job_is_delivered_if_its_replacement_is_lost(deployment, regions, durability, limit, change):
    eu, us = regions
    create_stream(eu, us, "orders", durability, retention="work-queue", **limit)
    eu.client.create_consumer("orders", "worker")
    for name in ("first", "second"):
        eu.client.publish(f"orders.{name}", name, id=name)
    eventually(lambda: us.tail("orders") == 3 and us.client.consumers("orders"))
    large = os.urandom(400_000).hex().encode()
    deployment.cut(eu, us)
    feed = deployment.feed(eu, us)
    feed.disconnect()
    # The last message deletes the first job.
    for subject in [*range(12), "first"]:
        if not eu.store_without_ack("orders", f"/v1/pub/orders.{subject}", large):
            pytest.skip("the machine is too busy to store the backlog in time")
    with eu.client.consumer("orders", "worker") as worker:
        assert [job.payload for job in worker.fetch(1, wait=1.5)] == [b"second"]
    if change:
        eu.run(change)
    feed.disconnect()
    feed.set(allowance=8_000_000, rate=2_000_000)
    eventually(feed.is_exhausted)
    deployment.lose(eu)
    us.fail_over(eu)

    assert sorted(us.finish_jobs("orders", "worker", 2)) == ["first", "second"]


def test_paused_standby_keeps_what_a_purge_has_not_selected(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", max_messages=2)
    for key in "ab":
        eu.client.publish(f"orders.{key}", key)
    deployment.cut(eu, us)
    for key in "cd":
        assert eu.store_without_ack("orders", f"/v1/pub/orders.{key}", b"unconfirmed")
    eu.run("stream purge orders --filter orders.nothing --yes")
    eu.run("stream purge orders --keep 100 --yes")
    eu.call("StreamService/PurgeStream", name="orders", beforeSequence=2)
    us.kill()
    us.nodes[0].arguments += ("--storage-min-free", "1TiB")
    deployment.heal(eu, us)
    us.start()

    eventually(lambda: us.client.stream("orders").shards[0].first_sequence > 1)
    assert us.payloads("orders") == ["b"]


def test_paused_standby_keeps_displaced_messages_while_the_level_is_lowered(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", max_messages=10)
    for _ in range(10):
        assert eu.client.publish("orders.a", "old").mirrored
    us.kill()
    us.nodes[0].arguments += ("--storage-min-free", "1TiB")
    eu.run("region lower-durability --standby us --yes")
    for _ in range(10):
        eu.client.publish("orders.a", "new")
    us.start()
    assert not holds_within(3, lambda: us.client.stream("orders").messages == 0)
