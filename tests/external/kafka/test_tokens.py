"""Tokens over the Kafka and NATS listeners, with real clients."""

import asyncio
import json
import time

import nats
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.abc import AbstractTokenProvider
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from issuers import GRACE_SECONDS, Issuer
from servers import ANY_PORT, cli, until
from support import config, listener

LIFETIME = 4


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def server(tmp_path_factory, issuer):
    """The cluster is only watched, so a token that became anonymous would be accepted."""
    with listener(tmp_path_factory.mktemp("tokens"), "--nats-listen", ANY_PORT) as server:
        cli(server.address, *issuer.registration)
        for name in ("shop", "other"):
            cli(server.address, "user", "create", name, f"--token=sso:sub={name}")
        cli(server.address, "stream", "create", "orders")
        cli(server.address, "access", "watch")
        yield server


def oauth(server, sign, errors, name="rdkafka"):
    return config(server, security_protocol="SASL_PLAINTEXT", sasl_mechanism="OAUTHBEARER", client_id=name) | {
        "oauth_cb": lambda _: (sign(), time.time() + LIFETIME / 2),
        "error_cb": errors.append,
    }


def connections(server, name):
    """Returns the ID and the token's subject of each connection of a client."""
    clients = json.loads(cli(server.address, "client", "ls", name, "--json"))
    return {(client["id"], client["token_subject"]) for client in clients}


def test_connection_lasts_only_if_the_client_reauthenticates(server, issuer):
    class Once(AbstractTokenProvider):
        """aiokafka does not reauthenticate. Its later connections get a lasting token."""

        lifetime = LIFETIME

        async def token(self):
            return issuer.sign("shop", self.lifetime)

    async def run():
        errors, results, provider = [], [], Once()
        renewing = Producer(oauth(server, lambda: issuer.sign("shop", LIFETIME), errors))
        sasl = {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "OAUTHBEARER"}
        async with AIOKafkaProducer(
            bootstrap_servers=server.kafka, client_id="once", sasl_oauth_token_provider=provider, **sasl
        ) as lapsing:
            await lapsing.send_and_wait("orders", b"first")
            provider.lifetime = 3_600

            def produce():
                renewing.produce("orders", b"x", on_delivery=lambda error, _: results.append(error))
                assert renewing.flush(30) == 0

            produce()
            renewed, lapsed = connections(server, "rdkafka"), connections(server, "once")
            end = time.monotonic() + LIFETIME + GRACE_SECONDS + 0.5
            while time.monotonic() < end:
                produce()
                await asyncio.sleep(0.1)
            assert not errors and not any(results)
            assert renewed & connections(server, "rdkafka") and {subject for _, subject in renewed} == {"sso:shop"}
            assert lapsed and not lapsed & connections(server, "once")
            await lapsing.send_and_wait("orders", b"last")

    asyncio.run(run())


@pytest.mark.parametrize(
    ("claims", "reason"),
    [({"aud": "other"}, "audience"), ({"exp": 1}, "expired"), ({"iss": "unknown"}, "not registered")],
)
def test_wrong_token_is_rejected_with_its_reason(server, issuer, claims, reason):
    errors = []
    client = AdminClient(oauth(server, lambda: issuer.sign("shop", **claims), errors))
    until(lambda: client.poll(0.1) is not None and any(reason in error.str() for error in errors))


def test_reauthentication_cannot_change_the_user(server, issuer):
    errors, subject = [], ["shop"]
    producer = Producer(oauth(server, lambda: issuer.sign(subject[0], LIFETIME), errors))
    producer.produce("orders", b"x")
    assert producer.flush(30) == 0
    subject[0] = "other"
    until(lambda: producer.poll(0.1) is not None and any("another user" in error.str() for error in errors))


def test_nats_client_reconnects_with_a_new_token(server, issuer):
    async def run():
        url, reconnected = f"nats://{server.nats}", asyncio.Event()
        with pytest.raises(nats.errors.Error, match="audience"):
            await nats.connect(url, token=issuer.sign("shop", aud="other"), allow_reconnect=False)
        # The groups make CONNECT longer than other control lines may be.
        groups = [f"group-{number:030}" for number in range(200)]
        tokens = [issuer.sign("shop", groups=groups), issuer.sign("shop", LIFETIME)]

        async def on_reconnect():
            reconnected.set()

        client = await nats.connect(
            url, name="renewing", token=tokens.pop, reconnected_cb=on_reconnect, reconnect_time_wait=0.1
        )
        await asyncio.wait_for(reconnected.wait(), 30)
        await client.jetstream().publish("orders", b"after")
        assert [subject for _, subject in connections(server, "renewing")] == ["sso:shop"]
        await client.close()

    asyncio.run(run())
