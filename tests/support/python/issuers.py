"""An issuer whose tokens OpenSSL signs with RS256."""

from __future__ import annotations

import base64
import json
import subprocess
import time
from pathlib import Path

GRACE_SECONDS = 5
"""A running request ends this long after its token has expired."""


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _openssl(*arguments: str | Path, data: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True, timeout=60).stdout


class Issuer:
    def __init__(self, folder: Path) -> None:
        self._key, jwks = folder / "issuer.pem", folder / "issuer.json"
        _openssl("genrsa", "-out", self._key, "2048")
        modulus = _openssl("rsa", "-in", self._key, "-noout", "-modulus").decode().strip().partition("=")[2]
        jwks.write_text(json.dumps({"keys": [{"kty": "RSA", "n": _encode(bytes.fromhex(modulus)), "e": "AQAB"}]}))
        self.registration = ("issuer", "add", "sso", "--url=test", "--audience=mainstem", f"--jwks-file={jwks}")
        """The command that registers the issuer as `sso`."""

    def sign(self, subject: str, lifetime: float = 3_600, **claims: object) -> str:
        payload = {"iss": "test", "aud": "mainstem", "sub": subject, "exp": time.time() + lifetime, **claims}
        message = ".".join(_encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, payload))
        return f"{message}.{_encode(_openssl('dgst', '-sha256', '-sign', self._key, data=message.encode()))}"


def replace_file(path: Path, text: str) -> None:
    """Replaces a file atomically, as the kubelet and secret managers do."""
    new = path.with_suffix(".new")
    new.write_text(text)
    new.replace(path)
