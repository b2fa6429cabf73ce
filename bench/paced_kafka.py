"""Produces 1 KiB records at a fixed rate with librdkafka's defaults, and prints each ack's latency in microseconds.

Usage: paced_kafka.py BROKERS TOPIC RATE WARMUP_SECONDS MEASURED_SECONDS
"""

import os
import sys
import time
from functools import partial

from confluent_kafka import KafkaError, Producer


def main(brokers: str, topic: str, rate: float, warmup: float, measured: float) -> None:
    producer = Producer({"bootstrap.servers": brokers})
    value = os.urandom(1_024)
    producer.produce(topic, value)
    producer.flush()
    latencies: list[int] = []
    start = time.monotonic()

    def record(due: float, error: KafkaError | None, _: object) -> None:
        if error:
            sys.exit(str(error))
        if due >= warmup:
            latencies.append(round((time.monotonic() - start - due) * 1e6))

    for number in range(int(rate * (warmup + measured))):
        due = number / rate
        producer.poll(0)
        while (left := start + due - time.monotonic()) > 0:
            time.sleep(left)
        producer.produce(topic, value, str(number), on_delivery=partial(record, due))
    producer.flush()
    print(*latencies, sep="\n")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), float(sys.argv[4]), float(sys.argv[5]))
