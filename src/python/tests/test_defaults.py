"""A program that sets nothing loses no message, and gets the objects that it declares."""

from __future__ import annotations

from datetime import timedelta

import pytest

import mainstem
from servers import cli, until


def payloads(client, stream):
    with client.read(stream) as reader:
        return [message.payload for message in reader]


@pytest.mark.parametrize("retention", ["work-queue", "interest"])
@pytest.mark.parametrize(("limit", "reason"), [("max_messages", "STREAM_FULL"), ("max_per_subject", "SUBJECT_FULL")])
@pytest.mark.parametrize("is_added_later", [False, True])
def test_full_queue_rejects_jobs(client, stream, retention, limit, reason, is_added_later):
    if is_added_later:
        client.create_stream(stream, retention=retention)
        client.update_stream(stream, **{limit: 2})
    client.create_stream(stream, retention=retention, **{limit: 2})
    client.create_consumer(stream, "worker")
    client.publish(stream, "a")
    client.publish(stream, "b")
    with pytest.raises(mainstem.MainstemError, match=reason):
        client.publish(stream, "c")
    assert payloads(client, stream) == [b"a", b"b"]


def test_queue_drops_jobs_only_on_request(client, stream):
    client.create_stream(stream, retention="work-queue", max_messages=1, discard="old")
    client.create_stream(stream, retention="work-queue", max_messages=1)
    client.publish(stream, "a")
    client.publish(stream, "b")
    assert payloads(client, stream) == [b"b"]


def test_compaction_keeps_the_last_value_of_each_key(client, stream):
    client.create_stream(stream, compact_after=1)
    for key, price in [("apple", "1"), ("pear", "2"), ("plum", "3"), ("apple", "4")]:
        client.publish(f"{stream}.eu", price, key=key)
    until(lambda: len(payloads(client, stream)) < 4)
    assert payloads(client, stream) == [b"2", b"3", b"4"]


def test_id_of_another_subject_discards_no_message(client, stream):
    client.create_stream(stream)
    acks = [client.publish(f"{stream}.{region}", region, id="1001") for region in ("eu", "us", "eu")]
    assert [ack.duplicate for ack in acks] == [False, False, True]


def test_ensure_stream_applies_a_changed_declaration(client, stream):
    client.ensure_stream(stream, subjects=f"{stream}.a", max_age=60)
    client.update_stream(stream, max_messages=5)
    for _ in range(2):
        spec = client.ensure_stream(stream, subjects=f"{stream}.b", max_age=120).proto.spec
        assert (spec.limits.max_age_us, spec.limits.max_messages) == (120e6, 5)
        assert spec.subjects == [f"{stream}.a", f"{stream}.b"]
    client.update_stream(stream, max_age=600)
    for settings in ({}, {"max_age": 120}):
        assert client.ensure_stream(stream, subjects=f"{stream}.b", **settings).proto.spec.limits.max_age_us == 600e6
    for settings, reason in (({"max_age": 30}, "STREAM_DIFFERS"), ({"replicas": 3}, "NOT_ENOUGH_NODES")):
        with pytest.raises(mainstem.MainstemError, match=reason):
            client.ensure_stream(stream, subjects=f"{stream}.b", **settings)


def test_ensure_stream_accepts_added_shards(server, client, stream):
    client.ensure_stream(stream, shards=2, explicit_shards=True)
    cli(server.address, "stream", "edit", stream, "--shards=4", "--yes")
    for declared, expected in ((2, 4), (3, 4), (5, 5)):
        assert client.ensure_stream(stream, shards=declared, explicit_shards=True).proto.spec.shards == expected


def test_ensure_consumer_applies_a_changed_declaration(client, stream):
    client.create_stream(stream)
    client.ensure_consumer(stream, "c", filters=f"{stream}.eu")
    client.update_consumer(stream, "c", ack_wait=60)
    found = client.ensure_consumer(stream, "c", filters=f"{stream}.us")
    assert (found.filters, found.ack_wait) == ((f"{stream}.us",), timedelta(minutes=1))
    assert client.ensure_consumer(stream, "c").filters == ()


def test_ensure_consumer_keeps_the_settings_with_which_an_operator_created_it(client, stream):
    client.create_stream(stream)
    client.create_consumer(stream, "c", filters=f"{stream}.eu")
    for _ in range(2):
        assert client.ensure_consumer(stream, "c").filters == (f"{stream}.eu",)


def test_ensure_consumer_releases_no_messages_of_an_interest_stream(client, stream):
    client.create_stream(stream, retention="interest")
    client.ensure_consumer(stream, "c", filters=f"{stream}.eu")
    with pytest.raises(mainstem.AlreadyExists, match="CONSUMER_DIFFERS"):
        client.ensure_consumer(stream, "c", filters=f"{stream}.us")


def test_ensure_bucket_applies_a_longer_history(client, stream):
    client.ensure_bucket(stream, history=2)
    for settings in ({"history": 5}, {}):
        assert client.stream(client.ensure_bucket(stream, **settings).stream).limits.max_per_subject == 5


def test_ensure_stream_fails_until_a_restored_stream_has_its_schedules_again(server, client, stream, tmp_path):
    client.ensure_stream(stream, allow_schedules=True)
    client.publish(stream, "later", delay=3_600)
    cli(server.address, "backup", "run", stream, "--stream", stream, "--to", str(tmp_path / "vault"))
    cli(server.address, "stream", "rm", stream, "--now", "--yes")
    cli(server.address, "backup", "restore", stream, "--from", str(tmp_path / "vault"))
    with pytest.raises(mainstem.AlreadyExists, match="STREAM_DIFFERS"):
        client.ensure_stream(stream, allow_schedules=True)
    client.update_stream(stream, allow_schedules=True)
    assert client.ensure_stream(stream, allow_schedules=True).proto.spec.allow_schedules


def test_queue_with_schedules_rejects_jobs_at_its_subject_limit(client, stream):
    client.create_stream(stream, retention="work-queue", max_per_subject=1, allow_schedules=True)
    client.publish(f"{stream}.a", "first")
    with pytest.raises(mainstem.MainstemError, match="SUBJECT_FULL"):
        client.publish(f"{stream}.a", "second")
    client.publish(f"{stream}.timer", "replaced", delay=3600, target=f"{stream}.a")
    client.publish(f"{stream}.timer", "due", delay=0.1, target=f"{stream}.a")
    until(lambda: [(one.subject, one.messages) for one in client.subjects(stream)] == [(f"{stream}.a", 2)])
    assert payloads(client, stream) == [b"first", b"due"]


@pytest.mark.parametrize("timing", [{"every": 1}, {"delay": 1.5}])
def test_delivery_on_the_name_of_a_schedule_does_not_cancel_it(client, stream, timing):
    client.create_stream(stream, allow_schedules=True)
    client.publish(f"{stream}.timer", "tick", target=f"{stream}.ticks", **timing)
    client.publish(f"{stream}.other", "stray", delay=0.1, target=f"{stream}.timer")
    until(lambda: client.subjects(stream, f"{stream}.ticks"))
    assert b"stray" in payloads(client, stream)
