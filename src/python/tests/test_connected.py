"""Session counts, and the list of connected clients."""

import json

from mainstem import Client
from servers import cli, until


def test_sessions_are_counted_while_idle_and_not_after_their_node_dies(cluster):
    cli(cluster[0].address, "stream", "create", "jobs")
    cli(cluster[0].address, "consumer", "create", "jobs", "w")
    host = json.loads(cli(cluster[0].address, "stream", "info", "jobs", "--json"))["shards"][0]["leader_node"]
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
