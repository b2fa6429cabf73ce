"""A command that raises or moves protection returns when it is in force. The old protection lasts until then."""

import os
import re
from concurrent.futures import ThreadPoolExecutor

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


def test_planned_promotion_of_a_third_region_needs_the_standby(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    for name in ("moved", "taken"):
        create_stream(eu, us, name)
        ap.client.create_mirror(name, "eu")
        ap.wait_for_mirror(name)
    ap.run("mirror promote moved --yes")
    assert ap.client.publish("moved", id="1").mirrored
    for region in (eu, ap):
        deployment.cut(region, us)
    us.client.promote_mirror("taken", force=True)

    assert "may have taken over" in ap.run("mirror promote taken --yes", succeeds=False)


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


def test_level_is_restored_only_when_the_standby_has_the_consumers(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", retention="work-queue")
    assert eu.client.publish("orders", "job", id="job").mirrored
    deployment.feed(eu, us).set(held=True)
    eu.run("region lower-durability --standby us --yes --hold 2s")
    eu.client.create_consumer("orders", "billing")
    assert not holds_within(4, lambda: eu.is_level_in_force("orders"))

    deployment.feed(eu, us).set()
    eventually(lambda: eu.is_level_in_force("orders"))
    deployment.lose(eu)
    us.client.promote_mirror("orders", force=True)
    assert us.finish_jobs("orders", "billing", 1) == ["job"]


def test_level_is_in_force_only_with_the_changes_that_overlapped_its_restoration(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.run("region lower-durability --standby us --yes --hold 1s")
    created = set()
    while not eu.is_level_in_force("orders"):
        created.add(eu.client.create_consumer("orders", f"worker{len(created)}").name)
    deployment.lose(eu)

    us.client.promote_mirror("orders", force=True)
    assert {one.name for one in us.client.consumers("orders")} == created


def test_standby_that_returns_to_its_role_confirms_nothing_before_it_is_announced(deployment, regions):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    ap.client.create_mirror("orders", "eu")
    deployment.feed(eu, us).set(held=True)
    eu.run("stream edit orders --standby ap")
    with ThreadPoolExecutor() as pool:
        pool.submit(eu.run, "stream edit orders --standby us", succeeds=None)
        eventually(lambda: eu.spec("orders").standby == "us", interval=0.01)
        deployment.cut(eu, ap)
        deployment.cut(us, ap)
        ack = pool.submit(eu.try_publish, "orders", "unconfirmed")
        holds_within(1, lambda: eu.tail("orders") > 1, interval=0.01)
        deployment.feed(eu, us).set()
        # On a busy machine, the announcement can precede the cut.
        if holds_within(5, lambda: us.spec("orders").standby == "ap"):
            assert not ack.result()
            eventually(lambda: "make sure that ap has not taken over" in eu.run("cluster health", succeeds=None))
        ack.result()
        deployment.lose(eu)


def test_repeated_raise_fails_until_the_level_is_in_force(deployment, regions, tmp_path):
    eu, us = regions
    create_stream(eu, us, "orders", "quorum")
    deployment.feed(eu, us).set(held=True)
    eu.client.publish("orders", "backlog")
    command = "stream edit orders --durability mirrored --max-age 24h"
    file = tmp_path / "streams.toml"
    file.write_text('[streams.orders]\ndurability = "mirrored"\n')
    declarations = ["stream create orders --durability mirrored --max-age 24h", f"apply {file}"]
    with ThreadPoolExecutor() as pool:
        first = pool.submit(eu.run, command, succeeds=False)
        eventually(lambda: eu.spec("orders").standby == "us")
        repeated = [pool.submit(eu.run, line, succeeds=False) for line in (command, *declarations)]
        for output in (first, *repeated):
            assert "NOT_SETTLED" in output.result()

    deployment.feed(eu, us).set()
    eu.run(command)
    assert eu.is_level_in_force("orders")
    eu.run("region lower-durability --standby us --yes")
    for line in declarations:
        assert "lowered" in eu.run(line)


def test_protect_does_not_trust_the_last_frame_of_a_stalled_feed(deployment, wide_regions):
    eu, us = wide_regions
    create_stream(eu, us, "orders")
    command = "region protect --from eu */* --durability mirrored --wait 5s"
    eventually(lambda: us.run(command))
    # Commands go to the first node, which must still reach the writer.
    mirroring_node = us.client.stream("orders").proto.shards[0].replicas[0].node_name
    us.nodes.sort(key=lambda node: node.folder.name == mirroring_node)
    deployment.route(us.nodes[-1], eu.nodes[0]).set(held=True)
    eu.run("region lower-durability --standby us --yes")
    us.run(command, succeeds=False)


def test_edit_of_the_level_checks_the_current_standby_during_a_change(deployment, lagging_standby):
    eu, us, _ = lagging_standby
    deployment.feed(eu, us).set(held=True)
    eu.client.create_consumer("orders", "billing", inactive=600)
    assert "NOT_SETTLED" in eu.run("stream edit orders --durability mirrored", succeeds=False)


def test_policy_cancels_a_pending_change_to_another_standby(lagging_standby):
    eu, us, _ = lagging_standby
    us.run("region protect --from eu */* --durability mirrored")
    found = eu.client.stream("orders").proto
    assert (found.spec.standby, found.next_standby) == ("us", "")


@pytest.mark.parametrize("is_lowered", [False, True], ids=["in force", "lowered"])
def test_repeated_change_fails_until_the_new_standby_knows_its_role(deployment, regions, is_lowered):
    eu, us = regions
    ap = deployment.add("ap")
    create_stream(eu, us, "orders")
    ap.client.create_mirror("orders", "eu")
    ap.wait_for_mirror("orders")
    if is_lowered:
        eu.run("region lower-durability --standby us --yes")
    deployment.feed(eu, ap).set(held=True)
    command = "stream edit orders --standby ap --description moved"
    with ThreadPoolExecutor() as pool:
        first = pool.submit(eu.run, command, succeeds=False)
        # The old standby learns of the announcement.
        eventually(lambda: us.spec("orders").standby == "ap")
        assert "NOT_SETTLED" in eu.run(command, succeeds=False)
        first.result()


def test_protect_fails_while_a_former_writer_has_not_rejoined(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    deployment.cut(eu, us)
    us.fail_over(eu)
    deployment.heal(eu, us)
    eu.wait_for_takeover("orders")
    eu.run("region protect --from us */* --durability mirrored --wait 5s", succeeds=False)


def test_policy_applies_to_restored_and_undeleted_streams(deployment, tmp_path):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("orders")
    eu.client.publish("orders", "old")
    eu.run(f"backup run nightly --to {tmp_path}/backup")
    eu.client.delete_stream("orders")
    us.run("region protect --from eu */* --durability mirrored")
    deployment.feed(eu, us).set(held=True)
    eu.run("stream undelete orders")
    eu.run(f"backup restore orders --from {tmp_path}/backup --as copy")
    names = ["orders", "copy"]
    with ThreadPoolExecutor() as pool:
        assert not any(pool.map(lambda name: eu.try_publish(eu.spec(name).subjects[0], "unconfirmed"), names))

    deployment.feed(eu, us).set()
    eventually(lambda: all(eu.is_level_in_force(name) for name in names))
    assert [us.payloads(name)[0] for name in names] == ["old", "old"]


def test_protect_fails_if_another_region_requires_the_same_streams(deployment):
    eu, us, ap = (deployment.add(name) for name in ("eu", "us", "ap"))
    ap.run("region protect --from eu pay* --durability mirrored")
    command = "region protect --from eu */* --durability mirrored"
    assert "other region" in us.run(f"{command} --wait 4s", succeeds=False)

    us.run(f"{command} --except pay*")
    assert [eu.client.create_stream(name).proto.spec.standby for name in ("payments", "orders")] == ["ap", "us"]


def test_apply_cancels_a_pending_change_to_another_standby(lagging_standby, tmp_path):
    eu, _, _ = lagging_standby
    (tmp_path / "file").write_text('[streams.orders]\nstandby = "us"\n')
    eu.run(f"apply {tmp_path}/file")
    assert eu.client.stream("orders").proto.next_standby == ""
