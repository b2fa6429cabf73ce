"""API keys, and the identity that a server derives from them."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from mainstem.errors import invalid
from mainstem.messages import time_of
from mainstem.text import read_file
from mainstem.v1 import access_pb2 as access

_KEY = re.compile(r"mst_[a-z0-9]{6}_[A-Za-z0-9_-]{43}")


@dataclass(frozen=True)
class ApiKey:
    """A well-formed API key. Neither its `repr` nor any error contains the secret."""

    _secret: str = field(repr=False)

    @classmethod
    def parse(cls, text: object, origin: str = "key") -> ApiKey:
        if not isinstance(text, str):
            raise invalid(f"key must be a str, not {type(text).__name__}: use key_file for a path")
        secret = text.removeprefix("\ufeff").strip()
        if not _KEY.fullmatch(secret):
            problem = "is not an API key, which has the form mst_ID_SECRET and 54 characters" if secret else "is empty"
            raise invalid(f"{origin} {problem}")
        return cls(secret)

    @classmethod
    def read(cls, path: str | Path) -> ApiKey:
        if _KEY.search(str(path)):
            raise invalid("key_file must be a path, but contains an API key: pass it as key instead")
        origin = f"the key file {str(path)!r}"
        return cls.parse(read_file(path, origin), origin)

    @property
    def header(self) -> tuple[str, str]:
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
    """Some of `publish`, `read`, `consume`, `observe`, `manage` and `operate`."""
    namespace: str
    """A name, `PREFIX*` or `*`."""
    stream: str
    """A name, `PREFIX*` or `*`."""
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
    """The ID of the API key or certificate."""
    expires: datetime | None
    """When the credential expires."""
    roles: tuple[str, ...]
    grants: tuple[Grant, ...]
    """The user's own grants, and those of its roles."""
    mode: str
    """The cluster's access mode: `open`, `watched` or `closed`. Only a closed cluster enforces the grants."""

    @classmethod
    def of(cls, response: access.WhoAmIResponse) -> Identity:
        return cls(
            user=response.user,
            credential_id=response.credential_id or None,
            expires=time_of(response.expires_us) if response.HasField("expires_us") else None,
            roles=tuple(response.roles),
            grants=tuple(map(Grant.of, response.grants)),
            mode=_name_of("AccessMode", response.mode),
        )


def _name_of(enum: str, number: int) -> str:
    """The last word of an enum value's name, or `unknown` for a value that a newer server has added."""
    value = access.DESCRIPTOR.enum_types_by_name[enum].values_by_number.get(number)
    return "unknown" if value is None else str(value.name).rpartition("_")[2].lower()
