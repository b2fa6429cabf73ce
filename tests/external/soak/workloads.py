"""One workload for each protocol.

A workload is a context manager that provides the function for one round. It keeps some clients for the whole run, and
creates and deletes others in each round. The rounds of all workloads also add to one ledger.
"""

import asyncio
import json
import os
import socket
import time
import urllib.request
from contextlib import closing, contextmanager

import nats
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from mainstem import Client
from servers import cli

TIMEOUT = 60


def create_streams(address):
    with Client(address) as client:
        client.create_stream("kept", subjects="kept.>", shards=2, max_age=120, duplicate_window=60)
        client.create_stream("jobs", subjects="jobs.>", retention="work-queue", max_age=120, duplicate_window=60)
        client.create_stream("ledger", subjects="ledger.>", max_age=600)
        client.create_consumer("ledger", "auditor")
        client.create_bucket("keys")
    cli(address, "stream", "create", "topic", "--kafka-topic=topic", "--shards=3", "--explicit-shards", "--max-age=10m")


class Ledger:
    """The messages that were acknowledged to their publishers, and the positions at which they were received."""

    def __init__(self):
        self.acknowledged, self.positions = set(), {}

    def receive(self, name, position):
        self.positions.setdefault(name, set()).add(position)

    def drain(self, receive):
        """Receives until the other workloads have finished their last rounds."""
        end = time.monotonic() + TIMEOUT
        while time.monotonic() < end:
            receive()

    def missing(self):
        return self.acknowledged - self.positions.keys()

    def duplicates(self):
        return {name for name, positions in self.positions.items() if len(positions) > 1}


def pick(servers, number):
    """Returns a different running node for each round."""
    running = [server for server in servers if server.process]
    return running[number % len(running)]


def grpc_churn(address, number):
    with Client(address) as client:
        client.create_consumer("kept", f"c{number}", start="new")
        with client.publisher("kept") as publisher:
            for index in range(40):
                publisher.send(f"kept.{number}.{index % 8}", os.urandom(20_000), id=f"{number}-{index}")
            publisher.flush()
        with client.consumer("kept", f"c{number}") as consumer:
            consumer.ack(consumer.fetch(20, wait=TIMEOUT))
        client.delete_consumer("kept", f"c{number}")
        client.bucket("keys").put(f"k{number}", "value", ttl=30)
        if number % 5 == 0:
            name = f"s{number}"
            client.create_stream(name, subjects=f"{name}.>")
            client.create_consumer(name, "worker")
            client.publish(f"{name}.a", os.urandom(50_000), id="only")
            assert len(list(client.read(name))) == 1
            client.delete_stream(name, grace=0)


@contextmanager
def grpc_workload(servers, ledger):
    def audit(message):
        ledger.receive(message.payload.decode(), message.sequence)

    def run_round(number):
        for index in range(20):
            name = f"grpc-{number}-{index}"
            publisher.publish("ledger.grpc", name)
            ledger.acknowledged.add(name)
        grpc_churn(pick(servers, number).address, number)

    with (
        Client(servers[0].address) as client,
        client.publisher("ledger") as publisher,
        client.consumer("ledger", "auditor") as auditor,
        auditor.subscribe(audit),
    ):
        yield run_round
        ledger.drain(lambda: time.sleep(0.5))


async def nats_churn(address, number):
    async with await nats.connect(f"nats://{address}", allow_reconnect=False) as connection:
        subscription = await connection.subscribe(f"core.{number}.*")
        await connection.publish(f"core.{number}.a", b"x")
        await subscription.next_msg(TIMEOUT)
        jetstream = connection.jetstream(timeout=TIMEOUT)
        worker = await jetstream.pull_subscribe(f"jobs.{number}", f"w{number}", stream="jobs")
        await asyncio.gather(*(jetstream.publish(f"jobs.{number}", os.urandom(2_000)) for _ in range(20)))
        for message in await worker.fetch(20, timeout=TIMEOUT):
            await message.ack_sync(TIMEOUT)
        await jetstream.delete_consumer("jobs", f"w{number}")
        # The server must delete this ordered consumer after its client has gone.
        reader = await jetstream.subscribe("ledger.nats", stream="ledger", ordered_consumer=True)
        await reader.next_msg(TIMEOUT)


@contextmanager
def nats_workload(servers, ledger):
    async def publish(number):
        for index in range(20):
            name = f"nats-{number}-{index}"
            await connection.jetstream().publish("ledger.nats", name.encode(), headers={"Nats-Msg-Id": name})
            ledger.acknowledged.add(name)

    def run_round(number):
        loop.run_until_complete(publish(number))
        asyncio.run(nats_churn(pick(servers, number).nats, number))

    with closing(asyncio.new_event_loop()) as loop:
        connection = loop.run_until_complete(nats.connect(f"nats://{servers[0].nats}"))
        yield run_round
        loop.run_until_complete(connection.close())


def kafka_churn(address, number):
    config, group = {"bootstrap.servers": address, "log_level": 0}, f"g{number}"
    producer = Producer({**config, "enable.idempotence": True, "compression.type": "lz4"})
    for _ in range(20):
        producer.produce("topic", os.urandom(2_000), partition=number % 3)
    assert producer.flush(TIMEOUT) == 0
    with closing(Consumer({**config, "group.id": group, "enable.auto.commit": False})) as consumer:
        consumer.commit(offsets=[TopicPartition("topic", number % 3, 0)], asynchronous=False)
    admin = AdminClient(config)
    admin.delete_consumer_groups([group], request_timeout=TIMEOUT)[group].result()


@contextmanager
def kafka_workload(servers, ledger):
    def report(error, message):
        if not error:
            ledger.acknowledged.add(message.key().decode())

    def audit():
        for message in auditor.consume(10_000, 0.5):
            if message.error():
                raise KafkaException(message.error())
            if message.key():
                ledger.receive(message.key().decode(), (message.partition(), message.offset()))

    def run_round(number):
        for index in range(20):
            producer.produce("topic", key=f"kafka-{number}-{index}", value=b"x", on_delivery=report)
        assert producer.flush(TIMEOUT) == 0
        audit()
        kafka_churn(pick(servers, number).kafka, number)

    config = {"bootstrap.servers": ",".join(server.kafka for server in servers), "log_level": 0}
    producer = Producer({**config, "enable.idempotence": True})
    with closing(Consumer({**config, "group.id": "auditor", "auto.offset.reset": "earliest"})) as auditor:
        auditor.subscribe(["topic"])
        yield run_round
        ledger.drain(audit)


@contextmanager
def http_workload(servers, ledger):
    def run_round(number):
        address, name = pick(servers, number).address, f"http-{number}"
        publish = urllib.request.Request(
            f"http://{address}/v1/pub/ledger.http", name.encode(), {"Idempotency-Key": name}
        )
        urllib.request.urlopen(publish, timeout=TIMEOUT).close()
        ledger.acknowledged.add(name)
        messages = f"http://{address}/v1/streams/ledger/messages?from=last-10"
        with urllib.request.urlopen(messages, timeout=TIMEOUT) as page:
            assert json.load(page)["messages"]
        follow = urllib.request.Request(messages, headers={"Accept": "text/event-stream"})
        with urllib.request.urlopen(follow, timeout=TIMEOUT) as events:
            assert events.readline()
        host, port = address.split(":")
        with socket.create_connection((host, int(port))) as abandoned:
            abandoned.sendall(b"GET /v1/")

    yield run_round


WORKLOADS = (grpc_workload, nats_workload, kafka_workload, http_workload)
