"""No response depends on state that the standby is missing."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from deployment import create_bucket, create_stream, eventually, holds_within, wait_for_settings
from servers import ANY_PORT

# The shards of a stream reconcile their consumers every 30 seconds.
RECONCILIATION_SECONDS = 36
WRITER_GET = "/v1/kv/state/key?consistency=writer"


@pytest.mark.parametrize("change", ["new-consumer", "wider-filter"])
def test_acknowledged_message_survives_if_the_first_shard_misses_a_consumer_change(deployment, wide_regions, change):
    eu, us = wide_regions
    create_stream(eu, us, "orders", shards=2, dedicated=True, retention="interest")
    subject = next(one for one in (f"orders.{n}" for n in range(64)) if eu.client.publish(one).shard == 1)
    eu.client.create_consumer("orders", "old" if change == "new-consumer" else "billing", filters=["orders.old"])
    eventually(lambda: us.client.consumers("orders"))
    assert eu.client.publish(subject).mirrored
    deployment.hold_shard(eu, us, "orders", 0)

    verb = "create" if change == "new-consumer" else "edit"
    eu.run(f"consumer {verb} orders billing --filter orders.>", succeeds=verb == "create")
    was_acknowledged = eu.try_publish(subject, "kept")
    if not was_acknowledged:
        deployment.heal(eu, us)
        eventually(lambda: eu.try_publish(subject, "kept"))
    deployment.lose(eu)
    us.fail_over(eu)

    if was_acknowledged:
        holds_within(RECONCILIATION_SECONDS, lambda: us.client.stream("orders").messages == 0, interval=1)
    assert us.client.stream("orders").messages > 0
    assert "kept" in us.finish_jobs("orders", "billing", us.client.stream("orders").messages)


@pytest.mark.parametrize("local_filter", ["orders.us", "orders.>"], ids=["narrower-filter", "same-filter"])
def test_acknowledged_message_survives_a_conflicting_local_consumer(deployment, regions, local_filter):
    eu, us = regions
    create_stream(eu, us, "orders", retention="interest")
    us.client.create_consumer("orders", "billing", filters=[local_filter])
    eu.client.create_consumer("orders", "billing", filters=["orders.>"])
    assert eu.client.publish("orders.eu", "kept", id="1").mirrored
    deployment.lose(eu)
    us.fail_over(eu)

    # A fetch moves the consumer past the messages that its filter excludes.
    status, body = us.http("POST", "/v1/streams/orders/consumers/billing/next?wait=1s")
    assert status == 200, body
    assert not holds_within(3, lambda: us.client.stream("orders").messages == 0, interval=0.5)


def test_acknowledged_schedule_is_delivered_after_a_failover(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.create_consumer("orders", "billing")
    eventually(lambda: us.client.consumers("orders"))
    wait_for_settings(eu, us, "orders")
    eu.client.update_stream("orders", allow_schedules=True)
    assert eu.client.publish("orders", "due", delay=3, id="1").mirrored
    deployment.lose(eu)
    us.fail_over(eu)

    assert us.finish_jobs("orders", "billing", 1) == ["due"]


@pytest.fixture
def outdated_writer(deployment, regions):
    """`eu` is cut off, and `us` has taken over and changed a key."""
    eu, us = regions
    create_bucket(eu, us, "state").put("key", "old")
    assert eu.http("GET", WRITER_GET) == (200, "old")
    deployment.cut(eu, us)
    us.client.promote_mirror("KV_state", force=True)
    us.client.bucket("state").put("key", "new")
    return eu, us


def test_writer_get_fails_in_a_region_that_is_cut_off(outdated_writer):
    eu, _ = outdated_writer
    status, body = eu.http("GET", WRITER_GET)
    assert status != 200, body


def test_writer_get_is_not_stale_when_the_link_returns(deployment, outdated_writer):
    eu, us = outdated_writer
    eventually(lambda: eu.link_states() == ["LINK_STATE_DOWN"], interval=0.5)
    deployment.heal(eu, us)

    def has_detected_takeover():
        assert eu.http("GET", WRITER_GET) != (200, "old")
        return eu.client.stream("KV_state").proto.written_in == "us"

    eventually(has_detected_takeover, interval=0.02)


@pytest.mark.parametrize(
    ("reason", "settings"),
    [
        pytest.param("SUBJECT_FULL", {"max_per_subject": 1, "discard": "new-per-subject"}, id="subject"),
        pytest.param("STREAM_FULL", {"max_messages": 2, "discard": "new"}, id="stream"),
    ],
)
def test_limit_does_not_reveal_an_unconfirmed_message(deployment, regions, reason, settings):
    eu, us = regions
    create_stream(eu, us, "orders", **settings)
    assert eu.client.publish("orders.1", "confirmed", id="1").mirrored
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders.2", b"unconfirmed")

    assert not eu.try_publish("orders.2", "retry")
    deployment.heal(eu, us)
    eventually(lambda: reason in eu.http("POST", "/v1/pub/orders.2", "retry")[1])
    assert us.payloads("orders") == ["confirmed", "unconfirmed"]


def test_list_of_subjects_does_not_reveal_an_unconfirmed_message(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    assert eu.client.publish("orders.1", "confirmed", id="1").mirrored
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders.2", b"unconfirmed")

    def subjects(pattern):
        request = json.dumps({"stream": "orders", "filters": [pattern]})
        return eu.http("POST", "/mainstem.v1.ReadService/ListSubjects", request)[1]

    assert '"orders.1"' in subjects("orders.1")
    assert "STANDBY_UNAVAILABLE" in subjects(">")
    deployment.heal(eu, us)
    eventually(lambda: '"orders.2"' in subjects(">"))


def test_message_is_republished_once_it_is_confirmed(deployment):
    eu, us = deployment.add("eu", "--nats-listen", ANY_PORT), deployment.add("us")
    us.protect(eu)
    eu.client.create_stream("copies")
    republish = {"nats.config": json.dumps({"republish": [{"dest": "copies.>"}, 0]})}
    create_stream(eu, us, "orders", metadata=republish)
    eu.client.create_stream("logs", metadata=republish)
    assert eu.client.publish("orders", "first", id="1").mirrored
    eventually(lambda: eu.payloads("copies") == ["first"])
    deployment.cut(eu, us)
    for payload in (b"second", b"third"):
        assert eu.store_without_ack("orders", "/v1/pub/orders", payload)
    eu.client.publish("logs", "line")

    eventually(lambda: "line" in eu.payloads("copies"))
    assert eu.payloads("copies") == ["first", "line"]
    deployment.heal(eu, us)
    eventually(lambda: eu.payloads("copies") == ["first", "line", "second", "third"])


def test_changes_succeed_only_when_the_standby_has_them(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", max_age=60)
    wait_for_settings(eu, us, "orders")
    eu.client.update_stream("orders", max_age=120)
    assert us.spec("orders").limits == eu.spec("orders").limits
    for change in (eu.client.create_consumer, partial(eu.client.update_consumer, ack_wait=5), eu.client.reset_consumer):
        revision = change("orders", "billing").proto.revision
        assert us.client.consumer_info("orders", "billing").proto.revision == revision

    deployment.lose(us)
    for _ in range(2):
        assert "NOT_SETTLED" in eu.run("stream edit orders --max-age none", succeeds=False)
    assert "NOT_SETTLED" in eu.run("consumer edit orders billing --ack-wait 9s", succeeds=False)
    eu.client.update_stream("orders", description="needs no standby")
    eu.client.create_consumer("orders", "audit")


def test_reverting_edit_waits_although_the_standby_has_equal_settings(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    feed = deployment.feed(eu, us)
    feed.set(allowance=0)
    with ThreadPoolExecutor(2) as pool:
        pool.submit(eu.client.update_stream, "orders", max_age=10)
        eventually(lambda: eu.spec("orders").limits.max_age_us)
        reverting = pool.submit(eu.client.update_stream, "orders", max_age=None)
        assert not holds_within(2, reverting.done)
        feed.set()
        reverting.result()
    assert not us.spec("orders").limits.max_age_us


def test_successor_does_not_finish_before_the_standby_has_the_copied_messages(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "visits", dedicated=True)
    for number in range(20):
        eu.client.publish(f"visits.{number}", "x")
    create_stream(eu, us, "next", shards=2, dedicated=True)
    deployment.hold_shard(eu, us, "next", 1)
    eu.run("stream edit next --source visits")

    def is_copied():
        return '"0": 21' in json.dumps(eu.call("GatewayService/ListMirrors", name="next")).replace('"21"', "21")

    eventually(lambda: sum(shard.messages for shard in eu.client.stream("next").shards) == 20)
    assert "NOT_SETTLED" in eu.run("stream edit next --durability mirrored", succeeds=False)
    assert not holds_within(6, is_copied)
    deployment.heal(eu, us)
    eventually(is_copied)


def test_creation_of_a_consumer_with_a_long_inactivity_timeout_waits_for_the_standby(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.create_consumer("orders", "other")
    eu.run("consumer create orders worker --from new --inactive 1h")
    deployment.lose(eu)
    assert "worker" in [one.name for one in us.client.consumers("orders")]
