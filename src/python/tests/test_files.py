"""Key and PEM files as editors and other tools save them."""

import subprocess
from pathlib import Path
from typing import Any

import grpc
import pytest

from mainstem import Client, InvalidArgument
from mainstem.certificates import Certificates


def section(label: str) -> bytes:
    return f"-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n".encode()


@pytest.mark.parametrize(
    ("setting", "content", "cause"),
    [
        ("tls_ca", b"\x30\x82\x01\x00", "is not valid UTF-8"),
        ("tls_ca", section("PRIVATE KEY"), "has no usable certificate"),
        ("tls_ca", b" " * (4 << 20) + section("CERTIFICATE"), "exceeds the limit of 4 MiB"),
        ("tls_key", section("ENCRYPTED PRIVATE KEY"), "is encrypted"),
        ("key_file", "mst_".encode("utf-16-le"), "UTF-16 with a byte order mark"),
    ],
    ids=["der", "no certificate", "large", "encrypted", "no mark"],
)
def test_unusable_file_is_named_with_the_cause(tmp_path: Path, setting: str, content: bytes, cause: str) -> None:
    (tmp_path / "saved").write_bytes(content)
    settings: dict[str, Any] = {setting: tmp_path / "saved"}
    if setting == "tls_key":
        settings["tls_cert"] = section("CERTIFICATE")
    with pytest.raises(InvalidArgument, match=f"saved' .*{cause}"):
        Client("127.0.0.1:1", **settings)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_pem_is_decoded_at_the_start_and_after_a_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    key, cert = tmp_path / "key.pem", tmp_path / "cert.pem"

    def issue() -> tuple[bytes, bytes, bytes]:
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop"
        subprocess.run([*request.split(), "-keyout", key, "-out", cert], check=True, capture_output=True)
        plain = cert.read_bytes(), key.read_bytes(), cert.read_bytes()
        for path in (key, cert):
            path.write_text(path.read_text(), encoding=encoding)
        return plain

    monkeypatch.setattr(grpc, "ssl_channel_credentials", lambda *contents: contents)
    first = issue()
    certificates = Certificates(cert, key, cert)
    assert certificates.current() == first
    assert issue() == certificates.current()
