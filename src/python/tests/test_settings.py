"""Settings that are written as on the command line."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from mainstem import InvalidArgument
from mainstem.admin import consumer_spec, stream_spec
from mainstem.messages import span_us
from mainstem.v1 import consumer_pb2


def consumer(**settings):
    return consumer_spec("", "s", "c", settings)[0]


def stream_with(**settings):
    return stream_spec("", "s", settings)[0]


def test_subjects_are_separated_by_commas(client, stream):
    created = client.create_stream(stream, subjects=f"{stream}.a, {stream}.b,{stream}.c\\,d")
    assert set(created.subjects) == {f"{stream}.a", f"{stream}.b", f"{stream}.c,d"}
    assert stream_with(subjects=["a,b"]).subjects == ["a,b"]
    assert stream_with(zones="a,b").placement.zones == ["a", "b"]
    with pytest.raises(InvalidArgument, match="empty"):
        stream_with(subjects="a,")


def test_a_comma_in_a_filter_is_literal_and_warns(client, stream, caplog):
    client.create_stream(stream)
    client.publish(f"{stream}.a,b")
    bucket = client.create_bucket(stream)
    bucket.put("a,b", "v")
    assert len(list(client.read(stream, filters=[f"{stream}.a,b"]))) == len(bucket.history("a,b")) == 1
    assert bucket.keys("a,b") == ["a,b"]
    assert "comma" not in caplog.text
    assert len(list(client.read(stream, filters=f"{stream}.a,b"))) == 1
    assert "comma" in caplog.text


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("0", 0),
        ("250ms", 0.25),
        ("1h30m", 5_400),
        ("1h 30 min", 5_400),
        ("1.5s", 1.5),
        ("7days", 604_800),
        ("1M", 2_630_016),
    ],
)
def test_durations(text, seconds):
    assert span_us(text, "ttl") == seconds * 1e6


@pytest.mark.parametrize(
    "text", ["", "5", "1h30", "-1s", "7D", "d", "1s,2s", "9" * 400 + "y"], ids=lambda text: text[:8]
)
def test_invalid_durations(text):
    with pytest.raises(InvalidArgument, match="ttl"):
        span_us(text, "ttl")


def test_every_duration_can_be_text(client, stream):
    assert client.create_stream(stream, max_age="7d").limits.max_age == timedelta(days=7)
    created = client.create_consumer(stream, "c", backoff="1s,1m")
    assert created.proto.spec.backoff_us == [1_000_000, 60_000_000]
    with client.publisher(stream, retry_for="1m") as publisher:
        publisher.publish(stream, timeout="5s")
    assert client.read(stream, retry_for=timedelta(minutes=1)).next(timeout="5s")
    with client.consumer(stream, "c", retry_for="1m") as worker:
        assert worker.next(timeout="5s")


def test_enum_values():
    assert consumer(sharing="keyed") == consumer(keyed=True) == consumer(keyed=True, exclusive=False)
    assert consumer(sharing="exclusive") == consumer(exclusive=True)
    assert consumer(sharing="shared").sharing == consumer_pb2.CONSUMER_SHARING_SHARED
    assert consumer(start="last-per-subject") == consumer(last_per_subject=True)
    assert stream_with(partition_by="tokens:1,3") == stream_with(partition_by=[1, 3])


@pytest.mark.parametrize(
    "settings",
    [{"sharing": "key"}, {"sharing": "shared", "keyed": True}, {"sharing": "keyed", "keyed": False}],
)
def test_invalid_sharing(settings):
    with pytest.raises(InvalidArgument, match="sharing"):
        consumer(**settings)


def test_concurrent_edits_without_an_expected_revision_all_succeed(client, stream):
    client.create_stream(stream)
    with ThreadPoolExecutor(4) as pool:
        edits = pool.map(lambda number: client.update_stream(stream, description=str(number)), range(12))
        assert len({edited.revision for edited in edits}) == 12


def test_concurrent_edits_of_a_consumer_all_succeed(client, stream):
    client.create_stream(stream, shards=3)
    client.create_consumer(stream, "c")
    with ThreadPoolExecutor(8) as pool:
        edits = pool.map(lambda number: client.update_consumer(stream, "c", description=str(number)), range(32))
        assert len({edited.proto.revision for edited in edits}) == 32
