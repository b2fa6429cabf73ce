"""No call fails because its stream changes regions, or because one node behind a load balancer is down."""

import contextlib
import itertools
import queue
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

from deployment import create_bucket, create_stream, holds_within
from mainstem.v1 import (
    consumer_pb2,
    consumer_pb2_grpc,
    decoded_pb2,
    decoded_pb2_grpc,
    delivery_pb2,
    delivery_pb2_grpc,
    key_value_pb2,
    key_value_pb2_grpc,
    publish_pb2,
    publish_pb2_grpc,
    read_pb2,
    read_pb2_grpc,
    types_pb2,
)
from servers import program


def first_response(method, request):
    """Opens a session whose input stays open, and waits for its first response."""
    requests = queue.SimpleQueue()
    requests.put(request)
    session = method(iter(requests.get, None), timeout=0.5)
    try:
        next(session, None)
    except grpc.RpcError as error:
        # The other workers may have taken all jobs.
        if error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
            raise
    finally:
        session.cancel()
        requests.put(None)


def routed_calls(channel, own):
    """Returns a call of each kind that a node routes to the stream's writer. No other caller edits consumer `own`."""
    publishes, reads = publish_pb2_grpc.PublishServiceStub(channel), read_pb2_grpc.ReadServiceStub(channel)
    decoded, deliveries = decoded_pb2_grpc.DecodedServiceStub(channel), delivery_pb2_grpc.DeliveryServiceStub(channel)
    consumers, keys = consumer_pb2_grpc.ConsumerServiceStub(channel), key_value_pb2_grpc.KeyValueServiceStub(channel)
    worker, named = {"stream": "jobs", "consumer": "workers"}, {"stream": "jobs", "name": "workers"}
    key, at_writer = {"bucket": "keys", "key": "colour"}, {"consistency": types_pb2.CONSISTENCY_WRITER}

    def pull_and_settle():
        for message in deliveries.Pull(delivery_pb2.PullRequest(**worker, max_messages=1)).messages:
            deliveries.Settle(delivery_pb2.SettleRequest(acks=[{"token": message.ack_token}]))

    return [
        lambda: publishes.Publish(publish_pb2.PublishRequest(messages=[{"subject": "jobs"}])),
        lambda: reads.Get(read_pb2.GetRequest(stream="jobs", last_by_subject={"subject": "jobs"}, **at_writer)),
        lambda: reads.Fetch(read_pb2.FetchRequest(stream="jobs", max_messages=1, **at_writer)),
        lambda: reads.ListSubjects(read_pb2.ListSubjectsRequest(stream="jobs")),
        lambda: next(decoded.Tail(decoded_pb2.TailRequest(stream="jobs", **at_writer))),
        lambda: first_response(decoded.Work, decoded_pb2.WorkRequest(open=worker)),
        lambda: first_response(decoded.ConsumeSession, consumer_pb2.ConsumeSessionRequest(open=worker)),
        pull_and_settle,
        lambda: consumers.GetConsumer(consumer_pb2.GetConsumerRequest(**named)),
        lambda: consumers.ListConsumers(consumer_pb2.ListConsumersRequest(stream="jobs")),
        lambda: consumers.ListDeadLetters(consumer_pb2.ListDeadLettersRequest(**named)),
        lambda: consumers.CreateConsumer(consumer_pb2.CreateConsumerRequest(spec={"stream": "jobs", "name": own})),
        lambda: consumers.ResetConsumer(consumer_pb2.ResetConsumerRequest(stream="jobs", name=own)),
        lambda: keys.Put(key_value_pb2.PutKeyRequest(**key, value=b"red")),
        lambda: keys.Get(key_value_pb2.GetKeyRequest(**key, **at_writer)),
        lambda: keys.Keys(key_value_pb2.ListKeysRequest(bucket="keys")),
        lambda: keys.Delete(key_value_pb2.DeleteKeyRequest(bucket="keys", key="other")),
        lambda: next(keys.Watch(key_value_pb2.WatchKeysRequest(bucket="keys", **at_writer))),
    ]


def test_no_routed_call_fails_permanently_during_planned_failovers(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("gateway add us --allow read,publish,mirror,take-over,admin --share names")
    us.run("gateway add eu --allow read,publish,mirror,take-over,admin --share names")
    us.protect(eu)
    create_stream(eu, us, "jobs", durability="quorum")
    create_bucket(eu, us, "keys", durability="quorum").put("colour", "red")
    eu.client.publish("jobs", "first")
    for name in ("workers", "eu", "us"):
        eu.client.create_consumer("jobs", name)
    is_over, permanent, failing = threading.Event(), set(), {}

    def repeat(index, call):
        while not is_over.wait(0.02):
            try:
                call()
                failing.pop(index, None)
            except grpc.RpcError as error:
                if index in failing:
                    failing[index] = error.details()
                if b"cannot_work" in dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b""):
                    permanent.add((index, error.details()))

    def await_success():
        failing.update(dict.fromkeys(range(len(calls))))
        assert holds_within(30, lambda: not failing), failing

    with contextlib.ExitStack() as stack:
        channels = [stack.enter_context(grpc.insecure_channel(region.address)) for region in (eu, us)]
        calls = list(itertools.chain.from_iterable(map(routed_calls, channels, ("eu", "us"))))
        pool = stack.enter_context(ThreadPoolExecutor(len(calls)))
        stack.callback(is_over.set)
        callers = [pool.submit(repeat, *numbered) for numbered in enumerate(calls)]
        await_success()
        permanent.clear()
        us.run("region failover --from eu --yes")
        eu.run("region failback --from us --yes")
        await_success()
    for caller in callers:
        caller.result()
    assert not permanent


def test_a_link_dials_again_if_its_balancer_refuses_a_connection(deployment, tmp_path):
    subprocess.check_output([program(), "certs", "--clusters", "eu,us", "--out", tmp_path])
    flags = "--gateway-ca {0}/ca.pem --gateway-cert {0}/{1}.pem --gateway-key {0}/{1}-key.pem"
    eu, us = (deployment.add(name, *flags.format(tmp_path, name).split()) for name in ("eu", "us"))
    eu.client.create_stream("orders")
    eu.client.publish("orders", "first")
    route = deployment.route(us.nodes[0], eu.nodes[0])
    route.refusals = 2
    # The first session opens another connection.
    with grpc.insecure_channel(us.address) as channel:
        request = decoded_pb2.TailRequest(stream="orders", stop_at_tail=True)
        responses = decoded_pb2_grpc.DecodedServiceStub(channel).Tail(request, metadata=[("mainstem-cluster", "eu")])
        assert [one.message.payload for response in responses for one in response.messages] == [b"first"]
    assert route.refusals == 0
