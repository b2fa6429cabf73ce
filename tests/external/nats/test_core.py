"""Tests the server's NATS listener with nats-py, beside the native client."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nats
import nkeys
import pytest
from nats.aio.client import Client as NatsClient
from nats.aio.msg import Msg
from nats.errors import NoRespondersError
from nats.js.errors import APIError, KeyNotFoundError, KeyWrongLastSequenceError

from mainstem import Client
from servers import Server, cli, program, until
from support import TIMEOUT, listener, run


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with listener(tmp_path_factory.mktemp("nats")) as server:
        yield server


def monitor(server: Server, path: str) -> Any:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{server.nats_monitor}/{path}", timeout=TIMEOUT) as response:
        return json.load(response)


async def echo(message: Msg) -> None:
    await message.respond(message.data)


@run
async def test_both_protocols_share_streams_and_consumers(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=stream, max_msg_size=200)
        acks = [await js.publish(stream, b"one", headers={"Nats-Msg-Id": "1", "Trace": "t"}) for _ in range(2)]
        assert [(ack.seq, ack.duplicate) for ack in acks] == [(1, None), (1, True)]
        subscription = await js.pull_subscribe(stream, "c")
        with Client(node.address) as client:
            client.publish(stream, "two", id="2", headers={"Note": "a\r\nInjected: b"})
            assert (await js.publish(stream, b"again", headers={"Nats-Msg-Id": "2"})).duplicate
            first, second = await subscription.fetch(2, timeout=TIMEOUT)
            assert first.headers == {"Nats-Msg-Id": "1", "Trace": "t"}
            assert second.headers == {"Nats-Msg-Id": "2", "Note": "a%0D%0AInjected: b"}
            await first.ack_sync(TIMEOUT)
            assert client.consumer_info(stream, "c").pending == 1

        # A native edit replaces the value that the NATS client had set.
        assert (await js.stream_info(stream)).config.max_msg_size == 200
        cli(node.address, "stream", "edit", stream, "--max-message-size", "5000")
        assert (await js.stream_info(stream)).config.max_msg_size == 5000


@run
async def test_a_push_consumer_with_heartbeats(node: Server, stream: str) -> None:
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name=stream)
        subscription = await js.subscribe(stream, durable="c", idle_heartbeat=0.1)
        for _ in range(3):
            await js.publish(stream)
            message = await subscription.next_msg(TIMEOUT)
            await asyncio.sleep(0.3)
            await message.ack_sync(TIMEOUT)
        assert (await subscription.consumer_info()).num_ack_pending == 0

        with Client(node.address) as client:
            client.reset_consumer(stream, "c")
        for _ in range(3):
            await subscription.next_msg(TIMEOUT)
        await nc.publish(message.reply, b"+ACK")
        assert (await subscription.consumer_info()).num_ack_pending == 3


@run
async def test_both_protocols_share_buckets(node: Server, stream: str) -> None:
    cli(node.address, "kv", "create", stream)
    cli(node.address, "kv", "put", stream, "colour", "red")
    async with await nats.connect(node.nats) as nc:
        bucket = await nc.jetstream(timeout=TIMEOUT).key_value(stream)
        assert await bucket.keys() == ["colour"]
        await bucket.update("colour", b"blue", 1)
        with pytest.raises(KeyWrongLastSequenceError):
            await bucket.update("colour", b"green", 1)
        assert cli(node.address, "kv", "get", stream, "colour").strip() == "blue"
        await bucket.purge("colour")
        with pytest.raises(KeyNotFoundError):
            await bucket.get("colour")


@pytest.mark.parametrize("field", ["template_owner", "future_option"])
@run
async def test_unsupported_settings_are_rejected_by_name(node: Server, stream: str, field: str) -> None:
    async with await nats.connect(node.nats) as nc:
        body = json.dumps({"name": stream, field: {"name": "x"}}).encode()
        response = await nc.request(f"$JS.API.STREAM.CREATE.{stream}", body, TIMEOUT)
        assert json.loads(response.data)["error"]["description"].startswith(f"{field} is not supported")


@run
async def test_a_sharded_stream_accepts_publishes_but_no_reads(node: Server, stream: str) -> None:
    cli(node.address, "stream", "create", stream, "--shards", "4")
    async with await nats.connect(node.nats) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await asyncio.gather(*(js.publish(f"{stream}.{number}") for number in range(20)))
        assert (await js.stream_info(stream)).state.messages == 20
        with pytest.raises(APIError, match="4 shards"):
            await js.subscribe(stream, ordered_consumer=True)


@run
async def test_messages_cross_regions_only_with_both_rights(tmp_path: Path) -> None:
    with contextlib.ExitStack() as servers:

        def start(name: str, *flags: str) -> Server:
            listen = ("--peer-listen", "127.0.0.1:0", "--gateway-listen", "127.0.0.1:0")
            names = ("--name", name, "--cluster-name", name[:2])
            return servers.enter_context(listener(tmp_path / name, *names, *listen, *flags))

        def interests(server: Server, other: str) -> int:
            link = monitor(server, "gatewayz")["outbound_gateways"].get(other)
            return int(link["connection"]["subscriptions"]) if link else -1

        eu1, us = start("eu1", "--bootstrap"), start("us1", "--bootstrap")
        eu2 = start("eu2", "--join", eu1.peer)
        cli(eu1.address, "gateway", "add", "us", "--url", us.gateway, "--allow", "messages")
        cli(us.address, "gateway", "add", "eu", "--url", eu1.gateway, "--allow", "messages")
        async with await nats.connect(eu2.nats) as near, await nats.connect(us.nats, name="far") as far:
            for client, subject in [(near, "eu.echo"), (far, "us.echo")]:
                await client.subscribe(subject, queue="q", cb=echo)
                await client.flush()
                await client.flush()
            until(lambda: interests(eu2, "us") == interests(us, "eu") == 1)
            assert (await near.request("us.echo", b"a", TIMEOUT)).data == b"a"
            assert (await far.request("eu.echo", b"b", TIMEOUT)).data == b"b"

            assert [route["remote_name"] for route in monitor(eu2, "routez")["routes"]] == ["eu1"]
            assert [(c["name"], c["in_msgs"]) for c in monitor(us, "connz")["connections"]] == [("far", 2)]
            assert monitor(us, "varz")["connections"] == 1
            assert monitor(us, "jsz")["meta_cluster"]["leader"] == "us1"
            assert monitor(us, "healthz") == {"status": "ok"}

            cli(us.address, "gateway", "add", "eu", "--url", eu1.gateway, "--allow", "read")
            until(lambda: interests(eu2, "us") == interests(us, "eu") == -1)
            with pytest.raises(NoRespondersError):
                await far.request("eu.echo", b"", TIMEOUT)


@run
async def test_tls(tmp_path: Path) -> None:
    await asyncio.to_thread(subprocess.check_output, [program(), "certs", "--clusters", "eu", "--out", str(tmp_path)])
    with listener(tmp_path, "--tls-cert", tmp_path / "eu.pem", "--tls-key", tmp_path / "eu-key.pem") as server:
        trusted = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        trusted.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13
        async with await nats.connect(server.nats, tls=trusted, allow_reconnect=False) as nc:
            await nc.subscribe("echo", cb=echo)
            assert (await nc.request("echo", b"a", TIMEOUT)).data == b"a"
        with pytest.raises(ssl.SSLCertVerificationError):
            await nats.connect(server.nats, allow_reconnect=False)


class Closed:
    """A closed cluster, and the errors that its NATS clients receive."""

    def __init__(self, server: Server) -> None:
        self.server, self.key_file = server, server.folder / "admin.key"
        self.errors: asyncio.Queue[Exception] = asyncio.Queue()
        cli(server.address, "user", "create", "admin", "--role", "admin", "--key-out", str(self.key_file))
        self.admin_key = self.key_file.read_text().strip()
        self.run("access close --yes")

    def run(self, line: str) -> str:
        return cli(self.server.address, "--key-file", str(self.key_file), *line.split()).strip()

    async def connect(self, **options: Any) -> NatsClient:
        return await nats.connect(self.server.nats, allow_reconnect=False, error_cb=self.errors.put, **options)

    async def next_error(self) -> str:
        return str(await self.errors.get()).lower()


@pytest.fixture
def closed(tmp_path: Path) -> Iterator[Closed]:
    with listener(tmp_path) as server:
        yield Closed(server)


@run
async def test_keys_and_nkeys_authenticate(closed: Closed) -> None:
    seed = nkeys.encode_seed(os.urandom(32), nkeys.PREFIX_BYTE_USER).decode()
    public = nkeys.from_seed(bytearray(seed.encode())).public_key.decode()
    rejected: list[dict[str, str]] = [{}, {"token": "wrong"}, {"nkeys_seed_str": seed}]
    for options in rejected:
        with pytest.raises(nats.errors.Error, match="Authorization Violation"):
            await closed.connect(**options)
    closed.run(f"user create app --nkey {public} --nats-namespace team --role admin")

    reader, writer = await asyncio.open_connection(*closed.server.nats.split(":"))
    forged = {"nkey": public, "sig": base64.b64encode(bytes(64)).decode()}
    writer.write(f"CONNECT {json.dumps(forged)}\r\n".encode())
    assert (await reader.read()).endswith(b"-ERR 'Authorization Violation'\r\n")
    writer.close()

    app = await closed.connect(nkeys_seed_str=seed)
    await app.subscribe("echo", cb=echo)
    await app.jetstream(timeout=TIMEOUT).add_stream(name="private")
    assert "private" in closed.run("stream ls --namespace team")
    async with await closed.connect(user="admin", password=closed.admin_key) as other_namespace:
        with pytest.raises(NoRespondersError):
            await other_namespace.request("echo", b"", TIMEOUT)
    closed.run(f"user edit app --remove-nkey {public}")
    await asyncio.to_thread(until, lambda: app.is_closed)


@run
async def test_grants_limit_core_subjects_and_streams(closed: Closed) -> None:
    key = closed.run("user create app")
    closed.run("grant app read * --subject echo")
    closed.run("grant app publish orders --subject orders.eu")
    async with await closed.connect(token=closed.admin_key) as admin, await closed.connect(token=key) as app:
        manager, js = admin.jetstream(timeout=TIMEOUT), app.jetstream(timeout=TIMEOUT)
        await manager.add_stream(name="orders", subjects=["orders.*"], allow_rollup_hdrs=True)
        await app.subscribe("echo", cb=echo)
        eavesdropper = await app.subscribe("_INBOX.known")
        await js.publish("orders.eu")
        assert (await admin.request("echo", b"a", TIMEOUT)).data == b"a"

        await app.subscribe("_INBOX.>")
        assert 'subscription to "_inbox.>"' in await closed.next_error()
        await app.publish("orders.us")
        assert 'publish to "orders.us"' in await closed.next_error()
        await app.publish("orders.eu", reply="commands")
        assert 'reply of "commands"' in await closed.next_error()
        for denied in [js.get_msg("orders", 1), js.publish("orders.eu", headers={"Nats-Rollup": "all"})]:
            with pytest.raises(APIError, match="mainstem grant"):
                await denied

        deliveries = await admin.subscribe("_INBOX.known")
        await manager.add_consumer("orders", durable_name="push", deliver_subject="_INBOX.known")
        await deliveries.next_msg(TIMEOUT)
        assert 'subscription to "_inbox.known"' in await closed.next_error()
        closed.run("revoke app read * --subject echo")
        assert 'subscription to "echo"' in await closed.next_error()
        assert eavesdropper.pending_msgs == 0


@run
async def test_grant_names_a_consumer(closed: Closed) -> None:
    key = closed.run("user create fraud --consume payments/fraud* --read payments")
    async with await closed.connect(token=closed.admin_key) as admin, await closed.connect(token=key) as app:
        manager, js = admin.jetstream(timeout=TIMEOUT), app.jetstream(timeout=TIMEOUT)
        await manager.add_stream(name="payments", subjects=["payments"])
        await manager.publish("payments", b"1")
        await manager.add_consumer("payments", durable_name="ledger")
        await js.add_consumer("payments", durable_name="fraud")
        assert [info.name for info in await js.consumers_info("payments")] == ["fraud"]
        for denied in [js.consumer_info("payments", "ledger"), js.add_consumer("payments", durable_name="other")]:
            with pytest.raises(APIError, match="mainstem grant fraud consume payments/"):
                await denied

        pull = "$JS.API.CONSUMER.MSG.NEXT.payments."
        own = await app.request(f"{pull}fraud", b"", TIMEOUT, old_style=True)
        await own.ack_sync(TIMEOUT)
        assert (own.data, (await app.request(f"{pull}ledger", b"", TIMEOUT, old_style=True)).data) == (b"1", b"")
        await app.publish((await admin.request(f"{pull}ledger", b"", TIMEOUT, old_style=True)).reply, b"+ACK")
        assert 'publish to "$js.ack.payments.ledger"' in await closed.next_error()
        assert (await manager.consumer_info("payments", "ledger")).num_ack_pending == 1

        subscriptions = {name: await app.subscribe(f"_INBOX.{name}") for name in ("fraud-push", "ledger-push")}
        await app.flush()
        for name in subscriptions:
            await manager.add_consumer("payments", durable_name=name, deliver_subject=f"_INBOX.{name}")
        assert (await subscriptions["fraud-push"].next_msg(TIMEOUT)).data == b"1"
        assert 'subscription to "_inbox.ledger-push"' in await closed.next_error()
        assert subscriptions["ledger-push"].pending_msgs == 0
        ordered = await js.subscribe("payments", stream="payments", ordered_consumer=True)
        assert (await ordered.next_msg(TIMEOUT)).data == b"1"
    await asyncio.to_thread(until, lambda: "nats.sign_in" in closed.run("access audit"))
