"""Glewlwyd, a real OpenID Connect provider, with a private database."""

from __future__ import annotations

import json
import shutil
import socket
import sqlite3
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from selenium.webdriver.common.keys import Keys

from support import PROVIDER_HOST, Browser, find_program, until

CLIENT_ID = "mainstem"
PASSWORD = "password"
"""Also the password of the administrator in Debian's schema."""

SCHEMA = Path("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3")
PAGES = Path("/usr/share/glewlwyd/webapp")

CONFIGURATION = """
port = {port}
bind_address = "{host}"
external_url = "{origin}"
login_url = "login.html"
api_prefix = "api"
static_files_path = "{folder}/pages/"
static_files_mime_types = (
  {{ extension = ".html"; mime_type = "text/html"; compress = 0 }},
  {{ extension = ".css"; mime_type = "text/css"; compress = 0 }},
  {{ extension = ".json"; mime_type = "application/json"; compress = 0 }},
  {{ extension = ".js"; mime_type = "application/javascript"; compress = 0 }}
)
log_mode = "console"
log_level = "INFO"
cookie_secure = 0
admin_scope = "g_admin"
profile_scope = "g_profile"
user_module_path = "/usr/lib/glewlwyd/user"
client_module_path = "/usr/lib/glewlwyd/client"
user_auth_scheme_module_path = "/usr/lib/glewlwyd/scheme"
plugin_module_path = "/usr/lib/glewlwyd/plugin"
hash_algorithm = "SHA512"
database = {{ type = "sqlite3"; path = "{folder}/database" }}
"""


def _openssl(*arguments: str, text: str = "") -> str:
    command = [find_program("openssl"), *arguments]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True, timeout=60).stdout


class Provider:
    """The provider is killed at the end of a `with` block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        # Glewlwyd cannot choose a port. This socket never listens, but keeps others from taking the port.
        self._reservation = socket.socket()
        self._reservation.bind((PROVIDER_HOST, 0))
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port: int = self._reservation.getsockname()[1]
        self.origin = f"http://{PROVIDER_HOST}:{self._port}"
        self.url = f"{self.origin}/api/oidc"
        self._admin = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        self._settings: dict[str, Any] = {}

        settings = CONFIGURATION.format(port=self._port, host=PROVIDER_HOST, origin=self.origin, folder=folder)
        (folder / "glewlwyd.conf").write_text(settings)
        # Glewlwyd serves no symbolic links, and Debian's config.json links to a directory.
        shutil.copytree(PAGES, folder / "pages", ignore=shutil.ignore_patterns("config.json", "*.map", "admin.js"))
        pages = PAGES / "config.json"
        shutil.copy(pages / "config.json" if pages.is_dir() else pages, folder / "pages")
        with closing(sqlite3.connect(folder / "database")) as database:
            database.executescript("PRAGMA synchronous = OFF;" + SCHEMA.read_text())
        try:
            self._start()
            self._set_up()
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Provider:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._reservation.close()

    def _start(self) -> None:
        log = self._folder / "log"
        command = [find_program("glewlwyd"), f"--config-file={self._folder}/glewlwyd.conf"]
        with log.open("ab") as output:
            self._process = subprocess.Popen(command, stdout=output, stderr=output)

        def is_listening() -> bool:
            assert self._process.poll() is None, log.read_text()
            with socket.socket() as probe:
                return probe.connect_ex((PROVIDER_HOST, self._port)) == 0

        until("the provider has started", is_listening)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        self.kill()
        try:
            yield
        finally:
            self._start()

    def _call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.origin}/api/{path}", data, {"Content-Type": "application/json"})
        request.method = method
        with self._admin.open(request, timeout=60) as response:
            return json.loads(response.read() or "null")

    def _administer(self, method: str, path: str, body: object = None) -> Any:
        # The right to administer expires after 10 minutes.
        self._call("POST", "auth/", {"username": "admin", "password": PASSWORD})
        return self._call(method, path, body)

    def _set_up(self) -> None:
        users = self._administer("GET", "mod/user/database")
        users["parameters"]["pbkdf2-iterations"] = 1
        for name in ("groups", "email_verified"):
            users["parameters"]["data-format"][name] = {"multiple": name == "groups", "read": True, "write": True}
        self._administer("PUT", "mod/user/database", users)
        self._administer("PUT", "mod/user/database/reset")
        self._administer("PUT", "scope/openid", {"display_name": "Open ID", "password_required": True, "scheme": {}})
        claim = {"type": "string", "mandatory": True, "on-demand": False, "scope": []}
        self._settings = {
            "iss": self.url,
            "jwt-type": "ecdsa",
            "jwt-key-size": "256",
            "jwks-show": True,
            # A running command checks its token 16 times in this period.
            "access-token-duration": 64,
            "refresh-token-duration": 3_600,
            "refresh-token-one-use": "always",
            "code-duration": 600,
            "auth-type-code-enabled": True,
            "auth-type-device-enabled": True,
            "auth-type-refresh-enabled": True,
            "device-authorization-expiration": 600,
            "device-authorization-interval": 1,
            "pkce-allowed": True,
            "pkce-required": True,
            "allowed-scope": ["openid"],
            "email-claim": "mandatory",
            "claims": [{"name": name, "user-property": name, **claim} for name in ("groups", "email_verified")],
            "additional-parameters": [{"user-parameter": "groups", "token-parameter": "groups"}],
            **self._new_key(),
        }
        self._administer("POST", "mod/plugin/", self._plugin())

    def _plugin(self) -> dict[str, object]:
        return {"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": self._settings}

    def _new_key(self) -> dict[str, str]:
        private = _openssl("ecparam", "-genkey", "-name", "prime256v1", "-noout")
        return {"key": private, "cert": _openssl("ec", "-pubout", text=private)}

    def rotate_key(self) -> None:
        """Replaces the signing key, and withdraws the previous one."""
        self._settings.update(self._new_key())
        self._administer("PUT", "mod/plugin/oidc", self._plugin())
        self._administer("PUT", "mod/plugin/oidc/reset")

    def add_client(self, redirect_uris: Sequence[str]) -> None:
        """Registers a public client."""
        client = {"client_id": CLIENT_ID, "name": "Mainstem", "confidential": False, "enabled": True, "scope": []}
        flows = ["code", "device_authorization", "refresh_token"]
        self._administer("POST", "client/", {**client, "redirect_uri": redirect_uris, "authorization_type": flows})

    def add_person(self, name: str, groups: Sequence[str] = ()) -> None:
        person = {"username": name, "password": PASSWORD, "email": f"{name}@example.com", "email_verified": "true"}
        self._administer("POST", "user/", {**person, "groups": groups, "scope": ["openid"], "enabled": True})

    def approve(self, browser: Browser, name: str) -> None:
        """Logs in on the provider's page, and lets the client continue."""
        browser.find("#username").send_keys(name)
        browser.find("#password").send_keys(PASSWORD, Keys.ENTER)
        browser.find("[title='Continue to client application']").click()
