"""Batches that are stored as they were produced give the same messages as converted ones, through every path."""

import asyncio
import contextlib
import json
import random
import socket
import struct

import nats
import pytest
from confluent_kafka import TopicPartition

from mainstem import Client
from servers import cli, program, released_program, until
from support import TIMEOUT, admin, config, consumer, create, error_of, listener, produce, read
from test_golden_regions import link, region, retry, run
from test_records import request

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


def one_batch(node, topic, records, codec="none"):
    conf = config(node, compression_type=codec, enable_idempotence=True, linger_ms=10_000)
    return produce(conf, topic, [{"partition": 0, **record} for record in records])


def numbered(count=20):
    return [{"value": b"value-%03d " % number * 20} for number in range(count)]


def fetch(node, topic, offset=0, version=10):
    """Returns the record batches of a response."""
    name, (host, port) = struct.pack(">h", len(topic)) + topic.encode(), node.kafka.split(":")
    epoch = struct.pack(">i", -1) if version >= 9 else b""
    partition = struct.pack(">i", 0) + epoch + struct.pack(">qqi", offset, -1, 1 << 20)
    start = struct.pack(">iiiibiii", -1, 10_000, 1, 50 << 20, 0, 0, -1, 1)
    body = start + name + struct.pack(">i", 1) + partition + bytes(4)
    with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as responses:
        connection.sendall(request(1, version, body))
        response = responses.read(int.from_bytes(responses.read(4), "big"))
    # The partitions, its index and error, three offsets, the aborted transactions and the length.
    return response[response.index(name) + len(name) + 42 :]


def codec_of(batches):
    return CODECS[batches[22]]


def through_kafka(node, topic, offset=0):
    def own(headers):
        return [header for header in headers or [] if header[0] not in ("Mainstem-Subject", "mainstem-via")]

    records = read(config(node), topic, offset)
    return [(one.offset(), one.key(), one.value(), one.timestamp(), own(one.headers())) for one in records]


def through_grpc(node, stream):
    with Client(node.address) as client:
        return [(one.sequence, one.key, one.payload, one.event_time, one.headers) for one in client.read(stream)]


def through_nats(node, stream, count):
    async def pull():
        async with await nats.connect(node.nats) as client:
            subscription = await client.jetstream(timeout=TIMEOUT).pull_subscribe(stream, stream=stream)
            messages = []
            while len(messages) < count:
                messages += await subscription.fetch(min(7, count - len(messages)), TIMEOUT)
            return [(one.metadata.sequence.stream, one.data, one.headers) for one in messages]

    return asyncio.run(pull())


def random_batches(rng):
    def record():
        headers = [(rng.choice("ab"), rng.randbytes(4).hex().encode()) for _ in range(rng.randrange(3))]
        key = rng.choice([None, rng.randbytes(8)])
        return {"key": key, "value": rng.randbytes(8) * 20, "timestamp": rng.randrange(1, 1000), "headers": headers}

    # A tombstone, or too few records, makes the node convert a batch.
    batches = [[record() for _ in range(rng.choice([1, 10, 30]))] for _ in CODECS * 2]
    rng.choice(batches)[0]["value"] = None
    return list(zip(batches, CODECS * 2, strict=True))


@pytest.mark.parametrize("codec", CODECS[1:])
def test_consumers_receive_the_compression_of_the_producer(node, stream, codec):
    create(config(node), stream)
    one_batch(node, stream, numbered(), codec)
    batches = fetch(node, stream)
    assert codec_of(batches) == codec
    assert len(batches) < 1000
    assert batches[43:57] == b"\xff" * 14, "the producer is hidden"
    assert codec_of(fetch(node, stream, version=9)) == (codec if codec in ("snappy", "lz4") else "none")


def test_partitions_take_turns_if_their_batches_exceed_a_response(node, stream):
    create(config(node), stream, 8)
    value = random.Random(0).randbytes(10_000) + bytes(10_000)
    for _ in range(3):
        one_batch(node, stream, [{"value": value, "partition": at} for at in range(8) for _ in range(2)], "lz4")
    statistics = []
    limits = {"message_max_bytes": 1000, "fetch_max_bytes": 50_000, "statistics_interval_ms": 50}
    with consumer({**config(node, **limits), "stats_cb": lambda text: statistics.append(json.loads(text))}) as client:
        client.assign([TopicPartition(stream, partition, 0) for partition in range(8)])
        order = [client.poll(TIMEOUT).partition() for _ in range(48)]
        until(lambda: client.poll(0.05) or (statistics and statistics[-1]["rxmsgs"] == 48))
    assert sorted(order) == sorted([*range(8)] * 6)
    assert statistics[-1]["rx_bytes"] < 48 * len(value) / 2, "no batch is converted"


def test_no_fetch_has_the_bytes_of_a_deleted_record(node, stream):
    create(config(node), stream)
    one_batch(node, stream, numbered())
    one_batch(node, stream, numbered(40)[20:])
    admin(config(node), "delete_records", TopicPartition(stream, 0, 1))
    cli(node.address, "stream", "rmm", stream, "31", "--yes")
    batches = fetch(node, stream, 1)
    assert [number for number in range(40) if b"value-%03d" % number not in batches] == [0, 30]


def test_records_name_a_former_default_subject(node, stream):
    cli(node.address, "stream", "create", stream, f"--subjects={stream}.old")
    one_batch(node, stream, numbered(), "lz4")
    cli(node.address, "stream", "edit", stream, f"--subjects={stream}.new", "--yes")
    headers = [record.headers() for record in read(config(node), stream)]
    assert headers == [[("Mainstem-Subject", f"{stream}.old".encode())]] * 20


def test_limits_apply_to_the_decompressed_records(node, stream):
    create(config(node), stream, settings={"max.message.bytes": "2000"})
    assert "TOO_LARGE" in error_of(one_batch, node, stream, [*numbered(), {"value": bytes(2000)}], "zstd")
    cli(node.address, "stream", "edit", stream, "--max-bytes=2500", "--yes")
    one_batch(node, stream, numbered(), "zstd")
    with Client(node.address) as client:
        assert client.stream(stream).messages == 2500 // (210 + len(stream))


@pytest.mark.parametrize("seed", range(2))
def test_both_forms_give_the_same_messages(tmp_path, seed):
    rng, tier = random.Random(seed), tmp_path / "tier"
    tier.mkdir()
    with listener(tmp_path / "node", "--nats-listen", "127.0.0.1:0") as node:
        create(config(node), "kept")
        create(config(node), "converted", settings={"compression.type": "lz4"})
        batches = random_batches(rng)
        count = sum(len(records) for records, _ in batches)
        deleted, start = rng.sample(range(10, count), 3), rng.randrange(5)
        for topic in ("kept", "converted"):
            for records, codec in batches:
                one_batch(node, topic, records, codec)
            for sequence in deleted:
                run(node, f"stream rmm {topic} {sequence} --yes")
            admin(config(node), "delete_records", TopicPartition(topic, 0, start))
        records, messages = through_kafka(node, "converted", start), through_grpc(node, "converted")
        assert len(records) == len(messages) == count - start - 3
        assert len(fetch(node, "kept", start)) < len(fetch(node, "converted", start))

        def check(topic):
            assert through_kafka(node, topic, start) == records
            assert through_grpc(node, topic) == messages

        check("kept")
        assert through_nats(node, "kept", len(records)) == through_nats(node, "converted", len(records))
        run(node, "stream create sourced --source kept")
        until(lambda: [one[1:] for one in through_kafka(node, "sourced")] == [one[1:] for one in records])
        run(node, f"backup run nightly --stream kept --to {tmp_path}/backup")
        run(node, f"backup restore kept --from {tmp_path}/backup --as restored")
        check("restored")
        node.kill()
        node.start()
        check("kept")
        run(node, f"cluster tier set {tier}")
        run(node, "stream edit kept --local-bytes 0 --yes")
        until(lambda: " 0 B local" in run(node, "stream info kept"))
        check("kept")


@pytest.mark.parametrize("binary", [program, released_program], ids=["current", "released"])
def test_a_mirror_receives_a_form_that_it_can_read(tmp_path, monkeypatch, binary):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, contextlib.ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setenv("MAINSTEM_PROGRAM", binary())
            us = stack.enter_context(region("us"))
        link(eu, us)
        create(config(eu), "t")
        for codec in reversed(CODECS):
            one_batch(eu, "t", numbered(), codec)
        retry(us, "mirror create t --from eu")
        until(lambda: len(through_grpc(us, "t")) == 100)
        assert through_kafka(us, "t") == through_kafka(eu, "t")
        assert codec_of(fetch(us, "t")) == ("zstd" if binary is program else "none")
