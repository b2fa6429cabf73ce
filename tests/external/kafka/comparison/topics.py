"""Operations on topics and records. Each returns its observable results as a flat dictionary."""

import contextlib
import hashlib
import random
import time
from typing import NamedTuple

from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder

from .wire import TIMEOUT, Connection, error_name

TOPIC_RESOURCE, TOPIC_OVERRIDE = 2, 1
CODECS = {"none": 0, "gzip": 1, "lz4": 3, "zstd": 4}
EDITS = {"set": 0, "delete": 1, "append": 2, "subtract": 3}
POSITIONS = {"latest": -1, "earliest": -2, "max-timestamp": -3}
TIMEOUT_MS = TIMEOUT * 1000


class Filler(NamedTuple):
    """A long key or value."""

    size: int
    compressible: bool = True


class Record(NamedTuple):
    """`time` is in seconds after the start of the history, or None for a record without a timestamp."""

    key: str | Filler | None = None
    value: str | Filler | None = "v"
    time: int | None = -60
    headers: tuple | int = ()

    def __repr__(self):
        return repr(tuple(self) if self.headers else self[:3])


def failure(code):
    return {"error": error_name(code)} if code else {}


class Topics(contextlib.ExitStack):
    """Adds a prefix to all names, so that histories can share a server. An integer is a name of that length."""

    def __init__(self, address, prefix):
        super().__init__()
        self.address, self.prefix = address, prefix
        self.connection = self.connect()
        self.call = self.connection.call
        self._start_ms = int(time.time()) * 1000
        self._topic_ids, self._producers = [], {}

    def connect(self):
        return self.enter_context(contextlib.closing(Connection(self.address)))

    def name(self, short):
        if isinstance(short, int):
            return self.prefix.ljust(short, "x")
        return short if short in ("", ".", "..") else self.prefix + short

    def short(self, name):
        return name.removeprefix(self.prefix)

    def create(self, topic, partitions=1, settings=None, factor=-1, validate=False):
        spec = {"name": self.name(topic), "num_partitions": partitions, "replication_factor": factor}
        spec |= {"assignments": [], "configs": _pairs(settings or {})}
        [one] = self.call("CreateTopics", topics=[spec], timeout_ms=TIMEOUT_MS, validate_only=validate).topics
        found = {"partitions": one.num_partitions, "factor": one.replication_factor}
        return failure(one.error_code) or found | _overrides(one.configs or [])

    def delete(self, topic):
        [one] = self.call("DeleteTopics", topics=[{"name": self.name(topic)}], timeout_ms=TIMEOUT_MS).responses
        return failure(one.error_code)

    def grow(self, topic, count, validate=False):
        topics = [{"name": self.name(topic), "count": count, "assignments": None}]
        [one] = self.call("CreatePartitions", topics=topics, timeout_ms=TIMEOUT_MS, validate_only=validate).results
        return failure(one.error_code)

    def describe(self, topic):
        [one] = self.call("Metadata", topics=[{"name": self.name(topic)}], allow_auto_topic_creation=False).topics
        if one.error_code:
            return failure(one.error_code)
        if one.topic_id not in self._topic_ids:
            self._topic_ids.append(one.topic_id)
        states = {(part.error_code, len(part.replica_nodes), len(part.isr_nodes)) for part in one.partitions}
        return {
            "id": self._topic_ids.index(one.topic_id),
            "partitions": sorted(part.partition_index for part in one.partitions),
            "error, replicas, in sync": sorted(map(list, states)),
        }

    def list_topics(self):
        names = (one.name for one in self.call("Metadata", topics=None, allow_auto_topic_creation=False).topics)
        return {"topics": sorted(self.short(name) for name in names if name.startswith(self.prefix))}

    def settings(self, topic, defaults=False):
        resource = self._resource(topic, configuration_keys=None)
        [one] = self.call("DescribeConfigs", resources=[resource]).results
        found = {entry.name: entry.value for entry in one.configs} if defaults else _overrides(one.configs)
        return failure(one.error_code) or found

    def edit(self, topic, edit, name, value=None, validate=False):
        resource = self._resource(topic, configs=[{"name": name, "config_operation": EDITS[edit], "value": value}])
        [one] = self.call("IncrementalAlterConfigs", resources=[resource], validate_only=validate).responses
        return failure(one.error_code)

    def replace(self, topic, settings):
        [one] = self.call("AlterConfigs", resources=[self._resource(topic, configs=_pairs(settings))]).responses
        return failure(one.error_code)

    def init_producer(self, producer):
        response = self.call("InitProducerId", transactional_id=None, producer_id=-1, producer_epoch=-1)
        self._producers[producer] = response.producer_id
        return failure(response.error_code) or {"epoch": response.producer_epoch}

    def produce(self, topic, partition, records, codec="none", acks=-1, producer=None, epoch=-1, sequence=-1):
        builder = DefaultRecordBatchBuilder(
            2, CODECS[codec], False, self._producers.get(producer, -1), epoch, sequence, batch_size=1 << 30
        )
        for index, (key, value, seconds, headers) in enumerate(records):
            pairs = [(f"h{number}", "v") for number in range(headers)] if isinstance(headers, int) else headers
            timestamp = -1 if seconds is None else self._timestamp(seconds)
            builder.append(index, timestamp, _bytes(key), _bytes(value), [(k, _bytes(v)) for k, v in pairs])
        data = [{"name": self.name(topic), "partition_data": [{"index": partition, "records": bytes(builder.build())}]}]
        response = self.call("Produce", transactional_id=None, acks=acks, timeout_ms=TIMEOUT_MS, topic_data=data)
        [one] = response.responses[0].partition_responses
        found = {"offset": one.base_offset, "start": one.log_start_offset}
        return failure(one.error_code) or found | {"append time": self._seconds(one.log_append_time_ms)}

    def fetch(self, topic, partition, offset):
        """Reads to the end of the partition. The result has one field for each record, named after its offset."""
        found, deadline = {}, time.monotonic() + TIMEOUT
        # A busy server may respond before it has read anything, so an empty response does not show the end.
        end = self.offset(topic, partition, "latest").get("offset", 0)
        while True:
            wanted = [{"partition": partition, "fetch_offset": offset, "partition_max_bytes": 1 << 20}]
            topics = [{"topic": self.name(topic), "partitions": wanted}]
            options = {"max_wait_ms": 20, "min_bytes": 1, "session_epoch": -1, "forgotten_topics_data": []}
            response = self.call("Fetch", replica_id=-1, topics=topics, **options)
            [one] = response.responses[0].partitions
            if one.error_code:
                return failure(one.error_code)
            position = offset
            for batch in MemoryRecords(one.records or b""):
                assert batch.validate_crc()
                found |= {f"@{record.offset}": self._record(record) for record in batch if record.offset >= position}
                offset = max(offset, batch.next_offset)
            if offset >= one.high_watermark >= end:
                return {"start": one.log_start_offset, "end": [one.high_watermark, one.last_stable_offset], **found}
            assert time.monotonic() < deadline, f"the fetch stays at offset {offset}, before the end {end}"

    def offset(self, topic, partition, position):
        """Looks up one of POSITIONS, or a time in seconds."""
        timestamp = POSITIONS[position] if position in POSITIONS else self._timestamp(position)
        topics = [{"name": self.name(topic), "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
        version = 7 if position == "max-timestamp" else None
        [one] = self.call("ListOffsets", version=version, replica_id=-1, topics=topics).topics[0].partitions
        return failure(one.error_code) or {"offset": one.offset, "time": self._seconds(one.timestamp)}

    def truncate(self, topic, partition, offset):
        topics = [{"name": self.name(topic), "partitions": [{"partition_index": partition, "offset": offset}]}]
        [one] = self.call("DeleteRecords", topics=topics, timeout_ms=TIMEOUT_MS).topics[0].partitions
        return failure(one.error_code) or {"start": one.low_watermark}

    def _resource(self, topic, **fields):
        return {"resource_type": TOPIC_RESOURCE, "resource_name": self.name(topic), **fields}

    def _timestamp(self, seconds):
        return self._start_ms + seconds * 1000

    def _seconds(self, timestamp):
        """No history uses a time during its own run, so such a timestamp comes from the server's clock."""
        if timestamp == -1:
            return None
        elapsed_ms = timestamp - self._start_ms
        if 0 <= elapsed_ms <= time.time() * 1000 - self._start_ms + 1000:
            return "now"
        return elapsed_ms / 1000 if elapsed_ms % 1000 else elapsed_ms // 1000

    def _record(self, record):
        when = self._seconds(record.timestamp)
        headers = " ".join(f"{name}={_text(value)}" for name, value in record.headers)
        fields = [_text(record.key), _text(record.value), f"appended {when}" if record.timestamp_type else when]
        return [*fields, _text(headers.encode())] if headers else fields


def _pairs(settings):
    return [{"name": name, "value": value} for name, value in settings.items()]


def _overrides(entries):
    return {one.name: one.value for one in entries if one.config_source == TOPIC_OVERRIDE}


def _bytes(value):
    if isinstance(value, Filler):
        return b"x" * value.size if value.compressible else random.Random(0).randbytes(value.size)
    return None if value is None else value.encode()


def _text(data):
    if data is not None and len(data) > 60:
        return f"{len(data)} bytes {hashlib.sha256(data).hexdigest()[:8]}"
    return None if data is None else bytes(data).decode()
