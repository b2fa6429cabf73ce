"""Checks the published test vectors against this client and against the server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from mainstem import Client, MainstemError, Message, rpc
from mainstem.batch import decode_batch, encode_batch, encode_record, partition_of, slot_of
from mainstem.bridge import run
from mainstem.v1 import publish_pb2, types_pb2

FOLDER = Path(__file__).parents[3] / "docs" / "reference" / "vectors"
BATCHES = json.loads((FOLDER / "batches.json").read_text())
SHARDS = json.loads((FOLDER / "shards.json").read_text())


def message_of(fields: dict[str, Any]) -> Message:
    return Message.trusted(
        fields["subject"],
        bytes.fromhex(fields["payload"]),
        bytes.fromhex(fields["key"]) if "key" in fields else None,
        fields.get("message_id"),
        tuple((name, bytes.fromhex(value)) for name, value in fields.get("headers", [])),
        fields.get("event_time_us"),
    )


@pytest.mark.parametrize("vector", BATCHES["batches"])
def test_batches(vector: dict[str, Any]) -> None:
    batch, messages = bytes.fromhex(vector["batch"]), [message_of(fields) for fields in vector["messages"]]
    assert decode_batch(batch, Message) == messages
    assert encode_batch([encode_record(message) for message in messages]) == batch


# Only the server validates subjects, so the client's decoder does not check them.
@pytest.mark.parametrize(
    "vector", [v for v in BATCHES["refused"] if v["reason"] == "BAD_BATCH"], ids=lambda vector: vector["why"]
)
def test_damaged_batches_are_rejected(vector: dict[str, Any]) -> None:
    with pytest.raises(MainstemError) as error:
        decode_batch(bytes.fromhex(vector["batch"]), Message)
    assert error.value.reason == "BAD_BATCH"


def test_slots() -> None:
    for vector in SHARDS["slots"]:
        assert slot_of(bytes.fromhex(vector["partition"])) == vector["slot"]
    for vector in SHARDS["tokens"]:
        by = types_pb2.Partitioning(subject_tokens=types_pb2.BySubjectTokens(positions=vector["positions"]))
        assert partition_of(by, vector["subject"], None) == bytes.fromhex(vector["partition"])


def test_the_server_agrees(client: Client, stream: str) -> None:
    """Sends each batch unmodified."""
    client.create_stream(stream, subjects=["a.b", "x", "long.*"])

    async def send(batch: str) -> str:
        """Returns the reason for the rejection, if any."""
        connection = client._aio._connection
        first = publish_pb2.PublishSessionRequest(open=publish_pb2.PublishOpen(stream=stream))
        session, answer = await connection.open(rpc.PUBLISH_SESSION, lambda: first, stream, 10)
        frame = publish_pb2.PublishBatch(
            map_epoch=answer.opened.map.epoch, producer_sequence=1, batch=bytes.fromhex(batch)
        )
        await session.send(publish_pb2.PublishSessionRequest(batch=frame))
        outcome = await session.receive(10)
        session.cancel()
        assert outcome is not None
        return outcome.error.reason

    for vector in BATCHES["batches"]:
        assert run(send(vector["batch"])) == ""
    for vector in BATCHES["refused"]:
        assert run(send(vector["batch"])) == vector["reason"], vector["why"]
