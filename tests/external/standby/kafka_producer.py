"""An idempotent Kafka producer that repeats batches on demand, which client libraries cannot do."""

import socket
import struct
import time

PRODUCE, FETCH, LIST_OFFSETS, INIT_PRODUCER_ID, INCREMENTAL_ALTER_CONFIGS = 0, 1, 2, 22, 44
EARLIEST, LATEST = -2, -1
TOPIC, SET = 2, 0
NULL, ALL_ACKS, TIMEOUT_MS = -1, -1, 20_000
# A record with no key, the value "x" and no headers.
RECORD = b"\x0e\x00\x00\x00\x01\x02x\x00"


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 * (crc & 1))
    return crc ^ 0xFFFFFFFF


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


class KafkaProducer:
    def __init__(self, address: str, topic: str, partition: int = 0) -> None:
        self.connect(address)
        self._partition = partition
        self._topic = string(topic)
        self._time_ms = int(time.time() * 1000)
        response = self._call(INIT_PRODUCER_ID, 0, struct.pack(">hi", NULL, TIMEOUT_MS))
        _, error, self._id, self._epoch = struct.unpack(">ihqh", response)
        assert error == 0

    def connect(self, address: str) -> None:
        """Sends the following requests to another node."""
        self._port = int(address.rpartition(":")[2])

    def produce(self, sequence: int) -> tuple[int, int]:
        """Sends a batch of one record, and returns the error code and the offset."""
        body = struct.pack(">hiqqqhii", 0, 0, self._time_ms, self._time_ms, self._id, self._epoch, sequence, 1) + RECORD
        batch = struct.pack(">qiibI", 0, len(body) + 9, NULL, 2, crc32c(body)) + body
        request = struct.pack(">hhii", NULL, ALL_ACKS, TIMEOUT_MS, 1) + self._topic
        response = self._call(PRODUCE, 3, request + struct.pack(">iii", 1, self._partition, len(batch)) + batch)
        return struct.unpack_from(">hq", response, len(self._topic) + 12)

    def offset_at(self, time_ms: int) -> int:
        """Looks up an offset of partition 0. Returns -1 after an error."""
        request = struct.pack(">ii", NULL, 1) + self._topic + struct.pack(">iiq", 1, 0, time_ms)
        return struct.unpack_from(">hqq", self._call(LIST_OFFSETS, 1, request), len(self._topic) + 12)[2]

    def fetch_error(self, offset: int) -> int:
        """Fetches from partition 0, and returns the error code."""
        request = struct.pack(">iiiibi", NULL, 1_000, 1, 1 << 20, 0, 1) + self._topic
        response = self._call(FETCH, 4, request + struct.pack(">iiqi", 1, 0, offset, 1 << 20))
        return struct.unpack_from(">h", response, len(self._topic) + 16)[0]

    def configure(self, name: str, value: str) -> int:
        """Changes a setting of the topic, and returns the error code."""
        change = struct.pack(">i", 1) + string(name) + struct.pack(">b", SET) + string(value)
        request = struct.pack(">ib", 1, TOPIC) + self._topic + change + struct.pack(">?", False)
        return struct.unpack_from(">h", self._call(INCREMENTAL_ALTER_CONFIGS, 0, request), 8)[0]

    def _call(self, api: int, version: int, body: bytes) -> bytes:
        request = struct.pack(">hhih", api, version, 1, NULL) + body
        with socket.create_connection(("127.0.0.1", self._port), 60) as connection, connection.makefile("rb") as reader:
            connection.sendall(struct.pack(">i", len(request)) + request)
            size, _ = struct.unpack(">ii", reader.read(8))
            return reader.read(size - 4)
