"""Consumes and acknowledges a backlog of 128 B messages with both APIs of the Python client, using default settings.

Prints the rate and the client's CPU time per message. Creates a temporary stream on the server.

Usage: python_consume.py ADDRESS [MESSAGES]
"""

import asyncio
import os
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from mainstem import Client, Message, aio


@contextmanager
def measure(api: str, count: int) -> Iterator[None]:
    start, cpu_start = time.perf_counter(), time.process_time()
    yield
    seconds, cpu_seconds = time.perf_counter() - start, time.process_time() - cpu_start
    print(f"{api:8} {count / seconds:7,.0f} messages/s {cpu_seconds / count * 1e6:6.1f} µs of CPU time per message")


def consume_blocking(address: str, stream: str, count: int) -> None:
    with Client(address) as client:
        client.create_consumer(stream, "blocking")
        with measure("blocking", count), client.consumer(stream, "blocking") as consumer:
            for message in consumer:
                message.ack()
                if message.sequence == count:
                    break


async def consume_asyncio(address: str, stream: str, count: int) -> None:
    async with aio.Client(address) as client:
        await client.create_consumer(stream, "asyncio")
        with measure("asyncio", count):
            async with client.consumer(stream, "asyncio") as consumer:
                async for message in consumer:
                    await message.ack()
                    if message.sequence == count:
                        break


async def fill(address: str, stream: str, count: int) -> None:
    async with aio.Client(address) as client:
        await client.create_stream(stream, subjects=stream)
        await client.publish_many(stream, (Message(stream, os.urandom(128)) for _ in range(count)))


def main(address: str, count: int) -> None:
    stream = f"consume-{uuid.uuid4().hex[:8]}"
    try:
        asyncio.run(fill(address, stream, count))
        # asyncio runs first, because gRPC would also wake the blocking client's event loop once that has started.
        asyncio.run(consume_asyncio(address, stream, count))
        consume_blocking(address, stream, count)
    finally:
        with Client(address) as client:
            client.delete_stream(stream, grace=0)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 50_000)
