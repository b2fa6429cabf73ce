"""Calls a node's HTTP routes, which takes far less CPU time than running the command line."""

import contextlib
import http.client
import json
import re
import time

from golden_cluster import TIMEOUT_SECONDS, normalise


def request(address, method, path, body=None, headers=None):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def call(node, method, path, body=None, headers=None):
    """Returns the JSON response. Retries until the node serves, unless the error is permanent."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            status, text = request(node.client, method, path, body, headers)
        except (OSError, http.client.HTTPException) as error:
            text = repr(error)
        else:
            if status < 300:
                return json.loads(text or "null")
            assert "cannot_work" not in text, f"{path} failed at {node.name}: {text}"
        assert node.process.poll() is None, f"{node.name} has exited"
        assert time.monotonic() < deadline, f"{path} timed out at {node.name}: {text}"
        time.sleep(0.2)


def read(node, stream, consistency="linearizable"):
    messages, cursor = [], ""
    while True:
        page = call(node, "GET", f"/v1/streams/{stream}/messages?consistency={consistency}{cursor}")
        messages += page["messages"]
        if page["caught_up"]:
            return normalise(messages)
        cursor = f"&cursor={page['cursor']}"


def publish(node, subject, text):
    """Publishes a message whose ID and payload are `text`, and returns its ack."""
    return call(node, "POST", f"/v1/pub/{subject}", text, {"Idempotency-Key": text})


def take(node, stream, consumer):
    """Receives the messages that are available, and acknowledges the last one."""
    messages = call(node, "POST", f"/v1/streams/{stream}/consumers/{consumer}/next?limit=100&wait=1s")["messages"]
    if messages:
        call(node, "POST", f"/v1/acks/{messages[-1]['ack_token']}")
    return messages


def gauge(node, name):
    """Returns the value of a metric, or None if the node does not report it."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        _, text = request(node.monitor, "GET", "/metrics")
        if found := re.search(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE):
            return float(found[1])
    return None
