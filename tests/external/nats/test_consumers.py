"""Tests the settings, priority groups and resets of NATS consumers, with clients on different nodes."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

import nats
import pytest
from nats.aio.client import Client as NatsClient
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from servers import ANY_PORT, Server, cli
from support import TIMEOUT, listener, run

SECOND = 10**9


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    with contextlib.ExitStack() as stack:
        servers: list[Server] = []
        for name in ("n1", "n2", "n3"):
            join = ["--join", servers[0].peer] if servers else ["--bootstrap"]
            flags = ["--name", name, "--peer-listen", ANY_PORT, *join]
            servers.append(stack.enter_context(listener(tmp_path_factory.mktemp(name), *flags)))
        cli(servers[0].address, "cluster", "health", "--exit-when-healthy", "--nodes=3", "--interval=100ms")
        yield servers


class Worker:
    """Sends the requests for one stream, by default for its consumer `c`."""

    def __init__(self, nc: NatsClient, stream: str) -> None:
        self.nc = nc
        self.stream = stream

    async def api(self, call: str, **body: Any) -> Any:
        subject = "$JS.API." + call.format(self.stream)
        return json.loads((await self.nc.request(subject, json.dumps(body).encode(), timeout=TIMEOUT)).data)

    async def create(self, durable: str = "c", pedantic: bool = False, **settings: Any) -> int:
        """Returns the error code, or 0."""
        config = {"durable_name": durable, "ack_policy": "explicit", **settings}
        call = "CONSUMER.CREATE.{}." + durable
        return code(await self.api(call, stream_name=self.stream, config=config, pedantic=pedantic))

    async def info(self, name: str = "c") -> Any:
        return await self.api("CONSUMER.INFO.{}." + name)

    async def publish(self, count: int, token: str = "a") -> None:
        for _ in range(count):
            await self.nc.jetstream(timeout=TIMEOUT).publish(f"{self.stream}.{token}", b"x")

    async def pull(self, **request: Any) -> Subscription:
        inbox = await self.nc.subscribe(self.nc.new_inbox())
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self.stream}.c"
        await self.nc.publish(subject, json.dumps(request).encode(), reply=inbox.subject)
        return inbox

    async def wait(self, **request: Any) -> Subscription:
        """Returns when the request is waiting. It must be the only one on its node."""
        inbox = await self.pull(**request)
        while not (await self.info())["num_waiting"]:
            continue
        return inbox

    async def next(self, **request: Any) -> Msg:
        return await (await self.pull(**request)).next_msg(TIMEOUT)


@contextlib.asynccontextmanager
async def workers(nodes: list[Server], stream: str, **config: Any) -> AsyncIterator[tuple[Worker, Worker]]:
    async with await nats.connect(nodes[0].nats) as first, await nats.connect(nodes[1].nats) as second:
        a, b = Worker(first, stream), Worker(second, stream)
        assert not code(await a.api("STREAM.CREATE.{}", name=stream, subjects=[f"{stream}.>"], **config))
        yield a, b


def code(response: Any) -> int:
    return int(response["error"]["err_code"]) if "error" in response else 0


def header(message: Msg, name: str = "Status") -> str:
    return (message.headers or {}).get(name, "")


async def sequences(inbox: Subscription, count: int) -> list[int]:
    return [(await inbox.next_msg(TIMEOUT)).metadata.sequence.stream for _ in range(count)]


@run
async def test_overflow_serves_only_above_a_threshold(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        assert not await a.create(priority_policy="overflow", priority_groups=["g"])
        assert header(await a.next(group="other")) == "400"
        await a.publish(6)
        inbox = await a.pull(group="g", batch=10, min_pending=5, no_wait=True)
        assert await sequences(inbox, 2) == [1, 2]
        assert header(await inbox.next_msg(TIMEOUT)) == "404"
        standby = await b.wait(group="g", min_ack_pending=3)
        assert await sequences(await a.pull(group="g"), 1) == [3]
        assert await sequences(standby, 1) == [4]


@run
async def test_lower_priority_receives_the_rest(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        assert not await a.create(priority_policy="prioritized", priority_groups=["g"])
        low = await a.wait(group="g", batch=10, priority=5)
        high = await b.wait(group="g", batch=3, priority=1)
        await a.publish(5)
        assert await sequences(high, 3) == [1, 2, 3]
        assert await sequences(low, 2) == [4, 5]


@run
async def test_pin_holds_on_all_nodes_until_unpin_or_timeout(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        pinned: dict[str, Any] = {"priority_policy": "pinned_client", "priority_groups": ["g"]}
        assert not await a.create(**pinned)
        assert header(await b.next(group="g", no_wait=True)) == "404"
        await a.publish(5)
        first = header(await a.next(group="g"), "Nats-Pin-Id")
        standby = await b.wait(group="g")
        assert (await b.info())["priority_groups"][0]["pinned_client_id"] == first
        assert await sequences(await b.pull(group="g", id=first), 1) == [2]

        assert code(await a.api("CONSUMER.UNPIN.{}.c", group="other")) == 10160
        assert not code(await a.api("CONSUMER.UNPIN.{}.c", group="g"))
        second = header(await standby.next_msg(TIMEOUT), "Nats-Pin-Id")
        assert second not in ("", first)
        assert header(await a.next(group="g", id=first)) == "423"

        assert not await a.create(**pinned, priority_timeout=SECOND // 2)
        await b.next(group="g", id=second)
        assert header(await a.next(group="g"), "Nats-Pin-Id") not in ("", first, second)


@run
async def test_running_delivery_follows_resets_and_edits(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        assert not await a.create(filter_subject=f"{stream}.a", deliver_policy="by_start_sequence", opt_start_seq=1)
        await a.publish(3)
        await (await b.next()).ack_sync(TIMEOUT)
        await b.next()
        reset = await a.api("CONSUMER.RESET.{}.c")
        assert (reset["reset_seq"], reset["num_pending"], reset["num_ack_pending"]) == (2, 2, 0)
        assert await sequences(await b.pull(batch=2), 2) == [2, 3]
        inbox = await b.wait(batch=2)
        assert (await a.api("CONSUMER.RESET.{}.c", seq=3))["reset_seq"] == 3
        assert await sequences(inbox, 1) == [3]

        config = (await a.info())["config"] | {"filter_subject": f"{stream}.b", "headers_only": True}
        assert not await a.create(**config)
        await a.publish(1)
        await a.publish(1, "b")
        message = await inbox.next_msg(TIMEOUT)
        assert (message.subject, message.data, header(message, "Nats-Msg-Size")) == (f"{stream}.b", b"", "1")


@pytest.mark.parametrize("retention", ["limits", "interest"])
@run
async def test_start_beyond_the_end(nodes: list[Server], stream: str, retention: str) -> None:
    async with workers(nodes, stream, retention=retention) as (a, b):
        assert not await a.create(deliver_policy="by_start_sequence", opt_start_seq=4)
        await a.publish(5)
        assert (await a.info())["num_pending"] == 2
        assert await sequences(await b.pull(batch=2), 2) == [4, 5]
        assert (await b.info())["num_ack_pending"] == 2
        assert (await a.api("STREAM.INFO.{}"))["state"]["messages"] == (5 if retention == "limits" else 2)
        assert code(await a.api("CONSUMER.RESET.{}.c", seq=3)) == 10204


@run
async def test_start_times(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, _):
        await a.publish(1)
        last = (await a.api("STREAM.INFO.{}"))["state"]["last_ts"]
        starts = {"0001-01-01T00:00:00Z": 1, last: 1, last[:-1] + "001Z": 0, "2200-01-01T00:00:00Z": 0}
        for index, (time, pending) in enumerate(starts.items()):
            assert not await a.create(f"c{index}", deliver_policy="by_start_time", opt_start_time=time)
            info = await a.info(f"c{index}")
            assert (info["config"]["opt_start_time"], info["num_pending"]) == (time, pending)


@run
async def test_ack_on_another_node_is_sampled(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        metrics = await a.nc.subscribe(f"$JS.EVENT.METRIC.CONSUMER.ACK.{stream}.c")
        assert not await a.create(sample_freq="100%")
        await a.publish(1)
        message = await a.next()
        await asyncio.sleep(0.05)
        await b.nc.request(message.reply, b"+ACK", timeout=TIMEOUT)
        metric = json.loads((await metrics.next_msg(TIMEOUT)).data)
        assert metric["type"] == "io.nats.jetstream.metric.v1.consumer_ack"
        assert (metric["stream_seq"], metric["consumer_seq"], metric["deliveries"]) == (1, 1, 1)
        assert metric["ack_time"] >= SECOND // 25


@run
async def test_stream_limits_its_consumers(nodes: list[Server], stream: str) -> None:
    limits = {"max_ack_pending": 5, "inactive_threshold": 600 * SECOND}
    async with workers(nodes, stream, max_consumers=2, consumer_limits=limits) as (a, b):
        assert await a.create(max_ack_pending=6) == 10121
        assert await a.create(inactive_threshold=601 * SECOND) == 10153
        assert await a.create(pedantic=True) == 10157
        assert not await a.create()
        assert limits.items() <= (await a.info())["config"].items()
        assert sorted(await asyncio.gather(*(b.create(name) for name in "def"))) == [0, 10026, 10026]
        assert not await a.create(description="An update needs no capacity.")
        config = (await a.api("STREAM.INFO.{}"))["config"] | {"consumer_limits": {"max_ack_pending": 4}}
        assert code(await a.api("STREAM.UPDATE.{}", **config)) == 10069


@run
async def test_consumer_pages(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, b):
        # One query to the leader returns at most 250 consumers.
        names = [f"c{index:03}" for index in range(260)]
        for start in range(0, len(names), 20):
            assert not any(await asyncio.gather(*(a.create(name) for name in names[start : start + 20])))
        for offset in (0, 3, 258, 300):
            page = await b.api("CONSUMER.NAMES.{}", offset=offset)
            assert (page["consumers"], page["total"], page["offset"]) == (names[offset:], 260, min(offset, 260))
        page = await b.api("CONSUMER.LIST.{}", offset=2)
        assert [info["name"] for info in page["consumers"]] == names[2:258]
        assert (await b.api("STREAM.INFO.{}"))["state"]["consumer_count"] == 260


@run
async def test_large_settings_and_error_codes(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream, retention="workqueue") as (a, _):
        filters = [f"{stream}.{'x' * 50}.{index}" for index in range(100)]
        large: dict[str, Any] = {"backoff": [SECOND // 20] * 20, "max_ack_pending": 2**31 - 1}
        assert not await a.create("n" * 255, name="other", filter_subjects=filters, **large)
        (listed,) = (await a.api("CONSUMER.LIST.{}"))["consumers"]
        assert large.items() <= listed["config"].items()
        assert listed["config"]["filter_subjects"] == sorted(filters)
        assert listed["cluster"]["leader"] in ("n1", "n2", "n3")
        assert await a.create("n" * 256) == 10102
        assert await a.create() == 10099
        assert await a.create(filter_subject=filters[0]) == 10100
        assert await a.create(deliver_policy="new") == 10101
        assert await a.create(filter_subjects=["a.*", "a.b"], pedantic=True) == 10138
        assert not await a.create(filter_subjects=["a.*", "a.b"])
        assert await a.create(sample_freq="often") == 10095
        assert await a.create(priority_policy="overflow") == 10159


@run
async def test_pull_after_a_nak_receives_that_message(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, _):
        assert not await a.create()
        await a.publish(10)
        for sequence in range(1, 11):
            await (await a.next()).nak()
            assert await sequences(await a.pull(), 1) == [sequence]


@run
async def test_long_ack_subject_does_not_block_a_tight_byte_limit(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream) as (a, _):
        assert not await a.create()
        await a.publish(4)
        size = len(f"{stream}.a") + len(f"$JS.ACK.{stream}.c.1.1.1.{10**18}.2") + 1
        assert header(await a.next(max_bytes=size - 1)) == "409"
        assert (await a.next(max_bytes=size)).reply.startswith("$JS.ACK._.")
        for limit in (size + 1, 2 * size):
            inbox = await a.pull(batch=10, max_bytes=limit)
            assert (await inbox.next_msg(TIMEOUT)).data == b"x"
            assert header(await inbox.next_msg(TIMEOUT)) == "409"


@run
async def test_account_info_reports_usage_and_quota(nodes: list[Server], stream: str) -> None:
    cli(nodes[0].address, "quota", "set", "default", "--streams=1000", "--bytes=1GiB")
    async with workers(nodes, stream) as (a, _):
        assert not await a.create()
        await a.publish(1)
        info = await a.api("INFO")
        states = [listed["state"] for listed in (await a.api("STREAM.LIST"))["streams"]]
        assert info["streams"] == len(states)
        assert info["storage"] == sum(state["bytes"] for state in states)
        # The ephemeral consumers of other tests can expire between the two requests.
        assert info["consumers"] >= sum(state["consumer_count"] for state in states) > 0
        assert (info["limits"]["max_streams"], info["limits"]["max_storage"]) == (1000, 2**30)


@run
async def test_replicated_consumer_reports_its_election(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream, num_replicas=3) as (a, _):
        assert not await a.create()
        assert (await a.info())["cluster"]["leader_since"].endswith("Z")


@run
async def test_update_without_first_seq_keeps_it(nodes: list[Server], stream: str) -> None:
    async with workers(nodes, stream, first_seq=22) as (a, _):
        assert (await a.api("STREAM.UPDATE.{}", name=stream))["config"]["first_seq"] == 22
        assert code(await a.api("STREAM.UPDATE.{}", name=stream, first_seq=23))


@pytest.mark.parametrize("call", ["CONSUMER.DELETE.{}.c", "STREAM.DELETE.{}"])
@run
async def test_deletion_ends_a_waiting_pull(nodes: list[Server], stream: str, call: str) -> None:
    async with workers(nodes, stream) as (a, b):
        assert not await a.create()
        inbox = await b.wait()
        assert not code(await a.api(call))
        assert header(await inbox.next_msg(TIMEOUT)) == "409"
