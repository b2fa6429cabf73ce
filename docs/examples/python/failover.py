#!/usr/bin/env python3
"""Publishes messages one at a time while nodes fail, and then checks that none was lost or duplicated.

usage: failover.py HOST:PORT[,HOST:PORT...] STREAM SECONDS

The stream must exist and be empty. Kill any minority of the nodes while the program runs.

A client needs two things to survive a node failure: message IDs, which make it safe to retry after an unknown outcome,
and the addresses of the other nodes, which `GetServerInfo` returns. Following the leader named in responses saves a
hop.
"""

import sys
import time
import uuid

import grpc
from example import admin, admin_rpc, publish, publish_rpc, read, read_rpc, types

# By default, gRPC waits up to two minutes between reconnection attempts.
OPTIONS = [("grpc.initial_reconnect_backoff_ms", 50), ("grpc.max_reconnect_backoff_ms", 500)]
# Codes to retry on another node. The message ID deduplicates an attempt that was stored.
AGAIN = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
)
CALL_SECONDS = 5
RETRY_SECONDS = 60


class Cluster:
    """Uses one node until it fails, and then the next."""

    def __init__(self, addresses):
        self.addresses = list(addresses)
        self.current = self.addresses[0]
        self.channels = {}

    def channel(self):
        if self.current not in self.channels:
            self.channels[self.current] = grpc.insecure_channel(self.current, options=OPTIONS)
        return self.channels[self.current]

    def call(self, call):
        """Retries an idempotent call until it succeeds or `RETRY_SECONDS` have passed."""
        begun, pause = time.monotonic(), 0.01
        while True:
            try:
                answer = call(self.channel())
                return answer
            except grpc.RpcError as error:
                if error.code() not in AGAIN or time.monotonic() - begun > RETRY_SECONDS:
                    raise
            at = self.addresses.index(self.current) if self.current in self.addresses else -1
            self.current = self.addresses[(at + 1) % len(self.addresses)]
            time.sleep(pause)
            pause = min(pause * 2, 0.2)

    def learn(self):
        """Appends the advertised addresses of all nodes to the configured ones."""
        request = admin.GetServerInfoRequest()
        info = self.call(lambda c: admin_rpc.ServerServiceStub(c).GetServerInfo(request, timeout=2))
        advertised = [node.client_address for node in info.nodes if node.client_address]
        self.addresses += [address for address in advertised if address not in self.addresses]

    def follow(self, leader):
        """Sends the next call to the leader's node."""
        if leader.address in self.addresses:
            self.current = leader.address


def main():
    cluster, stream, seconds = Cluster(sys.argv[1].split(",")), sys.argv[2], float(sys.argv[3])
    cluster.learn()
    print(f"publishing to {stream}; nodes: {', '.join(cluster.addresses)}", flush=True)
    count, slowest, run = 0, 0.0, uuid.uuid4().hex
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        message = types.Message(subject=stream, payload=str(count).encode(), message_id=f"{run}-{count}")
        request = publish.PublishRequest(stream=stream, messages=[message])
        begun = time.monotonic()
        answer = cluster.call(lambda c, r=request: publish_rpc.PublishServiceStub(c).Publish(r, timeout=CALL_SECONDS))
        slowest = max(slowest, time.monotonic() - begun)
        if answer.HasField("leader"):
            cluster.follow(answer.leader)
        count += 1
    print(f"published {count} messages without an error; the slowest took {slowest:.2f} s", flush=True)

    found, start = [], read.StartPosition(beginning=read.Beginning())
    while True:
        request = read.FetchRequest(stream=stream, start=start, max_messages=1000)
        page = cluster.call(lambda c, r=request: read_rpc.ReadServiceStub(c).Fetch(r, timeout=CALL_SECONDS))
        found += [int(m.message.payload) for m in page.messages]
        if page.caught_up:
            break
        start = read.StartPosition(cursor=page.cursor)
    assert found == list(range(count)), "the stored messages differ from the acknowledged ones"
    print(f"read {len(found)} messages back: each once, in order", flush=True)


if __name__ == "__main__":
    main()
