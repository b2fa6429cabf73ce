import json

from worker import handle, sign

from mainstem import Client


def test_forged_and_late_events_are_ignored(mainstem_client: Client) -> None:
    client = mainstem_client
    client.create_stream("orders")
    client.create_consumer("orders", "fulfil")
    bucket = client.create_bucket("status")

    with client.consumer("orders", "fulfil") as consumer:
        messages = []
        for secret, status in [("secret", "paid"), ("secret", "shipped"), ("wrong", "refunded")]:
            body = json.dumps({"order": "A1", "status": status}).encode()
            client.publish("orders.events", body, headers={"X-Signature": sign(secret, body)})
            message = consumer.next(timeout=30)
            assert message
            handle(client, "secret", message)
            messages.append(message)
        handle(client, "secret", messages[0])

    entry = bucket.get("A1")
    assert entry and entry.value
    assert json.loads(entry.value)["status"] == "shipped"
