"""Tests mirrored durability through every protocol."""

from __future__ import annotations

import asyncio
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import nats
import pytest
from nats.js.errors import APIError

from mainstem import Client
from regions import admin, http_call, key_of, link, mirrored, region, says
from servers import freeze, program, until
from support import TIMEOUT, run


@pytest.fixture
def raised(regions):
    eu, us = regions
    admin(eu, "stream edit orders --durability mirrored")
    admin(eu, "kv edit state --durability mirrored")
    return eu, us


@run
async def test_nothing_is_acknowledged_or_visible_without_the_standby(raised):
    eu, us = raised
    admin(eu, "stream create logs")
    admin(eu, "consumer create orders worker")
    with Client(eu.address, key=key_of(eu)) as client:
        assert client.publish("orders", b"confirmed").mirrored
        assert not client.publish("logs", b"line").mirrored
    assert '"mirrored":true' in http_call(eu, "POST", "/v1/pub/orders", "confirmed")
    assert '"mirrored":true' in http_call(eu, "PUT", "/v1/kv/state/k", "confirmed")

    async with await nats.connect(eu.nats, token=key_of(eu)) as connection:
        js = connection.jetstream(timeout=TIMEOUT)
        freeze(us.process)
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(says, eu, "pub orders hidden --msg-id same") for _ in range(2)]
            calls.append(pool.submit(http_call, eu, "POST", "/v1/pub/orders", "hidden"))
            calls.append(pool.submit(http_call, eu, "PUT", "/v1/kv/state/k", "hidden"))
            with pytest.raises(APIError):
                await js.publish("orders", b"hidden")
            for call in calls:
                assert "STANDBY_UNAVAILABLE" in await asyncio.wrap_future(call)
        with pytest.raises(APIError, match="standby"):
            await js.publish("orders", b"rejected")
    assert "stored nothing" in says(eu, "pub orders rejected")
    assert mirrored(eu, "orders").split() == ["confirmed"] * 2
    assert "hidden" not in says(eu, "consume orders worker") + http_call(eu, "GET", "/v1/kv/state/k")
    admin(eu, "pub logs line")
    until(lambda: "region lower-durability --standby us" in says(eu, "cluster health"))

    assert "lowered 2 streams" in says(eu, "region lower-durability --standby us --hold 0s --yes")
    ack = http_call(eu, "POST", "/v1/pub/orders", "lowered")
    assert "sequence" in ack
    assert "mirrored" not in ack
    assert "is lowered" in says(eu, "cluster health")
    us.process.send_signal(signal.SIGCONT)
    admin(eu, "cluster health")
    assert "mirrored to us" in says(eu, "stream info orders")
    assert "lowered" in mirrored(us, "orders")
    until(lambda: all(f"durability.{action}" in says(eu, "access audit") for action in ("lower", "restore")))


def test_forced_failover_keeps_acks_and_locks_with_a_third_region(raised, tmp_path):
    eu, us = raised
    admin(eu, "stream create logs")
    admin(eu, "kv create locks --durability mirrored")
    with region(tmp_path, "ap") as ap:
        link(eu, ap)
        link(us, ap)
        admin(ap, "mirror create orders --from eu")
        admin(eu, "pub orders first --msg-id 1")
        until(lambda: says(us, "region failover --from eu --force --dry-run").count("only if eu has lowered") == 3)
        command = [program(), "-s", eu.address, "--key-file", eu.folder / "admin.key", "lock", "job", "--lease=5m"]
        with subprocess.Popen([*command, "--", "sh", "-c", "echo held; sleep 99"], stdout=subprocess.PIPE) as holder:
            assert holder.stdout.readline() == b"held\n"
            holder.kill()
        us.kill()
        assert "STANDBY_UNAVAILABLE" in says(eu, "pub orders second --msg-id 2")
        assert mirrored(ap, "orders", "--consistency=local").split() == ["first"]
        eu.kill()
        assert 'only its standby "us"' in says(ap, "mirror promote orders --force --yes")
        us.start()
        assert "possible" in says(us, "region failover --from eu --force --dry-run")
        admin(us, "region failover --from eu --force --yes")
        assert "another client holds" in says(us, "lock job --wait 0s -- true")
        for line in ("first --msg-id 1", "third --msg-id 3", "second --msg-id 2"):
            admin(us, f"pub orders {line}")
        eu.start()
        admin(eu, "region failback --from us --yes")
        until(lambda: "mirrored to us" in says(eu, "stream info orders"))
        until(lambda: "aside" not in says(eu, "stream ls"))
        for one in (eu, us, ap):
            until(lambda one=one: mirrored(one, "orders", "--consistency=local") == "first\nthird\nsecond\n")


def test_gets_are_marked_stale_while_the_standby_may_have_taken_over(raised):
    eu, us = raised
    admin(eu, "kv put state k value")

    async def is_stale():
        async with await nats.connect(eu.nats, token=key_of(eu)) as connection:
            response = await connection.request("$JS.API.STREAM.MSG.GET.KV_state", b'{"seq": 1}', timeout=TIMEOUT)
            assert b'"message"' in response.data
            return b'"stale":true' in response.data

    assert not asyncio.run(is_stale())
    us.kill()
    until(lambda: asyncio.run(is_stale()))
    assert "may be stale" in says(eu, "kv get state k")
    assert "STANDBY_UNAVAILABLE" in says(eu, "kv get state k --consistency writer")
    us.start()
    until(lambda: not asyncio.run(is_stale()))


def test_policy_requires_the_level(regions):
    eu, us = regions
    assert "does not mirror the stream" in says(us, "stream create local --durability mirrored")
    admin(us, "region protect --from eu ord* --durability mirrored")
    admin(eu, "stream create orders2")
    for stream in ("orders", "orders2"):
        assert "mirrored to us" in says(eu, f"stream info {stream}")
    assert "mirrored to" not in says(eu, "kv info state")
    assert "requires mirrored durability" in says(eu, "stream edit orders --durability quorum --yes")
    admin(us, "region failover --from eu --yes")
    assert '"mirrored":true' in http_call(us, "POST", "/v1/pub/orders")
    assert "mirrored to eu" in says(us, "stream info orders")
    eu.kill()
    admin(us, "stream create refunds --durability mirrored")
    admin(us, "stream create orders3")
    until(lambda: "lowered to quorum" in says(us, "stream info orders3"))


@pytest.mark.parametrize("settings", ["--max-per-subject 1", "--retention interest"])
def test_acks_wait_for_changes_of_retention(regions, settings):
    eu, us = regions
    admin(eu, f"stream create s --durability mirrored {settings}")
    admin(eu, "consumer create s other --filter s.other")
    admin(us, "consumer info s other --cluster us")
    with Client(eu.address, key=key_of(eu)) as client:
        for name in ("a", "b"):
            client.create_consumer("s", name, filters=[f"s.{name}"])
        client.update_stream("s", max_per_subject=0)
        for _ in range(3):
            client.publish("s.b", b"kept")
        eu.kill()
    admin(us, "region failover --from eu --force --yes")
    assert says(us, "consume s b --raw" if "interest" in settings else "sub s --raw").count("kept") == 3
    # The deletions of an outdated limit can come after the read.
    assert '"max_per_subject": 0' in says(us, "stream info s --json")


def test_standby_is_not_removed_silently(raised):
    eu, us = raised
    assert "would reject publishes" in says(eu, "gateway rm us --yes")
    for line in ("stream rm orders", "mirror detach orders"):
        until(lambda line=line: "the writer will reject publishes" in says(us, line))
    admin(eu, "region lower-durability --standby us --yes")
    admin(eu, "gateway rm us --yes")
