"""A command that raises or moves protection returns when it is in force. The old protection lasts until then."""

import os
import re

import pytest

from deployment import create_stream, eventually, holds_within, wait_for_settings
from mainstem.v1.types_pb2 import DURABILITY_MIRRORED

BACKLOG = 20


@pytest.fixture
def lagging_standby(deployment, regions):
    """An edit has named `ap` as the standby, but its mirror needs 80 seconds to catch up."""
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    for index in range(BACKLOG):
        eu.client.publish("orders", os.urandom(400_000), id=str(index))
    deployment.feed(eu, ap).set(rate=100_000)
    ap.client.create_mirror("orders", "eu")
    assert "NOT_SETTLED" in eu.run("stream edit orders --standby ap", succeeds=False)
    return eu, us, ap


def test_old_standby_can_be_promoted_while_the_new_one_lags(deployment, lagging_standby):
    eu, us, _ = lagging_standby
    ack = eu.client.publish("orders", "last")
    deployment.lose(eu)

    us.run("mirror promote orders --force --yes")
    assert ack.mirrored
    assert us.client.stream("orders").messages == BACKLOG + 1


def test_standby_changes_once_the_new_one_has_caught_up(deployment, lagging_standby):
    eu, us, ap = lagging_standby
    assert eu.client.publish("orders", "before").mirrored
    assert eu.spec("orders").standby == "us"
    # An edit that names no standby does not cancel the change.
    eu.run("stream edit orders --durability mirrored")

    deployment.feed(eu, ap).set()
    eventually(lambda: all(one.spec("orders").standby == "ap" for one in (eu, us, ap)))
    deployment.lose(us)
    assert eu.client.publish("orders", "after", id="after").mirrored
    deployment.lose(eu)
    ap.client.promote_mirror("orders", force=True)
    assert ap.client.stream("orders").messages == BACKLOG + 2


def test_pending_change_stops_while_the_old_standby_may_have_taken_over(deployment, lagging_standby):
    eu, us, ap = lagging_standby
    # The consent to replace a lost standby ends when it returns.
    deployment.lose(us)
    eu.run("stream edit orders --standby ap", succeeds=False)
    us.start()
    assert eu.client.publish("orders", "confirmed", id="confirmed").mirrored
    deployment.lose(us)
    deployment.feed(eu, ap).set()
    eventually(lambda: ap.tail("orders") == BACKLOG + 2)
    assert not holds_within(3, lambda: eu.spec("orders").standby == "ap", interval=0.5)

    eu.run("stream edit orders --standby ap", succeeds=None)
    eventually(lambda: eu.try_publish("orders", "last"), interval=1)


def test_policy_applies_to_a_stream_that_is_created_immediately(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    # One round could coincide with the writer's poll of the policy.
    for name in ("orders", "payments"):
        us.run(f"region protect --from eu {name}* --durability mirrored")
        assert eu.client.create_stream(name).proto.spec.durability == DURABILITY_MIRRORED
    deployment.cut(eu, us)
    assert not eu.try_publish("payments", "unconfirmed")


def test_raised_level_survives_an_immediate_failover(deployment, regions):
    eu, us = regions
    # One round could coincide with the mirror's poll of the settings.
    for name in ("orders", "refunds", "payments"):
        create_stream(eu, us, name, "quorum")
        wait_for_settings(eu, us, name)
        eu.client.update_stream(name, durability="mirrored")
        assert us.spec(name).durability == DURABILITY_MIRRORED
    assert eu.client.publish("payments", "first", id="1").mirrored
    deployment.cut(eu, us)
    us.fail_over(eu)
    deployment.heal(eu, us)
    eu.wait_for_takeover("payments")
    eu.fail_back(us)
    eventually(lambda: eu.client.publish("payments", "later").mirrored)


def test_creation_fails_while_an_old_mirror_holds_the_name(regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.delete_stream("orders")

    error = eu.run("stream create orders --durability mirrored", succeeds=False)
    assert {"us", "mirror"} <= set(re.findall(r"\w+", error)), error
    assert eu.stream_names() == []
    us.client.delete_stream("orders", grace=0)
    create_stream(eu, us, "orders")
    assert eu.client.publish("orders", "first", id="1").mirrored


def test_new_standby_keeps_the_messages_that_its_local_consumer_excludes(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders", retention="interest", subjects=["orders.>"])
    ap.client.create_mirror("orders", "eu")
    ap.run("consumer create orders billing --filter orders.ap")
    eu.client.create_consumer("orders", "billing")
    assert eu.client.publish("orders.eu", "first", id="first").mirrored

    eu.run("stream edit orders --standby ap")
    deployment.lose(eu)
    ap.client.promote_mirror("orders", force=True)
    assert ap.finish_jobs("orders", "billing", 1) == ["first"]


def test_new_mirror_replaces_a_lost_standby(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    assert eu.client.publish("orders", "first", id="first").mirrored
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    us.kill()

    ap.client.create_mirror("orders", "eu")
    eu.run("stream edit orders --standby ap", succeeds=None)
    eventually(lambda: eu.try_publish("orders", "last"), interval=1)
    assert ap.payloads("orders")[:3] == ["first", "unconfirmed", "last"]


def test_third_region_that_follows_the_standby_refuses_a_failover(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    ap.client.create_mirror("orders", "eu")
    ap.wait_for_mirror("orders")
    deployment.cut(ap, us)
    us.run("mirror promote orders --yes")
    eventually(lambda: ap.spec("orders").standby == "eu")
    deployment.lose(us)

    assert "--ignore-standby" in ap.run("mirror promote orders --force --yes", succeeds=False)


def test_third_region_replaces_a_lost_writer_as_the_standby(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    ap.client.create_mirror("orders", "eu")
    assert eu.client.publish("orders", "first", id="1").mirrored
    eventually(lambda: ap.tail("orders") == 2)
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    eventually(lambda: ap.client.stream("orders").proto.written_in == "us")
    us.run("stream edit orders --standby ap", succeeds=None)

    eventually(lambda: us.is_level_in_force("orders") and ap.spec("orders").standby == "ap")
    assert us.client.publish("orders", "second", id="2").mirrored
