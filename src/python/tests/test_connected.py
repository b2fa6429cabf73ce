"""Session counts, and the list of connected clients."""

import json
import socket
import urllib.request

from mainstem import Client
from servers import ANY_PORT, Server, cli, leaders, until


def test_sessions_are_counted_while_idle_and_not_after_their_node_dies(cluster):
    cli(cluster[0].address, "stream", "create", "jobs")
    cli(cluster[0].address, "consumer", "create", "jobs", "w")
    [host] = leaders(cluster[0].address, "jobs")
    leader, other = cluster[host - 1], cluster[host % 3]

    def sessions():
        return json.loads(cli(leader.address, "consumer", "info", "jobs", "w", "--json"))["shards"][0]["sessions"]

    with Client(other.address, learn=False) as client, client.consumer("jobs", "w") as consumer:
        assert consumer.next(0.1) is None
        until(lambda: sessions() == 1)
        client.publish("jobs", "1")
        consumer.next(60).ack(confirm=True)
        other.process.kill()
        until(lambda: sessions() == 0)


def listed(server, text):
    return json.loads(cli(server.address, "client", "ls", text, "--json"))


def held(server, text):
    ranges = [one for client in listed(server, text) for used in client["consumers"] for one in used["ranges"]]
    return [(one["sequence"], one["count"]) for one in ranges]


def test_worker_is_listed_and_disconnected_through_another_node(cluster):
    with Client(cluster[0].address, learn=False) as client:
        client.create_stream("jobs")
        client.create_consumer("jobs", "w", ack_wait=600)
        with client.consumer("jobs", "w") as consumer:
            for payload in "123":
                client.publish("jobs", payload)
            [consumer.next(60) for _ in range(3)][1].ack(confirm=True)
            assert held(cluster[1], "jobs/w") == [(1, 1), (3, 1)]
            [worker] = listed(cluster[1], "jobs/w")
            assert [worker[key] for key in ("node", "protocol", "user", "sessions")] == ["n1", "grpc", "anonymous", 1]
            with urllib.request.urlopen(f"http://{cluster[2].address}/clients?q=jobs") as page:
                assert b"jobs/w (0:1, 0:3)" in page.read()
            cli(cluster[1].address, "client", "disconnect", worker["id"])
            assert not listed(cluster[1], worker["id"])
            until(lambda: listed(cluster[1], "jobs/w"))


def test_nats_and_http_clients_are_listed_and_disconnected(tmp_path):
    server = Server(tmp_path, "--nats-listen", ANY_PORT)
    server.start()
    try:
        for line in ("stream create jobs", "consumer create jobs w", "pub jobs 1", "pub jobs 2"):
            cli(server.address, *line.split())
        nats, page = (socket.create_connection(at.split(":"), timeout=60) for at in (server.nats, server.address))
        with nats, page, nats.makefile("rb") as lines:
            nats.sendall(b'CONNECT {"name":"mailer","headers":true}\r\nSUB _INBOX.a 1\r\n')
            nats.sendall(b"PUB $JS.API.CONSUMER.MSG.NEXT.jobs.w _INBOX.a 1\r\n2\r\n")
            reply = next(word for line in lines for word in line.split() if word.startswith(b"$JS.ACK"))
            nats.sendall(b"PUB %s 0\r\n\r\n" % reply)
            until(lambda: held(server, "mailer") == [(2, 1)])
            page.sendall(
                b"GET /v1/streams/jobs/messages HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n"
            )
            page.recv(1)
            for protocol, connection in (("nats", nats), ("http", page)):
                [client] = listed(server, protocol)
                assert client["address"] == f"127.0.0.1:{connection.getsockname()[1]}"
                cli(server.address, "client", "disconnect", client["id"])
                assert b"" in (connection.recv(1 << 16) for _ in range(10))
    finally:
        server.stop()
