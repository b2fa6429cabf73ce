"""A worker that consumes a message and publishes its results stores them once."""

import hashlib

import pytest

from mainstem import Client, InvalidArgument, MainstemError, Message, StreamNotFound


@pytest.fixture
def shop(server):
    with Client(server.address) as client:
        client.create_stream("carts")
        client.create_stream("bills", shards=3, duplicate_window=7_200)
        client.create_consumer("carts", "billing")
        client.publish("carts.a", "cart", id="cart")
        yield client
        for stream in ("carts", "bills"):
            client.delete_stream(stream, grace=0)


def bills(client):
    return sorted(message.subject for message in client.read("bills"))


def test_redelivery_stores_only_the_missing_results(shop):
    results = [Message(f"bills.{number}", id="same") for number in range(5)]
    with shop.consumer("carts", "billing") as consumer:
        output = consumer.output("bills")
        output.publish_and_ack(cart := consumer.next(), results[:2])
        with pytest.raises(InvalidArgument, match="in one call"):
            output.publish_and_ack(cart, results[2:])
    shop.reset_consumer("carts", "billing", "beginning")
    with shop.consumer("carts", "billing") as consumer:
        [cart] = consumer.fetch(wait=30)
        acks = consumer.output("bills").publish_and_ack(cart, results)

    assert [ack.duplicate for ack in acks] == [True, True, False, False, False]
    assert bills(shop) == [result.subject for result in results]
    assert shop.consumer_info("carts", "billing").pending == 0
    # The Rust client's test expects the same ID.
    digest = hashlib.sha256(f"carts/billing/0/1/{cart.append_time_us}".encode()).hexdigest()
    assert shop.get_last("bills", "bills.4").id == f"{digest[:32]}-4"


def test_results_of_another_consumer_or_a_recreated_stream_are_stored(shop):
    def work(name):
        shop.create_consumer("carts", name)
        with shop.consumer("carts", name) as consumer:
            consumer.output("bills").publish_and_ack(consumer.next(), [Message("bills.a")])

    work("billing")
    work("audit")
    shop.delete_stream("carts", grace=0)
    shop.create_stream("carts")
    shop.publish("carts.a", "cart")
    work("billing")
    assert bills(shop) == ["bills.a"] * 3


def test_rejected_result_leaves_the_message_unacknowledged(shop):
    with shop.consumer("carts", "billing") as consumer:
        output, cart = consumer.output("bills"), consumer.next()
        with pytest.raises(MainstemError, match="elsewhere"):
            output.publish_and_ack(cart, [Message("elsewhere")])
        cart.nak()
        assert output.publish_and_ack(consumer.next(), []) == []
    assert shop.consumer_info("carts", "billing").pending == 0


@pytest.mark.parametrize(
    ("settings", "within", "error"),
    [
        ({}, 7_200, "--duplicate-window 7230s"),
        ({"backoff": [1, 3_601]}, 3_600, "--duplicate-window 7201s"),
        ({"ack": "all"}, 1, "--ack explicit"),
    ],
)
def test_output_that_could_store_duplicates_is_rejected(shop, settings, within, error):
    shop.create_consumer("carts", "other", **settings)
    with shop.consumer("carts", "other") as consumer, pytest.raises(InvalidArgument, match=error):
        consumer.output("bills", within=within)


def test_missing_output_stops_the_worker_and_costs_no_attempt(client, stream):
    client.create_stream(stream)
    client.create_stream(f"{stream}-out", duplicate_window=7_200)
    client.create_consumer(stream, "c", max_deliver=1)
    client.publish_many(stream, [Message(stream), Message(stream)])
    consumer = client.consumer(stream, "c")
    output = consumer.output(f"{stream}-out")
    client.delete_stream(f"{stream}-out")
    subscription = consumer.subscribe(lambda job: output.publish_and_ack(job, [Message(f"{stream}-out")]))
    with subscription, pytest.raises(StreamNotFound):
        subscription.wait()
    with client.consumer(stream, "c") as consumer:
        assert [message.attempt for message in consumer.fetch(2, wait=0)] == [1, 1]
