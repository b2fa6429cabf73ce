"""Creates and deletes streams, consumers, keys and connections for MINUTES, and checks that resource use levels off.

The samples are written to the file SOAK_REPORT as they are taken.
"""

import itertools
import os
import socket
import time
from contextlib import suppress
from pathlib import Path

import pytest

from mainstem import Client

SECONDS = 60 * float(os.environ.get("MINUTES") or 120)
ROUND_SECONDS = 3
SAMPLE_SECONDS = 15
MIB = 1 << 20
# Each measure may rise by a tenth, and by this much. Write buffers fill and flush, so the peaks are compared.
TOLERANCES = {
    "memory_mib": 16,
    "descriptors": 8,
    "threads": 8,
    "files": 16,
    "log_mib": 32,
    "state_mib": 8,
    "disk_mib": 64,
}


@pytest.fixture(autouse=True)
def small_block_cache(monkeypatch):
    """This load takes hours to fill the default cache, which would look like a leak."""
    monkeypatch.setenv("MAINSTEM_STORAGE_BLOCK_CACHE", "8MiB")


def allocated_mib(directory):
    """Returns the space that each file under the directory occupies."""
    sizes = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            sizes.append(path.stat().st_blocks * 512 / MIB)
    return sizes


def measure(server):
    process, data = Path(f"/proc/{server.process.pid}"), server.folder / "data"
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    files = allocated_mib(data)
    return {
        "memory_mib": int(status["RssAnon"].split()[0]) / 1024,
        "descriptors": len(os.listdir(process / "fd")),
        "threads": int(status["Threads"]),
        "files": len(files),
        "log_mib": sum(allocated_mib(data / "log")),
        "state_mib": sum(allocated_mib(data / "state")),
        "disk_mib": sum(files),
    }


def run_round(addresses, number):
    """Uses a new client, consumer and key, and in every fifth round a new stream. Leaves nothing behind."""
    address = addresses[number % len(addresses)]
    with Client(address) as client:
        client.create_consumer("kept", f"c{number}", start="new")
        with client.publisher("kept") as publisher:
            for index in range(40):
                publisher.send(f"kept.{number}.{index % 8}", os.urandom(20_000), id=f"{number}-{index}")
            publisher.flush()
        for index in range(3):
            client.publish(f"kept.{number}.single", os.urandom(500), id=f"{number}-single-{index}")
        with client.consumer("kept", f"c{number}") as consumer:
            received = 0
            while received < 20:
                messages = consumer.fetch(20 - received, wait=60)
                assert messages
                consumer.ack(messages)
                received += len(messages)
        client.delete_consumer("kept", f"c{number}")
        client.bucket("keys").put(f"k{number}", "value", ttl=30)
        if number % 5 == 0:
            name = f"s{number}"
            client.create_stream(name, subjects=f"{name}.>", replicas=3)
            client.create_consumer(name, "worker")
            client.publish(f"{name}.a", os.urandom(50_000), id="only")
            assert len(list(client.read(name))) == 1
            client.delete_stream(name, grace=0)
    host, port = address.split(":")
    with socket.create_connection((host, int(port))) as abandoned:
        abandoned.sendall(b"GET /v1/")


def test_resource_use_levels_off(cluster, tmp_path):
    addresses = [server.address for server in cluster]
    with Client(addresses[0]) as client:
        client.create_stream("kept", subjects="kept.>", shards=2, replicas=3, max_age=120, duplicate_window=60)
        client.create_bucket("keys", replicas=3)
    samples, started = [], time.monotonic()
    with open(os.environ.get("SOAK_REPORT") or tmp_path / "soak.tsv", "w", buffering=1) as report:
        print("seconds", "node", *TOLERANCES, sep="\t", file=report)
        for number in itertools.count():
            elapsed = time.monotonic() - started
            if elapsed >= SECONDS:
                break
            if not samples or elapsed - samples[-1][0] >= SAMPLE_SECONDS:
                samples.append((elapsed, [measure(server) for server in cluster]))
                for node, values in enumerate(samples[-1][1], 1):
                    print(round(elapsed), node, *map(round, values.values()), sep="\t", file=report)
            run_round(addresses, number)
            time.sleep(max(started + elapsed + ROUND_SECONDS - time.monotonic(), 0))

    def peak(name, start, end):
        return max(node[name] for at, nodes in samples if start <= at / SECONDS < end for node in nodes)

    peaks = {name: (peak(name, 1 / 3, 2 / 3), peak(name, 2 / 3, 1)) for name in TOLERANCES}
    print(f"{number} rounds; peaks in the second and last third:", peaks)
    assert not [name for name, (before, after) in peaks.items() if after > 1.1 * before + TOLERANCES[name]]
