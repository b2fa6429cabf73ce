"""A trace follows a message from its publisher to its worker."""

import asyncio
import json
import os
import queue
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from mainstem import Client, InvalidArgument, MainstemError, Message, aio
from mainstem.batch import MESSAGE_BYTES_MAX, RECORD_PREFIX_BYTES, encode_record
from mainstem.tracing import trace_context
from servers import program, until

from .proxy import Proxy

TRACE_ID, SPAN_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{SPAN_ID}-01".encode()
MALFORMED = [b"", b"\xff\xfe", TRACEPARENT[:-1], TRACEPARENT + b"-00", b"00-" + b"0" * 32 + TRACEPARENT[35:]]

tracer = trace.get_tracer("test")


@pytest.fixture(scope="module")
def exporter():
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


@pytest.fixture
def spans(exporter, caplog):
    """Returns the client's finished spans whose name starts with a prefix."""
    exporter.clear()
    yield lambda prefix="": [
        span
        for span in exporter.get_finished_spans()
        if span.instrumentation_scope.name == "mainstem" and span.name.startswith(prefix)
    ]
    # The SDK only logs misuse, such as a span that ends twice.
    assert not [record for record in caplog.get_records("call") if record.name.startswith("opentelemetry.sdk")]


@pytest.fixture
def traced(server, stream, spans):
    with Client(server.address, tracing=True) as client:
        client.create_stream(stream)
        client.create_consumer(stream, "worker")
        yield client


def ids(context):
    return f"{context.trace_id:032x}", f"{context.span_id:016x}"


def stored_ids(message):
    return tuple(message.headers["traceparent"].decode().split("-")[1:3])


def with_publisher(method):
    def publish(client, stream):
        with client.publisher(stream) as publisher:
            getattr(publisher, method)(stream, id="id")

    return publish


PUBLISH = {
    "publish": lambda client, stream: client.publish(stream, id="id", stream=stream),
    "many": lambda client, stream: client.publish_many(stream, [Message(stream, id="id")]),
    "lazy": lambda client, stream: client.publish_many(stream, iter([Message(stream, id="id")])),
    "atomic": lambda client, stream: client.publish_atomic(stream, [Message(stream, id="id")]),
    "publisher": with_publisher("publish"),
    "send": with_publisher("send"),
}


@pytest.mark.parametrize("way", PUBLISH)
def test_publish_stores_the_context_of_its_span(traced, stream, spans, way):
    with tracer.start_as_current_span("request") as request:
        PUBLISH[way](traced, stream)
    [send], [message] = spans(), traced.read(stream)
    assert (send.name, send.kind, send.status.status_code) == (f"send {stream}", SpanKind.PRODUCER, StatusCode.UNSET)
    assert send.parent == request.get_span_context()
    assert send.attributes == {
        "messaging.system": "mainstem",
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
        "messaging.destination.name": stream,
        "messaging.message.id": "id",
        "mainstem.subject": stream,
    }
    assert message.headers.keys() == ["traceparent"]
    assert stored_ids(message) == ids(send.context)
    assert ids(trace.get_current_span(trace_context(message)).get_span_context()) == ids(send.context)


@pytest.mark.parametrize("way", PUBLISH)
def test_tracing_is_off_by_default(traced, client, stream, spans, way):
    with tracer.start_as_current_span("request"):
        PUBLISH[way](client, stream)
    with client.consumer(stream, "worker") as consumer, consumer.process_span(message := consumer.next()):
        assert not message.headers
    assert not spans()


@pytest.mark.parametrize("way", sorted(PUBLISH.keys() - {"send"}))
def test_rejected_publish_fails_its_span(traced, stream, spans, way):
    traced.update_stream(stream, subjects=[f"{stream}.other"])
    with pytest.raises(MainstemError) as rejected:
        PUBLISH[way](traced, stream)
    [send] = spans()
    assert (send.status.status_code, send.attributes["error.type"]) == (StatusCode.ERROR, rejected.value.reason)


def test_queued_messages_keep_the_context_of_their_callers(traced, stream, spans):
    parents = []
    with traced.publisher(stream) as publisher:
        for _ in range(50):
            with tracer.start_as_current_span("request") as request:
                publisher.send(stream)
            parents.append(request.get_span_context())
        publisher.send(stream)
    assert [span.parent for span in spans()] == [*parents, None]


def test_combined_publishes_have_their_own_spans(traced, server, stream, spans):
    async def main():
        async with aio.Client(server.address, tracing=True) as client:
            await asyncio.gather(*(client.publish(stream, id=str(number)) for number in range(20)))

    asyncio.run(main())
    assert {span.name for span in spans()} == {"send"}
    sent = {span.attributes["messaging.message.id"]: ids(span.context) for span in spans()}
    assert len(sent) == 20
    assert {message.id: stored_ids(message) for message in traced.read(stream)} == sent


def test_retry_has_the_span_of_the_first_attempt(traced, server, stream, spans):
    with Proxy(server.address) as proxy, Client(proxy.address, learn=False, tracing=True) as client:
        client.info()
        proxy.drops_responses = True
        with ThreadPoolExecutor() as pool:
            ack = pool.submit(client.publish, stream, id="id")
            until(lambda: traced.get_last(stream, stream))
            proxy.cut()
    [send], [message] = spans(), traced.read(stream)
    assert ack.result().duplicate
    assert stored_ids(message) == ids(send.context)


def test_handler_runs_in_a_span_for_each_attempt(traced, stream, spans):
    traced.publish(stream, stream=stream)
    current = queue.SimpleQueue()

    def handle(message):
        current.put(trace.get_current_span().get_span_context())
        if message.attempt == 1:
            raise KeyError("missing")

    with traced.consumer(stream, "worker").subscribe(handle, on_error=lambda _: None):
        contexts = [current.get(timeout=30) for _ in range(2)]
    send, failed, retried = spans()
    assert [failed.context, retried.context] == contexts
    assert ids(failed.parent) == ids(retried.parent) == ids(send.context)
    assert (failed.status.status_code, failed.attributes["error.type"]) == (StatusCode.ERROR, "KeyError")
    assert (retried.name, retried.kind, retried.status.is_unset) == (f"process {stream}", SpanKind.CONSUMER, True)
    assert retried.attributes == {
        "messaging.system": "mainstem",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": stream,
        "messaging.consumer.group.name": "worker",
        "mainstem.subject": stream,
    }


def test_output_continues_the_trace_of_its_input(traced, stream, spans):
    out = traced.create_stream(f"{stream}-out").name
    traced.publish(stream, headers={"Traceparent": TRACEPARENT, "tracestate": "shop=eu"})
    result = Message(out)
    with traced.consumer(stream, "worker") as consumer:
        message = consumer.next()
        with consumer.process_span(message):
            consumer.output(out, within=0).publish_and_ack(message, [result])
    _, send, process = spans()
    [stored] = traced.read(out)
    assert message.headers.keys() == ["Traceparent", "tracestate"]
    assert ids(process.parent) == (TRACE_ID, SPAN_ID)
    assert (send.parent, send.attributes["messaging.message.id"]) == (process.context, stored.id)
    assert (stored_ids(stored), stored.headers["tracestate"]) == (ids(send.context), b"shop=eu")
    assert not result.headers


def test_malformed_context_starts_a_new_trace(traced, client, stream, spans):
    headers = [
        {},
        *({"traceparent": value} for value in MALFORMED),
        {"traceparent": TRACEPARENT, "tracestate": b"\xff"},
    ]
    client.publish_many(stream, [Message(stream, headers=one) for one in headers])
    with tracer.start_as_current_span("worker"), traced.consumer(stream, "worker") as consumer:
        for _ in headers:
            with consumer.process_span(consumer.next()):
                pass
    *roots, last = spans()
    assert [span.parent for span in roots] == [None] * (len(headers) - 1)
    assert ids(last.parent) == (TRACE_ID, SPAN_ID)


def test_message_at_a_limit_is_stored_without_trace_headers(traced, stream):
    def of_size(size):
        return Message(stream, bytes(size - len(encode_record(Message(stream))) + RECORD_PREFIX_BYTES))

    for count in (63, 64):
        traced.publish(stream, headers=[("name", "value")] * count)
    traced.publish(stream, of_size(MESSAGE_BYTES_MAX).payload)
    traced.update_stream(stream, max_message_bytes=1_000)
    traced.publish_many(stream, [of_size(1_000 - 73), of_size(1_000 - 72), of_size(1_000)])
    has_context = ["traceparent" in message.headers for message in traced.read(stream)]
    assert has_context == [True, False, False, True, False, False]


def test_buckets_locks_and_counters_are_not_traced(traced, stream, spans):
    bucket, counters = traced.create_bucket(stream), traced.create_stream(f"{stream}-counters", counters=True).name
    with tracer.start_as_current_span("request"), bucket.lock("lock"):
        bucket.update("key", "b", bucket.put("key", "a"))
        bucket.delete("key")
        traced.increment(counters, counters)
    messages = [*traced.read(bucket.stream), *traced.read(counters)]
    assert messages and not any("traceparent" in message.headers for message in messages)
    assert not spans()


def test_only_tracing_needs_the_extra():
    source = (
        "import sys; sys.modules['opentelemetry'] = None; from mainstem import Client; Client(); Client(tracing=True)"
    )
    errors = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=60).stderr
    assert "install mainstem[opentelemetry]" in errors.splitlines()[-1]
    with pytest.raises(InvalidArgument, match="must be a bool"):
        Client(tracing="false")


def test_trace_passes_through_a_rust_worker(traced, server, stream, spans, tmp_path):
    beside = os.environ.get("MAINSTEM_SCENARIO_WORKER")
    worker = (Path(beside).parent if beside else Path(program()).parent / "examples") / "trace-worker"
    if not beside and not worker.exists():
        pytest.skip("build the Cargo example trace-worker")
    out = traced.create_stream(f"{stream}-out").name
    bucket = traced.create_bucket(out)
    traced.update_consumer(stream, "worker", max_deliver=1)
    ways = ["output", "publish", "atomic", "publisher", "send", "send_all"]
    upstream = Message(stream, headers={"traceparent": TRACEPARENT, "tracestate": "shop=eu"})
    with tracer.start_as_current_span("request", trace_context(upstream)):
        for payload in (*ways, "bucket", "fail"):
            traced.publish(stream, payload, id=payload)
    sent = {span.attributes["messaging.message.id"]: ids(span.context) for span in spans()}
    for number, value in enumerate(MALFORMED):
        traced.publish(stream, "bucket", id=str(number), headers={"traceparent": value})

    printed = tmp_path / "spans"
    expected = len(sent) + len(ways) + len(MALFORMED)
    with (
        printed.open("w") as file,
        subprocess.Popen([worker, server.address, stream, "worker", out], stdout=file) as rust,
    ):
        try:
            until(lambda: rust.poll() is not None or printed.read_text().count("\n") >= expected)
        finally:
            rust.kill()
    exported = [json.loads(line) for line in printed.read_text().splitlines()]
    assert len(exported) == expected
    processed = {span["attributes"]["messaging.message.id"]: span for span in exported if span["kind"] == "Consumer"}
    children = {span["parent_span_id"]: span for span in exported if span["kind"] == "Producer"}

    assert {way: (processed[way]["trace_id"], processed[way]["parent_span_id"]) for way in sent} == sent
    assert {(span["scope"], span["name"]) for span in exported} == {
        ("mainstem", f"process {stream}"),
        ("mainstem", f"send {out}"),
    }
    assert processed["publish"]["attributes"] == {
        "messaging.system": "mainstem",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": stream,
        "messaging.consumer.group.name": "worker",
        "messaging.message.id": "publish",
        "mainstem.subject": stream,
    }
    assert [way for way, span in processed.items() if span["failed"]] == ["fail"]
    assert processed["fail"]["attributes"]["error.type"]
    assert {processed[str(number)]["parent_span_id"] for number in range(len(MALFORMED))} == {"0" * 16}
    for way, message in zip(ways, traced.read(out), strict=True):
        assert stored_ids(message) == (TRACE_ID, children[processed[way]["span_id"]]["span_id"])
        assert message.headers["tracestate"] == b"shop=eu"
    assert not traced.get_last(bucket.stream, f"$KV.{out}.key").headers
