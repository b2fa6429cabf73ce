"""Runs the workloads of all protocols for MINUTES while nodes are killed.

Resource use must level off, and every acknowledged message must be stored once. The first node is never killed, because
a restart would hide a leak. The samples are written to the file SOAK_REPORT.
"""

import itertools
import math
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from servers import ANY_PORT
from usage import TOLERANCES, Usage
from workloads import WORKLOADS, Ledger, create_streams

SECONDS = 60 * float(os.environ.get("MINUTES") or 120)
ROUND_SECONDS = 3
# A node is down for one interval between samples.
SAMPLE_SECONDS = 15
SAMPLES_PER_KILL = 12
# A round may fail if it overlaps the period from a kill until this long after the restart.
RECOVERY_SECONDS = 30
# This load takes hours to fill the default cache, which would look like a leak.
NODE_ARGUMENTS = ("--nats-listen", ANY_PORT, "--kafka-listen", ANY_PORT, "--storage-block-cache", "8MiB")


class Soak:
    def __init__(self, servers):
        self.servers, self.ledger, self.outages, self.failures = servers, Ledger(), [], []
        self.started = time.monotonic()

    def elapsed(self):
        return time.monotonic() - self.started

    def ticks(self, interval):
        for number in itertools.count():
            if (start := self.elapsed()) >= SECONDS:
                return
            yield number
            time.sleep(max(start + interval - self.elapsed(), 0))

    def run_workload(self, workload):
        with workload(self.servers, self.ledger) as run_round:
            for number in self.ticks(ROUND_SECONDS):
                start = self.elapsed()
                try:
                    run_round(number)
                # One failure must not end a run of hours.
                except Exception as error:
                    self.failures.append((start, self.elapsed(), f"{workload.__name__}: {error!r}"))
                    print(f"{start:.0f} s: {self.failures[-1][-1]}", flush=True)

    def sample_and_kill(self, usage):
        victims, victim = itertools.cycle(self.servers[1:]), None
        for number in self.ticks(SAMPLE_SECONDS):
            usage.sample(self.elapsed(), self.servers)
            if victim:
                victim.start()
                victim, self.outages[-1][1] = None, self.elapsed() + RECOVERY_SECONDS
            elif number % SAMPLES_PER_KILL == 2:
                self.outages.append([self.elapsed(), math.inf])
                victim = next(victims)
                victim.kill()

    def unexplained_failures(self):
        return [
            (start, error)
            for start, end, error in self.failures
            if not any(killed <= end and start <= recovered for killed, recovered in self.outages)
        ]


@pytest.mark.parametrize("cluster", [NODE_ARGUMENTS], indirect=True, ids=["all protocols"])
def test_resource_use_levels_off_and_no_message_is_lost(cluster, tmp_path):
    create_streams(cluster[0].address)
    soak = Soak(cluster)
    with (
        open(os.environ.get("SOAK_REPORT") or tmp_path / "soak.tsv", "w", buffering=1) as report,
        ThreadPoolExecutor(len(WORKLOADS)) as pool,
    ):
        usage = Usage(report)
        runs = [pool.submit(soak.run_workload, workload) for workload in WORKLOADS]
        soak.sample_and_kill(usage)
    before, after = usage.peaks(SECONDS / 3, SECONDS * 2 / 3), usage.peaks(SECONDS * 2 / 3, SECONDS)
    print(f"{len(soak.ledger.acknowledged)} messages in the ledger, {len(soak.outages)} kills")
    print(f"peaks in the second third: {before}\npeaks in the last third: {after}")
    for run in runs:
        run.result()
    assert not soak.ledger.missing()
    assert not soak.ledger.duplicates()
    assert not [name for name, slack in TOLERANCES.items() if after[name] > 1.1 * before[name] + slack]
    assert not soak.unexplained_failures()
