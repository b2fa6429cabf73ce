"""Runs the manual's examples of server-sent events in a real browser."""

from __future__ import annotations

import contextlib
import functools
import json
import re
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from support import Browser, Node, until

MANUAL = Path(__file__).resolve().parents[3] / "docs/develop/server-sent-events.md"
TAIL, WATCH, FETCH = re.findall(r"```js\n(.*?)```", MANUAL.read_text().replace("http://127.0.0.1:7411", ""), re.DOTALL)


@contextlib.contextmanager
def serving(server: socketserver.ThreadingTCPServer) -> Iterator[str]:
    """Runs a server in the background, and yields its URL."""
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever).start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        server.server_close()


def load_balancer(nodes: list[Node]) -> socketserver.ThreadingTCPServer:
    """Forwards each connection to the first running node."""

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            host, port = next(node for node in nodes if node.process.poll() is None).address.split(":")
            with contextlib.suppress(OSError), socket.create_connection((host, int(port))) as upstream:
                peers = {self.request: upstream, upstream: self.request}
                while True:
                    for source in select.select(peers, [], [])[0]:
                        if not (data := source.recv(65536)):
                            return
                        peers[source].sendall(data)

    return socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder)


def visit(browser: Browser, origin: str, path: str = "/healthz") -> None:
    browser.origins.add(origin)
    browser.expected_errors.append("favicon.ico")
    browser.driver.get(origin + path)
    browser.script("window.logged = []; window.errors = []; console.log = (text) => logged.push(text)")


def create_reader(node: Node, folder: Path) -> str:
    """Creates a user who may read `orders`, and returns the key."""
    node.run("user", "create", "page", "--read", "orders", "--key-out", str(folder / "key"))
    return (folder / "key").read_text().strip()


def find_leader(node: Node) -> str | None:
    shard = json.loads(node.run("stream", "info", "orders", "--format", "json"))["shards"][0]
    return next((replica["node"] for replica in shard["replicas"] if replica["leader"]), None)


def start_tail(browser: Browser) -> None:
    browser.script(
        TAIL
        + """source.addEventListener("opened", () => window.opened = true);
        source.onerror = (event) => errors.push(event.data && JSON.parse(event.data).reason);"""
    )
    until("the tail has opened", lambda: browser.script("return window.opened"))


def test_tail_survives_a_leader_kill(browser: Browser, cluster: dict[str, Node], tmp_path: Path) -> None:
    cluster["n1"].run("stream", "create", "orders", "--replicas", "3")
    cluster["n1"].run("cluster", "health", "--within", "60s")
    leader = cluster.pop(until("there is a leader", lambda: find_leader(cluster["n1"])))
    survivors = list(cluster.values())
    with serving(load_balancer([leader, *survivors])) as url:
        visit(browser, url)
        browser.expected_errors.append("net::ERR_")
        start_tail(browser)
        browser.script(
            FETCH
            + """window.fetched = [];
            (async () => {
              for await (const { type, data } of follow("/v1/streams/orders/messages?from=beginning", arguments[0]))
                if (type === "message") fetched.push(...data.map((message) => message.payload));
            })();""",
            create_reader(leader, tmp_path),
        )
        payloads = [str(n) for n in range(20)]
        for payload in payloads:
            survivors[0].run("pub", "orders", payload)
            if payload == "9":
                until("messages arrive", lambda: browser.script("return logged.length && fetched.length"))
                leader.kill()
        for name in ("logged", "fetched"):
            until("the last message arrives", functools.partial(browser.script, f"return {name}.includes('19')"))
            assert browser.script(f"return {name}") == payloads
        assert browser.script("return errors.length")
        browser.driver.get("about:blank")


def test_tail_keeps_its_position_while_it_is_rejected(browser: Browser, tmp_path: Path) -> None:
    with Node(tmp_path / "first") as first, Node(tmp_path / "full", "--sessions-max", "1") as full:
        nodes = [first, full]
        for node in nodes:
            node.run("stream", "create", "orders")
        request = Request(f"{full.url}/v1/streams/orders/messages", headers={"Accept": "text/event-stream"})
        with serving(load_balancer(nodes)) as url, build_opener(ProxyHandler({})).open(request):
            visit(browser, url)
            browser.expected_errors.append("net::ERR_")
            start_tail(browser)
            first.kill()
            until("the tail is rejected", lambda: "OVERLOADED" in browser.script("return errors"))
            (tmp_path / "first/ports.json").unlink()
            with Node(tmp_path / "first") as restarted:
                restarted.run("pub", "orders", "missed")
                nodes.append(restarted)
                full.kill()
                assert until("the message arrives", lambda: browser.script("return logged")) == ["missed"]
                browser.driver.get("about:blank")


def test_watch_reloads_after_a_purge(browser: Browser, own_node: Node) -> None:
    own_node.run("kv", "create", "settings")
    own_node.run("kv", "put", "settings", "shop.a", "1")
    visit(browser, own_node.url)
    browser.script(WATCH + "window.values = () => Object.fromEntries(settings)")
    until("the snapshot arrives", lambda: browser.script("return values()") == {"shop.a": "1"})
    own_node.run("stream", "purge", "KV_settings", "--yes")
    own_node.run("kv", "put", "settings", "shop.b", "2")
    until("the watch has reloaded", lambda: browser.script("return values()") == {"shop.b": "2"})
    browser.driver.get("about:blank")


def test_listed_origin_follows_until_its_key_is_revoked(browser: Browser, tmp_path: Path) -> None:
    site = socketserver.ThreadingTCPServer(
        ("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=tmp_path)
    )
    with serving(site) as origin, Node(tmp_path, "--http-origins", origin) as node:
        node.run("stream", "create", "orders")
        node.run("pub", "orders", "a: b")
        visit(browser, origin, "/")
        browser.origins.add(node.url)
        browser.script(
            FETCH
            + """(async () => {
              for await (const { type, data } of follow(...arguments)) logged.push(data[0]?.payload ?? type);
            })().catch((error) => errors.push(error.message));""",
            f"{node.url}/v1/streams/orders/messages",
            create_reader(node, tmp_path),
        )
        until("the events arrive", lambda: browser.script("return logged") == ["opened", "a: b", "caught_up"])
        node.run("user", "rm", "page", "--yes")
        assert "unauthenticated" in until("the tail fails", lambda: browser.script("return errors[0]"))
