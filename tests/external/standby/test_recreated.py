"""A standby's mirror that is removed and created again protects nothing until it has everything."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from deployment import Region, create_stream, eventually, holds_within, wait_for_settings

CONSUMERS = 600


@pytest.fixture
def unmanaged(deployment):
    """Two regions without a policy, which would create the mirror again immediately."""
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("orders")
    us.client.create_mirror("orders", "eu")
    return eu, us


def recreate_mirror(deployment, eu, us, rate):
    eu.run("stream edit orders --durability mirrored", succeeds=None)
    eventually(lambda: eu.is_level_in_force("orders"))
    us.client.delete_stream("orders", grace=0)
    deployment.feed(eu, us).set(rate=rate)
    eventually(lambda: us.client.create_mirror("orders", "eu"))


@pytest.mark.parametrize("signal", ["ack", "plan"])
def test_protection_resumes_only_when_the_mirror_has_the_consumers(deployment, unmanaged, signal):
    eu, us = unmanaged
    for index in range(CONSUMERS):
        filters = [f"orders.{os.urandom(100).hex()}" for _ in range(16)]
        eu.client.create_consumer("orders", f"worker{index}", filters=filters)
    recreate_mirror(deployment, eu, us, 250_000)
    if signal == "ack":
        eventually(lambda: eu.try_publish("orders", "first"))
    else:
        eventually(lambda: "only if eu" in us.run("region failover --from eu orders --force --dry-run", succeeds=None))
    deployment.lose(eu)

    us.client.promote_mirror("orders", force=True)
    assert len(list(us.client.consumers("orders"))) == CONSUMERS


def test_edit_of_the_level_fails_while_the_mirror_is_missing_messages(deployment, unmanaged):
    eu, us = unmanaged
    for _ in range(40):
        eu.client.publish("orders", os.urandom(500_000))
    recreate_mirror(deployment, eu, us, 1_000_000)
    wait_for_settings(eu, us, "orders")
    deployment.feed(eu, us).set(held=True)
    assert "NOT_SETTLED" in eu.run("stream edit orders --durability mirrored", succeeds=False)

    deployment.feed(eu, us).set()
    eventually(lambda: "NOT_SETTLED" not in eu.run("stream edit orders --durability mirrored", succeeds=None))


def test_removal_notice_is_ignored_after_an_undelete(deployment):
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    eu.run("gateway add us --share names")
    us.run("gateway add eu --share names")
    us.protect(eu)
    create_stream(eu, us, "orders", replicas=1)
    name = eu.client.stream("orders").proto.shards[0].replicas[0].node_name
    host, other = Region("eu", eu.binary), Region("eu", eu.binary)
    host.nodes = [node for node in eu.nodes if node.folder.name == name]
    other.nodes = [node for node in eu.nodes if node.folder.name != name]
    assert host.try_publish("orders", "before")
    delayed = [deployment.route(node, us.nodes[0]) for node in other.nodes]
    for route in delayed:
        route.set(held=True)
    with ThreadPoolExecutor() as pool:
        pool.submit(other.call, "StreamService/DeleteStream", name="orders")
        eventually(lambda: host.http("GET", "/v1/streams/orders/messages")[0] == 404, interval=0.02)
        host.call("StreamService/UndeleteStream", name="orders")
        eventually(lambda: host.http("POST", "/v1/pub/orders", "after")[0] == 200, interval=0.02)
        for node in eu.nodes:
            deployment.route(us.nodes[0], node).set(held=True)
        names = us.stream_names()
        for route in delayed:
            route.set()
        assert not holds_within(2, lambda: us.stream_names() != names)
