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
from nats.js.api import ConsumerConfig, DeliverPolicy, Placement, RetentionPolicy, StreamSource
from nats.js.errors import APIError, NotFoundError

from servers import Server, cli, program, released_program, until
from support import TIMEOUT, listener, run
from test_publishes import create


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


async def import_nats(source: str, target: Server, *flags: str) -> subprocess.CompletedProcess[str]:
    command = [program(), "--server", target.address, "import", "nats", "--from", source, *flags]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, check=False)


async def reach(js: JetStreamContext, stream: str, sequence: int) -> None:
    while True:
        if (await js.stream_info(stream)).state.last_seq >= sequence:
            return
        await asyncio.sleep(0.05)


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
        await nc.jetstream().add_stream(name="a", placement=Placement(tags=["ssd"]))
        await nc.jetstream().add_stream(name="b")
    assert "placement" in (await import_nats(source, target, "--dry-run")).stderr
    result = await import_nats(source, target)
    assert result.returncode == 1
    assert result.stdout.startswith("b: imported")
    assert (await import_nats(source, target, "--drop-setting", "retention")).returncode == 2
    result = await import_nats(source, target, "--drop-setting", "placement")
    assert result.returncode == 0
    assert "a: the setting placement is dropped" in result.stderr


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


@run
async def test_a_dry_run_lists_every_problem(source: str, target: Server) -> None:
    async with await nats.connect(source) as old_client, await nats.connect(target.nats) as new_client:
        old, new = old_client.jetstream(timeout=TIMEOUT), new_client.jetstream(timeout=TIMEOUT)
        for name in ("bad", "good", "taken", "overlapping"):
            await old.add_stream(name=name, subjects=[f"{name}.>"])
            await old.publish(f"{name}.a")
        await new.add_stream(name="taken", subjects=["overlapping.a"])
        await old.publish("bad." + "x" * 3_000)
        await old.publish("bad.a", headers={f"H{number}": "1" for number in range(300)})
        result = await import_nats(source, target, "--dry-run")
        assert (result.returncode, result.stdout) == (1, "good: can be imported (messages: 1)\n")
        for problem in ("message 2:", "message 3:", "name exists", "overlaps"):
            assert problem in result.stderr
        assert len(await new.streams_info()) == 1


@run
async def test_sources_and_mirrors_continue_at_their_positions(source: str, target: Server) -> None:
    async with await nats.connect(source) as old_client, await nats.connect(target.nats) as new_client:
        old, new = old_client.jetstream(timeout=TIMEOUT), new_client.jetstream(timeout=TIMEOUT)
        await old.add_stream(name="origin")
        await old.add_stream(name="all", sources=[StreamSource("origin")])
        await old.add_stream(name="mirror", mirror=StreamSource("origin"))
        await old.publish("origin", b"1")
        cli(target.address, "import", "nats", "--from", source, "--no-finish")
        await old.publish("origin", b"2")
        await reach(old, "all", 2)
        await old.purge_stream("all")
        cli(target.address, "import", "nats", "--from", source)
        await new.publish("origin", b"3")
        for stream in ("all", "mirror"):
            await reach(new, stream, 3)
            assert (await new.get_msg(stream, 3)).data == b"3"


@run
async def test_a_consumer_keeps_its_start_and_redeliveries_are_announced(source: str, target: Server) -> None:
    async with await nats.connect(source) as old_client, await nats.connect(target.nats) as new_client:
        old = old_client.jetstream(timeout=TIMEOUT)
        await old.add_stream(name="orders")
        for _ in range(20):
            await old.publish("orders")
        await asyncio.sleep(0.01)
        worker = await old.pull_subscribe("orders", "c", config=ConsumerConfig(deliver_policy=DeliverPolicy.NEW))
        for _ in range(3):
            await old.publish("orders")
            (message,) = await worker.fetch(1, TIMEOUT)
        await message.ack_sync(TIMEOUT)
        assert 'consumer "c" will redeliver up to 1 ' in (await import_nats(source, target)).stderr
        assert (await new_client.jetstream(timeout=TIMEOUT).consumer_info("orders", "c")).num_pending == 3


@run
async def test_counters_schedules_and_markers_keep_their_state(source: str, target: Server, tmp_path: Path) -> None:
    async with await nats.connect(source) as probe:
        is_recent = probe.connected_server_version.minor >= 14
    # Another Mainstem node replaces a nats-server that predates these features.
    with listener(tmp_path / "substitute") as substitute:
        url = source if is_recent else substitute.nats
        async with await nats.connect(url) as old_client, await nats.connect(target.nats) as new_client:
            old, new = old_client.jetstream(timeout=TIMEOUT), new_client.jetstream(timeout=TIMEOUT)
            await create(old_client, "hits", allow_msg_counter=True, republish={"src": "hits.>", "dest": "copy.>"})
            await create(old_client, "jobs", allow_msg_schedules=True)
            await create(old_client, "KV_b", subjects=["$KV.b.>"], max_msgs_per_subject=1)
            await old.publish("$KV.b.kept", b"1")
            await old.publish("$KV.b.expired", headers={"Nats-Marker-Reason": "MaxAge"})
            for _ in range(2):
                await old.publish("hits.a", headers={"Nats-Incr": "+4"})
            for name, pattern in (("once", "@at 2020-01-01T00:00:00Z"), ("timer", "@every 4s")):
                headers = {"Nats-Schedule": pattern, "Nats-Schedule-Target": "jobs.run"}
                await old.publish(f"jobs.{name}", name.encode(), headers=headers)
            await reach(old, "jobs", 3)
            copies = await new_client.subscribe("copy.>")
            await new_client.flush()
            cli(target.address, "import", "nats", "--from", url)

            assert await contents(new, "hits") == await contents(old, "hits")
            await new.publish("hits.a", headers={"Nats-Incr": "1"})
            assert json.loads((await copies.next_msg(TIMEOUT)).data) == {"val": "9"}
            assert cli(target.address, "kv", "keys", "b").split() == ["kept"]
            await reach(new, "jobs", 4)
            assert (await new.get_msg("jobs", 4)).data == b"timer"


@run
async def test_an_import_that_a_release_began_is_resumed(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAINSTEM_PROGRAM", released_program())
    with listener(tmp_path / "target") as target:
        async with await nats.connect(source) as client:
            old = client.jetstream(timeout=TIMEOUT)
            await old.add_stream(name="orders", subjects=["orders.*"], max_msgs=100, max_age=86400)
            await old.publish("orders.eu", b"old")
            cli(target.address, "import", "nats", "--from", source, "--no-finish")
            target.stop()
            monkeypatch.undo()
            target.start()
            await old.publish("orders.eu", b"new")
        cli(target.address, "import", "nats", "--from", source)
        assert cli(target.address, "sub", "orders", "--raw").split() == ["old", "new"]
