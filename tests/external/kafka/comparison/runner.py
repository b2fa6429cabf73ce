"""Runs the operations of a history against one server."""

import itertools
import json
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from servers import until

from .groups import Client
from .wire import Unsupported

CONVERGENCE_TIMEOUT = 30
METADATA_CHANGES = ("create", "delete", "grow", "edit", "replace")


@dataclass(frozen=True)
class Operation:
    """A call of a method of `Client`."""

    method: str
    arguments: tuple
    options: dict
    condition: Callable[[dict], object] | None = None
    is_compared: bool = True

    def until(self, condition, compare=True):
        """Repeats a query until its result shows that a background task has finished."""
        return replace(self, condition=condition, is_compared=compare)

    def __str__(self):
        options = (f"{name}={value!r}" for name, value in self.options.items())
        return f"{self.method}({', '.join([*map(repr, self.arguments), *options])})"


def op(method, *arguments, **options):
    return Operation(method, arguments, options)


def run(client, operation):
    deadline = time.monotonic() + CONVERGENCE_TIMEOUT
    while True:
        try:
            result = getattr(client, operation.method)(*operation.arguments, **operation.options)
        except Unsupported:
            return {"error": "not advertised"}
        if not operation.condition or operation.condition(result):
            return result if operation.is_compared else {}
        if time.monotonic() > deadline:
            return {**result, "converged": False}
        time.sleep(0.05)


def run_on_kafka(address, name, operations):
    """Returns the results. Kafka applies changes of metadata after its response, so each is followed by a barrier."""
    results, counter = [], itertools.count(1)
    with Client(address, f"{name}-") as client, Client(address, f"barrier-{name}-") as barrier:
        barrier.create("t")

        def await_edit():
            value = str(next(counter))
            barrier.edit("t", "set", "flush.ms", value)
            until(lambda: barrier.settings("t") == {"flush.ms": value})

        for operation in operations:
            results.append(run(client, operation))
            assert results[-1].get("converged", True), f"{name}: Kafka did not converge: {operation} {results[-1]}"
            if operation.method in METADATA_CHANGES and "error" not in results[-1]:
                # An edit is visible before the broker has acted on its batch, but after it has acted on earlier ones.
                await_edit()
                await_edit()
            if operation.method == "delete":
                until(lambda topic=operation.arguments[0]: not _has_offsets(client, topic))
    return results


def differences(expected, actual):
    """Yields `FIELD: EXPECTED -> ACTUAL` for each field that differs. If the errors differ, nothing else matters."""

    def show(result, field):
        return json.dumps(result[field], ensure_ascii=False) if field in result else "absent"

    for field in ["error"] if expected.get("error") != actual.get("error") else expected | actual:
        if show(expected, field) != show(actual, field):
            yield f"{field}: {show(expected, field)} -> {show(actual, field)}"


def _has_offsets(client, topic):
    """Kafka's coordinator deletes the offsets of a deleted topic in the background."""
    return any(field.startswith(f"{topic}/") for group in client.list_groups() for field in client.committed(group))
