"""Tests NATS batches, counters, schedules, conditions and batched direct gets."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import nats
import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg

from servers import Server, cli, until
from support import TIMEOUT, listener, run


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("publishes")) as server:
        yield server


async def send(nc: Client, subject: str, headers: dict[str, str] | None = None, data: bytes = b"") -> dict[str, Any]:
    """Returns the response, with its error code in `code`."""
    response = json.loads((await nc.request(subject, data, TIMEOUT, headers=headers)).data or "{}")
    return {"code": response.get("error", {}).get("err_code"), **response}


async def create(nc: Client, name: str, **settings: object) -> None:
    config = {"name": name, "subjects": [f"{name}.>"], "allow_direct": True, **settings}
    assert "error" not in await send(nc, f"$JS.API.STREAM.CREATE.{name}", data=json.dumps(config).encode())


async def commit(nc: Client, *messages: tuple[str, dict[str, str]], data: bytes = b"") -> dict[str, Any]:
    for sequence, (subject, own) in enumerate(messages, 1):
        headers = {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": str(sequence), **own}
        if sequence < len(messages):
            assert await send(nc, subject, headers, data) == {"code": None}
    return await send(nc, subject, {"Nats-Batch-Commit": "1", **headers}, data)


async def get(nc: Client, stream: str, **request: object) -> tuple[list[int], dict[str, str]]:
    """Returns the sequences of a batched get, and the headers of its status."""
    inbox, sequences = await nc.subscribe(nc.new_inbox()), []
    await nc.publish(f"$JS.API.DIRECT.GET.{stream}", json.dumps(request).encode(), inbox.subject)
    while "Status" not in (headers := (await inbox.next_msg(TIMEOUT)).headers or {}):
        sequences.append(int(headers.get("Nats-Sequence", 0)))
    return sequences, headers


async def last(nc: Client, subject: str) -> Msg:
    return await nc.request(f"$JS.API.DIRECT.GET.{subject.partition('.')[0]}.{subject}", b"", TIMEOUT)


@run
async def test_an_atomic_batch_is_stored_entirely_or_not_at_all(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "a", allow_atomic=True, max_msgs=5, discard="new")
        plain: tuple[str, dict[str, str]] = ("a.x", {})
        ack = await commit(nc, ("a.y", {"Nats-Msg-Id": "1"}), plain, plain, data=bytes(900_000))
        assert (ack["seq"], ack["batch"], ack["count"]) == (3, "b", 3)
        for code, headers in [
            (10201, {"Nats-Msg-Id": "1"}),
            (10071, {"Nats-Expected-Last-Subject-Sequence": "0"}),
            (10164, {"Nats-Expected-Last-Sequence": "4"}),
            (10176, {"Nats-Batch-Sequence": "3"}),
            (10199, {"Nats-Batch-Sequence": "1001"}),
        ]:
            assert (await commit(nc, plain, ("a.y", headers)))["code"] == code
        assert (await commit(nc, ("a.y", {"Nats-TTL": "1s"}), plain))["code"] == 10166
        assert (await commit(nc, plain, plain, plain))["code"] == 10077
        assert (await commit(nc, *[plain] * 10, data=bytes(900_000)))["code"] == 10199
        assert (await commit(nc, plain, plain, ("a.x", {"Nats-Batch-Commit": "eob"})))["seq"] == 5
        opened = [await send(nc, "a.x", {"Nats-Batch-Id": str(id_), "Nats-Batch-Sequence": "1"}) for id_ in range(51)]
        assert [response["code"] for response in opened] == [None] * 50 + [10210]


@pytest.mark.parametrize(("mode", "stored"), [("fail", 6), ("ok", 8)])
@run
async def test_a_fast_batch_continues_after_an_error_only_on_request(node: Server, mode: str, stored: int) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, mode, allow_batched=True, max_msgs_per_subject=1, discard="new", discard_new_per_subject=True)
        inbox = await nc.subscribe("_INBOX.f.>")
        for sequence, action in enumerate("0111111113", 1):
            await nc.publish(
                f"{mode}.{1 if sequence == 7 else sequence}", reply=f"_INBOX.f.5.{mode}.{sequence}.{action}.$FI"
            )
        events = []
        while "type" in (response := json.loads((await inbox.next_msg(TIMEOUT)).data)):
            events.append((response["type"], response["seq"]))
        assert events == [("ack", 0), ("ack", 5), ("err", 7)]
        assert response["seq"] == (await nc.jetstream(timeout=TIMEOUT).stream_info(mode)).state.messages == stored


@run
async def test_counters_are_shared_with_native_clients(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "c", allow_msg_counter=True)
        acks = await asyncio.gather(*[send(nc, "c.x", {"Nats-Incr": "+2"}) for _ in range(3)])
        assert [ack["val"] for ack in acks] == ["2", "4", "6"]
        assert cli(node.address, "counter", "add", "c", "c.x").strip() == "7"
        assert (await last(nc, "c.x")).data == b'{"val":"7"}'
        message = await (await nc.jetstream(timeout=TIMEOUT).subscribe("c.x")).next_msg(TIMEOUT)
        assert (message.data, message.headers) == (b'{"val":"2"}', {"Nats-Incr": "+2"})
        assert (await send(nc, "c.x"))["code"] == 10169
        assert (await send(nc, "c.x", {"Nats-Incr": "1"}, b"x"))["code"] == 10170
        assert (await send(nc, "c.x", {"Nats-Incr": "one"}))["code"] == 10171
        cli(node.address, "stream", "create", "native", "--counters")
        cli(node.address, "counter", "add", "native", "native.x")
        assert (await last(nc, "native.x")).data == b"1"


@run
async def test_schedules_deliver_to_their_targets(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "s", allow_msg_schedules=True, allow_msg_ttl=True)
        js = nc.jetstream(timeout=TIMEOUT)
        delivered = await js.subscribe("s.run")
        headers = {"Nats-Schedule": "@every 1h", "Nats-Schedule-Target": "s.run", "Nats-Schedule-TTL": "1h"}
        await js.publish("s.timer", headers=headers)
        assert (await js.get_msg("s", 1)).headers == headers
        await js.publish("s.timer", headers={**headers, "Nats-Schedule": "@at 2020-01-01T00:00:00Z"})
        expected = {"Nats-TTL": "1h", "Nats-Scheduler": "s.timer", "Nats-Schedule-Next": "purge"}
        assert (await delivered.next_msg(TIMEOUT)).headers == expected
        assert (await js.stream_info("s")).state.messages == 1
        await js.publish("s.timer", headers={**headers, "Nats-Schedule": "* * * * * *"})
        assert ((await delivered.next_msg(TIMEOUT)).headers or {})["Nats-Schedule-Next"].endswith("Z")
        for code, name, value in [(10189, "", "@monthly"), (10190, "-Target", "other"), (10003, "-Source", "s.x")]:
            assert (await send(nc, "s.timer", {**headers, f"Nats-Schedule{name}": value}))["code"] == code


@run
async def test_only_one_publish_follows_an_expected_message_id(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "e")
        pairs = [("z", "y"), ("a", ""), ("b", "a"), ("c", "a"), ("b", "a"), ("d", "b")]
        acks = await asyncio.gather(
            *[send(nc, "e.x", {"Nats-Msg-Id": own, "Nats-Expected-Last-Msg-Id": other}) for own, other in pairs]
        )
        assert [ack["code"] or ack["seq"] for ack in acks] == [10070, 1, 2, 10070, 2, 3]


@run
async def test_a_permanent_message_needs_a_stream_without_an_age_limit(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "kept", allow_msg_ttl=True)
        await create(nc, "aged", allow_msg_ttl=True, max_age=10**12)
        assert (await send(nc, "kept.x", {"Nats-TTL": "never"}))["seq"] == 1
        assert (await send(nc, "aged.x", {"Nats-TTL": "never"}))["code"] == 10165


@run
async def test_batched_gets(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "g")
        for key in "ababca":
            await send(nc, f"g.{key}", data=bytes(100))
        time = ((await last(nc, "g.c")).headers or {})["Nats-Time-Stamp"]
        cases: list[tuple[dict[str, object], list[int], str]] = [
            ({"seq": 2, "batch": 3}, [2, 3, 4], "2"),
            ({"next_by_subj": "g.a", "batch": 9}, [1, 3, 6], "0"),
            ({"seq": 1, "batch": 9, "max_bytes": 150}, [1, 2], "4"),
            ({"start_time": time, "batch": 9}, [5, 6], "0"),
            ({"seq": 5, "batch": 9, "no_hdr": True}, [0, 0], "0"),
            ({"multi_last": ["g.*"], "batch": 2}, [4, 5], "1"),
            ({"multi_last": ["g.*"], "seq": 6}, [6], "0"),
            ({"multi_last": ["g.*"], "up_to_seq": 3}, [2, 3], "0"),
            ({"multi_last": ["g.a", "g.c"], "up_to_time": time}, [3], "0"),
        ]
        for request, expected, pending in cases:
            sequences, end = await get(nc, "g", **request)
            assert (sequences, end["Status"], end["Nats-Num-Pending"]) == (expected, "204", pending), request
        assert (await get(nc, "g", seq=7, batch=1))[1]["Status"] == "404"
        assert (await get(nc, "g", multi_last=["g.z"]))[1]["Status"] == "404"
        await asyncio.gather(*[send(nc, f"g.{key}") for key in range(1_025)])
        assert (await get(nc, "g", multi_last=["g.*"]))[1]["Status"] == "413"
        assert (await get(nc, "g", seq=1, batch=2_000))[0] == list(range(1, 1_032))


@run
async def test_rejected_core_publishes_are_logged_once(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "small", max_msg_size=1)
        for _ in range(20):
            await nc.publish("small.x", b"large")
        await send(nc, "small.x")
    until(lambda: (node.folder / "log").read_text().count("cannot store a NATS message") == 1)


@run
async def test_batches_work_from_another_region(regions: tuple[Server, Server]) -> None:
    eu, us = regions
    async with await nats.connect(eu.nats, token=(eu.folder / "admin.key").read_text().strip()) as nc:
        config = (await send(nc, "$JS.API.STREAM.INFO.orders"))["config"] | {"allow_atomic": True}
        assert "error" not in await send(nc, "$JS.API.STREAM.UPDATE.orders", data=json.dumps(config).encode())
    async with await nats.connect(us.nats, token=(eu.folder.parent / "shop.key").read_text().strip()) as nc:
        assert (await commit(nc, ("orders", {}), ("orders", {"Nats-Expected-Stream": "x"})))["code"] == 10060
        ack = await commit(nc, ("orders", {}), ("orders", {}))
        assert (ack["seq"], ack["domain"]) == (2, "eu")
        for key in "abc":
            await send(nc, f"$KV.state.{key}")
        assert (await get(nc, "KV_state", seq=1, batch=9))[0] == [1, 2, 3]
