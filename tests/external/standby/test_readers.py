"""A reader or a watch that continues after a forced failover misses nothing."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from urllib.request import urlopen

import grpc
import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from deployment import GAP, create_bucket, create_stream, eventually
from kafka_producer import EARLIEST, LATEST, KafkaProducer
from mainstem import Client
from mainstem.v1.decoded_pb2 import TailRequest
from mainstem.v1.decoded_pb2_grpc import DecodedServiceStub
from servers import ANY_PORT

OFFSET_OUT_OF_RANGE = 1


def fetch(region, **request):
    body = json.dumps({"stream": "KV_state", **request})
    status, response = region.http("POST", "/mainstem.v1.ReadService/Fetch", body)
    return json.loads(response) if status == 200 else response


@pytest.mark.parametrize("keys", [["replaced", "a", "b"], ["a", "replaced", "b"]], ids=["first", "middle"])
def test_cursor_does_not_pass_a_value_whose_replacement_is_unconfirmed(deployment, regions, keys):
    eu, us = regions
    bucket = create_bucket(eu, us, "state")
    for key in [*keys, "last"]:
        bucket.put(key, "confirmed")
    deployment.cut(eu, us)
    assert eu.store_without_ack("KV_state", "/v1/kv/state/replaced", b"unconfirmed")

    assert "STANDBY_UNAVAILABLE" in fetch(eu, maxMessages=2)


@pytest.mark.parametrize("start", [{"beginning": {}}, {"sequence": 1}], ids=["new", "resumed"])
def test_reader_does_not_pass_a_message_that_an_unconfirmed_one_has_displaced(deployment, regions, start):
    eu, us = regions
    create_stream(eu, us, "orders", max_messages=3)
    for _ in range(3):
        eu.client.publish("orders.a", "confirmed")
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders.b", b"unconfirmed")

    assert "STANDBY_UNAVAILABLE" in fetch(eu, stream="orders", filters=["orders.a"], start=start)


def tail(region, **request):
    """Returns the frames of a `Tail` call that the server ends."""
    with grpc.insecure_channel(region.address) as channel:
        frames = DecodedServiceStub(channel).Tail(ParseDict(request, TailRequest()), timeout=30)
        return [MessageToDict(frame) for frame in frames]


def keys_before(watch, end):
    return {entry.key for entry in takewhile(lambda entry: entry.key != end, watch)}


def test_watch_delivers_a_value_whose_replacement_is_lost(deployment, regions):
    eu, us = regions
    bucket = create_bucket(eu, us, "state")
    # The snapshot must not fit into one frame.
    keys = {"replaced": b"confirmed", **{f"key{index}": os.urandom(100_000) for index in range(60)}}
    for key, value in keys.items():
        bucket.put(key, value)
    deployment.cut(eu, us)
    assert eu.store_without_ack("KV_state", "/v1/kv/state/replaced", b"unconfirmed")

    with ThreadPoolExecutor(1) as pool, Client([eu.address, us.address]) as client:
        received = pool.submit(lambda: keys_before(client.bucket("state").watch(), "end"))
        assert not eu.try_publish("$KV.state.other", "unconfirmed")
        deployment.lose(eu)
        us.fail_over(eu)
        for key in ("new", "padding", "end"):
            us.client.bucket("state").put(key, "x")
        assert received.result(60) >= {*keys, "new"}


@pytest.mark.parametrize("durability", ["mirrored", "quorum"])
def test_resumed_watch_receives_the_changes_that_follow_lost_sequences(deployment, regions, durability):
    eu, us = regions
    bucket = create_bucket(eu, us, "state", durability)
    bucket.put("old", "x")
    eventually(lambda: us.tail("KV_state") == 2)
    deployment.cut(eu, us)
    for key in ("lost1", "lost2"):
        assert eu.store_without_ack("KV_state", f"/v1/kv/state/{key}", b"lost")
    watch = {"stream": "KV_state", "filters": ["$KV.state.old"], "stopAtTail": True}
    opened = tail(eu, **watch, watch={})[0]["opened"]
    deployment.lose(eu)
    us.fail_over(eu)
    us.client.bucket("state").delete("old")

    resumed = tail(us, **watch, start={"cursor": opened["cursor"]}, watch={"snapshotEnd": opened["snapshotEnd"]})
    # A snapshot omits delete markers.
    assert [one["sequence"] for frame in resumed for one in frame.get("messages", [])] == [str(GAP + 2)]


def test_no_position_passes_unconfirmed_messages_that_were_deleted(deployment):
    eu, us = deployment.add("eu", "--kafka-listen", ANY_PORT), deployment.add("us")
    us.protect(eu)
    create_stream(eu, us, "orders")
    eu.client.publish("orders", "confirmed")
    start = {"cursor": fetch(eu, stream="orders")["cursor"]}
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")
    eu.run("stream purge orders --yes")

    kafka = KafkaProducer(eu.nodes[0].kafka, "orders")
    assert [kafka.offset_at(end) for end in (EARLIEST, LATEST)] == [1, 1]
    assert fetch(eu, stream="orders", start=start)["cursor"] == start["cursor"]
    assert "STANDBY_UNAVAILABLE" in fetch(eu, stream="orders")


def test_reader_waits_for_replacements_after_an_edit_has_enabled_them(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    with ThreadPoolExecutor(1) as pool, Client([eu.address, us.address]) as client:
        reader = client.read("orders", follow=True)
        reader.open()
        eu.client.update_stream("orders", max_per_subject=1)
        # These messages use up the reader's credit.
        for index in range(40):
            eu.client.publish(f"orders.{index}", os.urandom(500_000))
        for name in ("replaced", "last"):
            eu.client.publish(f"orders.{name}", "confirmed")
        deployment.cut(eu, us)
        assert eu.store_without_ack("orders", "/v1/pub/orders.replaced", b"unconfirmed")
        subjects = (message.subject for message in reader)
        received = pool.submit(set, takewhile(lambda subject: subject != "orders.end", subjects))
        assert not eu.try_publish("orders.other", "unconfirmed")
        deployment.lose(eu)
        us.fail_over(eu)
        us.client.publish("orders.end", "end")
        assert {"orders.replaced", "orders.last"} <= received.result(60)


def test_kafka_consumer_is_not_reset_by_an_unconfirmed_message(deployment):
    eu, us = deployment.add("eu", "--kafka-listen", ANY_PORT), deployment.add("us")
    us.protect(eu)
    create_stream(eu, us, "orders", max_messages=2)
    for _ in range(2):
        eu.client.publish("orders", "confirmed")
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders", b"unconfirmed")

    kafka = KafkaProducer(eu.nodes[0].kafka, "orders")
    assert kafka.fetch_error(0) != OFFSET_OUT_OF_RANGE
    assert [kafka.offset_at(end) for end in (EARLIEST, LATEST)] == [-1, 2]
    deployment.heal(eu, us)
    eventually(lambda: kafka.offset_at(EARLIEST) == 1)
    assert kafka.fetch_error(0) == OFFSET_OUT_OF_RANGE


def has_read_session(region):
    with urlopen(f"http://{region.nodes[0].monitor}/metrics") as page:
        return b'mainstem_api_open_sessions{kind="read"} 1' in page.read()


def test_watch_that_has_resumed_at_the_mirror_reloads_after_the_promotion(deployment, regions):
    eu, us = regions
    create_bucket(eu, us, "state", "quorum").put("key", "mirrored")
    eventually(lambda: us.tail("KV_state") == 2)
    deployment.cut(eu, us)
    eu.client.bucket("state").put("key", "lost")
    command = [eu.binary, "-s", f"{eu.address},{us.address}", "kv", "watch", "state", "--consistency=local"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        try:
            assert any("lost" in line for line in watch.stdout)
            deployment.lose(eu)
            eventually(lambda: has_read_session(us))
            us.fail_over(eu)
            us.client.bucket("state").put("key", "new")
            assert any("new" in line for line in watch.stdout)
        finally:
            watch.kill()
