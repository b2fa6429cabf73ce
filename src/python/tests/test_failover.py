"""Workers, watches and publishers that keep running through region failovers."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import mainstem
from mainstem import Client, Consumer, Delivery
from servers import Server, cli, program, until

Regions = tuple[Server, Server]


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[Regions]:
    """Two linked clusters that the test may kill. The stream `jobs` and its consumer are mirrored from eu to us."""
    for name in ("eu", "us"):
        (tmp_path / name).mkdir()
    eu, us = (
        Server(tmp_path / name, "--cluster-name", name, "--gateway-listen", "127.0.0.1:0") for name in ("eu", "us")
    )
    try:
        eu.start()
        us.start()
        for one, name, other in ((eu, "us", us), (us, "eu", eu)):
            cli(one.address, "gateway", "add", name, "--url", other.gateway, "--allow", "read,publish,mirror,take-over")
        until(lambda: all(" up " in cli(one.address, "gateway", "ls") for one in (eu, us)))
        with Client(eu.address) as writer, Client(us.address) as mirror:
            writer.create_stream("jobs")
            writer.create_consumer("jobs", "worker", ack_wait=600)
            assert mirror.create_mirror("jobs", "eu").role == "mirror"
            until(lambda: mirror.consumers("jobs"))
        yield eu, us
    finally:
        eu.kill()
        us.kill()


def expect(consumer: Consumer, payload: str, *, fetch: bool = False) -> Delivery:
    message = consumer.fetch(wait=25)[0] if fetch else consumer.next(timeout=60)
    assert message is not None
    assert message.payload == payload.encode()
    return message


@pytest.mark.parametrize("fetch", [False, True])
def test_a_worker_follows_planned_promotions(regions: Regions, fetch: bool) -> None:
    with Client(regions[0].address) as eu, Client(regions[1].address) as us:
        with eu.consumer("jobs", "worker", prefetch=1) as worker:
            for writer, job in ((us, "first"), (eu, "second")):
                eu.publish("jobs", job)
                in_progress = expect(worker, job, fetch=fetch)
                assert writer.promote_mirror("jobs").role == "writer"
                in_progress.ack(confirm=True)
                assert writer.consumer_info("jobs", "worker").pending == 0
        # A program can start in the mirror's region.
        us.create_stream("jobs")
        us.create_consumer("jobs", "worker", ack_wait=600)
        us.publish("jobs", "third")
        with us.consumer("jobs", "worker") as worker:
            expect(worker, "third", fetch=fetch).ack(confirm=True)
        assert [(mirror.name, mirror.role, mirror.writer) for mirror in us.mirrors()] == [("jobs", "mirror", "eu")]


@pytest.mark.parametrize("fetch", [False, True])
def test_acks_from_a_lost_region_do_not_acknowledge_other_messages(regions: Regions, fetch: bool) -> None:
    eu, us = regions
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(Client([eu.address, us.address]))
        survivor = stack.enter_context(Client(us.address))
        worker = stack.enter_context(client.consumer("jobs", "worker"))
        publisher = stack.enter_context(client.publisher("jobs"))
        publisher.publish("jobs", "done")
        expect(worker, "done", fetch=fetch).ack(confirm=True)
        status = ("consumer", "info", "jobs", "worker", "--format", "json")
        until(lambda: json.loads(cli(us.address, *status))["acknowledged"] == 1)
        cli(us.address, "gateway", "pause", "eu")
        for job in ("lost 1", "lost 2"):
            publisher.publish("jobs", job)
        acked_early, acked_late = (expect(worker, job, fetch=fetch) for job in ("lost 1", "lost 2"))

        eu.kill()
        if not fetch:
            acked_early.ack()
        survivor.promote_mirror("jobs", force=True)
        assert [publisher.publish("jobs", job).sequence for job in ("new 1", "new 2")] == [100_002, 100_003]
        new = [expect(worker, job, fetch=fetch) for job in ("new 1", "new 2")]
        if fetch:
            acked_early.ack()
        with pytest.raises(mainstem.Unavailable, match="failover"):
            acked_late.ack(confirm=True)
        worker.flush()
        assert survivor.consumer_info("jobs", "worker").pending == 2
        worker.ack(new, confirm=True)
        assert survivor.consumer_info("jobs", "worker").pending == 0


def test_a_watch_and_a_worker_follow_a_diverged_failback(regions: Regions) -> None:
    with Client(regions[0].address) as eu, Client(regions[1].address) as us:
        flags = eu.create_bucket("flags")
        flags.put("kept", "1")
        us.create_mirror("KV_flags", "eu")
        until(lambda: us.create_bucket("flags").get("kept"))
        cli(regions[1].address, "gateway", "pause", "eu")
        flags.put("region", "eu")
        flags.put("lost", "1")
        eu.publish("jobs", "lost")
        with flags.watch() as watch, eu.consumer("jobs", "worker") as worker:
            expect(worker, "lost").ack(confirm=True)
            values = {entry.key: entry.value for entry in watch.until_caught_up()}
            for stream in ("jobs", "KV_flags"):
                us.promote_mirror(stream, force=True)
            us.bucket("flags").put("region", "us")
            cli(regions[1].address, "gateway", "resume", "eu")
            until(lambda: [mirror.role for mirror in eu.mirrors()] == ["fenced", "fenced"])
            while values != {"kept": b"1", "region": b"us", "lost": None}:
                entry = watch.next(timeout=60)
                assert entry is not None
                values[entry.key] = entry.value
            eu.publish("jobs", "in us")
            expect(worker, "in us").ack(confirm=True)

            rejoined = eu.rejoin_mirror("jobs")
            assert (rejoined.aside, rejoined.aside_messages, rejoined.aside_from) == ("jobs-aside-1", 1, {0: 1})
            until(lambda: any(mirror.name == "jobs" and mirror.behind == 0 for mirror in eu.mirrors()))
            eu.promote_mirror("jobs")
            eu.publish("jobs", "back")
            expect(worker, "back").ack(confirm=True)


@pytest.mark.parametrize("role", ["fenced", "mirror"])
def test_an_outdated_copy_redirects_acks_to_the_writer(regions: Regions, role: str) -> None:
    with Client(regions[0].address) as eu, Client(regions[1].address) as us:
        if role == "fenced":
            cli(regions[1].address, "gateway", "pause", "eu")
            us.promote_mirror("jobs", force=True)
            cli(regions[1].address, "gateway", "resume", "eu")
        else:
            us.promote_mirror("jobs")
        until(lambda: [mirror.role for mirror in eu.mirrors()] == [role])
        # The copy in eu never receives the job.
        cli(regions[1].address, "gateway", "pause", "eu")
        us.publish("jobs", "only in us")
        with Client([server.address for server in regions]) as client, client.consumer("jobs", "worker") as worker:
            worker.ack([expect(worker, "only in us", fetch=True)])
            assert us.consumer_info("jobs", "worker").pending == 0


def test_failover_commands_report_consumers_and_deleted_messages(regions: Regions) -> None:
    def status(server: Server, *arguments: str) -> str:
        command = [program(), "--server", server.address, "mirror", *arguments, "--yes"]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stderr

    with Client(regions[0].address) as eu:
        until(lambda: "consumers: 1 followed" in cli(regions[1].address, "mirror", "status", "jobs"))
        cli(regions[1].address, "gateway", "pause", "eu")
        eu.publish("jobs", "deleted")
        cli(regions[0].address, "stream", "purge", "jobs", "--yes")
        promoted = status(regions[1], "promote", "jobs", "--force")
        cli(regions[1].address, "gateway", "resume", "eu")
        until(lambda: [mirror.role for mirror in eu.mirrors()] == ["fenced"])
        rejoined = status(regions[0], "rejoin", "jobs")
        assert "1 message had been published only in this cluster; jobs-aside-1 keeps any that were not" in rejoined
        assert "1 mirrored consumer will continue here" in promoted
