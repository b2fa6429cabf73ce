"""An operator finds a message that blocks its key, and retries or skips it."""

import json
import subprocess
import urllib.error
import urllib.request

import pytest

from servers import cli, client, server, stream, until  # noqa: F401


def test_a_stuck_message_is_found_retried_and_skipped(server, client, stream):  # noqa: F811
    def run(command, *rest):
        return cli(server.address, "consumer", *command.split(), stream, *rest)

    def oldest():
        return json.loads(run("info", "w", "--format", "json"))["shards"][0]["oldest_pending"]

    client.create_stream(stream)
    run("create", "w", "--sharing", "keyed")
    assert "idle" in run("ls")
    for payload in ("poison", "blocked"):
        client.publish(stream, payload)
    assert "unattended" in run("ls")

    with client.consumer(stream, "w") as consumer:
        message = consumer.next(30)
        assert "working" in run("ls")
        assert " at 127.0.0.1:" in run("info", "w")
        since_us = oldest()[0]["since_us"]
        for attempt in (1, 2, 3):
            assert (message.payload, message.attempt) == (b"poison", attempt)
            message.nak(3600, reason=f"failure {attempt}")
            until(lambda: not oldest()[0]["held"])
            if attempt < 3:
                run("retry", "w", "1")
                message = consumer.next(30)
        first = oldest()[0]
        assert (first["attempts"], first["last_error"], first["since_us"]) == (3, "failure 3", since_us)
        assert "stuck" in run("ls")
        assert "failure 3" in run("info", "w")
        with urllib.request.urlopen(f"http://{server.address}/streams/default/{stream}/consumers/w") as page:
            assert b"failure 3" in page.read()
        with pytest.raises(subprocess.CalledProcessError):
            run("skip", "w", "9")

        run("skip", "w", "0:1")
        assert consumer.next(30).payload == b"blocked"
    assert "poison" in run("dlq ls", "w")


def test_the_console_marks_retries_and_skips_a_stuck_message(server, client, stream):  # noqa: F811
    site, page = f"http://{server.address}", f"/streams/default/{stream}/consumers/w"

    def request(path, form=None):
        with urllib.request.urlopen(urllib.request.Request(site + path, form, {"Origin": site})) as response:
            return response.read().decode()

    client.create_stream(stream)
    client.create_consumer(stream, "w", sharing="keyed")
    for payload in ("poison", "blocked"):
        client.publish(stream, payload)
    with client.consumer(stream, "w") as consumer:
        for attempt in (1, 2, 3):
            message = consumer.next(30)
            assert (message.payload, message.attempt) == (b"poison", attempt)
            message.nak(3600)
            until(lambda: not client.consumer_info(stream, "w").proto.shards[0].oldest_pending[0].is_held)
            if attempt < 3:
                assert "will be redelivered" in request(f"{page}/retry", b"shard=0&sequence=1")
        until(lambda: f'<a href="{page}">w</a> is stuck' in request("/"))
        assert "Degraded" in request("/")
        assert f'href="/streams/default/{stream}/messages/0/1"' in request(page)
        with pytest.raises(urllib.error.HTTPError, match="404"):
            request(f"{page}/skip", b"shard=0&sequence=9")

        assert "skipped in the console" in request(f"{page}/skip", b"shard=0&sequence=1")
        assert consumer.next(30).payload == b"blocked"
    until(lambda: "is stuck" not in request("/"))
