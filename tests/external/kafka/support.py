"""Servers with the Kafka listener, and shorthands for librdkafka."""

import contextlib
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from servers import ANY_PORT, Server, cli, until

TIMEOUT = 30


@contextlib.contextmanager
def listener(folder, *arguments):
    folder.mkdir(exist_ok=True)
    server = Server(folder, "--kafka-listen", ANY_PORT, *arguments)
    server.start()
    try:
        yield server
    finally:
        server.kill()


def await_health(server):
    cli(server.address, "cluster", "health", "--exit-when-healthy", "--nodes=3", "--interval=100ms")


def config(*servers, **settings):
    dotted = {name.replace("_", "."): value for name, value in settings.items()}
    return {"bootstrap.servers": ",".join(server.kafka for server in servers), **dotted}


def admin(conf, method, *items, **options):
    """Returns the result of an administrative call with at most one item.

    The coordinator moves whenever the leaders are balanced. Unlike librdkafka, Java's client then repeats the call.
    """
    deadline = time.monotonic() + TIMEOUT
    while True:
        client = AdminClient(conf)
        futures = getattr(client, method)(*([item] for item in items), request_timeout=TIMEOUT, **options)
        try:
            return (next(iter(futures.values())) if isinstance(futures, dict) else futures).result(2 * TIMEOUT)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.NOT_COORDINATOR or time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def create(conf, name, partitions=1, settings=None):
    admin(conf, "create_topics", NewTopic(name, partitions, config=settings or {}))


def error_of(call, *arguments, **options):
    """Returns the name and the text of the call's error, or an empty string."""
    try:
        call(*arguments, **options)
    except KafkaException as error:
        return f"{error.args[0].name()}: {error.args[0].str()}"
    return ""


def produce(conf, topic, records):
    """Sends values or dictionaries of fields, and returns their offsets."""
    producer, reports = Producer(conf), []
    for record in records:
        fields = record if isinstance(record, dict) else {"value": record}
        producer.produce(topic, **fields, on_delivery=lambda _, message: reports.append(message))
    assert producer.flush(TIMEOUT) == 0
    for report in reports:
        if report.error():
            raise KafkaException(report.error())
    return [report.offset() for report in reports]


def consumer(conf, group="none"):
    defaults = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "fetch.wait.max.ms": 100}
    return contextlib.closing(Consumer({**defaults, "group.id": group, **conf}))


def read(conf, topic, offset=0, partition=0):
    """Reads a partition to its end."""
    messages = []
    with consumer({**conf, "enable.partition.eof": True, "auto.offset.reset": "error"}) as reader:
        reader.assign([TopicPartition(topic, partition, offset)])
        while not (message := reader.poll(TIMEOUT)).error():
            messages.append(message)
    if message.error().code() != KafkaError._PARTITION_EOF:
        raise KafkaException(message.error())
    return messages


def commit(conf, group, topic, offset, metadata="", partition=0):
    with consumer(conf, group) as client:
        client.commit(offsets=[TopicPartition(topic, partition, offset, metadata)], asynchronous=False)


def committed(conf, group, topic, partition=0):
    with consumer(conf, group) as client:
        [found] = client.committed([TopicPartition(topic, partition)], TIMEOUT)
    if found.error:
        raise KafkaException(found.error)
    return found


class Members(contextlib.ExitStack):
    """The consumers of one group, with the values that they have received and the number of their rebalances."""

    def __init__(self, conf, topic):
        super().__init__()
        self.conf, self.topic, self.clients, self.values, self.rebalances = conf, topic, [], [], 0
        if conf.get("group.protocol") != "consumer":
            self.conf = {"heartbeat.interval.ms": 200, **conf}

    def add(self, settings=None):
        client = self.enter_context(consumer({**self.conf, **(settings or {})}, self.topic))
        client.subscribe([self.topic], on_assign=self._count)
        self.clients.append(client)

    def _count(self, *_):
        self.rebalances += 1

    def poll_until(self, condition):
        def poll():
            for client in self.clients:
                for message in client.consume(1000, 0.01):
                    if message.error():
                        raise KafkaException(message.error())
                    self.values.append(message.value())
            return condition()

        until(poll)

    def settle(self, partitions):
        self.poll_until(lambda: all(len(client.assignment()) == partitions for client in self.clients))
