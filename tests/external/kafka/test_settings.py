"""The settings of topics read back as written, and take effect."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME, Producer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ConfigSource

from servers import cli
from support import TIMEOUT, admin, config, create, error_of, listener, produce, read

COMPACT = {"cleanup.policy": "compact"}
MAX = str(2**63 - 1)
SECOND_US = 1_000_000


def alter(conf, topic, name, value, operation=AlterConfigOpType.SET):
    change = ConfigEntry(name, value, incremental_operation=operation)
    admin(conf, "incremental_alter_configs", ConfigResource("topic", topic, incremental_configs=[change]))


def overrides(conf, topic):
    entries = admin(conf, "describe_configs", ConfigResource("topic", topic)).values()
    return {one.name: one.value for one in entries if one.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value}


def spec(node, stream):
    return json.loads(cli(node.address, "stream", "info", stream, "--json"))


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"cleanup.policy": "delete", "retention.ms": "604800000", "min.insync.replicas": "1"},
        {**COMPACT, "segment.ms": "20000", "min.cleanable.dirty.ratio": "0.01"},
        {**COMPACT, "retention.ms": "86400000", "min.compaction.lag.ms": "1"},
        {"cleanup.policy": "delete,compact", "retention.ms": "-1", "delete.retention.ms": MAX},
        {"message.timestamp.type": "LogAppendTime", "max.message.bytes": "50000000", "retention.ms": "1"},
        {"segment.index.bytes": "1024", "remote.storage.enable": "false", "retention.ms": MAX},
        *({"compression.type": codec} for codec in ("snappy", "gzip", "uncompressed")),
    ],
)
def test_settings_read_back_as_written(node, stream, settings):
    conf = config(node)
    create(conf, stream, settings=settings)
    assert overrides(conf, stream) == settings
    alter(conf, stream, "flush.ms", "5")
    assert overrides(conf, stream) == {**settings, "flush.ms": "5"}
    # MirrorMaker deletes every setting that has its default at the source.
    for name in ("flush.ms", "leader.replication.throttled.replicas"):
        alter(conf, stream, name, None, AlterConfigOpType.DELETE)
    assert overrides(conf, stream) == settings


@pytest.mark.parametrize(
    ("lag", "delay_us"),
    [
        ({"min.compaction.lag.ms": MAX}, 36_525 * 86_400 * SECOND_US),
        ({"max.compaction.lag.ms": "2000"}, 2 * SECOND_US),
        ({"max.compaction.lag.ms": MAX}, 3_600 * SECOND_US),
    ],
)
def test_compaction_delay_is_within_its_bounds(node, stream, lag, delay_us):
    create(config(node), stream, settings={**COMPACT, **lag})
    assert spec(node, stream)["compact_after_us"] == delay_us
    assert overrides(config(node), stream) == {**COMPACT, **lag}


def test_retention_applies_when_the_policy_gains_delete(node, stream):
    create(config(node), stream, settings={**COMPACT, "retention.ms": "60000"})
    assert spec(node, stream)["limits"]["max_age_us"] is None
    alter(config(node), stream, "cleanup.policy", "delete", AlterConfigOpType.APPEND)
    assert spec(node, stream)["limits"]["max_age_us"] == 60 * SECOND_US


def test_native_stream_gains_no_default_retention(node, stream):
    cli(node.address, "stream", "create", stream, "--compact-after=1h")
    alter(config(node), stream, "cleanup.policy", "compact,delete")
    assert overrides(config(node), stream)["retention.ms"] == "-1"


def test_native_edit_is_reported_and_kept(node, stream):
    conf = config(node)
    create(conf, stream, settings={**COMPACT, "max.compaction.lag.ms": "2000", "segment.ms": "1000"})
    cli(node.address, "stream", "edit", stream, "--compact-after=1m", "--max-bytes=1000000", "--yes")
    alter(conf, stream, "segment.ms", "2000")
    assert overrides(conf, stream) == {
        "cleanup.policy": "compact,delete",
        "min.compaction.lag.ms": "60000",
        "retention.bytes": "1000000",
        "retention.ms": "-1",
        "segment.ms": "2000",
    }
    assert spec(node, stream)["limits"]["max_age_us"] is None


def test_concurrent_edits_are_all_kept(node, stream):
    create(config(node), stream)
    names = ["segment.ms", "segment.bytes", "flush.ms", "flush.messages", "retention.ms", "retention.bytes"]
    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(lambda name: alter(config(node), stream, name, "1000000"), names))
    assert overrides(config(node), stream) == dict.fromkeys(names, "1000000")


def test_export_carries_the_settings(node, stream, tmp_path):
    settings = {"message.timestamp.type": "LogAppendTime", "segment.ms": "1000"}
    with listener(tmp_path / "origin") as origin:
        create(config(origin), stream, settings=settings)
        (tmp_path / "topics.toml").write_text(cli(origin.address, "export"))
    cli(node.address, "apply", str(tmp_path / "topics.toml"), "--yes")
    assert overrides(config(node), stream) == settings


def test_default_retention_is_a_setting(tmp_path):
    with listener(tmp_path, "--kafka-retention=30days") as node:
        create(config(node), "orders")
        assert spec(node, "orders")["limits"]["max_age_us"] == 30 * 86_400 * SECOND_US
        assert overrides(config(node), "orders") == {}


def test_record_above_the_servers_limit_is_rejected(node, stream):
    conf = config(node, message_max_bytes=10_000_000)
    create(conf, stream, settings={"max.message.bytes": "10000000"})
    assert "MSG_SIZE_TOO_LARGE" in error_of(produce, conf, stream, [bytes(5_000_000)])


def test_append_time_replaces_the_timestamps_of_new_records(node, stream):
    conf, reports = config(node), []
    create(conf, stream)
    produce(conf, stream, [{"value": b"v", "timestamp": 1000}])
    alter(conf, stream, "message.timestamp.type", "LogAppendTime")
    producer, began_ms = Producer(conf), int(time.time() * 1000)
    for _ in range(2):
        producer.produce(stream, b"v", timestamp=1000, on_delivery=lambda _, sent: reports.append(sent.timestamp()))
        assert producer.flush(TIMEOUT) == 0
        time.sleep(0.005)
    assert [kind for kind, _ in reports] == [TIMESTAMP_LOG_APPEND_TIME] * 2
    assert began_ms <= reports[0][1] < reports[1][1]
    assert [one.timestamp() for one in read(conf, stream)] == [(TIMESTAMP_CREATE_TIME, 1000), *reports]
