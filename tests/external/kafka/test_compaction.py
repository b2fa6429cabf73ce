"""A record's key identifies it in every protocol and copy, and compaction never merges different keys."""

import subprocess

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from servers import cli, until
from support import admin, config, create, produce, read

COMPACT = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1000"}
KEYS = [b"a", b"b c", b""]


def put(conf, topic, value, keys=KEYS):
    produce(conf, topic, [{"key": key, "value": value} for key in keys])


def await_records(conf, topic, expected):
    def records():
        return [(one.key(), one.value()) for one in read(conf, topic)]

    until(lambda: len(records()) <= len(expected))
    assert records() == expected
    assert not any("Mainstem-Subject" in dict(one.headers() or []) for one in read(conf, topic))


def test_compaction_can_be_enabled_later(node, stream):
    conf = config(node)
    create(conf, stream)
    produce(conf, stream, [b"no key", b"no key"])
    put(conf, stream, b"old")
    put(conf, stream, b"new")
    changes = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in COMPACT.items()]
    admin(conf, "incremental_alter_configs", ConfigResource("topic", stream, incremental_configs=changes))
    put(conf, stream, None, [b"a"])

    await_records(conf, stream, [(None, b"no key"), (None, b"no key"), (b"b c", b"new"), (b"", b"new"), (b"a", None)])
    subjects = cli(node.address, "stream", "subjects", stream)
    assert f"{stream}.a" in subjects
    assert "\x01" not in subjects


def test_native_subjects_do_not_merge_the_keys_of_a_topic(node, stream):
    conf = config(node)
    create(conf, stream, settings=COMPACT)
    for subject, key in [(f"{stream}.eu", "x"), (f"{stream}.eu", "y"), (stream, "z")]:
        cli(node.address, "pub", subject, "native", f"--key={key}")
    put(conf, stream, b"kafka", [b"eu", b"x"])

    until(lambda: len(read(conf, stream)) == 4)
    assert [one.key() for one in read(conf, stream)] == [b"y", b"z", b"eu", b"x"]


def test_native_stream_needs_the_flag(node, stream):
    cli(node.address, "stream", "create", stream)
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--yes")
    cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--compact-by-key", "--yes")
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", stream, "--compact-by-key=false", "--yes")


def test_stream_that_compares_subjects_rejects_a_key_on_its_default_subject(node, stream):
    cli(node.address, "stream", "create", stream, "--compact-after=1h")
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "pub", stream, "1", "--key=pear")
    cli(node.address, "pub", f"{stream}.pear", "2", "--key=pear")
    assert [(one.key(), one.value()) for one in read(config(node), stream)] == [(b"pear", b"2")]


def test_tombstone_deletes_a_key_that_was_copied_from_a_compacted_topic(node, stream):
    conf, copy = config(node), f"{stream}-copy"
    create(conf, stream, settings=COMPACT)
    put(conf, stream, b"old")
    cli(node.address, "stream", "create", copy, "--compact-after=1s", f"--source={stream}")
    until(lambda: len(read(conf, copy)) == len(KEYS))
    cli(node.address, "stream", "edit", copy, "--source=none", f"--subject={copy}.>")
    put(conf, copy, None, [b"a"])

    await_records(conf, copy, [(b"b c", b"old"), (b"", b"old"), (b"a", None)])


def test_topic_of_an_earlier_release_is_restored_under_another_name(node, stream, tmp_path):
    conf, original = config(node), f"{stream}_a"
    settings = ["--compact-after=1s", "--explicit-shards", f"--kafka-topic={stream}.a"]
    cli(node.address, "stream", "create", original, *settings)
    put(conf, f"{stream}.a", b"old")
    cli(node.address, "backup", "run", stream, f"--stream={original}", f"--to={tmp_path}")
    cli(node.address, "backup", "restore", original, f"--from={tmp_path}", f"--as={stream}")
    put(conf, stream, b"new", [b"a"])

    await_records(conf, stream, [(b"b c", b"old"), (b"", b"old"), (b"a", b"new")])
    assert f"{stream}.a" not in cli(node.address, "stream", "info", stream)
