"""Tests NATS monitoring, `$SYS` requests, traces and the limits on large messages."""

from __future__ import annotations

import json
import socket
import urllib.error
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.client import Client as NatsClient
from nats.errors import NoRespondersError
from nats.js.errors import APIError

from servers import ANY_PORT, Server, until
from support import TIMEOUT, listener, run
from test_core import Closed, echo, monitor

KEDA_QUERY = "jsz?acc=%24G&config=true&consumers=true"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Closed, Server]]:
    """A closed cluster. Only its second node shows details on the monitoring port."""
    folder, flags = tmp_path_factory.mktemp("pair"), ("--peer-listen", ANY_PORT, "--nats-payload-max", "8MiB")
    with (
        listener(folder / "n1", *flags, "--name", "n1", "--bootstrap") as first,
        listener(folder / "n2", *flags, "--name", "n2", "--join", first.peer, "--nats-monitor-details") as second,
    ):
        until(lambda: monitor(first, "varz")["routes"] == 1)
        yield Closed(first), second


async def system(nc: NatsClient, call: str, **options: Any) -> Any:
    return json.loads((await nc.request(f"$SYS.REQ.{call}", json.dumps(options).encode(), TIMEOUT)).data)


@run
async def test_closed_cluster_opts_in_to_details(pair: tuple[Closed, Server]) -> None:
    closed, second = pair
    async with await nats.connect(second.nats, token=closed.admin_key) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name="jobs")
        await js.add_consumer("jobs", durable_name="w", deliver_subject="_INBOX.private")
        await js.publish("jobs", b"a")

        account, consumers = {}, []

        def lists_the_consumer() -> bool:
            # The report omits a stream while its leader changes, as it can in a cluster that has just formed.
            nonlocal account, consumers
            (account,) = monitor(second, KEDA_QUERY)["account_details"]
            consumers = [one for stream in account["stream_detail"] for one in stream.get("consumer_detail", [])]
            return bool(consumers)

        until(lists_the_consumer)
        (consumer,) = consumers
        assert (account["id"], consumer["num_pending"]) == ("$G", 1)
        assert consumer["cluster"]["leader"] in ("n1", "n2")
        assert monitor(second, "accstatz")["account_statz"][0]["received"]["msgs"] >= 3
        assert monitor(second, "subsz")["num_subscriptions"] >= 1
        assert {"config", "stats", "meta"} <= set(monitor(second, "varz")["jetstream"])
        for path in (KEDA_QUERY, "subsz?subs=1", "connz?subs=detail&auth=1"):
            assert "_INBOX" not in str(monitor(second, path))
        with pytest.raises(urllib.error.HTTPError, match="403") as denied:
            monitor(second, "connz?filter_subject=a")
        denied.value.close()
        for path in (KEDA_QUERY, "accstatz?unused=1", "accountz"):
            assert "$G" not in str(monitor(closed.server, path))


@run
async def test_system_requests_are_private_to_administrators(pair: tuple[Closed, Server]) -> None:
    closed, _ = pair
    key = closed.run("user create app --read * --publish *")
    async with await closed.connect(token=closed.admin_key) as admin, await closed.connect(token=key) as app:
        assert (await system(app, "USER.INFO"))["data"]["user"] == "app"
        with pytest.raises(NoRespondersError):
            await system(app, "SERVER.PING")
        assert "permissions violation" in await closed.next_error()
        observer = await app.subscribe(">")
        await system(app, "USER.INFO")
        await observer.next_msg(TIMEOUT)

        inbox = await admin.subscribe("_INBOX.pings")
        await admin.publish("$SYS.REQ.SERVER.PING", reply="_INBOX.pings")
        servers = [json.loads((await inbox.next_msg(TIMEOUT)).data)["server"] for _ in range(2)]
        assert {server["name"] for server in servers} == {"n1", "n2"}
        for server in servers:
            assert (await system(admin, f"SERVER.{server['id']}.VARZ"))["data"]["server_name"] == server["name"]
        report = await system(admin, "SERVER.PING.CONNZ", server_name="n1", user="app", auth=True, cid=0)
        assert [client["authorized_user"] for client in report["data"]["connections"]] == ["app"]
        assert "RELOAD is not supported" in (await system(admin, "SERVER.PING.RELOAD"))["error"]["description"]
        await admin.publish("end")
        assert (await observer.next_msg(TIMEOUT)).subject == "end"


@run
async def test_trace_probe_is_neither_stored_nor_delivered(pair: tuple[Closed, Server]) -> None:
    closed, _ = pair
    async with await closed.connect(token=closed.admin_key) as nc:
        js = nc.jetstream(timeout=TIMEOUT)
        await js.add_stream(name="traced")
        messages, reports = await nc.subscribe("traced"), await nc.subscribe("_INBOX.trace")
        for subject in ("traced", "$JS.API.STREAM.DELETE.traced"):
            await nc.publish(subject, reply="_INBOX.unused", headers={"Nats-Trace-Only": "true"})
        for only in ("true", "false"):
            headers = {"Nats-Trace-Dest": "_INBOX.trace", "Nats-Trace-Only": only}
            await nc.publish("traced", only.encode(), headers=headers)
            events = json.loads((await reports.next_msg(TIMEOUT)).data)["events"]
            assert [event["type"] for event in events] == ["in", "js", "eg"]
        assert (await messages.next_msg(TIMEOUT)).data == b"false"
        assert (await js.stream_info("traced")).state.messages == 1


@run
async def test_largest_core_message_crosses_a_route(pair: tuple[Closed, Server]) -> None:
    closed, second = pair
    key, payload = closed.admin_key, bytes(8 << 20)
    async with await closed.connect(token=key) as near, await nats.connect(second.nats, token=key) as far:
        await far.subscribe("echo", cb=echo)
        # This request follows the subscription on the route.
        await system(far, "SERVER.PING", server_name="n1")
        assert (await near.request("echo", payload, TIMEOUT)).data == payload
        js = near.jetstream(timeout=TIMEOUT)
        await js.add_stream(name="large")
        with pytest.raises(APIError) as rejected:
            await js.publish("large", payload)
        assert rejected.value.err_code == 10054


@pytest.mark.parametrize(("flags", "slow"), [((), 0), (("--nats-pending-max", "16MiB"), 1)])
@run
async def test_slow_consumer_limit(tmp_path: Path, flags: tuple[str, ...], slow: int) -> None:
    with (
        listener(tmp_path, "--nats-payload-max", "2MiB", *flags) as server,
        socket.create_connection(("127.0.0.1", int(server.nats.split(":")[1])), TIMEOUT) as paused,
    ):
        paused.sendall(b"CONNECT {}\r\nSUB pieces 1\r\n")
        until(lambda: monitor(server, "subsz")["num_subscriptions"] == 1)
        async with await nats.connect(server.nats) as nc:
            for _ in range(32):
                await nc.publish("pieces", bytes(1_900_000))
            await system(nc, "USER.INFO")
        assert monitor(server, "varz")["slow_consumers"] == slow
