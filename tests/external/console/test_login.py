"""People log in at Glewlwyd, to the console and to the command line. The tests share one provider and one cluster."""

from __future__ import annotations

import base64
import http.client
import json
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest

from provider import CLIENT_ID, Provider
from support import TIMEOUT_SECONDS, Browser, Node, three_nodes, until


@dataclass
class Site:
    """A closed cluster with the issuer `sso`."""

    provider: Provider
    n1: Node
    n2: Node
    n3: Node

    def accesses(self) -> list[dict[str, Any]]:
        events = map(json.loads, self.n1.run("access", "audit", "--json").splitlines())
        return [event for event in events if event["type"] == "access"]


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        Provider(tmp_path_factory.mktemp("provider")) as provider,
        three_nodes(tmp_path_factory.mktemp("sso")) as nodes,
    ):
        provider.add_client([f"{node.url}/login/sso/callback" for node in nodes.values()])
        provider.add_person("anna", ["payments"])
        provider.add_person("ben", [*(f"department-{number:09}" for number in range(300)), "sre"])
        provider.add_person("carol", ["sales"])
        n1 = nodes["n1"]
        for name in ("payments", "payroll"):
            n1.run("stream", "create", name)
        n1.run("pub", "payments", "first")
        n1.environment["MAINSTEM_KEY"] = n1.run("user", "create", "root", "--role", "admin").strip()
        # Glewlwyd renews only access tokens, whose audience is their scope.
        issuer = ("issuer", "add", "sso", "--url", provider.url, "--audience", "openid", "--client-id", CLIENT_ID)
        until("the cluster supports issuers", lambda: n1.run(*issuer, "--json", check=False))
        n1.run("user", "create", "payments", "--read", "payments", "--token", "sso:groups=payments")
        n1.run("access", "close", "--yes")
        yield Site(provider, **nodes)


@pytest.fixture
def site(shared_site: Site, browser: Browser) -> Site:
    browser.forget_cookies()
    browser.origins |= {shared_site.provider.origin, shared_site.n1.url, shared_site.n2.url}
    # The provider's own pages log errors.
    browser.expected_errors.append(shared_site.provider.origin)
    return shared_site


def log_in(browser: Browser, site: Site, name: str, path: str = "/streams") -> None:
    browser.forget_cookies()
    browser.open(site.n2, path)
    browser.find("[action='/login/sso'] button").click()
    site.provider.approve(browser, name)


def request(node: Node, method: str, path: str, **headers: str) -> tuple[http.client.HTTPResponse, str]:
    with closing(http.client.HTTPConnection(node.address, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response, response.read().decode()


def start_login(node: Node, host: Node) -> tuple[str, str]:
    """Returns the provider's URL and the cookie of a login that a load balancer at `host` has passed to `node`."""
    response, _ = request(node, "POST", "/login/sso", Host=host.address, Origin=host.url)
    return response.headers["Refresh"].removeprefix("0; url="), response.headers["Set-Cookie"].partition(";")[0]


def call_back(node: Node, **query: str) -> tuple[int, str]:
    """Starts a login, and returns to the node with its state, unless the query has another."""
    url, cookie = start_login(node, node)
    query = {"state": parse_qs(urlsplit(url).query)["state"][0], **query}
    response, page = request(node, "GET", f"/login/sso/callback?{urlencode(query)}", Cookie=cookie)
    assert "Set-Cookie" not in response.headers
    return response.status, page


def test_group_selects_a_user_and_the_audit_log_names_the_person(browser: Browser, site: Site) -> None:
    # This test comes first, and uses two nodes, because a node writes only its first access promptly.
    log_in(browser, site, "anna", "/streams?q=pay")
    browser.wait_for("#user", "payments")
    assert browser.driver.current_url == f"{site.n2.url}/streams?q=pay"
    assert (browser.text("#email"), browser.text("a.name")) == ("anna@example.com", "payments")
    assert browser.script("return document.cookie") == ""

    browser.open(site.n3, "/streams/default/payments/messages")
    browser.wait_for(".message", "first")
    until("both accesses are audited", lambda: len(site.accesses()) >= 2)
    events = {event["action"]: event for event in site.accesses()}
    assert {(event["user"], event["email"]) for event in events.values()} == {("payments", "anna@example.com")}
    assert events["console.sign_in"]["token_subject"].startswith("sso:")
    browsed = events["console.messages"]
    assert (browsed["target"], browsed["detail"], browsed["count"]) == ("default/payments", "messages within 0:1-1", 1)


def test_session_with_many_groups_follows_their_roles(browser: Browser, site: Site) -> None:
    browser.expected_errors.append("status of 401")
    log_in(browser, site, "carol")
    browser.wait_for(".notice.bad", "selects no user")

    site.n1.run("role", "create", "auditor", "--read", "payroll")
    site.n1.run("issuer", "edit", "sso", "--add-group-role", "sre=auditor")
    log_in(browser, site, "ben")
    browser.wait_for("#user", "sso:")
    assert browser.text("a.name") == "payroll"
    site.n1.run("grant", "role:auditor", "read", "payments")
    browser.wait_for("a.name", "payments")
    site.n1.run("issuer", "edit", "sso", "--remove-group-role", "sre=auditor")
    browser.wait_for(".notice", "Your session has expired")


def test_another_node_finishes_a_login(browser: Browser, site: Site) -> None:
    url, cookie = start_login(site.n1, site.n2)
    name, _, value = cookie.partition("=")
    browser.driver.execute_cdp_cmd("Network.setCookie", {"name": name, "value": value, "url": site.n2.url})
    browser.driver.get(url)
    site.provider.approve(browser, "anna")
    browser.wait_for("#user", "payments")
    assert browser.driver.current_url == f"{site.n2.url}/"


def test_forged_login_is_rejected(browser: Browser, site: Site) -> None:
    status, page = call_back(site.n2, state="other", error="call-this-number")
    assert status == 400 and "call-this-number" not in page
    status, page = call_back(site.n2, error="access_denied")
    assert status == 401 and "access_denied" in page
    assert call_back(site.n2, code="x" * 32)[0] == 401

    browser.open(site.n2, "/login")
    browser.script("document.querySelector('[name=next]').value = arguments[0]", site.provider.origin)
    browser.find("[action='/login/sso'] button").click()
    site.provider.approve(browser, "anna")
    browser.wait_for("#user", "payments")
    assert browser.driver.current_url == f"{site.n2.url}/"


def test_session_survives_an_outage_but_not_the_withdrawal_of_its_key(browser: Browser, site: Site) -> None:
    log_in(browser, site, "anna")
    browser.wait_for("#user", "payments")
    (cookie,) = (f"{cookie['name']}={cookie['value']}" for cookie in browser.driver.get_cookies())
    with site.provider.stopped():
        assert request(site.n3, "GET", "/streams", Cookie=cookie)[0].status == 200
        assert "provider is unavailable" in call_back(site.n2, code="x" * 32)[1]

    site.provider.rotate_key()
    log_in(browser, site, "anna")
    browser.wait_for("#user", "payments")
    assert "expired" in request(site.n2, "GET", "/streams", Cookie=cookie)[0].headers["Location"]


class Terminal:
    """A person's command line, with the context `prod`."""

    def __init__(self, folder: Path, node: Node) -> None:
        self._program, self._environment = node.program, {**node.environment, "XDG_CONFIG_HOME": str(folder)}
        self._login = folder / "mainstem/logins/prod"
        assert self.run("context", "add", "prod", "--server", node.address).returncode == 0

    @property
    def token(self) -> Path:
        [path] = self._login.glob("*.token")
        return path

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self._program, *arguments]
        return subprocess.run(command, capture_output=True, text=True, env=self._environment, timeout=TIMEOUT_SECONDS)

    @contextmanager
    def start(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        command = ["timeout", str(TIMEOUT_SECONDS), self._program, *arguments]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True, env=self._environment) as process:
            try:
                yield process
            finally:
                process.terminate()

    def log_in(self, browser: Browser, provider: Provider, name: str, meanwhile: Sequence[str] = ()) -> tuple[int, str]:
        browser.forget_cookies()
        with self.start("login") as process:
            assert process.stderr
            line = process.stderr.readline()
            assert line.startswith("open "), line
            if meanwhile:
                assert self.run(*meanwhile).returncode == 0
            browser.driver.get(line.split()[1])
            provider.approve(browser, name)
            return process.wait(), process.stderr.read()

    def user(self, flags: Sequence[str] = ()) -> str:
        done = self.run("user", "whoami", "--json", *flags)
        assert done.returncode == 0, done.stderr
        return str(json.loads(done.stdout)["user"])

    def expire_token(self) -> str:
        """Saves the wait for an expiry. The command line reads the times of a token without verifying it."""
        claims = base64.urlsafe_b64encode(json.dumps({"iat": 1, "exp": 2}).encode()).rstrip(b"=").decode()
        new = self.token.with_name("expired")
        new.write_text(expired := f"e30.{claims}.c2ln")
        new.replace(self.token)
        return expired


def test_command_line_logs_in_and_renews_its_token(browser: Browser, site: Site, tmp_path: Path) -> None:
    terminal, provider = Terminal(tmp_path, site.n3), site.provider
    assert "mainstem login" in terminal.run("sub", "payments").stderr
    code, output = terminal.log_in(browser, provider, "anna")
    assert code == 0 and "logged in as payments" in output, output
    assert terminal.run("sub", "payments", "--raw").stdout == "first\n"
    folder = terminal.token.parent
    assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}
    # The token goes only to the context's servers.
    assert terminal.user(["--server", site.n2.address]) == "anonymous"

    code, output = terminal.log_in(browser, provider, "carol")
    assert code == 7 and "selects no user" in output, output
    assert terminal.user() == "payments"

    # The provider accepts each refresh token only once.
    terminal.expire_token()
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(terminal.user, [()] * 3)) == {"payments"}

    with terminal.start("sub", "payments", "--follow", "--raw") as follower:
        assert follower.stdout and follower.stdout.readline() == "first\n"
        expired = terminal.expire_token()
        until("the running command renews the token", lambda: terminal.token.read_text() != expired)
        site.n1.run("pub", "payments", "second")
        assert follower.stdout.readline() == "second\n"

    with provider.stopped():
        assert terminal.user() == "payments"
        terminal.expire_token()
        failed = terminal.run("user", "whoami")
        assert failed.returncode == 4 and "provider is unavailable" in failed.stderr, failed.stderr
    assert terminal.user() == "payments"

    assert terminal.run("logout").returncode == 0
    assert not folder.exists() and terminal.user() == "anonymous"

    code, output = terminal.log_in(browser, provider, "anna", ["context", "add", "prod", "--server", site.n2.address])
    assert code == 1 and "changed during the login" in output, output
    assert {path.name for path in folder.iterdir()} == {"lock"}
