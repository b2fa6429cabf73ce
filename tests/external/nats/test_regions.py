"""Tests JetStream between two closed regions with nats-py."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nats
import pytest
from nats.js import JetStreamContext
from nats.js.errors import APIError, NotFoundError

from regions import admin, http_call, key_of, link, mirrored, region, says
from servers import Server, cli, until
from support import TIMEOUT, run


class Application:
    """Publishes, pulls, subscribes and watches. It sets itself up only once."""

    def __init__(self, js: JetStreamContext) -> None:
        self.js = js

    async def start(self, name: str) -> Application:
        self.name = name
        self.pulled = await self.js.pull_subscribe("orders", f"pull-{name}")
        self.pushed = await self.js.subscribe("orders", durable=f"push-{name}")
        self.state = await self.js.key_value("state")
        self.watch = await self.state.watch(name)
        return self

    async def work(self, step: str) -> None:
        payload = f"{self.name} {step}".encode()
        await self.js.publish("orders", payload)
        await self.state.put(self.name, payload)
        assert (await self.state.get(self.name)).value == payload
        while (message := (await self.pulled.fetch(1, timeout=TIMEOUT))[0]).data != payload:
            await message.ack()
        await message.ack_sync(TIMEOUT)
        while (message := await self.pushed.next_msg(TIMEOUT)).data != payload:
            await message.ack()
        await message.ack_sync(TIMEOUT)
        async for entry in self.watch:
            if entry and entry.value == payload:
                break


@run
async def test_applications_follow_failovers(regions: tuple[Server, Server], tmp_path: Path) -> None:
    eu, us = regions
    async with contextlib.AsyncExitStack() as clients:

        async def connect(server: Server, user: str) -> JetStreamContext:
            client = await nats.connect(server.nats, token=(tmp_path / f"{user}.key").read_text().strip())
            return (await clients.enter_async_context(client)).jetstream(timeout=TIMEOUT)

        async def after(server: Server, line: str, *applications: Application) -> None:
            await asyncio.to_thread(admin, server, line)
            for application in applications:
                await application.work(line)

        near = await Application(await connect(eu, "shop")).start("near")
        far = await Application(await connect(us, "shop")).start("far")
        await after(us, "region failover --from eu --dry-run", near, far)

        guest = await connect(us, "guest")
        for denied in [guest.publish("orders"), guest.get_msg("orders", 1), guest.consumer_info("orders", "pull-far")]:
            with pytest.raises(APIError) as error:
                await denied
            assert error.value.code == 403

        await after(us, "region failover --from eu --yes", near, far)
        await after(eu, "region failback --from us --yes", near, far)
        # A forced failover keeps only what the mirrors have copied.
        until(
            lambda: (
                "far region failback" in mirrored(us, "KV_state") and "far region failback" in mirrored(us, "orders")
            )
        )
        eu.kill()
        await after(us, "region failover --from eu --force --yes", far)
        await asyncio.to_thread(eu.start)
        await after(eu, "region failback --yes --from us", far)


@run
async def test_consumer_is_usable_while_its_mirror_is_created(regions: tuple[Server, Server], tmp_path: Path) -> None:
    eu, us = regions
    admin(eu, "grant shop consume jobs*")
    async with await nats.connect(us.nats, token=(tmp_path / "shop.key").read_text().strip()) as client:
        js = client.jetstream(timeout=TIMEOUT)
        until(lambda: "jobs" in cli(us.address, "--key-file", f"{tmp_path}/shop.key", "user", "whoami"))
        for stream in ["jobs1", "jobs2", "jobs3"]:
            admin(eu, f"stream create {stream}")
            mirror = asyncio.create_task(asyncio.to_thread(admin, us, "region protect --from eu */*"))
            while not mirror.done():
                assert await js.find_stream_name_by_subject(stream) == stream
                with pytest.raises(NotFoundError):
                    await js.consumer_info(stream, "worker")
            await js.add_consumer(stream, durable_name="worker")
            admin(eu, f"consumer info {stream} worker")


def test_planned_failover_rejects_no_http_write_permanently(regions: tuple[Server, Server], tmp_path: Path) -> None:
    eu, us = regions
    headers = {"Authorization": "Bearer " + (tmp_path / "shop.key").read_text().strip()}

    def switch() -> None:
        admin(us, "region failover --from eu --yes")
        admin(eu, "region failback --from us --yes")

    def write(server: Server, method: str, path: str) -> None:
        with contextlib.closing(http.client.HTTPConnection(server.address, timeout=60)) as connection:
            while not switched.done():
                connection.request(method, path, "x", headers)
                body = json.load(connection.getresponse())
                assert body.get("retry") != "cannot_work", body

    with ThreadPoolExecutor(5) as pool:
        switched = pool.submit(switch)
        calls = [("POST", "/v1/pub/orders"), ("PUT", "/v1/kv/state/k")]
        for task in [switched, *(pool.submit(write, server, *call) for server in regions for call in calls)]:
            task.result()


def test_removal_at_a_mirror_says_so(regions: tuple[Server, Server]) -> None:
    eu, us = regions
    for line in ("stream rm orders --yes", "kv rm state --yes"):
        output = says(us, line)
        assert "the mirror of" in output
        assert "cluster eu writes" in output
        assert "mirror" not in says(eu, line)


@pytest.mark.parametrize("adopt", [False, True])
def test_lost_region_is_retired(regions: tuple[Server, Server], tmp_path: Path, adopt: bool) -> None:
    eu, us = regions
    eu.kill()
    admin(us, "region failover --from eu --force --yes")
    if not adopt:
        assert "locks out eu/admin, eu/guest, eu/shop" in says(us, "gateway rm eu")
        assert "not confirmed" in says(us, "gateway rm eu")
        return
    admin(us, "key revoke --yes " + (tmp_path / "guest.key").read_text().split("_")[1])
    line = "region adopt --from eu --users --yes"
    assert says(us, line).startswith("adopted user eu-admin\nadopted user shop\n")
    assert says(us, line).startswith("adopted all streams")
    assert says(us, "gateway rm eu") == "removed the link to eu\n"
    says(us, "pub orders retired", tmp_path / "shop.key")
    assert mirrored(us, "orders").strip() == "retired"
    assert "BAD_CREDENTIAL" in says(us, "user whoami", tmp_path / "guest.key")
    assert "may not" in says(us, "user ls", eu.folder / "admin.key")


def test_lost_region_is_one_problem_and_its_local_gets_are_stale(regions):
    eu, us = regions
    admin(eu, "kv put state k old")
    until(lambda: "old" in mirrored(us, "KV_state"))
    assert "stale" not in http_call(eu, "GET", "/v1/kv/state/k")
    eu.kill()
    until(lambda: "may be stale" in says(us, "kv get state k --consistency local"))
    for key in ("k", "missing"):
        assert "may be stale" in says(us, f"kv get state {key} --consistency local")
        assert "stale" in http_call(us, "GET", f"/v1/kv/state/{key}?consistency=local")
    for query in ("", "?consistency=writer"):
        assert "CLUSTER_UNREACHABLE" in http_call(us, "GET", f"/v1/kv/state/k{query}")
    until(lambda: "region failover --from eu --force" in says(us, "cluster health"))
    assert len(json.loads(says(us, "cluster health --json").split("\nerror")[0])["problems"]) == 1


def test_stream_is_managed_from_either_region(regions, tmp_path):
    eu, us = regions
    owner = tmp_path / "owner.key"
    admin(eu, f"user create owner --manage orders --key-out {owner}")
    admin(eu, "pub orders x")
    until(lambda: "eu/owner" in says(us, "user whoami", owner))
    assert "may not" in says(us, "stream purge orders --yes --cluster eu", tmp_path / "shop.key")
    says(us, "stream purge orders --yes --cluster eu", owner)
    assert mirrored(eu, "orders") == ""


def test_revocation_reaches_every_region(regions, tmp_path):
    eu, us = regions
    key = tmp_path / "shop.key"
    with region(tmp_path, "ap") as ap:
        link(eu, ap)
        admin(ap, "region protect --from eu */*")
        until(lambda: "eu/shop" in says(ap, "user whoami", key))
        admin(us, "key revoke --yes " + key.read_text().split("_")[1])
        until(lambda: all("BAD_CREDENTIAL" in says(one, "user whoami", key) for one in (eu, us, ap)))
    admin(us, "key revoke --yes " + key_of(eu).split("_")[1])
    until(lambda: "was revoked in cluster us, but still works here" in says(eu, "cluster health"))
    until(lambda: "disabled" in says(us, "user info eu/admin"))


def test_backup_has_carried_users(regions, tmp_path):
    _, us = regions
    admin(us, f"backup run all --users --to {tmp_path}/vault")
    with region(tmp_path, "ap") as ap:
        assert "even if they were revoked" in says(
            ap, f"backup restore --users --adopt-users eu --from {tmp_path}/vault"
        )
        assert "eu-shop" in says(ap, "user whoami", tmp_path / "shop.key")


def test_narrower_policy_or_link_names_the_locked_out_users(regions):
    _, us = regions
    assert "locks out eu/admin, eu/shop" in says(us, "region unprotect --from eu orders --yes")
    assert "locks out eu/admin, eu/guest, eu/shop" in says(us, "gateway add eu --share names")
