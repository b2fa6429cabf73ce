"""Verifies each order event, and stores the order's status in a bucket."""

import hmac
import json
import os
import signal

from mainstem import Client, Delivery


def sign(secret: str, body: bytes) -> str:
    return "sha256=" + hmac.new(secret.encode(), body, "sha256").hexdigest()


def handle(client: Client, secret: str, message: Delivery) -> None:
    signature = message.headers.get("X-Signature") or b""
    if not hmac.compare_digest(signature, sign(secret, message.payload).encode()):
        message.term("bad signature")  # a retry cannot succeed
        return
    event = json.loads(message.payload)
    value = json.dumps({"status": event["status"], "sequence": message.sequence})
    bucket = client.bucket("status")
    # After a concurrent write, `create` and `update` raise an error, and the message is retried.
    current = bucket.get(event["order"])
    if current is None or current.value is None:
        bucket.create(event["order"], value)
    elif json.loads(current.value)["sequence"] < message.sequence:
        bucket.update(event["order"], value, current.revision)


def main() -> None:
    secret = os.environ["WEBHOOK_SECRET"]
    with (
        Client(os.environ.get("MAINSTEM_SERVER", "127.0.0.1:7411"), key_file="worker.key") as client,
        client.consumer("orders", "fulfil") as consumer,
        consumer.subscribe(lambda message: handle(client, secret, message)) as subscription,
    ):
        signal.signal(signal.SIGTERM, lambda *_: subscription.stop())
        subscription.wait()


if __name__ == "__main__":
    main()
