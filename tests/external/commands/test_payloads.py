"""The command line and the console decode protobuf payloads."""

import html
import json
import re
import subprocess
import urllib.request

import pytest
from google.protobuf import descriptor_pb2

from mainstem import Client
from mainstem.v1 import types_pb2
from servers import Server, cli, program, until

# The escape sequence and the tag must stay text.
PAYLOAD = types_pb2.ServerNode(node_id=7, name="<b>", zone="\x1b[2J").SerializeToString()


@pytest.fixture(scope="module")
def descriptors(tmp_path_factory):
    path = tmp_path_factory.mktemp("descriptors") / "types.binpb"
    file = descriptor_pb2.FileDescriptorProto.FromString(types_pb2.DESCRIPTOR.serialized_pb)
    path.write_bytes(descriptor_pb2.FileDescriptorSet(file=[file]).SerializeToString())
    return path


@pytest.fixture(scope="module")
def address(tmp_path_factory, descriptors):
    """A server with the streams `typed` and `untyped`, whose only message is a dead letter of consumer `c`."""
    server = Server(tmp_path_factory.mktemp("server"), "--descriptor-set", descriptors)
    server.start()
    try:
        with Client(server.address) as client:
            client.create_stream("typed", metadata={"protobuf-type": "mainstem.v1.ServerNode"})
            client.create_stream("untyped")
            for stream in ("typed", "untyped"):
                client.publish(stream, PAYLOAD)
                client.create_consumer(stream, "c")
                with client.consumer(stream, "c") as consumer:
                    consumer.next(30).term()
                until(lambda stream=stream: client.dead_letters(stream, "c"))
        yield server.address
    finally:
        server.kill()


@pytest.mark.parametrize("command", ["sub typed", "stream view typed", "consumer dlq ls typed c"])
def test_lists_show_numbers_or_names(address, descriptors, command):
    assert 'protobuf {"1":7,"2":"<b>","4":"0x1b5b324a"}' in cli(address, *command.split())
    named = cli(address, *command.split(), "--descriptor-set", descriptors)
    assert 'protobuf {"node_id":"7","name":"<b>","zone":"\\u001b[2J"}' in named


def test_pipes_keep_the_stored_bytes(address, descriptors):
    get = [program(), "--server", address, "stream", "get", "untyped", "1"]
    assert subprocess.check_output(get) == PAYLOAD
    flags = ["--descriptor-set", descriptors, "--protobuf-type", "mainstem.v1.ServerNode"]
    assert json.loads(subprocess.check_output([*get, *flags]))["name"] == "<b>"
    line = cli(address, "sub", "untyped", "--jsonl", *flags)
    assert json.loads(line)["protobuf"]["node_id"] == "7"
    cli(address, "stream", "create", "copy")
    copy = [program(), "--server", address, "pub", "copy", "--jsonl"]
    subprocess.run(copy, input=line.replace("untyped", "copy"), text=True, check=True)
    assert subprocess.check_output([*get[:-2], "copy", "1"]) == PAYLOAD


def test_errors_name_the_cause(address, descriptors):
    def error(*flags):
        done = subprocess.run([program(), "-s", address, "sub", "untyped", *flags], capture_output=True, check=False)
        assert (done.returncode, done.stdout) == (2, b"")
        return done.stderr.decode()

    assert "--protobuf-type" in error("--descriptor-set", descriptors)
    assert "mainstem.v1.ServerNode" in error("--descriptor-set", descriptors, "--protobuf-type", "ServerNode")
    assert "--include_imports" in error("--descriptor-set", __file__)


@pytest.mark.parametrize("page", ["messages", "messages/0/1", "consumers/c"])
@pytest.mark.parametrize(("stream", "key"), [("typed", "name"), ("untyped", "2")])
def test_console_shows_numbers_or_names(address, stream, key, page):
    with urllib.request.urlopen(f"http://{address}/streams/default/{stream}/{page}") as response:
        markup = response.read().decode()
    assert f'"{key}": "<b>"' in html.unescape(re.sub("</?span[^>]*>", "", markup))
    assert "<b>" not in markup
