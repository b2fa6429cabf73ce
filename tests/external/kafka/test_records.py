"""Producing and consuming, also across protocols."""

import asyncio
import socket
import struct
import subprocess
import time
import urllib.request

import aiokafka
import kafka
import nats
import pytest
from confluent_kafka import Producer, TopicPartition

from servers import cli, until
from support import TIMEOUT, admin, committed, config, consumer, create, error_of, listener, produce, read

RECORDS = [
    {"key": b"k", "value": b"v" * 1000, "timestamp": 5, "headers": [("a", b"1"), ("a", None), ("b", b"")]},
    {"key": b"", "value": None, "timestamp": 3, "headers": [("n", None)]},
    {"key": None, "value": b"", "timestamp": 2_000_000_000_000, "headers": []},
]


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_keep_all_their_fields(node, stream, codec):
    create(config(node), stream)
    assert produce(config(node, compression_type=codec, enable_idempotence=True), stream, RECORDS) == [0, 1, 2]
    found = [(one.key(), one.value(), one.timestamp()[1], one.headers() or []) for one in read(config(node), stream)]
    assert found == [tuple(record.values()) for record in RECORDS]


def test_copied_records_keep_empty_keys_and_nulls(node, stream):
    create(config(node), stream)
    produce(config(node), stream, [RECORDS[1]])
    cli(node.address, "stream", "create", f"{stream}-copy", f"--source={stream}")
    until(lambda: read(config(node), f"{stream}-copy"))
    [copy] = read(config(node), f"{stream}-copy")
    headers = [header for header in copy.headers() if header[0] not in ("Mainstem-Subject", "mainstem-via")]
    assert (copy.key(), copy.value(), headers) == (b"", None, [("n", None)])


def test_kafka_python_and_aiokafka_share_a_group(node, stream):
    create(config(node), stream)
    group = {"bootstrap_servers": node.kafka, "group_id": stream, "auto_offset_reset": "earliest"}
    producer = kafka.KafkaProducer(bootstrap_servers=node.kafka)
    assert producer.send(stream, b"first").get(TIMEOUT).offset == 0
    producer.close()
    reader = kafka.KafkaConsumer(stream, **group, consumer_timeout_ms=TIMEOUT * 1000)
    assert next(reader).value == b"first"
    reader.close()

    async def resume():
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=node.kafka, enable_idempotence=True) as producer:
            await producer.send_and_wait(stream, b"second")
        async with aiokafka.AIOKafkaConsumer(stream, **group) as reader:
            return await reader.getone()

    assert asyncio.run(asyncio.wait_for(resume(), TIMEOUT)).value == b"second"


def test_protocols_read_each_others_messages(node, stream):
    create(config(node), stream)
    subject = [("Mainstem-Subject", f"{stream}.eu".encode())]
    produce(config(node), stream, [{"value": b"kafka", "headers": subject}])
    cli(node.address, "pub", stream, "grpc")
    urllib.request.urlopen(f"http://{node.address}/v1/pub/{stream}.eu", b"http", TIMEOUT).close()

    async def use_nats():
        async with await nats.connect(node.nats) as client:
            await client.jetstream(timeout=TIMEOUT).publish(stream, b"nats")
            return await client.jetstream(timeout=TIMEOUT).get_msg(stream, 1)

    assert asyncio.run(use_nats()).subject == f"{stream}.eu"
    assert cli(node.address, "sub", stream, "--raw").split() == ["kafka", "grpc", "http", "nats"]
    found = [(one.value(), subject[0] in (one.headers() or [])) for one in read(config(node), stream)]
    assert found == [(b"kafka", True), (b"grpc", False), (b"http", True), (b"nats", False)]


def test_stream_with_only_wildcards_accepts_records(node, stream):
    cli(node.address, "stream", "create", stream, f"--subjects={stream}.*.>")
    produce(config(node), stream, [b"v"])
    assert cli(node.address, "sub", stream, f"--filter={stream}.kafka.kafka", "--raw").split() == ["v"]
    assert [one.headers() for one in read(config(node), stream)] == [None]


def test_compaction_is_delayed_and_readers_pass_its_gaps(node, stream):
    conf = config(node)
    create(conf, stream, settings={"cleanup.policy": "compact", "delete.retention.ms": "0"})
    updates = [(b"a", b"1"), (b"\xff *", b"2"), (b"a", b"3"), (b"\xff *", None)]
    copied = {"Mainstem-Subject": f"{stream}.other"}
    produce(conf, stream, [{"key": key, "value": value, "headers": copied} for key, value in updates])
    assert [(one.key(), one.value()) for one in read(conf, stream)] == updates
    assert "INVALID_RECORD" in error_of(produce, conf, stream, [b"no key"])
    cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--yes")
    until(lambda: [(one.offset(), one.value()) for one in read(conf, stream)] == [(2, b"3"), (3, None)])
    produce(conf, stream, [{"key": b"b", "value": b"4"}])
    until(lambda: [one.offset() for one in read(conf, stream)] == [2, 4])
    assert [one.offset() for one in read(conf, stream, 3)] == [4]
    with consumer(conf) as client:
        assert client.get_watermark_offsets(TopicPartition(stream, 0), TIMEOUT) == (0, 5)


def test_full_namespace_accepts_tombstones(tmp_path):
    with listener(tmp_path) as server:
        conf, key = config(server, retries=0), b"k" * 1000
        create(conf, "full", settings={"cleanup.policy": "compact"})
        cli(server.address, "quota", "set", "default", "--bytes=1KiB")
        until(lambda: error_of(produce, conf, "full", [{"key": key, "value": key}]))
        assert produce(conf, "full", [{"key": key, "value": None}])


def test_offsets_by_time_and_after_deletion(node, stream):
    conf = config(node)
    create(conf, stream)
    produce(conf, stream, [{"value": b"v", "timestamp": time} for time in (100, 200, 300)])
    assert admin(conf, "delete_records", TopicPartition(stream, 0, 1)).low_watermark == 1
    with consumer(conf) as client:
        assert client.get_watermark_offsets(TopicPartition(stream, 0), TIMEOUT) == (1, 3)
        for time_ms, offset in [(0, 1), (201, 2), (301, -1)]:
            assert client.offsets_for_times([TopicPartition(stream, 0, time_ms)], TIMEOUT)[0].offset == offset
    for offset in (0, 4):
        assert "out of range" in error_of(read, conf, stream, offset)


def test_small_fetches_and_unacknowledged_produces_lose_nothing(node, stream):
    create(config(node), stream)
    values = [b"%0500d" % number for number in range(100)]
    produce(config(node, acks=0, batch_num_messages=7), stream, values)
    until(lambda: [one.value() for one in read(config(node, max_partition_fetch_bytes=1200), stream)] == values)


def test_unsupported_writes_are_rejected(node, stream):
    assert "transactions" in error_of(Producer(config(node, transactional_id="t")).init_transactions, TIMEOUT)
    cli(node.address, "stream", "create", stream, "--shards=2")
    assert "POLICY_VIOLATION" in error_of(produce, config(node), stream, [b"v"])
    create(config(node), f"{stream}-bomb")
    bomb = config(node, compression_type="zstd", message_max_bytes=100_000_000)
    assert "MSG_SIZE_TOO_LARGE" in error_of(produce, bomb, f"{stream}-bomb", [bytes(50_000_000)])


def test_topic_must_match_the_name_of_its_stream(node, stream):
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "create", stream, f"--kafka-topic=shop.{stream}")
    cli(node.address, "stream", "create", f"shop_{stream}", f"--kafka-topic=shop.{stream}")
    assert produce(config(node), f"shop.{stream}", [b"v"]) == [0]


def request(key, version, body):
    return struct.pack(">ihhih", 10 + len(body), key, version, 1, -1) + body


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        request(24, 0, b""),
        request(3, 1, struct.pack(">i", 2**31 - 1)),
        request(3, 1, struct.pack(">i", 300_000) + bytes(600_000)),
        request(0, 3, struct.pack(">hhii", -1, 1, 0, 100_000) + bytes(600_000)),
    ],
    ids=["http", "transaction", "false count", "many topics", "many produced topics"],
)
def test_bad_request_closes_only_its_connection(node, data):
    host, port = node.kafka.split(":")
    for sent, is_served in [(data, False), (request(18, 0, b""), True)]:
        with socket.create_connection((host, int(port)), TIMEOUT) as connection:
            connection.sendall(sent)
            try:
                response = connection.recv(1)
            except ConnectionResetError:
                response = b""
            assert bool(response) == is_served


def test_produce_request_can_be_as_large_as_in_kafka(node, stream):
    create(config(node), stream)
    name, (host, port) = struct.pack(">h", len(stream)) + stream.encode(), node.kafka.split(":")
    records = bytes(99 << 20)
    body = struct.pack(">hhii", -1, 1, 0, 1) + name + struct.pack(">iii", 1, 0, len(records)) + records
    with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as responses:
        connection.sendall(request(0, 3, body))
        assert name in responses.read(int.from_bytes(responses.read(4), "big"))


def test_versions_that_sarama_sends(node, stream):
    create(config(node), stream)
    name, (host, port) = struct.pack(">h", len(stream)) + stream.encode(), node.kafka.split(":")
    commit = name + struct.pack(">ihi", -1, 0, 1) + name + struct.pack(">iiqqh", 1, 0, 5, -1, 0)
    describe = struct.pack(">ib", 1, 2) + name + struct.pack(">i", -1)
    with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as responses:
        for sent, end in [(request(8, 1, commit), bytes(6)), (request(32, 0, describe), b"\x00\x09604800000\0\1\0")]:
            connection.sendall(sent)
            assert responses.read(int.from_bytes(responses.read(4), "big")).endswith(end)
    assert committed(config(node), stream, stream).offset == 5


def test_compacted_copy_of_a_topic_keeps_each_key(node, stream):
    conf, copy = config(node), f"{stream}-copy"
    create(conf, stream)
    produce(conf, stream, [{"key": key, "value": value} for value in (b"old", b"new") for key in (b"a", b"b c", b"d")])
    cli(node.address, "stream", "create", copy, "--compact-after=1s", f"--source={stream}", f"--subject={copy}.>")
    until(lambda: [one.offset() for one in read(conf, copy)][-1:] == [5])
    # A producer's record replaces the copied one of its key.
    produce(conf, copy, [{"key": b"a", "value": None}])
    until(lambda: len(read(conf, copy)) <= 3)
    assert [(one.key(), one.value()) for one in read(conf, copy)] == [(b"b c", b"new"), (b"d", b"new"), (b"a", None)]


def test_lookups_by_time_are_exact_also_in_a_restored_copy(node, stream, tmp_path):
    conf, day = config(node), 86_400_000
    start = int(time.time() * 1000) - 5 * day
    times = [start + 10_000 * index for index in range(100)]
    times[30], times[60] = start + 9 * day, start + 10 * day
    create(conf, stream)
    produce(conf, stream, [{"value": bytes(200_000), "timestamp": timestamp} for timestamp in times])
    admin(conf, "delete_records", TopicPartition(stream, 0, 31))
    cli(node.address, "backup", "run", stream, f"--stream={stream}", f"--to={tmp_path}")
    cli(node.address, "backup", "restore", stream, f"--from={tmp_path}", f"--as={stream}-copy")

    with consumer(conf) as client:
        for topic in (stream, f"{stream}-copy"):
            for wanted, offset in [(0, 31), (times[55], 55), (times[99], 60), (times[30], 60), (times[60] + 1, -1)]:
                assert client.offsets_for_times([TopicPartition(topic, 0, wanted)], TIMEOUT)[0].offset == offset
