"""The NATS worker of demo-regions.sh. It prints and acks each job, and uses only nats-py.

Usage: demo_worker.py HOST:PORT,... CA_FILE KEY_FILE
"""

import asyncio
import ssl
import sys
from pathlib import Path

import nats
import nats.errors


async def log(error: Exception) -> None:
    print(f"{type(error).__name__}: {error}", file=sys.stderr)


async def work(servers: list[str], tls: ssl.SSLContext, key: str) -> None:
    connection = await nats.connect(
        servers, tls=tls, token=key, dont_randomize=True, max_reconnect_attempts=-1, reconnect_time_wait=1, error_cb=log
    )
    jobs = await connection.jetstream().pull_subscribe_bind("nats", stream="jobs")
    while not connection.is_closed:
        try:
            for job in await jobs.fetch(100, timeout=2):
                print(job.data.decode(), flush=True)
                await job.ack()
        except asyncio.TimeoutError:
            continue
        except nats.errors.Error as error:
            # The consumer is unavailable between the loss of its region and the failover.
            await log(error)
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    addresses, ca_file, key_file = sys.argv[1:]
    urls = [f"tls://{address}" for address in addresses.split(",")]
    asyncio.run(work(urls, ssl.create_default_context(cafile=ca_file), Path(key_file).read_text().strip()))
