"""Samples the resources that each node uses."""

import os
from contextlib import suppress
from pathlib import Path

MIB = 1 << 20
# Each measure may rise by a tenth, and by this much. Write buffers fill and flush, so the peaks are compared.
TOLERANCES = {
    "memory_mib": 16,
    "descriptors": 8,
    "threads": 8,
    "files": 16,
    "log_mib": 32,
    "state_mib": 8,
    "disk_mib": 64,
}


def allocated_mib(directory):
    """Returns the space that each file under the directory occupies."""
    sizes = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            sizes.append(path.stat().st_blocks * 512 / MIB)
    return sizes


def measure(server):
    process, data = Path(f"/proc/{server.process.pid}"), server.folder / "data"
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    files = allocated_mib(data)
    return {
        "memory_mib": int(status["RssAnon"].split()[0]) / 1024,
        "descriptors": len(os.listdir(process / "fd")),
        "threads": int(status["Threads"]),
        "files": len(files),
        "log_mib": sum(allocated_mib(data / "log")),
        "state_mib": sum(allocated_mib(data / "state")),
        "disk_mib": sum(files),
    }


class Usage:
    """The samples of a run, which are also written to a report as they are taken."""

    def __init__(self, report):
        self.report, self.samples = report, []
        print("seconds", "node", *TOLERANCES, sep="\t", file=report)

    def sample(self, seconds, servers):
        for node, server in enumerate(servers, 1):
            if server.process:
                values = measure(server)
                self.samples.append((seconds, values))
                print(round(seconds), node, *map(round, values.values()), sep="\t", file=self.report)

    def peaks(self, start, end):
        period = [values for seconds, values in self.samples if start <= seconds < end]
        return {name: round(max(values[name] for values in period)) for name in TOLERANCES}
