"""A server process, and a headless Chromium that can reach only loopback addresses."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from selenium import webdriver
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

TIMEOUT_SECONDS = 60
DESKTOP = (1440, 900)
PHONE = (360, 740)
PROVIDER_HOST = "127.0.0.2"
"""Browsers treat it as another site than the nodes' address, so the rules for cookies between sites apply."""

T = TypeVar("T")


def until(what: str, condition: Callable[[], T | None]) -> T:
    """Polls until the condition returns a true value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return result


def find_program(name: str) -> str:
    path = shutil.which(name)
    assert path, f"{name} was not found"
    return path


class Node:
    """A server on free loopback ports, which is killed at the end of a `with` block."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        folder.mkdir(exist_ok=True)
        self.program = find_program(os.environ.get("MAINSTEM_PROGRAM", "mainstem"))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("MAINSTEM_")}
        self.environment["XDG_CONFIG_HOME"] = str(folder / "config")
        ports, log = folder / "ports.json", folder / "log"
        command = [self.program, "server", "--data-dir", str(folder / "data"), "--ports-file", str(ports)]
        command += ["--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0", *arguments]
        with log.open("wb") as output:
            self.process = subprocess.Popen(command, stdout=output, stderr=output, env=self.environment)
        try:
            until("the server has started", lambda: ports.exists() or self.process.poll() is not None)
            assert ports.exists(), log.read_text()
        except BaseException:
            self.kill()
            raise
        bound = json.loads(ports.read_text())
        self.address: str = bound["client"]
        self.peer: str = bound.get("peer", "")
        self.url = f"http://{self.address}"

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def run(self, *arguments: str, check: bool = True, stdin: str = "") -> str:
        """Runs a `mainstem` command against this node, and returns its standard output."""
        command = [self.program, "--server", self.address, *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, env=self.environment, timeout=90)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout


@contextmanager
def three_nodes(folder: Path) -> Iterator[dict[str, Node]]:
    peers = ("--peer-listen", "127.0.0.1:0")
    with (
        Node(folder / "n1", "--name", "n1", *peers, "--bootstrap") as n1,
        Node(folder / "n2", "--name", "n2", *peers, "--join", n1.peer) as n2,
        Node(folder / "n3", "--name", "n3", *peers, "--join", n1.peer) as n3,
    ):
        n1.run("cluster", "health", "--nodes", "3", "--within", "60s")
        yield {"n1": n1, "n2": n2, "n3": n3}


class Browser:
    def __init__(self, folder: Path) -> None:
        options = Options()
        options.binary_location = find_program("chromium")
        for argument in (
            "--headless=new",
            f"--user-data-dir={folder}",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-first-run",
            "--no-proxy-server",
            f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE {PROVIDER_HOST}",
        ):
            options.add_argument(argument)
        if os.geteuid() == 0:
            # Chromium's sandbox does not support running as root.
            options.add_argument("--no-sandbox")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
        # With an explicit driver, Selenium does not try to download one.
        self.driver = webdriver.Chrome(options=options, service=Service(find_program("chromedriver")))
        self.origins: set[str] = set()
        self.expected_errors: list[str] = []

    def reset(self) -> None:
        self.driver.get("about:blank")
        self.resize(*DESKTOP)
        self.requests()
        self._log("browser")
        self.origins.clear()
        self.expected_errors.clear()

    def forget_cookies(self) -> None:
        # An open page would otherwise reload itself.
        self.driver.get("about:blank")
        self.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})

    def resize(self, width: int, height: int) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def open(self, node: Node, path: str) -> None:
        self.origins.add(node.url)
        self.driver.get(node.url + path)

    def script(self, source: str, *arguments: object) -> Any:
        return self.driver.execute_script(source, *arguments)

    def find(self, selector: str) -> WebElement:
        """Waits for an element."""
        return until(f"{selector} exists", lambda: self.driver.find_elements(By.CSS_SELECTOR, selector))[0]

    def text(self, selector: str) -> str:
        """Returns the visible text of the matching elements, in a single step that a live update cannot interrupt."""
        source = "return [...document.querySelectorAll(arguments[0])].filter(e => e.checkVisibility())"
        return str(self.script(source + ".map(e => e.innerText).join('\\n')", selector))

    def wait_for(self, selector: str, text: str) -> None:
        until(f"{selector} contains {text!r}", lambda: text in self.text(selector))

    def _log(self, kind: str) -> list[dict[str, Any]]:
        return list(self.driver.execute("getLog", {"type": kind})["value"])

    def requests(self) -> list[str]:
        """Returns the URLs that were requested since the last call."""
        events = [json.loads(entry["message"])["message"] for entry in self._log("performance")]
        sent = [event["params"] for event in events if event["method"] == "Network.requestWillBeSent"]
        return [params["request"]["url"] for params in sent if params["documentURL"].startswith("http")]

    def check_logs(self) -> None:
        messages = [entry["message"] for entry in self._log("browser") if entry["level"] in ("SEVERE", "WARNING")]
        requests = self.requests()
        self.driver.get("about:blank")
        assert not [text for text in messages if not any(expected in text for expected in self.expected_errors)]
        assert not [url for url in requests if not any(url.startswith(f"{origin}/") for origin in self.origins)]
