"""A client receives only the codecs that it has declared."""

import subprocess
import sys

import pytest

from mainstem import Message, batch

READER = """
import sys
sys.modules["lz4"] = sys.modules["zstandard"] = None
from mainstem import Client, connection
address, stream, declares = sys.argv[1:]
if declares == "no":
    connection.session_metadata = tuple
with Client(address) as client, client.consumer(stream, "w") as consumer:
    expected = [(n + 1, 1 << 20) for n in range(24)]
    assert [(m.sequence, len(m.payload)) for m in client.read(stream)] == expected
    for sequence, size in expected:
        message = consumer.next(30)
        assert (message.sequence, len(message.payload), message.attempt) == (sequence, size, 1)
        message.ack()
"""


@pytest.mark.parametrize("declares", ["yes", "no"])
def test_a_client_without_codecs_reads_compressed_batches(server, client, stream, declares):
    client.create_stream(stream)
    client.create_consumer(stream, "w")
    for compression in ("lz4", "zstd"):
        with client.publisher(stream, compression=compression, batch_bytes=7 << 20) as publisher:
            publisher.publish_many([Message(stream, bytes(1 << 20))] * 12)
    subprocess.run([sys.executable, "-c", READER, server.address, stream, declares], check=True, timeout=60)


def test_a_client_with_the_codec_receives_the_compressed_batch(client, stream, monkeypatch):
    client.create_stream(stream)
    with client.publisher(stream, compression="zstd") as publisher:
        publisher.publish(stream, bytes(10_000))
    calls, decompress = [], batch._Zstd.decompress
    monkeypatch.setattr(batch._Zstd, "decompress", lambda *args: calls.append(args) or decompress(*args))
    assert [len(message.payload) for message in client.read(stream)] == [10_000]
    assert calls
