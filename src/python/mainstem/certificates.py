"""TLS credentials that are read again after a renewal."""

from __future__ import annotations

import base64
import contextlib
import re
import ssl
import tempfile
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import grpc

from mainstem.errors import MainstemError, invalid
from mainstem.text import decode, read_file

Pem = str | Path | bytes
"""The path of a PEM file, or its content as bytes."""

_KINDS = ("certificate", "private key", "certificate")
_SECTIONS = {
    "certificate": re.compile(r"^-----BEGIN (TRUSTED |X509 )?CERTIFICATE-----", re.MULTILINE),
    "private key": re.compile(r"^-----BEGIN (\w+ )?PRIVATE KEY-----", re.MULTILINE),
}


class Certificates:
    """The certificate authorities, and the client's key and certificate chain."""

    def __init__(self, roots: Pem | None, key: Pem | None, chain: Pem | None) -> None:
        self._sources = [Path(one).absolute() if isinstance(one, str | Path) else one for one in (roots, key, chain)]
        self._contents = list(map(_read, (roots, key, chain), _KINDS))
        self._credentials = grpc.ssl_channel_credentials(*self._contents)

    def current(self) -> grpc.ChannelCredentials:
        """Reads the files again. Returns the same object as before unless they have changed and are usable."""
        with contextlib.suppress(MainstemError, OSError):
            # A pipe can be read only once.
            files = [one if isinstance(one, Path) and one.is_file() else None for one in self._sources]
            contents = [new or known for new, known in zip(map(_read, files, _KINDS), self._contents, strict=True)]
            if contents != self._contents:
                _, key, chain = files
                if key and chain:
                    # During a renewal, the certificate may not match the key yet.
                    with _plain(chain, contents[2]) as chain, _plain(key, contents[1]) as key:
                        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(chain, key, password="")
                self._contents, self._credentials = contents, grpc.ssl_channel_credentials(*contents)
        return self._credentials

    def explain(self, failure: str) -> str:
        """Names an expired client certificate, for which gRPC reports only a broken connection."""
        with contextlib.suppress(ValueError, IndexError):
            end = _not_after(self._contents[2] or b"")
            if end < datetime.now(timezone.utc):
                return f"the client certificate expired on {end:%Y-%m-%d at %H:%M} UTC: {failure}"
        return failure


def _read(source: Pem | None, kind: str) -> bytes | None:
    """Returns PEM as UTF-8. gRPC would report an unusable file only as a failed connection."""
    if source is None:
        return None
    origin = f"the PEM {kind}" if isinstance(source, bytes) else f"the PEM file {str(source)!r}"
    text = decode(source, origin) if isinstance(source, bytes) else read_file(source, origin)
    # A bundle keeps the byte order mark of each file that it was concatenated from.
    text = text.replace("\ufeff", "\n")
    if kind == "private key" and re.search("BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED", text):
        raise invalid(f"{origin} is encrypted: `openssl pkey -in FILE` decrypts it")
    if not _SECTIONS[kind].search(text):
        raise invalid(f"{origin} has no usable {kind}")
    return text.encode()


@contextlib.contextmanager
def _plain(path: Path, decoded: bytes | None) -> Iterator[Path]:
    """A file that `ssl` can read. It is a private copy if decoding has changed the content."""
    if decoded is None or path.read_bytes() == decoded:
        yield path
        return
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, path.name)
        copy.write_bytes(decoded)
        yield copy


def _split(der: bytes) -> tuple[bytes, bytes]:
    """Splits DER into the contents of its first element and the following elements."""
    start, length = 2, der[1]
    if length >= 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start], "big")
    return der[start : start + length], der[start + length :]


def _not_after(pem: bytes) -> datetime:
    """The end of the first certificate's validity (RFC 5280, section 4.1)."""
    der = base64.b64decode(pem.split(b"-----BEGIN CERTIFICATE-----")[1].partition(b"-")[0])
    fields = _split(_split(der)[0])[0]
    # Skip the optional version, the serial number, the signature algorithm and the issuer.
    for _ in range(4 if fields[0] == 0xA0 else 3):
        fields = _split(fields)[1]
    validity = _split(fields)[0]
    end = _split(_split(validity)[1])[0].decode()
    return datetime.strptime(end, "%y%m%d%H%M%S%z" if len(end) == 13 else "%Y%m%d%H%M%S%z")
