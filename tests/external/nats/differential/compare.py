"""Reduces responses to comparable fields, and lists the allowed differences."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from .wire import Message, parse_headers


@dataclass(frozen=True)
class Allowed:
    """A difference that a table row of the compatibility page describes."""

    row: str
    quote: str
    fields: str = ""
    """A pattern of the fields that may differ. Without one, the generator avoids the difference."""


ALLOWED = (
    Allowed("Sizes", "A message counts as its content", r"state\.bytes"),
    Allowed("Counters", "The pending count of a delivery is an estimate", r"delivery\.pending"),
    Allowed("Consumer positions", "filtered or deleted messages", r"(ack_floor|delivered)\.stream_seq|reset_seq"),
    Allowed("Consumer positions", "consumer sequence is an estimate", r"ack_floor\.consumer_seq"),
    Allowed("Stream info", "`num_subjects`", r"state\.num_subjects"),
    Allowed("Message IDs", "sequence 0", r"duplicate_of"),
    Allowed("Message IDs", "reusable"),
    Allowed("Consumer settings", "also accepts"),
    Allowed("Stream settings", "also accepts"),
    Allowed("Deleted messages", "10057"),
    Allowed("Deleted messages", "last remaining message"),
    Allowed("Redelivery order", "a new message is delivered first"),
    Allowed("Filter edits", "work queue"),
    Allowed("Consumer acks", "deleted or reset gets no response"),
    Allowed("`max_deliver`", "The ack floor moves past it"),
    Allowed("`max_ack_pending`", "keeps its slot"),
    Allowed("`allow_direct: false`", "Direct gets always work"),
)

# Times, error texts, and descriptions of the server.
INCOMPARABLE = (
    r"ts|created|time|first_ts|last_ts|last_active|pinned_ts|pause_remaining|Nats-Time-Stamp"
    r"|error\.description|cluster\..*|metadata\._nats\..*"
)
IGNORED = re.compile(rf"\.({'|'.join([INCOMPARABLE, *(one.fields for one in ALLOWED if one.fields)])})$")

Fields = dict[str, object]


def fields(messages: list[Message]) -> Fields:
    """Returns the values by path. Clients treat a zero value like an absent field, so both are omitted."""
    pairs = _flatten("", [_decode(message) for message in messages])
    return {path: value for path, value in pairs if value and not IGNORED.search(path)}


def differences(expected: Fields, actual: Fields) -> list[str]:
    paths = sorted(path for path in expected | actual if expected.get(path) != actual.get(path))
    outcomes = [path for path in paths if path.startswith((".0.body.error.", ".0.status"))]
    return [f"{path}: nats-server {expected.get(path)!r}, Mainstem {actual.get(path)!r}" for path in outcomes or paths]


def _decode(message: Message) -> Fields:
    decoded: Fields = {"status": message.status, "headers": message.headers, "body": message.body}
    if message.body.startswith("{"):
        decoded["body"] = body = json.loads(message.body)
        if "hdrs" in body.get("message", {}):
            body["message"]["hdrs"] = parse_headers(base64.b64decode(body["message"]["hdrs"]))[1]
        if body.get("duplicate"):
            body["duplicate_of"] = body.pop("seq")
        if "error" in body:
            decoded["body"] = {"error": body["error"]}
    if message.reply:
        decoded["delivery"] = {"subject": message.subject, **delivery(message.reply)}
    return decoded


def delivery(ack_subject: str) -> dict[str, str]:
    """Parses either version of the ack subject."""
    tokens = ack_subject.split(".")
    names = ("stream", "consumer", "count", "stream_seq", "consumer_seq", "time", "pending")
    return dict(zip(names, tokens[2:] if len(tokens) == 9 else tokens[4:11], strict=True))


def _flatten(path: str, value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten(f"{path}.{key}", item)
    else:
        yield path, value
