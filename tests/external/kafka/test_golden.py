"""Topics and offsets stay readable in a data directory of cluster version 5, and in a backup of format 2."""

import os
import subprocess
from pathlib import Path

import pytest
from confluent_kafka.admin import ConfigResource

from servers import cli
from support import admin, commit, committed, config, create, listener, produce, read

ARCHIVE = Path(__file__).parents[2] / "support/golden/kafka-v5.tar.gz"
TOPIC, GROUP = "orders.eu", "billing v2"
SETTINGS = {"cleanup.policy": "compact", "min.compaction.lag.ms": "5000"}
RECORDS = [
    {"key": b"plain", "value": b"first", "headers": [("trace", b"1"), ("trace", None)], "timestamp": 1_700_000_000_000},
    {"key": b"\xff\x00 binary", "value": b"", "headers": None, "timestamp": 1_600_000_000_000},
]


def write_archive(folder):
    with listener(folder / "node", "--name", "golden") as node:
        conf = config(node)
        create(conf, TOPIC, 2, SETTINGS)
        records = [{**record, "partition": partition} for partition in (0, 1) for record in RECORDS]
        produce({**conf, "enable.idempotence": True}, TOPIC, records)
        commit(conf, GROUP, TOPIC, 1, "note")
        cli(node.address, "backup", "run", "orders_eu", "--to", f"{folder}/backup")
        # A clean shutdown also writes the state machines' tables.
        node.stop()
    subprocess.run(
        ["tar", "--exclude=LOG*", "--exclude=OPTIONS*", "-czf", ARCHIVE, "node/data", "backup"], cwd=folder, check=True
    )


@pytest.mark.parametrize("is_restored", [False, True], ids=["data", "backup"])
def test_version_5_is_readable_and_writable(tmp_path, tmp_path_factory, is_restored):
    # A committed archive must not change.
    if os.environ.get("UPDATE") and not ARCHIVE.exists():
        write_archive(tmp_path_factory.mktemp("golden"))
    subprocess.run(["tar", "-xzf", ARCHIVE, "backup" if is_restored else "node"], cwd=tmp_path, check=True)
    with listener(tmp_path / "node", "--name", "golden") as node:
        if is_restored:
            cli(node.address, "backup", "restore", "orders_eu", "--from", f"{tmp_path}/backup")
        conf = config(node)
        for partition in (0, 1):
            assert [
                {"key": one.key(), "value": one.value(), "headers": one.headers(), "timestamp": one.timestamp()[1]}
                for one in read(conf, TOPIC, partition=partition)
            ] == RECORDS
        position = committed(conf, GROUP, TOPIC)
        assert (position.offset, position.metadata) == (1, "note")
        settings = admin(conf, "describe_configs", ConfigResource("topic", TOPIC))
        assert {name: settings[name].value for name in SETTINGS} == SETTINGS
        assert produce(conf, TOPIC, [{"key": b"new", "value": b"third", "partition": 1}]) == [2]
