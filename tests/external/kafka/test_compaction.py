"""A record's key identifies it in every protocol and copy, and compaction never merges different keys."""

import json
import subprocess

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from servers import cli, until
from support import admin, config, create, listener, produce, read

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


def test_a_new_stream_keeps_every_key_of_its_default_subject(node, stream):
    cli(node.address, "stream", "create", stream, "--compact-after=1s")
    for key, value in (("apple", "1"), ("pear", "2"), ("pear", "3")):
        cli(node.address, "pub", stream, value, f"--key={key}")
    await_records(config(node), stream, [(b"apple", b"1"), (b"pear", b"3")])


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


@pytest.mark.parametrize("flag", ["--compact-by-key", "--explicit-shards"])
def test_subjects_still_stand_for_keys_in_a_renamed_copy(node, stream, tmp_path, flag):
    conf, original = config(node), f"{stream}-prices"
    cli(node.address, "stream", "create", original, "--compact-after=1s", flag)
    for key in ("apple", "pear"):
        cli(node.address, "pub", f"{original}.{key}", "1")
    cli(node.address, "backup", "run", stream, f"--stream={original}", f"--to={tmp_path}")
    cli(node.address, "backup", "restore", original, f"--from={tmp_path}", f"--as={stream}")
    assert [one.key() for one in read(conf, stream)] == [b"apple", b"pear"]
    put(conf, stream, None, [b"apple"])
    until(lambda: [(one.key(), one.value()) for one in read(conf, stream)] == [(b"pear", b"1"), (b"apple", None)])


def test_offloaded_tombstones_expire(tmp_path):
    (tier := tmp_path / "tier").mkdir()
    with listener(tmp_path / "node") as node:
        cli(node.address, "cluster", "tier", "set", str(tier))
        create(config(node), "t", settings={"cleanup.policy": "compact", "local.retention.bytes": "1"})
        produce(config(node), "t", [{"key": "gone", "value": "1"}, {"key": "gone", "headers": {"why": "asked"}}])
        cli(node.address, "pub", "t.value", "8 bytes.", "-H", "KV-Operation:DEL")
        produce(config(node), "t", [{"key": "last", "value": "1"}])
        until(lambda: " 0 B local" in cli(node.address, "stream", "info", "t"))
        cli(node.address, "stream", "edit", "t", "--compact-after=1s", "--tombstone-ttl=1s", "--yes")
        until(lambda: [one.key() for one in read(config(node), "t")] == [b"value", b"last"])


def test_later_compaction_keeps_records_with_the_default_subject(node, stream):
    conf = config(node)
    cli(node.address, "stream", "create", stream, f"--subjects={stream}.>")
    produce(conf, stream, [b"no key", b"no key"])
    put(conf, stream, b"old", [b"a"])
    put(conf, stream, b"new", [b"a"])
    cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--compact-by-key", "--yes")

    until(lambda: b"old" not in [one.value() for one in read(conf, stream)])
    assert [one.value() for one in read(conf, stream)] == [b"no key", b"no key", b"new"]


def test_an_edit_cannot_change_what_a_subject_stands_for(node, stream):
    cli(node.address, "stream", "create", stream, f"--subjects=p{stream}.>", "--compact-after=1s", "--compact-by-key")
    cli(node.address, "stream", "edit", stream, f"--subjects=p{stream}.>,q{stream}.>", "--yes")
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", stream, f"--subjects=q{stream}.>", "--yes")
    cli(node.address, "stream", "create", f"{stream}-literal", f"--subjects=r{stream}.created")
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", f"{stream}-literal", "--compact-after=1s", "--compact-by-key", "--yes")


def test_a_fetched_key_is_the_one_that_compaction_compares(node, stream):
    conf = config(node)
    cli(node.address, "stream", "create", stream, f"--subjects={stream}.>")
    produce(conf, stream, [b"no key", b"no key"])
    cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--compact-by-key", "--yes")
    keys = [b"~x", b"k" * 300]
    for key in keys:
        cli(node.address, "pub", f"{stream}.{key.decode()}", "old")
    assert [one.key() for one in read(conf, stream)] == [None, None, *keys]
    put(conf, stream, b"new", keys)
    await_records(conf, stream, [(None, b"no key")] * 2 + [(key, b"new") for key in keys])


def test_a_value_with_the_header_of_a_marker_is_kept(node, stream):
    conf = config(node)
    create(conf, stream, 1, {**COMPACT, "delete.retention.ms": "100"})
    cli(node.address, "pub", f"{stream}.a", "value", "-H", "KV-Operation:PUT")
    put(conf, stream, None, [b"b"])
    put(conf, stream, b"last", [b"c"])
    await_records(conf, stream, [(b"a", b"value"), (b"c", b"last")])


def test_a_sharded_copy_has_the_records_of_a_key_in_one_shard(node, stream):
    conf, keys = config(node), [b"k%d" % number for number in range(6)]
    create(conf, stream)
    put(conf, stream, b"old", keys)
    cli(node.address, "stream", "edit", stream, "--compact-after=1h", "--compact-by-key", "--yes")
    put(conf, stream, b"new", keys)
    cli(node.address, "stream", "create", f"{stream}-copy", f"--source={stream}", "--shards=3", "--compact-after=1s")
    until(lambda: cli(node.address, "sub", f"{stream}-copy", "--raw").split() == ["new"] * 6)


def test_a_subject_that_would_separate_the_values_of_a_key_is_rejected(node, stream):
    def run(line):
        return cli(node.address, *line.format(stream).split())

    run("stream create {0}-sharded --shards 4 --compact-after 1s --compact-by-key")
    run("pub {0}-sharded.a value --key a")
    with pytest.raises(subprocess.CalledProcessError):
        run("pub {0}-sharded.created value --key a")


def test_a_message_for_the_digest_of_a_key_needs_the_key(node, stream):
    create(config(node), stream, 1, COMPACT)
    put(config(node), stream, b"old", [b"a b"])
    subject = json.loads(cli(node.address, "sub", stream, "--jsonl"))["subject"]
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "pub", subject, "new")
    cli(node.address, "pub", subject, "new", "--key", "a b")
    await_records(config(node), stream, [(b"a b", b"new")])


def test_a_sharded_stream_cannot_compare_keys_later(node, stream):
    cli(node.address, "stream", "create", stream, "--shards=4")
    with pytest.raises(subprocess.CalledProcessError):
        cli(node.address, "stream", "edit", stream, "--compact-after=1s", "--compact-by-key", "--yes")
