"""API keys and tokens, and the identity that a server derives from them."""

from __future__ import annotations

import ipaddress
import logging
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from mainstem.errors import MainstemError, invalid
from mainstem.messages import time_of
from mainstem.text import read_file
from mainstem.v1 import access_pb2 as access

_KEY = re.compile(r"mst_[a-z0-9]{6}_[A-Za-z0-9_-]{43}")
_TOKEN = re.compile(r"e[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+")
# A file's name can have the form of a token, but not its length.
_TOKEN_LENGTH_MIN = 100

_log = logging.getLogger("mainstem.connection")

RELOAD_INTERVAL = 1.0
"""The seconds between two reads of a key or token file."""


def _parse_key(text: str, origin: str) -> str:
    secret = text.removeprefix("\ufeff").strip()
    if not _KEY.fullmatch(secret):
        problem = "is not an API key, which has the form mst_ID_SECRET and 54 characters" if secret else "is empty"
        raise invalid(f"{origin} {problem}")
    return secret


def _parse_token(text: str, origin: str) -> str:
    if not _TOKEN.fullmatch(secret := text.strip()):
        raise invalid(f"{origin} must contain only a JSON Web Token")
    return secret


class Bearer:
    """A well-formed API key or token. Neither its `repr` nor any error contains the secret."""

    def __init__(self, secret: str, read: Callable[[], str] | None = None) -> None:
        self._secret, self._read = secret, read
        self._read_at, self._is_unusable = time.monotonic(), False
        self._generation = 0

    @classmethod
    def key(cls, text: object) -> Bearer:
        if not isinstance(text, str):
            raise invalid(f"key must be a str, not {type(text).__name__}: use key_file for a path")
        return cls(_parse_key(text, "key"))

    @classmethod
    def key_file(cls, path: str | Path) -> Bearer:
        if _KEY.search(str(path)):
            raise invalid("key_file must be a path, but contains an API key: pass it as key instead")
        return cls._file(path, f"the key file {str(path)!r}", _parse_key)

    @classmethod
    def token_file(cls, path: str | Path) -> Bearer:
        if _KEY.search(text := str(path)) or (len(text) > _TOKEN_LENGTH_MIN and _TOKEN.fullmatch(text.strip())):
            raise invalid("token_file must be a path, but contains a token or an API key")
        return cls._file(path, f"the token file {text!r}", _parse_token)

    @classmethod
    def _file(cls, path: str | Path, origin: str, parse: Callable[[str, str], str]) -> Bearer:
        # The program may change its working directory. Symbolic links must stay, because rotation can replace them.
        file = Path(path).absolute()

        def read() -> str:
            return parse(read_file(file, origin), origin)

        # A pipe can be read only once.
        return cls(read(), read if file.is_file() else None)

    @property
    def can_change(self) -> bool:
        return self._read is not None

    def reload(self, max_age: float = RELOAD_INTERVAL) -> int:
        """Reads the file again if that is due. Returns a number that changes with the secret."""
        if self._read is None or time.monotonic() - self._read_at < max_age:
            return self._generation
        self._read_at = time.monotonic()
        try:
            secret = self._read()
        except MainstemError as error:
            if not self._is_unusable:
                _log.warning("keeping the previous credential: %s", error)
            self._is_unusable = True
            return self._generation
        self._is_unusable = False
        if secret != self._secret:
            self._secret, self._generation = secret, self._generation + 1
        return self._generation

    @property
    def header(self) -> tuple[str, str]:
        self.reload()
        return "authorization", f"Bearer {self._secret}"


def is_loopback(address: str) -> bool:
    """Whether HOST:PORT is on this machine. Names are not resolved, because their addresses can change."""
    host = address.rpartition(":")[0]
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


@dataclass(frozen=True)
class Grant:
    """Allows actions on the streams and subjects that match."""

    actions: tuple[str, ...]
    """Some of `publish`, `read`, `consume`, `observe`, `manage`, `operate` and `backup`."""
    namespace: str
    """A name, `PREFIX*` or `*`."""
    stream: str
    """A name, `PREFIX*` or `*`. `STREAM/CONSUMER` limits the grant to some consumers."""
    subjects: tuple[str, ...]

    @classmethod
    def of(cls, grant: access.Grant) -> Grant:
        actions = tuple(_name_of("Action", action) for action in grant.actions)
        return cls(actions, grant.namespace, grant.stream, tuple(grant.subjects))


@dataclass(frozen=True)
class Identity:
    """The user that a client is authenticated as."""

    user: str
    """`anonymous` if the client has no credential."""
    credential_id: str | None
    """The ID of the API key, certificate or token match."""
    expires: datetime | None
    """When the credential expires."""
    roles: tuple[str, ...]
    grants: tuple[Grant, ...]
    """The user's own grants, and those of its roles."""
    mode: str
    """The cluster's access mode: `open`, `watched` or `closed`. Only a closed cluster enforces the grants."""
    token_subject: str | None = None
    """`ISSUER:SUBJECT` if the client has a token."""

    @classmethod
    def of(cls, response: access.WhoAmIResponse) -> Identity:
        return cls(
            user=response.user,
            credential_id=response.credential_id or None,
            expires=time_of(response.expires_us) if response.HasField("expires_us") else None,
            roles=tuple(response.roles),
            grants=tuple(map(Grant.of, response.grants)),
            mode=_name_of("AccessMode", response.mode),
            token_subject=response.token_subject or None,
        )


def _name_of(enum: str, number: int) -> str:
    """The last word of an enum value's name, or `unknown` for a value that a newer server has added."""
    value = access.DESCRIPTOR.enum_types_by_name[enum].values_by_number.get(number)
    return "unknown" if value is None else str(value.name).rpartition("_")[2].lower()
