"""Runs Prometheus with the shipped configuration, rules and dashboard queries against real nodes on loopback.

MAINSTEM_PROGRAM names the server binary. Prometheus scrapes two linked clusters of three nodes on their monitor ports,
and a closed node over TLS on its client port, exactly as deploy/prometheus/prometheus.yml does.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from shipped import DASHBOARD, PROMETHEUS, QUERIES, RULES, promtool

TIMEOUT_SECONDS = 90
FREE_PORTS = "--listen 127.0.0.1:0 --monitor-listen 127.0.0.1:0"


def wait_until(problem: Callable[[], object], interval: float = 0.25) -> None:
    """Polls until `problem` returns a false value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while found := problem():
        assert time.monotonic() < deadline, found
        time.sleep(interval)


def get(url: str, key: str = "", ca: Path | None = None) -> tuple[int, str]:
    """Returns the status and body of a page, without using a proxy."""
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca) if ca else None)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {key}"} if key else {})
    try:
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


class Site:
    """The servers and Prometheus, in a temporary directory."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.program = str(Path(os.environ["MAINSTEM_PROGRAM"]).resolve())
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home), "XDG_CONFIG_HOME": str(home)}
        self.processes: list[subprocess.Popen[bytes]] = []
        self.prometheus = ""

    def start(self, log: str, *command: str) -> subprocess.Popen[bytes]:
        with (self.home / log).open("wb") as out:
            process = subprocess.Popen(
                command, cwd=self.home, env=self.env, stdout=out, stderr=out, preexec_fn=os.setpgrp
            )
        self.processes.append(process)
        return process

    def wait_for_log(self, process: subprocess.Popen[bytes], log: str, text: str) -> None:
        def missing() -> str:
            printed = (self.home / log).read_text()
            assert process.poll() is None, printed
            return "" if text in printed else f"no {text!r} in {printed}"

        wait_until(missing)

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.terminate()
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def run(self, *command: str, stdin: str = "", code: int = 0) -> str:
        done = subprocess.run(
            command,
            cwd=self.home,
            env=self.env,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == code, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def cli(self, node: str, line: str, stdin: str = "", code: int = 0) -> str:
        return self.run(self.program, "-s", self.ports(node)["client"], *shlex.split(line), stdin=stdin, code=code)

    def ports(self, node: str) -> dict[str, Any]:
        (path,) = self.home.rglob(f"{node}.ports.json")
        ports: dict[str, Any] = json.loads(path.read_text())
        return ports

    def api(self, path: str, **parameters: str) -> Any:
        status, body = get(f"http://{self.prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        assert status == 200, f"{parameters}: {body}"
        return json.loads(body)["data"]

    def values(self, query: str) -> list[float]:
        values = [float(sample["value"][1]) for sample in self.api("query", query=query)["result"]]
        return [value for value in values if not math.isnan(value)]

    def alerts(self) -> set[str]:
        """Returns the names of the pending and firing alerts."""
        return {alert["labels"]["alertname"] for alert in self.api("alerts")["alerts"]}

    def start_closed_node(self) -> None:
        certificate = (
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN={0} "
            "-keyout {0}-tls.key -out {0}.pem "
        )
        self.run("openssl", *certificate.format("mainstem-ca").split(), "-addext", "keyUsage=keyCertSign")
        leaf = (
            "-CA mainstem-ca.pem -CAkey mainstem-ca-tls.key -addext subjectAltName=IP:127.0.0.1 "
            "-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth"
        )
        self.run("openssl", *(certificate.format("closed") + leaf).split())
        self.run(self.program, "key", "generate", "admin.key")
        flags = (
            f"server {FREE_PORTS} --data-dir closed --ports-file closed.ports.json --admin-key-file admin.key "
            "--tls-cert closed.pem --tls-key closed-tls.key"
        )
        self.wait_for_log(self.start("closed.log", self.program, *flags.split()), "closed.log", "ready")
        as_admin = "--tls-ca mainstem-ca.pem --key-file admin.key"
        self.cli("closed", f"user create prometheus --role observer --key-out mainstem.key {as_admin}")
        self.cli("closed", f"user create billing --observe secret --key-out billing.key {as_admin}")
        self.cli("closed", f"stream create secret {as_admin}")

    def start_regions(self) -> None:
        flags = f"dev --regions eu,us --nodes 3 --data-dir dev {FREE_PORTS}"
        self.wait_for_log(self.start("dev.log", self.program, *flags.split()), "dev.log", "\nCtrl-C")
        self.cli("eu1", "stream create orders --replicas 3 --shards 4 --max-messages 100000 --max-age 1day")
        self.cli("eu1", f"cluster tier set {self.home}/objects")
        self.cli("eu1", "stream edit orders --local-age 1h")
        self.cli("eu1", "consumer create orders billing")
        self.cli("eu1", "consumer create orders failing --filter orders.bad --max-deliver 2")
        self.cli("us1", "mirror create orders --from eu")
        self.cli("eu1", "pub orders.bad poison")
        self.cli("eu1", "consume orders failing --exec false --retry-after 0s", code=1)

    def start_prometheus(self) -> None:
        config = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())
        # A node's page has about 500 kB, so more frequent scrapes would slow the nodes down.
        config["global"] = {"scrape_interval": "5s", "evaluation_interval": "2s"}
        for job in config["scrape_configs"]:
            job["static_configs"] = [{"targets": [self.ports("closed")["client"]], "labels": {"cluster": "closed"}}]
            for region in ["eu", "us"]:
                targets = [self.ports(f"{region}{number}")["monitor"] for number in (1, 2, 3)]
                job["static_configs"].append({"targets": targets, "labels": {"cluster": region, "__scheme__": "http"}})
        (self.home / "prometheus.yml").write_text(yaml.safe_dump(config))
        shutil.copy(PROMETHEUS / "rules.yml", self.home)
        with socket.create_server(("127.0.0.1", 0)) as reserved:
            self.prometheus = f"127.0.0.1:{reserved.getsockname()[1]}"
        flags = f"--config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={self.prometheus}"
        self.wait_for_log(self.start("prometheus.log", "prometheus", *flags.split()), "prometheus.log", "is ready")

        def unscraped() -> object:
            targets = self.api("targets")["activeTargets"]
            down = [(target["scrapeUrl"], target["lastError"]) for target in targets if target["health"] != "up"]
            return down or len(targets) != 14

        wait_until(unscraped)

    def generate_traffic(self) -> None:
        self.cli("eu1", "pub orders.new hello")
        self.cli("eu1", "consume orders billing --ack")
        self.cli("us1", "stream ls --cluster eu")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    try:
        site.start_closed_node()
        site.start_regions()
        site.start_prometheus()
        yield site
    finally:
        site.stop()


def expand(query: str, cluster: str = ".*", stream: str = ".*") -> str:
    """Replaces the dashboard's variables, as Grafana does."""
    values = {"cluster": cluster, "namespace": ".*", "stream": stream, "__rate_interval": "1m"}
    return re.sub(r"\$(\w+)", lambda variable: values[variable[1]], query)


def test_example_configuration_is_valid(site: Site) -> None:
    shutil.copy(PROMETHEUS / "prometheus.yml", site.home / "example.yml")
    promtool("check", "config", site.home / "example.yml")


def test_client_port_serves_metrics_only_to_observers(site: Site) -> None:
    ca = site.home / "mainstem-ca.pem"
    observer, other = ((site.home / name).read_text().strip() for name in ["mainstem.key", "billing.key"])
    for path in ["/metrics", "/metrics/streams"]:
        url = f"https://{site.ports('closed')['client']}{path}"
        assert [get(url, key, ca)[0] for key in ["", observer[:-4] + "AAAA", other, observer]] == [401, 401, 403, 200]
    page = get(url, observer, ca)[1]
    assert 'stream="secret"' in page
    assert "mainstem.system" not in page


def test_pages_pass_the_linter(site: Site) -> None:
    site.generate_traffic()
    for node in ["eu1", "eu2", "eu3", "us1", "closed"]:
        for path in ["/metrics", "/metrics/streams"]:
            status, page = get(f"http://{site.ports(node)['monitor']}{path}")
            assert status == (403 if (node, path) == ("closed", "/metrics/streams") else 200)
            if status == 200:
                promtool("check", "metrics", stdin=page)


def test_every_dashboard_query_returns_data(site: Site) -> None:
    waiting = QUERIES

    def without_data() -> list[tuple[str, str]]:
        nonlocal waiting
        site.generate_traffic()
        site.cli("eu1", "pub orders.new conflict --expect-last-sequence 999999", code=5)
        waiting = [(title, query) for title, query in waiting if not site.values(expand(query))]
        return waiting

    wait_until(without_data, interval=2)

    found = {}
    for variable in DASHBOARD["templating"]["list"]:
        if selected := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            found[variable["name"]] = site.api(f"label/{selected[2]}/values", **{"match[]": expand(selected[1])})
    assert found == {"cluster": ["closed", "eu", "us"], "namespace": ["default"], "stream": ["orders", "secret"]}


def test_dashboard_counts_each_message_once(site: Site) -> None:
    stored = len(site.cli("eu1", "sub orders --from beginning --raw").splitlines())
    (query,) = (query for title, query in QUERIES if title == "Streams" and "stored_messages" in query)
    wait_until(lambda: (found := site.values(expand(query, "eu", "orders"))) != [stored] and (found, stored))
    published = 'sum(mainstem_stream_published_messages_total{cluster="eu"})'
    wait_until(lambda: (found := site.values(published)) != [stored] and (found, stored))


def test_alerts_follow_real_faults(site: Site) -> None:
    """Runs last, because it kills a node."""
    wait_until(lambda: {"MainstemDeadLetters"} - site.alerts())
    rules = [rule for group in site.api("rules")["groups"] for rule in group["rules"]]
    assert [rule["name"] for rule in rules if rule["health"] == "err"] == []
    assert len(rules) == len(RULES)
    faults = {"MainstemNodeDown", "MainstemUnderReplicated", "MainstemLinkDown"}
    wait_until(lambda: faults & site.alerts())

    site.cli("us1", "gateway pause eu")
    os.kill(site.ports("eu3")["pid"], signal.SIGKILL)
    wait_until(lambda: faults - site.alerts())
    for alert in site.api("alerts")["alerts"]:
        for text in alert["annotations"].values():
            assert "<no value>" not in text and "error expanding" not in text and "  " not in text, alert
