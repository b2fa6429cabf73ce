"""Sends the same seeded operations to Apache Kafka and to Mainstem, and compares the results.

By default, Kafka's results come from comparison/recorded.json, so the test needs no Java. If KAFKA_REFERENCE is the
directory of a Kafka installation, the test runs that broker instead. SEED and SEEDS then select the first seed and the
number of seeds. After a change to the operations, add KAFKA_RECORD=1 to replace the recorded results.
"""

import hashlib
import json
import os
import random
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from broker import INSTALLATION, running
from comparison.cases import CASES
from comparison.groups import Client
from comparison.histories import KINDS
from comparison.runner import differences, run, run_on_kafka
from support import listener


@dataclass(frozen=True)
class Difference:
    reason: str
    operation: str
    """A pattern for the start of `HISTORY: OPERATION`."""
    change: str
    """A pattern for the start of `FIELD: KAFKA -> MAINSTEM`."""
    diverges: bool = False
    """Whether the states differ from here on, so that the rest of the history cannot be compared."""

    def matches(self, operation, change):
        return re.match(self.operation, operation) and re.match(self.change, change)


# The changes when only one server accepts a request. Those of records include the fetch that follows.
REJECTED_SETTING = 'error: absent -> "INVALID_CONFIG"'
REJECTED_RECORD = r'error: absent -> "(INVALID_RECORD|MESSAGE_SIZE_TOO_LARGE)"|end: .* -> \[0, 0\]|@.* -> absent'
ACCEPTED_RECORD = r'error: "\w+" -> absent|end: \[0, 0\]|@\d: absent'

ACCEPTED = [
    Difference(
        "An ack waits for a majority, and only a replica with all committed records can lead.",
        r"unusual_settings: create.*('min.insync.replicas': '2'|'unclean.leader.election.enable': 'true')",
        REJECTED_SETTING,
    ),
    Difference(
        "These settings have no effect, so their ranges are not checked.",
        r"unusual_settings: create.*'(segment\.|min.cleanable|remote.storage|min.insync.replicas': '0')",
        'error: "INVALID_CONFIG" -> absent',
    ),
    Difference(
        "There is no limit on timestamps, and no control of Kafka's remote storage.",
        r"defaults: settings",
        r"message\.timestamp\.after\.max\.ms: |remote\.log\.\S+: .* -> absent",
    ),
    Difference(
        "There is no limit on timestamps. Retention counts from the append time, so a future one cannot delay it.",
        r"limits: \w+\('far-future'|unusual_settings: create.*'message.timestamp.\w+.max.ms': '\d{1,10}'",
        f"{ACCEPTED_RECORD}|{REJECTED_SETTING}",
    ),
    Difference(
        "The default of max.message.bytes is Mainstem's own limit, which applies to a record instead of a batch.",
        r"defaults: settings|limits: \w+\('(default-exceeded|small-batch-exceeded)'",
        f'max.message.bytes: "1048588" -> "4194304"|{ACCEPTED_RECORD}',
    ),
    Difference(
        "Values read back as written, but without surrounding spaces. Kafka's DescribeConfigs normalises them.",
        r"unusual_settings: (create|settings\('spelling')",
        r'retention.ms: (" 1000 " -> "1000"|"1000" -> "\+1000")|min.cleanable.dirty.ratio: "0.0" -> "0"',
    ),
    Difference(
        "When compaction is enabled later, it keeps the earlier records that have no key. Kafka deletes them.",
        r"keyless_compaction: fetch",
        r"@\d: absent -> \[null",
    ),
    Difference("No message can exceed 4 MiB.", r"limits: \w+\('large'", REJECTED_RECORD),
    Difference("KV-Operation marks a null value.", r"limits: \w+\('header-reserved'", REJECTED_RECORD),
    Difference(
        "A message without an event time has its append time.",
        r"limits: fetch\('no-timestamp'",
        r'@0: .* null\] -> .* "now"\]',
    ),
    Difference(
        "A record that was stored with LogAppendTime has no event time, and reports the topic's current type.",
        r"append_times: fetch",
        r'@\d: .* "appended now"\] -> .* "now"\]',
    ),
    Difference(
        "Kafka reports the timestamp of a duplicate batch as its append time, also in a topic with CreateTime.",
        r"idempotence: produce",
        "append time: -60 -> null",
    ),
    Difference(
        "A batch after a gap in the sequences first gets a retriable error, because an earlier one may be in flight.",
        r"idempotence: produce",
        'error: ("OUT_OF_ORDER_SEQUENCE_NUMBER"|absent) -> "REQUEST_TIMED_OUT"',
    ),
    Difference(
        "ListOffsets 7, which finds the highest timestamp, is not implemented.",
        r".*'max-timestamp'",
        'error: absent -> "not advertised"',
    ),
    Difference(
        "Kafka keeps at least retention.bytes, in whole segments. Mainstem keeps at most that much.",
        r"retention_by_size: offset\('t', 0, 'earliest'",
        "offset: 6 -> 7$",
    ),
    Difference(
        "If records can replace each other, only DeleteRecords and purges move the earliest offset.",
        r"compacted_retention: ",
        'error: "OFFSET_OUT_OF_RANGE" -> absent|(offset|start): 3 -> 0$',
    ),
    Difference("There are no leader epochs.", r".*: committed", r"\S+ epoch: 0 -> absent"),
    Difference(
        "A group ID has at most 1,024 bytes.", r"unusual_commits: \w+\(1025", 'error: absent -> "INVALID_GROUP_ID"'
    ),
    Difference(
        "A negative offset means no offset, so it is not stored.",
        r"unusual_commits: committed\('(very-)?negative'",
        r"t/0: .* -> absent",
    ),
    Difference(
        "A group without members or offsets ends immediately. Kafka deletes it in its next periodic cleanup.",
        r"empty_groups: ",
        'state: "Empty" -> "Dead"|error: absent -> "GROUP_ID_NOT_FOUND"',
    ),
    Difference(
        "Both errors make a member of an unknown group join again.",
        r"unusual_commits: commit\('stranger'",
        'error: "ILLEGAL_GENERATION" -> "UNKNOWN_MEMBER_ID"',
    ),
    Difference(
        "Both servers reject a null value, with different errors.",
        r"unusual_settings: edit.*None",
        'error: "INVALID_REQUEST" -> "INVALID_CONFIG"',
    ),
    Difference(
        "A group starts at offset 0 in an added partition, so that auto.offset.reset=latest skips nothing.",
        r"growth-\d+: committed",
        r't/\d: (absent|\[-1, ""\]) -> \[0, ""\]$',
    ),
    Difference(
        "A compacted topic with records cannot grow, because a key that moves would keep its old value.",
        r"compacted_growth: grow\('used'",
        'error: absent -> "INVALID_PARTITIONS"',
        diverges=True,
    ),
    Difference(
        "max.message.bytes applies before compression, as the limit of a stream does for every protocol.",
        r"limits: \w+\('(declared|small)-compressible'",
        REJECTED_RECORD,
    ),
    Difference(
        "A negative limit means no limit, and names are not case-sensitive. Release 0.3.0 accepts such values.",
        r"unusual_settings: create.*'(retention.ms|delete.retention.ms|m...compaction.lag.ms|max.message.bytes"
        r"|message.timestamp.type)'",
        'error: "INVALID_CONFIG" -> absent',
    ),
    Difference(
        "A stream must be able to store a message, and needs a cleanup policy.",
        r"unusual_settings: create.*('cleanup.policy': ''|'max.message.bytes': '0')|zero_limits: \w+\('retention.bytes",
        'error: absent -> "(INVALID_C|UNKNOWN_T)',
    ),
    Difference("A stream's name can exceed 249 characters.", r"names: \w+\(250\)", 'error: "INVALID_TOPIC" -> absent'),
    Difference(
        "Producers use the log start offset only to interpret UNKNOWN_PRODUCER_ID, which Mainstem avoids.",
        r".*: produce",
        r"start: \d+ -> -1$",
    ),
]

RECORDED = Path(__file__).parent / "comparison/recorded.json"
RECORDED_SEEDS = range(1, 3)
SEED = int(os.environ.get("SEED") or RECORDED_SEEDS.start)
SEEDS = range(SEED, SEED + int(os.environ.get("SEEDS") or len(RECORDED_SEEDS))) if INSTALLATION else RECORDED_SEEDS
# Histories run concurrently, because most of their time is spent waiting for compaction, retention and rebalances.
THREADS = 8

HISTORIES = {
    f"{kind.__name__}-{seed}": list(kind(random.Random(f"{kind.__name__} {seed}"))) for kind in KINDS for seed in SEEDS
} | {case.__name__: list(case()) for case in CASES}


def digest(name):
    return hashlib.sha256("\n".join(map(str, HISTORIES[name])).encode()).hexdigest()[:16]


def recorded(name):
    entry = json.loads(RECORDED.read_text())["histories"].get(name, {})
    assert entry.get("operations") == digest(name), f"{name} has changed: set KAFKA_REFERENCE and KAFKA_RECORD=1"
    return entry["results"]


def record(version, results):
    assert SEEDS == RECORDED_SEEDS, "unset SEED and SEEDS to record"
    entries = {name: {"operations": digest(name), "results": results[name]} for name in HISTORIES}
    lines = ",\n".join(f'"{name}":{json.dumps(entry, separators=(",", ":"))}' for name, entry in entries.items())
    RECORDED.write_text(f'{{"kafka":"{version}","histories":{{\n{lines}\n}}}}\n')


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """Returns a function that gives Kafka's results of a history."""
    if not INSTALLATION:
        assert not os.environ.get("KAFKA_RECORD"), "set KAFKA_REFERENCE to record"
        return recorded
    with running(tmp_path_factory.mktemp("broker")) as broker, ThreadPoolExecutor(THREADS) as pool:
        futures = {name: pool.submit(run_on_kafka, broker.kafka, name, HISTORIES[name]) for name in HISTORIES}
    if os.environ.get("KAFKA_RECORD"):
        record(broker.version, {name: future.result() for name, future in futures.items()})
    return lambda name: futures[name].result()


def compare(address, name, expected):
    """Returns the differences that the table does not list."""
    unlisted, matched = [], set()
    with Client(address, f"{name}-") as client:
        for step, (operation, result) in enumerate(zip(HISTORIES[name], expected(name), strict=True)):
            actual = run(client, operation)
            for change in differences(result, actual):
                entries = {one for one in ACCEPTED if one.matches(f"{name}: {operation}", change)}
                matched |= entries
                if not entries:
                    unlisted.append(f"step {step}, {operation}: {change}")
            if any(one.diverges for one in matched) or "converged" in actual:
                break
    return unlisted


@pytest.fixture(scope="module")
def outcomes(expected, tmp_path_factory):
    with listener(tmp_path_factory.mktemp("mainstem")) as node, ThreadPoolExecutor(THREADS) as pool:
        return {name: pool.submit(compare, node.kafka, name, expected) for name in HISTORIES}


@pytest.mark.parametrize("name", HISTORIES)
def test_both_servers_respond_alike(outcomes, name):
    for step, operation in enumerate(HISTORIES[name]):
        print(step, operation)
    if unlisted := outcomes[name].result():
        pytest.fail("\n".join(["Kafka -> Mainstem", *unlisted]), pytrace=False)


@pytest.mark.skipif(not INSTALLATION or SEEDS != RECORDED_SEEDS, reason="needs KAFKA_REFERENCE and the recorded seeds")
def test_recorded_results_match_the_broker(expected):
    assert [
        f"{name}: step {step}, {operation}: {change}"
        for name, operations in HISTORIES.items()
        for step, (operation, *results) in enumerate(zip(operations, recorded(name), expected(name), strict=True))
        for change in differences(*results)
    ] == []
