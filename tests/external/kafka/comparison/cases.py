"""Fixed histories, for limits, invalid requests and states that random operations would rarely reach."""

from .histories import COMPACTED, DAY, FOREVER, MAX, is_compacted
from .runner import op
from .topics import Filler, Record


def names():
    for name in ("", ".", "..", "a b", "a/b", "a*", "ü", 249, "a.b", "a_b", "A.b", "x..y", "z.", 250):
        yield op("create", name)
        yield op("describe", name)
    for partitions, factor in [(0, 1), (-2, 1), (1, 0), (1, -2), (1, 2), (1, 3)]:
        yield op("create", f"p{partitions}f{factor}", partitions, factor=factor)
    yield op("delete", "a_b")
    yield op("settings", "a b")


def defaults():
    yield op("create", "t")
    yield op("settings", "t", defaults=True)


def unusual_settings():
    invalid = {
        "unknown": ["1"],
        "retention.ms": ["-2", "soon", "", "1.5", f"{MAX}0", None],
        "retention.bytes": ["much"],
        "cleanup.policy": ["never", "Compact"],
        "compression.type": ["brotli", "GZIP"],
        "message.timestamp.type": ["createtime"],
        "max.message.bytes": ["-1", "2147483648"],
        "min.insync.replicas": ["0"],
        "delete.retention.ms": ["-1"],
        "min.compaction.lag.ms": ["-1"],
        "max.compaction.lag.ms": ["0"],
        "segment.ms": ["0", "soon"],
        "segment.bytes": ["1000"],
        "min.cleanable.dirty.ratio": ["2"],
        "preallocate": ["maybe"],
        "remote.storage.enable": ["true"],
    }
    valid = {
        "retention.ms": [" 1000 ", "+1000"],
        "retention.bytes": ["-2"],
        "cleanup.policy": ["", "compact, delete", "delete,delete"],
        "max.message.bytes": ["0"],
        "min.insync.replicas": ["2"],
        "unclean.leader.election.enable": ["true", "FALSE"],
        "message.timestamp.after.max.ms": ["3600000", MAX],
        "message.timestamp.before.max.ms": ["86400000", MAX],
        "leader.replication.throttled.replicas": ["*"],
        "segment.jitter.ms": ["100"],
    }
    for values in (invalid, valid):
        yield from (op("create", "t", 1, {name: value}, validate=True) for name in values for value in values[name])
    yield op("create", "t", 1, {"min.compaction.lag.ms": "2000", "max.compaction.lag.ms": "1000"}, validate=True)
    yield op("create", "spelling", 1, {"retention.ms": "+1000", "min.cleanable.dirty.ratio": "0"})
    yield op("settings", "spelling")
    yield op("create", "t", 1, {"cleanup.policy": "compact"})
    for edit in [
        ("set", "retention.ms", "soon"),
        ("set", "retention.ms", None),
        ("set", "unknown", "1"),
        ("delete", "unknown"),
        ("append", "retention.ms", "1"),
        ("append", "cleanup.policy", "delete"),
        ("append", "cleanup.policy", "delete"),
        ("subtract", "cleanup.policy", "delete"),
    ]:
        yield op("edit", "t", *edit)
        yield op("settings", "t")


def limits():
    """Each record has its own topic, so that a difference does not shift the offsets of the others."""
    small, large = {"max.message.bytes": "1000"}, {"max.message.bytes": "10000000"}
    for topic, settings, codec, batch in [
        ("key-1025", {}, "none", [Record("a"), Record(Filler(1025))]),
        ("key-60000", {}, "none", [Record(Filler(60_000))]),
        ("compacted-key-1025", COMPACTED, "none", [Record(Filler(1025))]),
        ("headers-64", {}, "none", [Record(headers=64)]),
        ("headers-65", {}, "none", [Record(headers=65)]),
        ("headers-500", {}, "none", [Record(headers=500)]),
        ("header-name-0", {}, "none", [Record(headers=(("", "v"),))]),
        ("header-name-256", {}, "none", [Record(headers=(("h" * 256, "v"),))]),
        ("header-value-100000", {}, "none", [Record(headers=(("h", Filler(100_000)),))]),
        ("header-reserved", {}, "none", [Record(headers=(("KV-Operation", "DEL"),))]),
        ("header-nats", {}, "none", [Record(headers=(("Nats-Msg-Id", "1"),))] * 2),
        ("default-compressible", {}, "zstd", [Record(value=Filler(2_000_000))]),
        ("default-exceeded", {}, "none", [Record(value=Filler(2_000_000, False))]),
        ("declared-compressible", {"max.message.bytes": "1048588"}, "zstd", [Record(value=Filler(2_000_000))]),
        ("small-exceeded", small, "none", [Record(value=Filler(1001))]),
        ("small-batch-exceeded", small, "none", [Record(value=Filler(600))] * 2),
        ("small-compressible", small, "gzip", [Record(value=Filler(5000))]),
        ("large", large, "none", [Record(value=Filler(5_000_000))]),
        ("no-key", COMPACTED, "none", [Record("a"), Record(None)]),
        ("no-timestamp", {}, "none", [Record(time=None)]),
        ("far-future", {}, "none", [Record(time=DAY)]),
    ]:
        yield op("create", topic, 1, {**FOREVER, **settings})
        yield op("produce", topic, 0, batch, codec)
        yield op("fetch", topic, 0, 0)


def invalid_positions():
    yield op("create", "t")
    yield op("produce", "t", 0, [Record(time=-70), Record(time=-60), Record(time=-80)])
    yield op("produce", "t", -1, [Record()])
    yield op("produce", "t", 0, [Record()], acks=2)
    for offset in (-1, 3, 4):
        yield op("fetch", "t", 0, offset)
    for offset in (-2, 0, 4):
        yield op("truncate", "t", 0, offset)
    yield op("offset", "t", 0, "max-timestamp")
    yield op("create", "c", 1, COMPACTED)
    yield op("produce", "c", 0, [Record("a"), Record("b")])
    yield op("truncate", "c", 0, 1)


def waiting_reader():
    """DeleteRecords moves the start of the partition, first behind a reader and then past it."""
    yield op("create", "t")
    yield op("produce", "t", 0, [Record()] * 3)
    yield op("fetch", "t", 0, 0)
    yield op("truncate", "t", 0, 2)
    yield op("fetch", "t", 0, 3)
    yield op("produce", "t", 0, [Record()] * 3)
    yield op("truncate", "t", 0, 5)
    yield op("fetch", "t", 0, 3)


def zero_limits():
    for name in ("retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"):
        for policy in ("delete", "compact,delete"):
            topic = f"{name}-{policy[0]}"
            yield op("create", topic, 1, {"cleanup.policy": policy, name: "0"})
            yield op("settings", topic)


def idempotence():
    def produce(epoch, sequence, producer="p"):
        return op("produce", "t", 0, [Record()] * 2, producer=producer, epoch=epoch, sequence=sequence)

    yield op("create", "t")
    yield op("init_producer", "p").until(lambda found: "epoch" in found)
    yield from (produce(0, sequence) for sequence in (0, 0, 2, 0, 6, 6, 3, 4, 6, 8, 10, 12, 4))
    yield from (produce(*position) for position in [(1, 2), (1, 2), (1, 0), (0, 14), (1, 2)])
    yield op("truncate", "t", 0, -1)
    yield from (produce(1, sequence) for sequence in (2, 4))
    yield op("offset", "t", 0, "latest")
    yield op("init_producer", "q").until(lambda found: "epoch" in found)
    # This is what a producer sends after the server has forgotten it.
    yield from (produce(0, 5, "q") for _ in range(2))


def long_lookups():
    """The lookups must pass more than 16 MiB of older records."""
    yield op("create", "t", 1, FOREVER)
    for index in range(72):
        yield op("produce", "t", 0, [Record(value=Filler(270_000, False), time=-DAY + 10 * index)])
    for index in (1, 70, 72):
        yield op("offset", "t", 0, -DAY + 10 * index)


def append_times():
    yield op("create", "t", 1, FOREVER)
    yield op("produce", "t", 0, [Record(time=-DAY)])
    yield op("edit", "t", "set", "message.timestamp.type", "LogAppendTime")
    yield op("produce", "t", 0, [Record(time=-DAY), Record(time=900)])
    yield op("edit", "t", "delete", "message.timestamp.type")
    yield op("produce", "t", 0, [Record(time=-100)])
    yield op("fetch", "t", 0, 0)
    for time in (-DAY, -200, 600):
        yield op("offset", "t", 0, time)


def _expiry(policy):
    yield op("create", "t", 1, {"cleanup.policy": policy, **FOREVER})
    yield op("produce", "t", 0, [Record("a"), Record("b"), Record("c")])
    yield op("commit", "g", "t", 0, 1)
    yield op("edit", "t", "set", "retention.ms", "1000")
    yield op("fetch", "t", 0, 2).until(lambda found: "@2" not in found)
    yield op("edit", "t", "set", "retention.ms", "-1")
    for position in ("earliest", "latest", -DAY):
        yield op("offset", "t", 0, position)
    yield op("produce", "t", 0, [Record("d")])
    yield op("fetch", "t", 0, 3)
    yield op("committed", "g")


def retention_by_age():
    return _expiry("delete")


def compacted_retention():
    return _expiry("compact,delete")


def retention_by_size():
    """Each record has its own segment, and each partition has its own limit."""
    yield op("create", "t", 2, {**FOREVER, "segment.ms": "1000"})
    for partition, index in [(1, 0), (1, 1), *((0, index) for index in range(10))]:
        yield op("produce", "t", partition, [Record(value=Filler(10_000), time=-DAY + 10 * index)])
    yield op("edit", "t", "set", "retention.bytes", "35000")
    yield op("offset", "t", 0, "earliest").until(lambda found: found["offset"] >= 6)
    yield op("offset", "t", 1, "earliest")
    yield op("offset", "t", 0, "latest")
    yield op("fetch", "t", 0, 5)


def tombstones():
    """Tombstones expire, except in the last record. Kafka needs a second pass, which only new records trigger."""
    yield op("create", "t", 1, {**COMPACTED, "delete.retention.ms": "1"})
    yield op("produce", "t", 0, [Record("a", "v", -900), Record("b", "v", -900), Record("a", None, -900)])
    yield op("produce", "t", 0, [Record("c", "v", -800)])
    yield op("fetch", "t", 0, 0).until(is_compacted, compare=False)
    yield op("produce", "t", 0, [Record("d", None, -700)])
    yield op("fetch", "t", 0, 0).until(lambda found: "@2" not in found)
    for position in ("earliest", "latest"):
        yield op("offset", "t", 0, position)


def compacted_growth():
    for topic, batches in [("empty", []), ("used", [[Record("a")]])]:
        yield op("create", topic, 1, COMPACTED)
        yield from (op("produce", topic, 0, batch) for batch in batches)
        yield op("grow", topic, 2)


def keyless_compaction():
    """Kafka's compaction deletes the records without a key that a topic received earlier."""
    yield op("create", "t", 1, {**COMPACTED, **FOREVER, "cleanup.policy": "delete"})
    yield op("produce", "t", 0, [Record(key, "v", -900) for key in (None, None, "a", "a")])
    yield op("produce", "t", 0, [Record("b", "v", -800)])
    yield op("edit", "t", "set", "cleanup.policy", "compact")
    yield op("fetch", "t", 0, 0).until(lambda found: "@2" not in found)


def unusual_commits():
    yield op("create", "t", 2)
    for group, offset, options in [
        ("negative", -1, {}),
        ("very-negative", -5, {}),
        ("huge", 2**63 - 1, {}),
        ("metadata-4096", 0, {"metadata": Filler(4096)}),
        ("metadata-4097", 0, {"metadata": Filler(4097)}),
        ("epoch", 0, {"epoch": 0}),
        ("stranger", 0, {"member": "stranger"}),
        (1024, 0, {}),
        (1025, 0, {}),
    ]:
        yield op("commit", group, "t", 0, offset, **options)
        yield op("committed", group)
    yield op("commit", "rejected", "t", 2, 0)
    yield op("describe_group", "rejected")
    yield op("commit", "g", "missing", 0, 0)
    yield op("committed", "g", "missing", [0])
    yield op("delete_offset", "g", "t", 0)
    yield op("heartbeat", "g", "stranger")
    yield op("leave", "g", "stranger")


def empty_groups():
    """A group loses its last offset, or its last topic."""
    for group, removal in [("g", op("delete_offset", "g", "g", 0)), ("h", op("delete", "h"))]:
        yield op("create", group)
        yield op("commit", group, group, 0, 0)
        yield removal
        for method in ("committed", "describe_group", "delete_group"):
            yield op(method, group)


def invalid_joins():
    yield op("create", "t")
    yield op("try_join", "")
    yield op("try_join", "g", session_timeout_ms=1)
    yield op("try_join", "g", session_timeout_ms=1_800_001)
    yield op("try_join", "g", protocol=None)
    yield op("try_join", "g", member_id="stranger")
    yield op("join", "g", "first", "instance")
    yield op("rebalance", "g", ["first"])
    yield op("try_join", "g", protocol="other")
    yield op("try_join", "g", protocol_type="connect")
    yield op("try_join", "g", member_id="stranger")
    # A restarted static member replaces its predecessor without a rebalance.
    yield op("join", "g", "second", "instance")
    yield op("rebalance", "g", ["second"])
    yield op("heartbeat", "g", "first")
    yield op("commit", "g", "t", 0, 0, member="first")
    yield op("describe_group", "g")


CASES = [
    names,
    defaults,
    unusual_settings,
    limits,
    invalid_positions,
    waiting_reader,
    zero_limits,
    idempotence,
    long_lookups,
    append_times,
    retention_by_age,
    compacted_retention,
    retention_by_size,
    tombstones,
    compacted_growth,
    keyless_compaction,
    unusual_commits,
    empty_groups,
    invalid_joins,
]
