"""The reader of a compacted stream reports a gap only if it has missed a deletion."""

import pytest

from mainstem import Message, Start, Truncated
from servers import cli, until


@pytest.fixture
def keys(server, client, stream):
    """Returns a function that stores keys. `-KEY` deletes one."""
    cli(server.address, "stream", "create", stream, "--compact-after=1s", "--tombstone-ttl=1s")

    def store(*names):
        for name in names:
            headers = {"KV-Operation": "DEL"} if name[0] == "-" else {}
            client.publish(f"{stream}.{name[-1]}", "" if headers else name, headers=headers)

    return store


def cursor_after(client, stream, count):
    with client.read(stream) as reader:
        for _ in range(count):
            next(reader)
        return Start.cursor(reader.cursor)


def payloads(reader):
    return b"".join(message.payload for message in reader).decode()


def test_a_missed_deletion_is_reported_once(client, stream, keys):
    keys(*"xyz")
    start = cursor_after(client, stream, 3)
    keys("a", "-y", "b", "b", "w")
    until(lambda: client.stream(stream).messages == 5)
    with client.read(stream, start=start) as reader:
        assert next(reader).payload == b"a"
        with pytest.raises(Truncated):
            next(reader)
        assert payloads(reader) == "bw"
    # A reader that begins later has never seen the deleted key, even if it resumes.
    assert payloads(client.read(stream)) == "xzabw"
    assert payloads(client.read(stream, start=cursor_after(client, stream, 1))) == "zabw"


def test_replaced_messages_are_not_reported(server, client, stream, keys):
    keys("x")
    start = cursor_after(client, stream, 1)
    keys("x", "x")
    until(lambda: client.stream(stream).messages == 1)
    assert payloads(client.read(stream, start=start)) == "x"
    cli(server.address, "stream", "purge", stream, "--yes")
    with pytest.raises(Truncated):
        payloads(client.read(stream, start=start))


def test_a_cursor_inside_a_batch_reports_a_missed_deletion(client, stream, keys):
    client.publish_atomic(stream, [Message(f"{stream}.{name}", name) for name in "yxz"])
    start = cursor_after(client, stream, 2)
    keys("-y", "w")
    until(lambda: client.stream(stream).messages == 3)
    with pytest.raises(Truncated):
        payloads(client.read(stream, start=start))


def test_messages_that_an_earlier_limit_deleted_are_reported(client, stream, keys):
    keys("x")
    start = cursor_after(client, stream, 1)
    client.update_stream(stream, max_messages=1)
    keys("y", "z")
    until(lambda: client.stream(stream).messages == 1)
    client.update_stream(stream, max_messages=None)
    with pytest.raises(Truncated):
        payloads(client.read(stream, start=start))
