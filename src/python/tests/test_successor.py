"""`stream successor` moves a stream with its settings, messages and consumers."""

import json
import subprocess

import pytest

from servers import cli


def settings(server, name):
    info = json.loads(cli(server.address, "stream", "info", name, "--json"))
    kept = ("subjects", "limits", "metadata", "duplicate_window_us", "retention", "sources", "description")
    return {key: info[key] for key in kept}


def consume(server, stream):
    return cli(server.address, "consume", stream, "worker", "--ack", "--raw").split()


@pytest.mark.parametrize(("retention", "copied"), [("limits", 20), ("work-queue", 0)])
def test_successor_continues_where_the_stream_ended(server, client, stream, retention, copied):
    new = f"{stream}-v2"
    flags = ["--max-age=7days", "--duplicate-window=5m", "--metadata=owner=shop", f"--retention={retention}"]
    cli(server.address, "stream", "create", stream, *flags)
    client.create_consumer(stream, "worker", max_deliver=7)
    for number in range(20):
        client.publish(f"{stream}.{number % 5}", str(number))
    before = settings(server, stream)
    cli(server.address, "stream", "successor", stream, new, "--shards=4")
    client.publish(f"{stream}.0", "after")

    assert settings(server, new) == before
    assert (len(client.stream(new).shards), client.stream(new).messages) == (4, copied + 1)
    assert client.consumer_info(new, "worker").proto.spec.max_deliver == 7
    assert (len(consume(server, stream)), consume(server, new)) == (20, ["after"])


def test_interrupted_move_resumes(server, client, stream):
    new = f"{stream}-v2"
    client.create_stream(stream)
    client.publish(f"{stream}.a", "before")
    # This stream blocks the release of the subjects.
    client.create_stream(f"{stream}-retired")
    with pytest.raises(subprocess.CalledProcessError):
        cli(server.address, "stream", "successor", stream, new, "--shards=2")
    client.publish(f"{stream}.a", "between")
    client.delete_stream(f"{stream}-retired")
    cli(server.address, "stream", "successor", stream, new, "--shards=2")
    client.publish(f"{stream}.a", "after")

    assert cli(server.address, "sub", new, "--raw").split() == ["before", "between", "after"]
    with pytest.raises(subprocess.CalledProcessError):
        cli(server.address, "stream", "successor", stream, new)
