"""Tests JetStream's mirrors, sources, transforms, placement and leadership transfers."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.client import Client

import mainstem
from servers import ANY_PORT, Server, cli, program, until
from support import TIMEOUT, listener, run

PROMOTION_GAP = 100_000
Json = dict[str, Any]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("streams")) as server:
        yield server


async def call(nc: Client, subject: str, **body: object) -> Json:
    response: Json = json.loads((await nc.request(f"$JS.API.{subject}", json.dumps(body).encode(), TIMEOUT)).data)
    return response


async def ok(nc: Client, subject: str, **body: object) -> Json:
    response = await call(nc, subject, **body)
    assert "error" not in response, response["error"]
    return response


async def create(nc: Client, name: str, **config: object) -> None:
    """Creates a stream, and checks that repeating the request and sending back its result change nothing."""
    created = (await ok(nc, f"STREAM.CREATE.{name}", name=name, **config))["config"]
    assert {key: created[key] for key in config} == config
    assert (await ok(nc, f"STREAM.UPDATE.{name}", **created))["config"] == created
    assert (await ok(nc, f"STREAM.CREATE.{name}", name=name, **config))["config"] == created


async def info_when(nc: Client, name: str, condition: Callable[[Json], bool]) -> Json:
    for _ in range(TIMEOUT * 20):
        info = await call(nc, f"STREAM.INFO.{name}")
        if "error" not in info and condition(info):
            return info
        await asyncio.sleep(0.05)
    raise AssertionError(info)


async def reaches(nc: Client, name: str, sequence: int) -> Json:
    return await info_when(nc, name, lambda info: info["state"]["last_seq"] == sequence)


@run
async def test_mirror_keeps_messages_and_can_be_promoted(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        js, first = nc.jetstream(timeout=TIMEOUT), 1 << 40
        await create(nc, "origin", first_seq=first)
        for number in range(4):
            await js.publish("origin", b"x", headers={"Nats-Msg-Id": str(number), "a": "b"})
        await js.delete_msg("origin", first + 2)
        await create(nc, "copy", mirror={"name": "origin", "opt_start_seq": first + 1})
        assert (await reaches(nc, "copy", first + 3))["state"]["messages"] == 2
        for seq in (first + 1, first + 3):
            assert await ok(nc, "STREAM.MSG.GET.copy", seq=seq) == await ok(nc, "STREAM.MSG.GET.origin", seq=seq)
        await info_when(nc, "copy", lambda info: info["mirror"]["active"] > 0 and info["mirror"]["lag"] == 0)
        assert len((await ok(nc, "STREAM.INFO.origin"))["alternates"]) == 2
        assert (await call(nc, "STREAM.UPDATE.copy", name="copy", mirror={"name": "x"}))["error"]["err_code"] == 10055

        await js.delete_stream("origin")
        await create(nc, "origin")
        await js.publish("origin", b"unrelated")
        await info_when(nc, "copy", lambda info: "recreate the mirror" in str(info["mirror"].get("error")))
        await ok(nc, "STREAM.UPDATE.copy", name="copy")
        assert (await js.publish("copy", b"own")).seq == first + 4


@run
async def test_filtered_mirror_skips_long_gaps_and_resumes(tmp_path: Path) -> None:
    transforms = [{"src": "a", "dest": "x"}, {"src": "b", "dest": "y"}]
    with listener(tmp_path) as server:
        async with await nats.connect(server.nats) as nc:
            js = nc.jetstream(timeout=TIMEOUT)
            await create(nc, "all", subjects=["a", "b", "c"])
            mirror = {"name": "all", "subject_transforms": transforms}
            await create(nc, "some", mirror=mirror, republish={"src": ">", "dest": "seen.>"})
            seen = await nc.subscribe("seen.>")
            await js.add_consumer("some", durable_name="reader")
            for subject in "cbca" + "c" * 60_000:
                await nc.publish(subject)
            await js.publish("b")
            await reaches(nc, "some", 60_005)
            assert (await js.consumer_info("some", "reader")).num_pending == 3
            assert [(await seen.next_msg(TIMEOUT)).subject for _ in range(3)] == ["seen.y", "seen.x", "seen.y"]
        server.kill()
        server.start()
        async with await nats.connect(server.nats) as nc:
            js = nc.jetstream(timeout=TIMEOUT)
            await js.publish("a")
            await reaches(nc, "some", 60_006)
            reader = await js.pull_subscribe_bind("reader", "some")
            messages = [(await reader.fetch(1, TIMEOUT))[0] for _ in range(4)]
            found = [(message.metadata.sequence.stream, message.subject) for message in messages]
            assert found == [(2, "y"), (4, "x"), (60_005, "y"), (60_006, "x")]


@run
async def test_sources_start_at_a_position(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await create(nc, "log")
        await js.publish("log", b"1")
        after_first = (await ok(nc, "STREAM.MSG.GET.log", seq=1))["message"]["time"].replace("Z", "001Z")
        await create(nc, "by_time", sources=[{"name": "log", "opt_start_time": after_first}, {"name": "absent"}])
        await create(nc, "by_sequence", sources=[{"name": "log", "opt_start_seq": 3}])
        await js.publish("log", b"2")
        await js.publish("log", b"3")
        for name, start in (("by_time", 2), ("by_sequence", 3)):
            await reaches(nc, name, 4 - start)
            assert ((await js.get_msg(name, 1)).headers or {})["Nats-Stream-Source"] == f"log {start} > > log"
        await info_when(nc, "by_time", lambda info: ["error" in one for one in info["sources"]] == [False, True])


@run
async def test_sourced_rollups_replace_only_their_subject(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await create(nc, "keys", subjects=["keys.*"], allow_rollup_hdrs=True)
        await create(nc, "merged", sources=[{"name": "keys"}], allow_rollup_hdrs=True)
        await create(nc, "mirrored", mirror={"name": "keys"}, allow_rollup_hdrs=True)
        for key, scope, counts in (("a", "sub", (1, 1)), ("a", "sub", (1, 1)), ("b", "all", (2, 1))):
            ack = await js.publish(f"keys.{key}", headers={"Nats-Rollup": scope})
            for name, count in zip(("merged", "mirrored"), counts, strict=True):
                assert (await reaches(nc, name, ack.seq))["state"]["messages"] == count


@run
async def test_transform_functions(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        transform = {"src": "in.*.*", "dest": "out.{{ Wildcard(2) }}.$1.{{partition(1000, 1)}}"}
        await create(nc, "mapped", subjects=["in.>"], subject_transform=transform, persist_mode="async")
        await js.publish("in.a.b")
        assert (await js.get_msg("mapped", 1)).subject == "out.b.a.220"


@pytest.mark.parametrize(
    ("config", "code"),
    [
        ({"pedantic": True}, None),
        ({"pedantic": True, "max_age": 10**9}, 10157),
        ({"mirror": {"name": "a"}, "subjects": ["a"]}, 10034),
        ({"mirror": {"name": "a", "external": {"api": "other.account"}}}, 10052),
        ({"sources": [{"name": "a"}, {"name": "a"}]}, 10140),
        ({"subject_transform": {"src": "*", "dest": "{{split(1,-)}}"}}, 10156),
        ({"placement": {"cluster": "elsewhere"}}, 10005),
        ({"placement": {"tags": ["absent"]}}, 10005),
    ],
)
@run
async def test_error_codes(node: Server, stream: str, config: Json, code: int | None) -> None:
    async with await nats.connect(node.nats) as nc:
        response = await call(nc, f"STREAM.CREATE.{stream}", name=stream, **config)
        assert response.get("error", {}).get("err_code") == code, response


@run
async def test_placement_and_step_down(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        servers: list[Server] = []
        for name in ("n1", "n2", "n3"):
            join = ["--join", servers[0].peer] if servers else ["--bootstrap"]
            flags = ["--name", name, "--zone", name, "--peer-listen", ANY_PORT, *join]
            servers.append(stack.enter_context(listener(tmp_path / name, *flags)))
        cli(servers[0].address, "cluster", "health", "--exit-when-healthy", "--nodes=3", "--interval=100ms")
        async with await nats.connect(servers[0].nats) as nc:
            js = nc.jetstream(timeout=TIMEOUT)
            await create(nc, "placed", num_replicas=1, placement={"tags": ["az:n2"]})
            assert (await reaches(nc, "placed", 0))["cluster"]["leader"] == "n2"
            await create(nc, "wide", num_replicas=3, mirror={"name": "placed"})
            await js.add_consumer("wide", durable_name="reader")
            for subject in ("STREAM.LEADER.STEPDOWN.wide", "CONSUMER.LEADER.STEPDOWN.wide.reader"):
                before = (await info_when(nc, "wide", lambda _: True))["cluster"]
                await ok(nc, subject, placement={"preferred": before["replicas"][0]["name"]})
                after = (await reaches(nc, "wide", (await js.publish("placed")).seq))["cluster"]
                assert after["leader"] == before["replicas"][0]["name"]
                assert after["leader_since"] > before["leader_since"]
            await ok(nc, "META.LEADER.STEPDOWN")
            assert "mainstem shard move" in (await call(nc, "STREAM.PEER.REMOVE.wide"))["error"]["description"]


@run
async def test_mirror_and_source_in_another_domain(tmp_path: Path) -> None:
    await asyncio.to_thread(
        subprocess.check_output, [program(), "certs", "--clusters", "eu,us", "--out", str(tmp_path)]
    )

    def region(name: str) -> contextlib.AbstractContextManager[Server]:
        flags = f"--cluster-name {name} --gateway-listen {ANY_PORT} --gateway-ca {tmp_path}/ca.pem"
        flags += f" --gateway-cert {tmp_path}/{name}.pem --gateway-key {tmp_path}/{name}-key.pem"
        return listener(tmp_path / name, *flags.split())

    with region("eu") as eu, region("us") as us:
        cli(eu.address, "gateway", "add", "us", "--url", us.gateway, "--allow", "read,mirror")
        cli(us.address, "gateway", "add", "eu", "--url", eu.gateway, "--allow", "read,mirror")
        async with await nats.connect(eu.nats) as there, await nats.connect(us.nats) as here:
            await create(there, "orders")
            source = {"name": "orders", "opt_start_seq": 2, "external": {"api": "$JS.eu.API", "deliver": ""}}
            await create(here, "mirrored", mirror=source)
            await create(here, "sourced", sources=[source])
            for _ in range(3):
                await there.jetstream(timeout=TIMEOUT).publish("orders")
            assert (await reaches(here, "mirrored", 3))["state"]["first_seq"] == 2
            await reaches(here, "sourced", 2)
            assert "sources" not in (await ok(here, "STREAM.UPDATE.sourced", name="sourced"))["config"]


@run
async def test_recreated_source_is_copied_from_its_beginning(tmp_path: Path) -> None:
    with listener(tmp_path) as server:
        async with await nats.connect(server.nats) as nc:
            await create(nc, "log")
            await create(nc, "copy", sources=[{"name": "log", "opt_start_seq": 3}])
            for _ in range(3):
                await nc.request("log", b"old", TIMEOUT)
            await reaches(nc, "copy", 1)
            await ok(nc, "STREAM.DELETE.log")
        server.kill()
        server.start()
        async with await nats.connect(server.nats) as nc:
            await reaches(nc, "copy", 1)
            await create(nc, "log")
            await nc.request("log", b"new", TIMEOUT)
            await reaches(nc, "copy", 2)


@run
async def test_copies_continue_after_a_forced_failover(tmp_path: Path) -> None:
    from_2100 = [{"name": "log", "opt_start_time": "2100-01-01T00:00:00Z"}]
    with (
        listener(tmp_path / "eu", "--cluster-name", "eu", "--gateway-listen", ANY_PORT) as eu,
        listener(tmp_path / "us", "--cluster-name", "us", "--gateway-listen", ANY_PORT) as us,
    ):
        cli(eu.address, "gateway", "add", "us", "--url", us.gateway, "--allow", "read,mirror")
        cli(us.address, "gateway", "add", "eu", "--url", eu.gateway)
        async with await nats.connect(eu.nats) as nc:
            await create(nc, "log")
            await create(nc, "sourced", sources=[{"name": "log"}])
            await create(nc, "mirrored", mirror={"name": "log"})
            await ok(nc, "STREAM.CREATE.later", name="later", subjects=["later"], sources=from_2100)
            await nc.request("later", b"own", TIMEOUT)
            await nc.request("log", b"one", TIMEOUT)
        copies = ("sourced", "mirrored", "log")
        names = ("later", *copies)
        for name in names:
            cli(us.address, "mirror", "create", name, "--from", "eu")
        with mainstem.Client(us.address) as client:
            until(lambda: all(client.stream(name).messages == 1 for name in names))
        eu.kill()
        for name in names:
            cli(us.address, "mirror", "promote", name, "--force", "--yes")
        second = 2 + PROMOTION_GAP
        async with await nats.connect(us.nats) as nc:
            await nc.request("log", b"two", TIMEOUT)
            for name in copies:
                await reaches(nc, name, second)
                assert (await nc.jetstream(timeout=TIMEOUT).get_msg(name, second)).data == b"two"
            await ok(nc, "STREAM.CREATE.mirrored", name="mirrored", mirror={"name": "log"})
            await ok(nc, "STREAM.UPDATE.mirrored", name="mirrored", mirror={"name": "log"}, description="edited")
            await ok(nc, "STREAM.CREATE.sourced", name="sourced", sources=[{"name": "log"}])
            await ok(nc, "STREAM.UPDATE.sourced", name="sourced", sources=[{"name": "log"}], description="edited")
            await ok(nc, "STREAM.UPDATE.later", name="later", subjects=["later"], sources=from_2100, description="x")
            await nc.request("log", b"three", TIMEOUT)
            await reaches(nc, "sourced", second + 1)
            assert (await nc.jetstream(timeout=TIMEOUT).get_msg("sourced", second + 1)).data == b"three"
            both = [{"name": "log", "external": {"api": "$JS.eu.API"}}, {"name": "log"}]
            edited = await ok(nc, "STREAM.UPDATE.sourced", name="sourced", sources=both)
            assert len(edited["config"]["sources"]) == 2
            assert (await ok(nc, "STREAM.INFO.later"))["state"]["messages"] == 1


def replicated_bytes(node: Server) -> float:
    address = json.loads((node.folder / "ports.json").read_text())["monitor"]
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/metrics")
        page = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"mainstem_broker_entry_bytes_sum\S* (\S+)", page)))


@run
async def test_s2_compresses_the_stored_batches(node: Server) -> None:
    async with await nats.connect(node.nats) as nc:
        await create(nc, "ZIP", compression="s2")
        before = replicated_bytes(node)
        await nc.jetstream().publish("ZIP", b"x" * 500_000)
        assert replicated_bytes(node) - before < 50_000
        assert (await nc.jetstream().get_msg("ZIP", 1)).data == b"x" * 500_000
        await ok(nc, "STREAM.UPDATE.ZIP", name="ZIP", compression="none")
        await nc.jetstream().publish("ZIP", b"x" * 500_000)
        assert replicated_bytes(node) - before > 500_000
