"""Tests that sources and NATS mirrors resume after a restore."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import nats
import pytest
from nats.aio.client import Client

from servers import Server, cli
from support import TIMEOUT, listener, run
from test_streams import create, info_when, ok

COPIES = ("sourced", "mirrored")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Server]:
    with listener(tmp_path / "node") as server:
        yield server


async def publish(nc: Client, payload: bytes, sequence: int, copies: tuple[str, ...] = COPIES) -> None:
    """Publishes to the source, and checks that each copy stores the message at `sequence`."""
    await nc.request("log", payload, TIMEOUT)
    for name in copies:
        await info_when(nc, name, lambda info: info["state"]["last_seq"] >= sequence)
        assert (await nc.jetstream(timeout=TIMEOUT).get_msg(name, sequence)).data == payload


async def create_streams(nc: Client) -> None:
    await create(nc, "log")
    await create(nc, "sourced", sources=[{"name": "log"}])
    await create(nc, "mirrored", mirror={"name": "log"})
    await publish(nc, b"first", 1)


@pytest.mark.parametrize("lost", [("log", *COPIES), COPIES, ("log",)], ids=["all", "copies", "source"])
@run
async def test_copying_resumes(node: Server, tmp_path: Path, lost: tuple[str, ...]) -> None:
    vault = str(tmp_path / "vault")
    async with await nats.connect(node.nats) as nc:
        await create_streams(nc)
        for sequence, flags in [(2, ["--keep-settings"]), (3, [])]:
            cli(node.address, "backup", "run", "b", "--to", vault)
            for name in lost:
                await ok(nc, f"STREAM.DELETE.{name}")
            cli(node.address, "backup", "restore", *lost, "--from", vault, *flags)
            if not flags:
                for name in COPIES:
                    cli(node.address, "stream", "edit", name, "--source", "log")
            await create(nc, "log")
            await publish(nc, str(sequence).encode(), sequence)


@run
async def test_reused_sequences_are_not_skipped(node: Server, tmp_path: Path) -> None:
    vault = str(tmp_path / "vault")
    async with await nats.connect(node.nats) as nc:
        await create_streams(nc)
        cli(node.address, "backup", "run", "b", "--to", vault)
        await publish(nc, b"after the run", 2)
        await ok(nc, "STREAM.DELETE.log")
        cli(node.address, "backup", "restore", "log", "--from", vault)
        await publish(nc, b"restored", 3, ("sourced",))
        await info_when(nc, "mirrored", lambda info: "ahead of its source" in str(info["mirror"]))
        await ok(nc, "STREAM.DELETE.log")
        await create(nc, "log")
        await publish(nc, b"unrelated", 4, ("sourced",))
