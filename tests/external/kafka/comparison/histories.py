"""Generates random operations. They depend only on the seed, never on a response, so that results can be recorded."""

from .runner import op
from .topics import CODECS, Filler, Record

DAY = 86_400
MAX = str(2**63 - 1)
# Kafka's retention counts from the timestamps of records, and the histories use old ones.
FOREVER = {"retention.ms": "-1"}
# Kafka compacts only closed segments. With these settings, a batch whose time is 10 s later closes the segment.
COMPACTION = {"min.compaction.lag.ms": "1", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0.0"}
COMPACTED = {"cleanup.policy": "compact", **COMPACTION}

SETTINGS = {
    "retention.ms": ["-1", "0", "1", "86400000", "604800000", MAX],
    "retention.bytes": ["-1", "1", "1073741824", MAX],
    "min.compaction.lag.ms": ["0", "1", "60000"],
    "max.compaction.lag.ms": ["60000", "86400000", MAX],
    "delete.retention.ms": ["0", "1000", "86400000", MAX],
    "max.message.bytes": ["1000", "1048588", "50000000"],
    "compression.type": ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime"],
    "min.insync.replicas": ["1"],
    "unclean.leader.election.enable": ["false"],
    "segment.ms": ["1000", "604800000"],
    "segment.bytes": ["1048576", "1073741824"],
    "min.cleanable.dirty.ratio": ["0.01", "0.5"],
    "flush.messages": ["1", MAX],
    "preallocate": ["false"],
}
KEYS = [None, "", "a", "b", "a.b", "a b", "*", ">", "~a", "ключ", Filler(1024)]
VALUES = [None, "", "v", "w", "значение", Filler(5000)]
HEADERS = [(), (), (), (("h", "v"),), (("h", None), ("h", ""), ("H", "v")), (("a b", "line\r\nbreak"),)]


def topics(rng):
    """Creates, uses, deletes and recreates topics, including topics that are missing."""
    for _ in range(70):
        topic, partition = rng.choice(["a", "b.c", "D_e"]), rng.randrange(3)
        create = op("create", topic, rng.choice([-1, 1, 2, 3]), rng.choice([{}, FOREVER]), rng.choice([-1, 1]))
        yield rng.choice(
            [
                *[create] * 3,
                *[op("produce", topic, partition, [Record()])] * 2,
                op("create", topic, 2, validate=True),
                op("delete", topic),
                op("describe", topic),
                op("list_topics"),
                op("settings", topic),
                op("edit", topic, "set", "retention.bytes", "1000000"),
                op("fetch", topic, partition, 0),
                op("offset", topic, partition, "latest"),
                op("truncate", topic, partition, -1),
            ]
        )


def settings(rng):
    for topic, policies in [("d", ["delete"]), ("c", ["compact", "compact,delete", "delete,compact"])]:

        def some(policies=policies):
            chosen = {name: rng.choice(SETTINGS[name]) for name in rng.sample(sorted(SETTINGS), rng.randrange(4))}
            return {"cleanup.policy": rng.choice(policies), **chosen}

        yield op("create", topic, 1, some())
        for _ in range(14):
            name = rng.choice(sorted(SETTINGS))
            value = rng.choice(SETTINGS[name])
            yield rng.choice(
                [
                    *[op("edit", topic, "set", name, value)] * 3,
                    op("edit", topic, "set", name, value, validate=True),
                    op("edit", topic, "delete", name),
                    op("edit", topic, "set", "cleanup.policy", rng.choice(policies)),
                    op("replace", topic, some()),
                ]
            )
            yield op("settings", topic)


def records(rng):
    """Produces, fetches and deletes records, at and around both ends of the partitions."""
    kind = rng.choice(["CreateTime", "CreateTime", "LogAppendTime"])
    # kafka-python needs another package to read Snappy.
    codec = rng.choice(["producer", "producer", "uncompressed", "gzip", "lz4", "zstd"])
    yield op("create", "t", 2, {**FOREVER, "message.timestamp.type": kind, "compression.type": codec})
    ends = [0, 0]
    for _ in range(70):
        partition, choice = rng.randrange(2), rng.random()
        offset = max(0, ends[partition] + rng.randint(-6, 1))
        if choice < 0.4:
            batch = [
                Record(rng.choice(KEYS), rng.choice(VALUES), -rng.randint(60, 9 * DAY), rng.choice(HEADERS))
                for _ in range(rng.randint(1, 4))
            ]
            ends[partition] += len(batch)
            yield op("produce", "t", partition, batch, rng.choice(sorted(CODECS)), rng.choice([-1, 1]))
        elif choice < 0.7:
            yield op("fetch", "t", partition, offset)
        elif choice < 0.85:
            yield op("offset", "t", partition, rng.choice(["earliest", "latest"]))
        else:
            yield op("truncate", "t", partition, rng.choice([offset, offset, offset // 2, -1]))


def _lookups(rng, times):
    yield op("create", "t", 1, FOREVER)
    yield op("offset", "t", 0, -DAY)
    for end in range(4, len(times) + 1, 4):
        yield op("produce", "t", 0, [Record(time=time) for time in times[end - 4 : end]], rng.choice(sorted(CODECS)))
        if rng.random() < 0.3:
            yield op("truncate", "t", 0, rng.randrange(end))
        for _ in range(4):
            yield op("offset", "t", 0, rng.choice(times) + rng.choice([-1, 0, 0, 1]))


def past_times(rng):
    """Looks up times in a partition with unordered and repeated timestamps."""
    return _lookups(rng, [-DAY + 10 * (index + rng.randint(-6, 6)) for index in range(32)])


def future_times(rng):
    """Mixes past timestamps with future ones. Kafka accepts those that are at most an hour ahead."""
    return _lookups(rng, [rng.choice([-DAY, -DAY, 900]) + 10 * (index + rng.randint(0, 6)) for index in range(32)])


def is_compacted(result):
    keys = [record[0] for field, record in result.items() if field.startswith("@")]
    return len(keys) == len(set(keys))


def keyed_batches(rng, first, count):
    """Returns batches with one segment each. The last has a new key, because Kafka ignores its open segment."""
    for index in range(first, first + count - 1):
        keys = rng.choices(KEYS[1:], k=rng.randint(2, 5))
        yield [Record(key, rng.choice([None, "", f"v{index}", f"w{index}"]), -DAY + 10 * index) for key in keys]
    yield [Record(f"last{first}", "v", -DAY + 10 * (first + count - 1))]


def compaction(rng):
    policy = rng.choice(["compact", "compact,delete"])
    yield op("create", "t", 2, {**COMPACTED, **FOREVER, "cleanup.policy": policy})
    ends = [0, 0]
    for first in (0, 10):
        for partition in range(2):
            for batch in keyed_batches(rng, first, 6):
                ends[partition] += len(batch)
                yield op("produce", "t", partition, batch, rng.choice(sorted(CODECS)))
        for partition in range(2):
            yield op("fetch", "t", partition, 0).until(is_compacted)
            yield op("fetch", "t", partition, ends[partition] - rng.randint(1, 8))
            for position in ("earliest", "latest", -DAY + 10 * rng.randrange(first + 6)):
                yield op("offset", "t", partition, position)
    start = rng.randrange(1, ends[0])
    yield op("truncate", "t", 0, start)
    yield op("offset", "t", 0, "earliest")
    yield op("fetch", "t", 0, start)
    yield op("fetch", "t", 0, start - 1)


def late_compaction(rng):
    """Enables compaction for existing records, and disables it again."""
    yield op("create", "t", 1, {**COMPACTION, **FOREVER})
    for batch in keyed_batches(rng, 0, 8):
        yield op("produce", "t", 0, batch)
    yield op("edit", "t", rng.choice(["set", "append"]), "cleanup.policy", "compact")
    yield op("settings", "t")
    yield op("fetch", "t", 0, 0).until(is_compacted)
    for batch in keyed_batches(rng, 10, 4):
        yield op("produce", "t", 0, batch)
    yield op("fetch", "t", 0, 0).until(is_compacted)
    yield op("offset", "t", 0, "earliest")
    yield op("edit", "t", "set", "cleanup.policy", "delete")
    yield op("produce", "t", 0, [Record(None), Record("a"), Record("a")])
    yield op("offset", "t", 0, "earliest")
    yield op("fetch", "t", 0, 0)


def growth(rng):
    """Adds partitions to a topic that has records and a group."""
    count = rng.randint(1, 2)
    yield op("create", "t", count, FOREVER)
    yield op("produce", "t", 0, [Record("a")])
    yield op("commit", "g", "t", 0, 1)
    for _ in range(3):
        count += rng.randint(1, 2)
        yield op("grow", "t", count + 1, validate=True)
        yield op("grow", "t", count)
        yield op("grow", "t", count - rng.randrange(2))
        yield op("describe", "t")
        yield op("committed", "g")
        for _ in range(8):
            partition = rng.randint(max(0, count - 3), count)
            yield rng.choice(
                [
                    *[op("produce", "t", partition, [Record(rng.choice(KEYS))])] * 2,
                    op("fetch", "t", partition, 0),
                    op("offset", "t", partition, "latest"),
                    op("commit", "g", "t", partition, 0),
                    op("committed", "g", "t", [partition]),
                ]
            )
    yield op("grow", "missing", 2)
    yield op("grow", "t", 0)
    yield op("settings", "t")


def commits(rng):
    """Changes the offsets of groups without members, while their topics are deleted and recreated."""
    for topic in "ab":
        yield op("create", topic, 2)
        yield op("produce", topic, 0, [Record()] * 5)
    for _ in range(60):
        group, topic, partition = rng.choice(["g", "h.i j"]), rng.choice("ab"), rng.choice([0, 0, 1, 1, 2])
        commit = op("commit", group, topic, partition, rng.choice([0, 1, 3, 5, 100]), rng.choice(["", "m", None]))
        # The cases cover a group whose only commit is rejected, and a group that loses its last offset.
        anchor = op("commit", group, "a", 0, 2)
        yield from rng.choice(
            [
                *[[anchor, commit] if partition == 2 else [commit]] * 6,
                *[[op("committed", group)]] * 3,
                [op("committed", group, topic, [0, 1, 2])],
                [op("list_groups")],
                [op("describe_group", group)],
                [anchor, op("delete_offset", group, "b", partition)],
                [op("delete_group", group)],
                [*(op("commit", one, "a", 0, 4) for one in ("g", "h.i j")), op("delete", "b"), op("create", "b", 2)],
            ]
        )


def membership(rng):
    """Members of a classic group join, commit and leave, also with old generations and during rebalances."""
    yield op("create", "t", 4)
    members, former = [], ["stranger"]
    for step in range(7):
        if len(members) < 2 or (len(members) < 4 and rng.random() < 0.5):
            settled = list(members)
            members.append(f"m{step}")
            yield op("join", "g", members[-1], rng.choice([None, f"instance{step}"]))
        else:
            former.append(members.pop(rng.randrange(len(members))))
            settled = members
            yield op("leave", "g", former[-1])
        if settled:
            yield op("heartbeat", "g", rng.choice(settled))
            yield op("commit", "g", "t", 0, step, member=rng.choice(settled))
            yield op("list_groups")
        yield op("rebalance", "g", list(members))
        for _ in range(5):
            member, lag = rng.choice([*members, *members, rng.choice(former)]), rng.choice([0, 0, 1, -1])
            yield rng.choice(
                [
                    *[op("heartbeat", "g", member, lag)] * 2,
                    *[op("commit", "g", "t", rng.randrange(4), step, member=member, lag=lag)] * 2,
                    op("commit", "g", "t", 0, 0),
                    op("committed", "g"),
                    op("describe_group", "g"),
                    op("delete_group", "g"),
                    op("delete_offset", "g", "t", 0),
                    op("leave", "g", rng.choice(former)),
                ]
            )
    for member in members:
        yield op("leave", "g", member)
    for method in ("describe_group", "committed", "delete_group", "describe_group", "committed"):
        yield op(method, "g")


def _consumers(rng, protocol):
    yield op("create", "t", 3)
    for reset in ("earliest", rng.choice(["earliest", "latest"])):
        for partition in range(3):
            yield op("produce", "t", partition, [Record()] * rng.randint(3, 6))
        yield op("consume", "g", "t", 3, protocol, reset)
        yield op("describe_consumers", "g").until(lambda group: group["state"] == "STABLE")
        yield op("list_groups")
        yield op("delete_group", "g")
        yield op("commit", "g", "t", 0, 0)
        yield op("close_consumer", "g")
        yield op("describe_consumers", "g").until(lambda group: not group["members"])
        yield op("list_groups")
        yield op("committed", "g")
        # The next consumer finds one offset that was rewound, and one that is out of range.
        yield op("commit", "g", "t", 0, rng.randrange(3))
        yield op("commit", "g", "t", 1, 1)
        yield op("truncate", "t", 1, 2)
    yield op("delete_group", "g")
    yield op("list_groups")


def classic_consumers(rng):
    return _consumers(rng, "classic")


def incremental_consumers(rng):
    return _consumers(rng, "consumer")


KINDS = [
    topics,
    settings,
    records,
    past_times,
    future_times,
    compaction,
    late_compaction,
    growth,
    commits,
    membership,
    classic_consumers,
    incremental_consumers,
]
