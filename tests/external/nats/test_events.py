"""Tests JetStream advisories and republishing."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.subscription import Subscription
from nats.js.api import DiscardPolicy, RePublish, RetentionPolicy
from nats.js.errors import APIError

from mainstem import Client, MainstemError
from servers import ANY_PORT, Server, cli, until
from support import TIMEOUT, listener, run

ADVISORY = "$JS.EVENT.ADVISORY"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("events")) as server:
        yield server


def failures_of(stream: str) -> list[str]:
    return [f"{ADVISORY}.CONSUMER.{kind}.{stream}.*" for kind in ("MAX_DELIVERIES", "MSG_TERMINATED")]


def republishing(destination: str) -> dict[str, str]:
    return {"nats.config": json.dumps({"republish": [{"dest": destination}, 0]})}


async def bodies(subscription: Subscription, count: int) -> list[Any]:
    return [json.loads((await subscription.next_msg(TIMEOUT)).data) for _ in range(count)]


@run
async def test_native_changes_are_announced(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=f"{stream}_log", subjects=[f"{ADVISORY}.STREAM.*.{stream}"])
        events = await nc.subscribe(f"{ADVISORY}.*.*.{stream}.c")
        log = await js.subscribe(f"{ADVISORY}.STREAM.*.{stream}", stream=f"{stream}_log")
        with Client(node.address) as client:
            for _ in range(2):
                client.create_stream(stream, shards=2)
                client.create_consumer(stream, "c")
            client.update_stream(stream, description="edited")
            client.publish(stream, "poison")
            with client.consumer(stream, "c") as consumer:
                consumer.fetch(1, wait=TIMEOUT)[0].term("unreadable")
            client.delete_consumer(stream, "c")
            client.delete_stream(stream)
        created, terminated, deleted = await bodies(events, 3)
        assert (created["action"], terminated["reason"], deleted["action"]) == ("create", "unreadable", "delete")
        assert terminated["shard"] in (0, 1)
        assert [body["action"] for body in await bodies(log, 3)] == ["create", "modify", "delete"]


@pytest.mark.parametrize("is_filtered", [False, True])
@run
async def test_exhausted_and_terminated_messages(node: Server, stream: str, is_filtered: bool) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=stream, subjects=[f"{stream}.*"], retention=RetentionPolicy.WORK_QUEUE)
        await js.add_stream(name=f"{stream}_dead", subjects=failures_of(stream))
        await nc.publish(f"{ADVISORY}.CONSUMER.MAX_DELIVERIES.{stream}.c", b"{}")
        subject = f"{stream}.a" if is_filtered else None
        await js.add_consumer(stream, durable_name="c", max_deliver=1, ack_wait=1, filter_subject=subject)
        worker = await js.pull_subscribe_bind("c", stream)
        for _ in range(3):
            await js.publish(f"{stream}.a")
        stored = await js.subscribe(f"{ADVISORY}.>", stream=f"{stream}_dead")
        live = await nc.subscribe(f"{ADVISORY}.CONSUMER.*.{stream}.c")
        for response in (b"+TERM no such user", b"-NAK"):
            await nc.request((await worker.fetch(1, TIMEOUT))[0].reply, response, TIMEOUT)
        # The last message exceeds its ack wait while the request is still open.
        inbox = await nc.subscribe(nc.new_inbox())
        await nc.publish(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.c", b'{"batch": 2}', inbox.subject)
        found = await bodies(stored, 3)
        assert found == await bodies(live, 3)
        assert [(body["type"], body["stream_seq"], body["deliveries"], body.get("reason")) for body in found] == [
            ("io.nats.jetstream.advisory.v1.terminated", 1, 1, "no such user"),
            ("io.nats.jetstream.advisory.v1.max_deliver", 2, 1, None),
            ("io.nats.jetstream.advisory.v1.max_deliver", 3, 1, None),
        ]
        assert (await js.stream_info(stream)).state.first_seq == 2


@run
async def test_advisories_survive_a_full_stream_and_a_leader_kill(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        nodes: dict[str, Server] = {}
        for name in ("n1", "n2", "n3"):
            join = ["--join", nodes["n1"].peer] if nodes else ["--bootstrap"]
            options = ["--name", name, "--peer-listen", ANY_PORT, *join]
            nodes[name] = stack.enter_context(listener(tmp_path / name, *options))
        cli(nodes["n1"].address, "cluster", "health", "--exit-when-healthy", "--nodes=3", "--interval=100ms")
        async with await nats.connect(nodes["n1"].nats) as nc:
            js = nc.jetstream(timeout=TIMEOUT)
            await js.add_stream(name="jobs", num_replicas=3, republish=RePublish(src="jobs", dest="copy"))
            await js.add_stream(
                name="dead", subjects=failures_of("jobs"), num_replicas=3, max_msgs=5, discard=DiscardPolicy.NEW
            )
            await js.add_consumer("jobs", durable_name="c", max_deliver=1)
            worker = await js.pull_subscribe_bind("c", "jobs")
            for index in range(20):
                await js.publish("jobs")
                await nc.request((await worker.fetch(1, TIMEOUT))[0].reply, [b"+TERM", b"-NAK"][index % 2], TIMEOUT)
            await js.delete_consumer("jobs", "c")
            info = json.loads((await nc.request("$JS.API.STREAM.INFO.jobs", b"", TIMEOUT)).data)
        nodes.pop(info["cluster"]["leader"]).kill()
        survivor = next(iter(nodes.values()))
        async with await nats.connect(survivor.nats) as nc:
            copies = await nc.subscribe("copy")
            await nc.flush()
            with Client(survivor.address) as client:
                client.update_stream("dead", max_messages=100)
                until(lambda: client.stream("dead").messages >= 20)
                client.publish("jobs", "after")
            stored = await nc.jetstream(timeout=TIMEOUT).subscribe(f"{ADVISORY}.>", stream="dead")
            assert sorted(body["stream_seq"] for body in await bodies(stored, 20)) == list(range(1, 21))
            assert (await copies.next_msg(TIMEOUT)).data == b"after"


@pytest.mark.parametrize("headers_only", [False, True])
@run
async def test_bucket_republishes_every_value(node: Server, stream: str, headers_only: bool) -> None:
    async with await nats.connect(node.nats) as nc:
        copies = await nc.subscribe(f"{stream}.>")
        republish = RePublish(src=f"$KV.{stream}.*.*", dest=stream + ".{{wildcard(2)}}", headers_only=headers_only)
        bucket = await nc.jetstream(timeout=TIMEOUT).create_key_value(bucket=stream, republish=republish)
        await asyncio.gather(*(bucket.put("a.b", b"value") for _ in range(50)))
        await bucket.put("unmatched", b"value")
        await bucket.put("a.b", b"value")
        last = 0
        for sequence in [*range(1, 51), 52]:
            copy = await copies.next_msg(TIMEOUT)
            assert (copy.subject, copy.data) == (f"{stream}.b", b"" if headers_only else b"value")
            headers = dict(copy.headers or {})
            assert headers.pop("Nats-Time-Stamp").endswith("Z")
            assert headers.pop("Nats-Msg-Size", None) == ("5" if headers_only else None)
            assert headers == {
                "Nats-Stream": f"KV_{stream}",
                "Nats-Subject": f"$KV.{stream}.a.b",
                "Nats-Sequence": str(sequence),
                "Nats-Last-Sequence": str(last),
            }
            last = sequence


@run
async def test_republishing_into_streams_never_loops(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        for destination in ("ping", "$JS.EVENT.x"):
            with pytest.raises(APIError) as rejected:
                await js.add_stream(name="ping", republish=RePublish(dest=destination))
            assert rejected.value.err_code == 10052
        # Without consumers, this stream deletes each message in the entry that stores it.
        await js.add_stream(name="ping", retention=RetentionPolicy.INTEREST, republish=RePublish(dest="pong"))
        await js.add_stream(name="pong", republish=RePublish(dest="ping"))
        returned = await nc.subscribe("ping")
        await nc.flush()
        with Client(node.address) as client:
            for sequence in range(1, 6):
                assert client.publish("ping", "ball").sequence == sequence
                assert (await returned.next_msg(TIMEOUT)).data == b"ball"
            with pytest.raises(MainstemError, match="cycle"):
                client.update_stream("ping", metadata=republishing("ping"))


@run
async def test_closed_cluster_guards_advisories_and_destinations(tmp_path: Path) -> None:
    with listener(tmp_path) as server:
        key_file = str(tmp_path / "admin.key")
        cli(server.address, "user", "create", "admin", "--role", "admin", "--key-out", key_file)

        def administer(line: str) -> str:
            return cli(server.address, "--key-file", key_file, *line.split()).strip()

        administer("access close --yes")
        key = administer("user create app")
        administer("grant app manage,read,publish own*")
        errors: asyncio.Queue[Exception] = asyncio.Queue()
        async with await nats.connect(server.nats, token=key, error_cb=errors.put) as nc:
            await nc.subscribe(f"{ADVISORY}.>")
            assert "permissions violation" in str(await errors.get()).lower()
            with Client(server.address, key=key) as app:
                app.create_stream("own")
                attempts: list[Callable[[], object]] = [
                    lambda: app.create_stream("own_log", subjects=["$JS.*.>"]),
                    lambda: app.update_stream("own", subjects=[f"{ADVISORY}.>"]),
                    lambda: app.create_stream("own_copy", metadata=republishing("payments")),
                    lambda: app.update_stream("own", metadata=republishing("payments")),
                ]
                for attempt in attempts:
                    with pytest.raises(MainstemError) as denied:
                        attempt()
                    assert denied.value.reason == "PERMISSION_DENIED"
                administer(f"grant app read * --subject {ADVISORY}.>")
                administer("grant app publish * --subject payments")
                app.create_stream("own_log", subjects=[f"{ADVISORY}.STREAM.UPDATED.*", "own_log"])
                events = await nc.subscribe(f"{ADVISORY}.STREAM.UPDATED.*")
                await nc.flush()
                app.update_stream("own", metadata=republishing("payments"))
                assert (await bodies(events, 1))[0]["stream"] == "own"
                with pytest.raises(MainstemError, match="only the cluster"):
                    app.publish(f"{ADVISORY}.STREAM.UPDATED.other", "{}")
                app.publish("own_log", "note")
                until(lambda: app.stream("own_log").messages == 2)


def test_advisories_wait_for_the_promotion_of_a_mirror(tmp_path: Path) -> None:
    with (
        listener(tmp_path / "eu", "--cluster-name", "eu", "--gateway-listen", ANY_PORT) as eu,
        listener(tmp_path / "us", "--cluster-name", "us", "--gateway-listen", ANY_PORT) as us,
        Client(eu.address) as origin,
        Client(us.address) as client,
    ):
        cli(eu.address, "gateway", "add", "us", "--url", us.gateway, "--allow", "read,mirror,take-over")
        cli(us.address, "gateway", "add", "eu", "--url", eu.gateway, "--allow", "read,mirror,take-over")
        origin.create_stream("dead", subjects=failures_of("jobs"))
        cli(us.address, "mirror", "create", "dead", "--from", "eu")
        client.create_stream("jobs")
        client.create_consumer("jobs", "c")
        client.publish("jobs", "poison")
        with client.consumer("jobs", "c") as consumer:
            consumer.fetch(1, wait=TIMEOUT)[0].term("unreadable")
        # Let the mirror reject the first attempt.
        time.sleep(0.5)
        cli(us.address, "mirror", "promote", "dead", "--yes")
        until(lambda: client.stream("dead").messages == 1)


@run
async def test_only_attempt_expires_without_a_further_pull(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=stream)
        await js.add_consumer(stream, durable_name="c", max_deliver=1, ack_wait=0.5)
        await js.publish(stream)
        live = await nc.subscribe(failures_of(stream)[0])
        await nc.request(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.c", b"1", TIMEOUT, old_style=True)
        assert (await bodies(live, 1))[0]["stream_seq"] == 1


@run
async def test_republishing_follows_edits(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        copies = await nc.subscribe("edited.*")
        await nc.flush()
        with Client(node.address) as client:
            client.create_stream(stream)
            for metadata in (republishing("edited.a"), republishing("edited.b"), {"a": "b"}, republishing("edited.c")):
                client.update_stream(stream, metadata=metadata)
                client.publish(stream, "x")
        assert [(await copies.next_msg(TIMEOUT)).subject for _ in range(3)] == ["edited.a", "edited.b", "edited.c"]
