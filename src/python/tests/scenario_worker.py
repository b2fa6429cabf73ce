"""The Python worker of test_scenarios.py, which describes the protocol. Arguments: ADDRESS blocking|asyncio."""

from __future__ import annotations

import asyncio
import inspect
import sys
from typing import Any

from mainstem import Client, MainstemError, aio


async def result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


class Worker:
    def __init__(self, client: Any) -> None:
        self.client = client
        self.consumer: Any = None
        self.held: dict[str, Any] = {}

    async def execute(self, words: list[str]) -> str:
        match words:
            case ["publish", stream, id, *last]:
                expected = int(last[0]) if last else None
                ack = await result(self.client.publish(stream, id=id, expect_last_subject_sequence=expected))
                return f"{'duplicate' if ack.duplicate else 'stored'} {ack.sequence}"
            case ["open", stream, name]:
                self.consumer = self.client.consumer(stream, name, prefetch=100)
            case ["next", milliseconds]:
                message = await result(self.consumer.next(int(milliseconds) / 1e3))
                if message is None:
                    return "none"
                self.held[str(message.sequence)] = message
                return f"message {message.sequence} {message.attempt}"
            case ["ack", sequence]:
                await result(self.held.pop(sequence).ack())
            case ["confirm", sequence]:
                await result(self.held.pop(sequence).ack(confirm=True))
            case ["nak", sequence, *delay]:
                await result(self.held.pop(sequence).nak(*(int(milliseconds) / 1e3 for milliseconds in delay)))
            case ["close"]:
                await result(self.consumer.close())
            case _:
                raise ValueError(f"unknown command: {words}")
        return "ok"


async def main(address: str, flavour: str) -> None:
    worker = Worker({"blocking": Client, "asyncio": aio.Client}[flavour](address))
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            print(await worker.execute(line.split()), flush=True)
        except MainstemError as error:
            print("error", error.reason, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
