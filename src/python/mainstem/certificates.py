"""TLS credentials that are read again after a renewal."""

from __future__ import annotations

import base64
import contextlib
import ssl
from datetime import datetime, timezone
from pathlib import Path

import grpc

from mainstem.errors import MainstemError, invalid

Pem = str | Path | bytes
"""The path of a PEM file, or its content as bytes."""


class Certificates:
    """The certificate authorities, and the client's key and certificate chain."""

    def __init__(self, roots: Pem | None, key: Pem | None, chain: Pem | None) -> None:
        self._sources = [Path(one).absolute() if isinstance(one, str | Path) else one for one in (roots, key, chain)]
        self._contents = [_read(source) for source in (roots, key, chain)]
        self._credentials = grpc.ssl_channel_credentials(*self._contents)

    def current(self) -> grpc.ChannelCredentials:
        """Reads the files again. Returns the same object as before unless they have changed and are usable."""
        with contextlib.suppress(MainstemError, OSError):
            # A pipe can be read only once.
            files = [one if isinstance(one, Path) and one.is_file() else None for one in self._sources]
            contents = [_read(file) or known for file, known in zip(files, self._contents, strict=True)]
            if contents != self._contents:
                _, key, chain = files
                if key and chain:
                    # During a renewal, the certificate may not match the key yet.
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


def _read(source: Pem | None) -> bytes | None:
    if source is None or isinstance(source, bytes):
        return source
    try:
        return Path(source).read_bytes()
    except OSError as error:
        raise invalid(f"the PEM file {str(source)!r} cannot be read: {error.strerror}") from error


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
