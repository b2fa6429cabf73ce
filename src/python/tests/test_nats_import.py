"""Tests `mainstem import nats` with a real nats-server."""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import nats
import pytest
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, RePublish, RetentionPolicy
from nats.js.errors import APIError, NotFoundError

from .conftest import Server, cli, program, until
from .nats_support import TIMEOUT, listener, run


@pytest.fixture
def source(tmp_path: Path) -> Iterator[str]:
    binary = shutil.which("nats-server") or shutil.which("/usr/sbin/nats-server")
    if not binary:
        assert not os.environ.get("MAINSTEM_REQUIRE_TOOLS"), "nats-server is not installed"
        pytest.skip("nats-server is not installed")
    flags = ["-js", "-sd", str(tmp_path), "-a", "127.0.0.1", "-p", "-1", "--ports_file_dir", str(tmp_path)]
    with subprocess.Popen([binary, *flags], stderr=subprocess.DEVNULL) as process:
        try:
            ports = tmp_path / f"nats-server_{process.pid}.ports"
            until(lambda: ports.exists() and ports.read_text())
            yield json.loads(ports.read_text())["nats"][0]
        finally:
            process.kill()


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Server]:
    with listener(tmp_path / "target") as server:
        yield server


async def contents(js: JetStreamContext, stream: str) -> list[object]:
    found: list[object] = []
    for sequence in range(1, (await js.stream_info(stream)).state.last_seq + 1):
        try:
            message = await js.get_msg(stream, sequence)
            found.append((message.subject, message.headers, message.data))
        except NotFoundError:
            found.append(None)
    return found


@run
async def test_an_import_catches_up_and_keeps_sequences(source: str, target: Server) -> None:
    async with await nats.connect(source) as old_client, await nats.connect(target.nats) as new_client:
        old, new = old_client.jetstream(timeout=TIMEOUT), new_client.jetstream(timeout=TIMEOUT)
        await old.add_stream(name="orders")
        await old.add_stream(name="purged")
        await old.add_stream(name="empty")
        await old.add_stream(name="events", retention=RetentionPolicy.INTEREST)
        worker, bucket = await old.pull_subscribe("events", "c"), await old.create_key_value(bucket="b", history=2)
        objects, blob = await old.create_object_store("o"), random.Random(1).randbytes(3_000_000)
        await objects.put("blob", blob)

        async def write(numbers: range) -> None:
            for number in numbers:
                for subject in ("orders", "purged", "events"):
                    await old.publish(subject, str(number).encode(), headers={"Nats-Msg-Id": str(number)})
                await bucket.put(f"k{number % 7 if number > 3 else -number}", str(number).encode())
            for message in (await worker.fetch(10, TIMEOUT))[:8]:
                await message.ack_sync(TIMEOUT)
            await old.purge_stream("purged")

        await write(range(1, 61))
        for sequence in (1, 2, 30):
            await old.delete_msg("orders", sequence)
        cli(target.address, "import", "nats", "--from", source, "--no-finish")
        with pytest.raises(APIError, match="being restored"):
            await new.publish("orders")

        await write(range(61, 81))
        for sequence in (3, 31, 45, 80):
            await old.delete_msg("orders", sequence)
        await bucket.purge("k-2")
        cli(target.address, "import", "nats", "--from", source)

        for stream in ("orders", "purged", "empty", "events", "KV_b"):
            assert await contents(new, stream) == await contents(old, stream), stream
        assert (await (await new.object_store("o")).get("blob")).data == blob
        assert sorted(await (await new.key_value("b")).keys()) == sorted(await bucket.keys())
        assert (await new.publish("orders")).seq == 81
        assert (await new.publish("orders", headers={"Nats-Msg-Id": "79"})).duplicate
        resumed = await (await new.pull_subscribe("events", "c")).fetch(5, TIMEOUT)
        assert [message.data for message in resumed] == [b"9", b"10", b"19", b"20", b"21"]


@run
async def test_an_unsupported_stream_fails_without_stopping_the_others(source: str, target: Server) -> None:
    async with await nats.connect(source) as nc:
        await nc.jetstream().add_stream(name="a", republish=RePublish(src="a", dest="copy"))
        await nc.jetstream().add_stream(name="b")
    command = [program(), "--server", target.address, "import", "nats", "--from", source]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "republish is not supported" in result.stderr
    assert result.stdout.startswith("b: imported")


@run
async def test_exhausted_messages_of_a_work_queue_are_kept(source: str, target: Server) -> None:
    async with await nats.connect(source) as old_client, await nats.connect(target.nats) as new_client:
        old, new = old_client.jetstream(timeout=TIMEOUT), new_client.jetstream(timeout=TIMEOUT)
        await old.add_stream(name="jobs", retention=RetentionPolicy.WORK_QUEUE)
        worker = await old.pull_subscribe("jobs", "c", config=ConsumerConfig(max_deliver=1, ack_wait=0.2))
        await old.publish("jobs", b"failed")
        await worker.fetch(1, TIMEOUT)
        await asyncio.sleep(0.5)
        await old.publish("jobs", b"done")
        await (await worker.fetch(1, TIMEOUT))[0].ack_sync(TIMEOUT)
        cli(target.address, "import", "nats", "--from", source)
        (message,) = await (await new.pull_subscribe("jobs", "c")).fetch(1, TIMEOUT)
        assert message.data == b"failed"
