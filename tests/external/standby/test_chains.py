"""A mirror of a mirror has the state of the writer: `eu` writes, `us` mirrors `eu`, and `ap` mirrors `us`."""

import os

import grpc
import pytest

from deployment import create_stream, eventually
from kafka_producer import KafkaProducer
from mainstem.v1.decoded_pb2 import TailRequest
from mainstem.v1.decoded_pb2_grpc import DecodedServiceStub
from servers import ANY_PORT

FILLERS = 12


@pytest.fixture
def chain(deployment):
    eu, us, ap = (deployment.add(name, "--kafka-listen", ANY_PORT) for name in ("eu", "us", "ap"))
    us.protect(eu)
    return eu, us, ap


def start_backlog(deployment, chain, **settings):
    eu, us, ap = chain
    create_stream(eu, us, "orders", "quorum", **settings)
    ap.client.create_mirror("orders", "us")
    eu.client.publish("orders.first", "first")
    eventually(lambda: ap.tail("orders") == 2)
    feed = deployment.feed(eu, us)
    feed.set(held=True)
    feed.disconnect()


def fill(eu):
    """Publishes more than one frame holds."""
    for index in range(FILLERS):
        eu.client.publish(f"orders.filler{index}", os.urandom(500_000))


def promote_last_mirror(deployment, chain):
    eu, us, ap = chain
    feed = deployment.feed(eu, us)
    feed.disconnect()
    feed.set(rate=6_000_000)
    eventually(lambda: ap.tail("orders") == eu.tail("orders"))
    deployment.lose(eu)
    deployment.lose(us)
    ap.client.promote_mirror("orders", force=True)


def test_id_that_was_purged_in_a_backlog_is_reusable(deployment, chain):
    eu, _, ap = chain
    start_backlog(deployment, chain)
    fill(eu)
    eu.client.publish("orders.a", "wrong", id="a")
    eu.run("stream purge orders --filter orders.a --yes")
    promote_last_mirror(deployment, chain)

    assert not ap.client.publish("orders.a", "corrected", id="a").duplicate


def test_idle_reader_fails_if_the_mirror_in_the_middle_is_stale(deployment, chain):
    eu, _, ap = chain
    start_backlog(deployment, chain)
    with grpc.insecure_channel(ap.address) as channel:
        frames = DecodedServiceStub(channel).Tail(TailRequest(stream="orders"), timeout=30)
        next(frames)
        eu.client.publish("orders.a", "unseen")
        with pytest.raises(grpc.RpcError, match="may be out of date"):
            list(frames)


def test_idle_reader_fails_if_its_origin_becomes_a_stale_mirror(deployment, chain):
    eu, us, ap = chain
    eu.client.create_stream("orders")
    eu.client.publish("orders.a", "first")
    eventually(lambda: us.payloads("orders") == ["first"])
    us.run("mirror promote orders")
    ap.run("mirror create orders --from us")
    ap.run("gateway pause eu")
    eventually(lambda: ap.payloads("orders") == ["first"])
    with grpc.insecure_channel(ap.address) as channel:
        frames = DecodedServiceStub(channel).Tail(TailRequest(stream="orders"), timeout=30)
        next(frames)
        eventually(lambda: eu.run("mirror promote orders") is not None)
        us.run("gateway pause eu")
        eu.client.publish("orders.a", "unseen")
        with pytest.raises(grpc.RpcError, match="may be out of date"):
            list(frames)


def test_producer_of_a_placeholder_is_remembered(deployment, chain):
    eu, _, ap = chain
    start_backlog(deployment, chain, allow_rollup=True, max_messages=FILLERS)
    producer = KafkaProducer(eu.nodes[0].kafka, "orders")
    first = producer.produce(0)
    fill(eu)
    promote_last_mirror(deployment, chain)

    producer.connect(ap.nodes[0].kafka)
    assert producer.produce(0) == first


def test_mirror_of_an_unfinished_mirror_has_never_been_complete(deployment):
    eu, us, ap = (deployment.add(name) for name in ("eu", "us", "ap"))
    eu.client.create_stream("orders")
    fill(eu)
    feed = deployment.feed(eu, us)
    feed.set(allowance=3_500_000)
    us.client.create_mirror("orders", "eu")
    eventually(feed.is_exhausted)
    eventually(lambda: ap.client.create_mirror("orders", "us"))
    eventually(lambda: ap.tail("orders") == us.tail("orders") > 1)

    plan = "region failover --from us orders --force --dry-run"
    eventually(lambda: "never been complete" in ap.run(plan, succeeds=None), 5)


def test_jobs_survive_if_a_local_consumer_in_the_middle_hides_their_consumer(deployment):
    eu, us, ap = (deployment.add(name) for name in ("eu", "us", "ap"))
    us.protect(eu)
    create_stream(eu, us, "orders", "quorum", retention="interest")
    us.client.create_consumer("orders", "billing")
    for name in ("billing", "audit"):
        eu.client.create_consumer("orders", name)
    ap.client.create_mirror("orders", "us")
    eu.client.publish("orders", "job")
    eu.finish_jobs("orders", "audit", 1)
    eventually(lambda: len(list(ap.client.consumers("orders"))) == 2 and ap.payloads("orders") == ["job"])
    deployment.lose(eu)
    deployment.lose(us)
    ap.client.promote_mirror("orders", force=True)
    assert ap.finish_jobs("orders", "billing", 1) == ["job"]


def test_the_lag_of_a_mirror_excludes_the_gap_of_a_forced_promotion(deployment, chain):
    eu, us, ap = chain
    create_stream(eu, us, "orders", "quorum")
    ap.client.create_mirror("orders", "us")
    eu.client.publish("orders", "first")
    eventually(lambda: ap.tail("orders") == 2)
    deployment.feed(us, ap).set(rate=200_000)
    deployment.lose(eu)
    us.fail_over(eu)
    us.client.publish("orders", "second")
    lags = set()

    def has_caught_up():
        lags.update(mirror.behind for mirror in ap.client.mirrors())
        return ap.tail("orders") == us.tail("orders")

    eventually(has_caught_up, interval=0.01)
    assert lags <= {None, 0, 1}
