#!/usr/bin/env python3
"""Creates a stream, publishes to it and reads it back, using only grpcio and the files in proto/.

usage: example.py [HOST:PORT] [STREAM]
"""

import collections
import importlib
import itertools
import pathlib
import queue
import struct
import sys
import tempfile
import zlib

import grpc
import grpc_tools
import lz4.block
import xxhash
import zstandard
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from grpc_tools import protoc

PROTO = pathlib.Path(__file__).resolve().parents[3] / "proto"


def generate():
    """Generates the modules of mainstem.v1 and puts them on the path."""
    out = tempfile.mkdtemp(prefix="mainstem-proto-")
    well_known = str(pathlib.Path(grpc_tools.__file__).parent / "_proto")
    files = [str(p.relative_to(PROTO)) for p in sorted((PROTO / "mainstem" / "v1").glob("*.proto"))]
    arguments = ["protoc", f"-I{PROTO}", f"-I{well_known}", f"--python_out={out}", f"--grpc_python_out={out}"]
    if protoc.main(arguments + files) != 0:
        sys.exit("the protocol files could not be compiled")
    sys.path.insert(0, out)


generate()
types, publish, read, admin = (
    importlib.import_module(f"mainstem.v1.{name}_pb2") for name in ("types", "publish", "read", "admin")
)
publish_rpc, read_rpc, admin_rpc = (
    importlib.import_module(f"mainstem.v1.{name}_pb2_grpc") for name in ("publish", "read", "admin")
)


# ---- the batch format, docs/reference/batch.md


def encode_batch(messages):
    """Encodes (subject, payload) pairs as an uncompressed batch without optional fields."""
    body = b""
    for subject, payload in messages:
        name = subject.encode()
        content = bytes([0, len(name)]) + name + payload
        body += struct.pack("<II", len(content), zlib.crc32(content)) + content
    head = struct.pack("<2sBBIIII", b"MB", 1, 0, len(messages), len(body), len(body), 0)
    return head + struct.pack("<I", zlib.crc32(head + body)) + body


def decode_batch(batch):
    """Decodes a batch into the same `Message` objects that `Fetch` returns."""
    magic, version, codec, count, stored, size, _ = struct.unpack("<2sBBIIII", batch[:20])
    (crc,) = struct.unpack("<I", batch[20:24])
    if (magic, version, stored) != (b"MB", 1, len(batch) - 24) or crc != zlib.crc32(batch[:20] + batch[24:]):
        raise ValueError("invalid or unsupported batch")
    body = decompress(codec, batch[24:], size)
    messages, at = [], 0
    for _ in range(count):
        length, crc = struct.unpack_from("<II", body, at)
        content = body[at + 8 : at + 8 + length]
        if crc != zlib.crc32(content):
            raise ValueError("record checksum mismatch")
        messages.append(decode_record(content))
        at += 8 + length
    return messages


def decompress(codec, body, size):
    """Decompresses the body of a batch."""
    if codec == 0:
        return body
    if codec == 1:
        return lz4.block.decompress(body, uncompressed_size=size)
    if codec == 2:
        return zstandard.ZstdDecompressor().decompress(body, max_output_size=size)
    raise ValueError(f"unsupported codec: {codec}")


def decode_record(content):
    """Decodes a record. Its first byte flags the optional fields that are present."""
    message, flags, at = types.Message(), content[0], 1

    def take(length_format):
        """Reads a length-prefixed field."""
        nonlocal at
        (length,) = struct.unpack_from(length_format, content, at)
        at += struct.calcsize(length_format) + length
        return content[at - length : at]

    if flags & ~0b1111:
        raise ValueError("unsupported record flags")
    message.subject = take("<B").decode()
    if flags & 1:
        message.key = take("<H")
    if flags & 2:
        message.message_id = take("<B").decode()
    if flags & 4:
        (message.event_time_us,) = struct.unpack_from("<Q", content, at)
        at += 8
    if flags & 8:
        (count,) = struct.unpack_from("<H", content, at)
        at += 2
        for _ in range(count):
            message.headers.add(name=take("<B").decode(), value=take("<I"))
    message.payload = content[at:]
    return message


def sequences_of(frame, count):
    """Returns the sequence of each of the `count` records in a frame, or `None` for records to skip."""
    if frame.sequence_offsets:
        sequences = [frame.base_sequence + offset for offset in frame.sequence_offsets]
    else:
        absent, following = set(frame.absent), itertools.count(frame.base_sequence)
        sequences = [None if position in absent else next(following) for position in range(count)]
    return [s if s is not None and s >= frame.skip_below else None for s in sequences]


# ---- publishing and reading


def publish_one_by_one(stub, stream, messages):
    """Publishes each message with its own call, and returns the sequences."""
    sequences = []
    for subject, payload in messages:
        message = types.Message(subject=subject, payload=payload)
        answer = stub.Publish(publish.PublishRequest(stream=stream, messages=[message]), timeout=10)
        sequences.append(answer.acks[0].sequence)
    return sequences


def publish_session(stub, stream, batches):
    """Pipelines batches over a session, up to the server's window, and returns their acks.

    A batch holds messages of one shard, so the input is split by shard. Each shard has its own producer sequence.
    """
    requests, acks, waiting, numbers = queue.SimpleQueue(), [], {}, collections.Counter()
    answers = stub.PublishSession(iter(requests.get, None), timeout=30)

    def take_answer():
        answer = next(answers)
        kind = answer.WhichOneof("frame")
        if kind == "error":
            raise RuntimeError(f"{answer.error.reason}: {answer.error.message}")
        if kind == "ack":
            acks.append(answer.ack)
            del waiting[answer.ack.shard, answer.ack.producer_sequence]

    try:
        requests.put(publish.PublishSessionRequest(open=publish.PublishOpen(stream=stream)))
        opened = next(answers).opened
        for messages in batches:
            for shard, part in split(opened.map, messages).items():
                batch = encode_batch(part)
                # An empty window accepts a batch of any size.
                while waiting and (
                    len(waiting) >= opened.window.batches or sum(waiting.values()) + len(batch) > opened.window.bytes
                ):
                    take_answer()
                numbers[shard] += 1
                waiting[shard, numbers[shard]] = len(batch)
                frame = publish.PublishBatch(
                    shard=shard, map_epoch=opened.map.epoch, producer_sequence=numbers[shard], batch=batch
                )
                requests.put(publish.PublishSessionRequest(batch=frame))
        # Keep the session open until every batch is acknowledged.
        while waiting:
            take_answer()
    finally:
        requests.put(None)
    return acks


def split(shard_map, messages):
    """Groups messages by shard, for a stream that is partitioned by subject."""
    parts = {}
    for subject, payload in messages:
        slot = xxhash.xxh3_64_intdigest(subject.encode()) % 4096
        shard = next(r.shard for r in shard_map.ranges if r.first <= slot <= r.last)
        parts.setdefault(shard, []).append((subject, payload))
    return parts


def fetch_all(stub, stream):
    """Reads the stream up to its tail in pages of decoded messages."""
    messages, start = [], read.StartPosition(beginning=read.Beginning())
    while True:
        page = stub.Fetch(read.FetchRequest(stream=stream, start=start, max_messages=100), timeout=10)
        for gone in page.truncated:
            report_truncated(gone)
        messages += [(m.message.subject, m.message.payload) for m in page.messages]
        if page.caught_up:
            return messages
        start = read.StartPosition(cursor=page.cursor)


CREDIT = read.ReadCredit(messages=1_000_000, bytes=64 << 20)


def read_session(stub, stream, credit=CREDIT):
    """Reads a single-shard stream up to its tail over a session, and returns (sequence, message) pairs.

    Only `caught_up` marks the end of the stream. A session can end earlier because the node shuts down, or because the
    initial credit is exhausted (this program never grants more). The next session then resumes from the last cursor.
    """
    messages, start = [], read.StartPosition(beginning=read.Beginning())
    while True:
        open_ = read.ReadOpen(stream=stream, start=start, credit=credit, stop_at_tail=True)
        for answer in stub.ReadSession(iter([read.ReadSessionRequest(open=open_)]), timeout=30):
            kind = answer.WhichOneof("frame")
            if kind == "batch":
                decoded = decode_batch(answer.batch.batch)
                sequences = sequences_of(answer.batch, len(decoded))
                messages += [(s, message) for s, message in zip(sequences, decoded, strict=False) if s is not None]
                start = read.StartPosition(cursor=answer.batch.cursor)
            elif kind == "truncated":
                report_truncated(answer.truncated)
            elif kind == "go_away":
                start = read.StartPosition(cursor=answer.go_away.cursor)
            elif kind == "caught_up":
                return messages


def explain(error):
    """Returns the reason and retry class of an error (docs/reference/errors.md), or `None` for a foreign error."""
    status = rpc_status.from_call(error)
    info = error_details_pb2.ErrorInfo()
    for detail in status.details if status else []:
        if detail.Unpack(info) and info.domain == "mainstem.dev":
            return info.reason, info.metadata["retry"]
    return None


def report_truncated(gone):
    """Reports requested messages that are no longer retained."""
    print(f"shard {gone.shard}: messages {getattr(gone, 'from')}-{gone.to - 1} were deleted", file=sys.stderr)


def main():
    address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7411"
    stream = sys.argv[2] if len(sys.argv) > 2 else "python-example"
    with grpc.insecure_channel(address) as channel:
        streams = admin_rpc.StreamServiceStub(channel)
        publisher = publish_rpc.PublishServiceStub(channel)
        reader = read_rpc.ReadServiceStub(channel)

        spec = types.StreamSpec(name=stream, subjects=[f"{stream}.>"])
        created = streams.CreateStream(admin.CreateStreamRequest(spec=spec), timeout=10)
        print(f"stream {stream} has id {created.stream.stream_id}")
        if created.existed and created.stream.shards[0].tail > 1:
            sys.exit(f"the stream {stream} is not empty: choose another name")

        singles = [(f"{stream}.single", f"message {n}".encode()) for n in range(10)]
        sequences = publish_one_by_one(publisher, stream, singles)
        assert sequences == list(range(1, 11)), sequences
        print(f"published {len(singles)} messages one by one: sequences {sequences[0]}-{sequences[-1]}")

        batches = [[(f"{stream}.batch.{b}", f"{b}/{n}".encode()) for n in range(100)] for b in range(20)]
        acks = publish_session(publisher, stream, batches)
        assert [(a.first, a.last) for a in acks] == [(11 + 100 * b, 110 + 100 * b) for b in range(20)], acks
        print(f"published {len(batches)} batches over a session: the last ends at sequence {acks[-1].last}")

        expected = singles + [message for batch in batches for message in batch]
        assert fetch_all(reader, stream) == expected
        by_batch = [(sequence, m.subject, m.payload) for sequence, m in read_session(reader, stream)]
        assert by_batch == [(n, *message) for n, message in enumerate(expected, start=1)]
        print(f"read {len(expected)} messages back, by page and by batch: all there, in order")

        try:
            wrong = publish.PublishRequest(
                stream=stream,
                messages=[types.Message(subject=f"{stream}.single", payload=b"never stored")],
                expect=publish.Expectation(last_sequence=1),
            )
            publisher.Publish(wrong, timeout=10)
            sys.exit("a failed expectation was ignored")
        except grpc.RpcError as error:
            assert explain(error) == ("EXPECTATION_FAILED", "cannot_work"), error
            print(f"a condition that does not hold is refused: {error.details()}")


if __name__ == "__main__":
    main()
