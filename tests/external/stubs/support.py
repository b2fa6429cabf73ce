"""Helpers for the tests of generated stubs."""

import os
import re
import subprocess
from collections import Counter
from http.client import HTTPConnection
from pathlib import Path

import pytest

from servers import Server

ROOT = Path(__file__).resolve().parents[3]
SERVICE_CONFIG = ROOT / "proto/service-config.json"


def require(task: str) -> None:
    """Skips the test without the tools of a task of deps.sh, or fails it in CI."""
    if subprocess.run([ROOT / "deploy/build/deps.sh", task], check=False).returncode:
        (pytest.fail if os.environ.get("MAINSTEM_REQUIRE_TOOLS") else pytest.skip)(f"the tools for {task} are missing")


def samples(server: Server, metric: str, method: str) -> list[tuple[dict[str, str], int]]:
    """Returns the labels and values of a node's metric for one gRPC method."""
    connection = HTTPConnection(server.monitor, timeout=60)
    try:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    finally:
        connection.close()
    found = re.findall(rf"^{metric}{{(.*)}} (\S+)$", text, re.MULTILINE)
    parsed = [(dict(re.findall(r'(\w+)="(.*?)"', labels)), int(float(value))) for labels, value in found]
    return [(labels, value) for labels, value in parsed if value and labels["method"].split("/")[-1] == method]


def attempts(servers: list[Server], method: str) -> Counter[str]:
    """Counts the completed calls of a method by status code. Each retry is a call."""
    total: Counter[str] = Counter()
    for server in servers:
        for labels, value in samples(server, "mainstem_api_requests_total", method):
            total[labels["code"]] += value
    return total
