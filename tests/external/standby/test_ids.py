"""A promoted copy accepts the message IDs that its original had forgotten."""

import threading

from deployment import create_stream, eventually


def test_paused_standby_frees_the_ids_of_a_purge(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.publish("orders.a", "wrong", id="a")
    deployment.cut(eu, us)
    assert eu.store_without_ack("orders", "/v1/pub/orders.b", b"unconfirmed")
    eu.run("stream purge orders --before 2 --yes")
    us.kill()
    arguments = us.nodes[0].arguments
    us.nodes[0].arguments += ("--storage-min-free", "1TiB")
    deployment.heal(eu, us)
    us.start()
    eventually(lambda: us.client.stream("orders").shards[0].first_sequence == 2)
    deployment.lose(eu)
    us.kill()
    us.nodes[0].arguments = arguments
    us.start()
    us.fail_over(eu)

    assert not us.client.publish("orders.a", "corrected", id="a").duplicate


def test_longer_window_does_not_extend_an_expired_id(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders", duplicate_window=1)
    eu.client.publish("orders.a", "first", id="a")
    eventually(lambda: eu.client.stream("orders").proto.shards[0].message_ids == 0, interval=0.2)
    eu.run("stream edit orders --duplicate-window 1h")
    eu.client.publish("orders.b", "other", id="b")
    deployment.lose(eu)
    us.fail_over(eu)

    assert not us.client.publish("orders.a", "second", id="a").duplicate
    assert us.client.publish("orders.b", "other", id="b").duplicate


def test_planned_promotion_waits_for_a_purge_of_ids(deployment, wide_regions):
    eu, us = wide_regions
    # The feed must not share a connection with the promotion, which the first node performs.
    for name in (f"jobs{index}" for index in range(6)):
        create_stream(eu, us, name, "quorum", retention="work-queue", dedicated=True)
        host = us.client.stream(name).proto.shards[0].replicas[0].node_name
        if host != "us1":
            break
    feed = deployment.route(next(node for node in us.nodes if node.folder.name == host), eu.nodes[0])
    eu.client.create_consumer(name, "worker")
    eu.client.publish(f"{name}.a", "wrong", id="a")
    assert eu.finish_jobs(name, "worker", 1) == ["wrong"]
    eventually(lambda: us.tail(name) == 2 and not us.payloads(name))
    eventually(lambda: us.client.consumer_info(name, "worker").proto.shards[0].acknowledged == 1)
    feed.set(held=True)
    eu.run(f"stream purge {name} --yes")
    release = threading.Timer(2, feed.set)
    release.start()
    us.client.promote_mirror(name)
    release.join()

    assert not us.client.publish(f"{name}.a", "corrected", id="a").duplicate
