"""Tests the service configuration with grpcio, whose core also serves C++, Ruby and PHP."""

import grpc
import pytest

from mainstem.v1.publish_pb2 import PublishRequest
from mainstem.v1.publish_pb2_grpc import PublishServiceStub
from mainstem.v1.types_pb2 import Message
from servers import Server, cli, until
from support import SERVICE_CONFIG, attempts


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Unlike the session's server, this one uses no CPU time during the Java tests."""
    server = Server(tmp_path_factory.mktemp("server"))
    server.start()
    yield server
    server.kill()


@pytest.fixture
def publish(server):
    """The Publish call of a plain stub. If grpcio rejects the configuration, every call fails."""
    options = [("grpc.service_config", SERVICE_CONFIG.read_text()), ("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(server.address, options) as channel:
        yield PublishServiceStub(channel).Publish


def request(stream, message_id):
    return PublishRequest(messages=[Message(subject=stream, message_id=message_id)])


def test_retryable_error_is_retried(server, publish, stream):
    cli(server.address, "stream", "create", stream, "--max-messages=1", "--discard=new")
    assert publish(request(stream, "first")).acks[0].sequence == 1
    call = publish.future(request(stream, "second"))
    until(lambda: attempts([server], "Publish")["RESOURCE_EXHAUSTED"] >= 2)
    call.cancel()


def test_final_error_is_not_retried(server, publish, stream):
    with pytest.raises(grpc.RpcError) as failure:
        publish(request(stream, "first"))
    assert failure.value.code() == grpc.StatusCode.NOT_FOUND
    until(lambda: attempts([server], "Publish")["NOT_FOUND"])
    assert attempts([server], "Publish")["NOT_FOUND"] == 1
