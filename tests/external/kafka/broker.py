"""Runs one KRaft broker on loopback, from the Apache Kafka installation in KAFKA_REFERENCE.

To use the fixture, import it: `from broker import broker  # noqa: F401`. Without the variable, it skips the test.
"""

import contextlib
import os
import socket
import struct
import subprocess
import time
from pathlib import Path

import pytest

from proxy import receive, send

INSTALLATION = os.environ.get("KAFKA_REFERENCE")
USER, PASSWORD = "alice", "alice-secret"
PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
SCRAM_MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512")
CLUSTER_ID = "bWFpbnN0ZW0tdGVzdHMtMQ"
START_TIMEOUT = 180

SETTINGS = {
    "process.roles": "broker,controller",
    "node.id": 1,
    "controller.listener.names": "CONTROLLER",
    "inter.broker.listener.name": "PLAINTEXT",
    "listener.security.protocol.map": ",".join(["CONTROLLER:PLAINTEXT", *(f"{one}:{one}" for one in PROTOCOLS)]),
    "sasl.enabled.mechanisms": ",".join(["PLAIN", *SCRAM_MECHANISMS]),
    "ssl.keystore.type": "PEM",
    "auto.create.topics.enable": "false",
    "offsets.topic.replication.factor": 1,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    # Tests wait for these background tasks.
    "group.initial.rebalance.delay.ms": 0,
    "log.cleaner.backoff.ms": 100,
    "log.initial.task.delay.ms": 100,
    "log.retention.check.interval.ms": 200,
    "log.cleaner.dedupe.buffer.size": 8 << 20,
}

LOGGING = """
rootLogger.level = INFO
rootLogger.appenderRef.console.ref = console
appender.console.type = Console
appender.console.name = console
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = [%d] %p %m (%c)%n
"""


class Broker:
    """A broker that keeps its data and addresses across restarts. `kafka` is its plaintext address, as in `Server`.

    `addresses` has one address for each security protocol. The SASL listeners accept USER and PASSWORD with PLAIN
    and SCRAM. The TLS listeners present `certificate`, which is self-signed and valid for 127.0.0.1 and localhost.
    """

    def __init__(self, folder, settings=None):
        self.folder, self.settings = Path(folder), settings or {}
        self.certificate = self.folder / "certificate.pem"
        self.process = None
        self._reservations = []
        self.addresses = {name: self._reserve_address() for name in (*PROTOCOLS, "CONTROLLER")}
        self.kafka = self.addresses["PLAINTEXT"]

    @property
    def version(self):
        return next(Path(INSTALLATION, "libs").glob("kafka-clients-*.jar")).stem.removeprefix("kafka-clients-")

    def config(self, protocol="PLAINTEXT", mechanism="PLAIN"):
        """Returns librdkafka's settings for one listener."""
        conf = {"bootstrap.servers": self.addresses[protocol], "security.protocol": protocol}
        if "SSL" in protocol:
            conf["ssl.ca.location"] = str(self.certificate)
        if "SASL" in protocol:
            conf |= {"sasl.mechanism": mechanism, "sasl.username": USER, "sasl.password": PASSWORD}
        return conf

    @contextlib.contextmanager
    def peer(self, node_id):
        """Runs another broker of this one's cluster."""
        voters = f"1@{self.addresses['CONTROLLER']}"
        own = {"node.id": node_id, "process.roles": "broker", "controller.quorum.voters": voters}
        with contextlib.closing(Broker(self.folder.with_name(str(node_id)), self.settings | own)) as peer:
            peer.settings |= {"listeners": f"PLAINTEXT://{peer.kafka}", "broker.heartbeat.interval.ms": 500}
            peer.start()
            yield peer

    @contextlib.contextmanager
    def quota(self, client_id, bytes_per_second):
        """Limits the rate at which a client fetches from each broker."""

        def alter(operation):
            # Version 0 of AlterClientQuotas, which librdkafka does not have.
            entity = struct.pack(">i", 1) + string("client-id") + string(client_id)
            change = struct.pack(">i", 1) + string("consumer_byte_rate") + struct.pack(">d?", *operation)
            request = struct.pack(">hhihi", 49, 0, 0, -1, 1) + entity + change + b"\0"
            with socket.create_connection(("127.0.0.1", int(self.kafka.split(":")[1]))) as connection:
                send(connection, request)
                assert receive(connection)[12:14] == bytes(2)

        def string(text):
            return struct.pack(">h", len(text)) + text.encode()

        alter((bytes_per_second, False))
        yield
        alter((0, True))

    def start(self):
        properties, log = self.folder / "server.properties", self.folder / "log"
        if not properties.exists():
            self._format(properties)
        with log.open("ab") as output:
            start = output.tell()
            self.process = self._spawn("kafka-server-start.sh", properties, stdout=output, stderr=output)
        deadline = time.monotonic() + START_TIMEOUT
        while b"Kafka Server started" not in log.read_bytes()[start:]:
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"the broker did not start:\n{log.read_text()[-4000:]}")
            time.sleep(0.1)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def close(self):
        self.kill()
        for reservation in self._reservations:
            reservation.close()

    def _reserve_address(self):
        """Binds a port without listening, so that the kernel assigns it to no other test while the broker is down."""
        reservation = socket.socket()
        reservation.bind(("127.0.0.1", 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reservations.append(reservation)
        return f"127.0.0.1:{reservation.getsockname()[1]}"

    def _spawn(self, script, *arguments, **options):
        environment = {
            "KAFKA_HEAP_OPTS": "-Xmx512m",
            "KAFKA_JVM_PERFORMANCE_OPTS": "-XX:+UseSerialGC -XX:TieredStopAtLevel=1",
            **os.environ,
            # The default value starts a JMX agent.
            "KAFKA_JMX_OPTS": "-Djava.net.preferIPv4Stack=true",
            "KAFKA_LOG4J_OPTS": f"-Dlog4j2.configurationFile={self.folder / 'log4j2.properties'}",
            "LOG_DIR": str(self.folder),
        }
        return subprocess.Popen([Path(INSTALLATION, "bin", script), *arguments], env=environment, **options)

    def _format(self, properties):
        self.folder.mkdir(exist_ok=True)
        (self.folder / "log4j2.properties").write_text(LOGGING)
        settings = {
            **SETTINGS,
            "log.dirs": self.folder / "data",
            "listeners": ",".join(f"{name}://{address}" for name, address in self.addresses.items()),
            "controller.quorum.voters": f"1@{self.addresses['CONTROLLER']}",
            "ssl.keystore.location": self._create_keystore(),
        }
        module = "org.apache.kafka.common.security.{} required{};".format
        for listener in ("sasl_plaintext", "sasl_ssl"):
            name = f"listener.name.{listener}.{{}}.sasl.jaas.config".format
            settings[name("plain")] = module("plain.PlainLoginModule", f' user_{USER}="{PASSWORD}"')
            settings |= {name(one.lower()): module("scram.ScramLoginModule", "") for one in SCRAM_MECHANISMS}
        properties.write_text("".join(f"{name}={value}\n" for name, value in (settings | self.settings).items()))
        users = [f"--add-scram={one}=[name={USER},password={PASSWORD}]" for one in SCRAM_MECHANISMS]
        arguments = ["format", "--cluster-id", CLUSTER_ID, "--config", properties, *users]
        process = self._spawn("kafka-storage.sh", *arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate()
        assert process.returncode == 0, output.decode()

    def _create_keystore(self):
        key, keystore = self.folder / "key.pem", self.folder / "keystore.pem"
        command = "openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=localhost"
        flags = ["-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"]
        files = ["-keyout", key, "-out", self.certificate]
        subprocess.run([*command.split(), *flags, *files], check=True, capture_output=True)
        keystore.write_text(key.read_text() + self.certificate.read_text())
        return keystore


@contextlib.contextmanager
def running(folder, settings=None):
    """Starts a broker with additional settings, or skips the test if there is no installation."""
    if not INSTALLATION:
        pytest.skip("set KAFKA_REFERENCE to the directory of an Apache Kafka installation")
    with contextlib.closing(Broker(folder, settings)) as started:
        started.start()
        yield started


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """A broker for the tests of one module. A test that kills it must start it again."""
    with running(tmp_path_factory.mktemp("broker")) as started:
        yield started
