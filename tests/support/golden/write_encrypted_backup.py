"""Writes the golden archive of an encrypted backup: python3 write_encrypted_backup.py release-COMMIT.tar.gz ARCHIVE

The archive holds the release's backup in format 4 (sealed/), and its key (backup.key). This script implements the
format independently of src/backup, with the package `cryptography`. tests/cluster/backup/golden.rs restores the
archive. A committed archive must not change.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import io
import json
import os
import sys
import tarfile
from typing import Any

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF


def derive(key: bytes, label: str, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), 32, salt, f"mainstem backup {label}".encode()).derive(key)


def key_id(key: bytes) -> bytes:
    return derive(key, "key id")[:8]


def digest(key: bytes, stem: str, plaintext: bytes) -> str:
    return hmac.digest(derive(key, "digest"), stem.encode() + b"\0" + plaintext, "sha256").hex()


def seal(key: bytes, name: str, plaintext: bytes) -> bytes:
    salt = os.urandom(32)
    header = b"MSB4" + key_id(key) + salt
    return header + AESGCM(derive(key, "object", salt)).encrypt(bytes(12), plaintext, header + name.encode())


def encrypt(plain: dict[str, bytes], user_key: bytes) -> dict[str, bytes]:
    """Converts the objects of an unencrypted location."""
    data_key = os.urandom(32)
    sealed = {}
    for copy in (1, 2):
        name = f"encryption-keys/{key_id(data_key).hex()}-{key_id(user_key).hex()}.{copy}"
        sealed[name] = seal(user_key, name, data_key)

    def convert_reference(fields: dict[str, Any]) -> dict[str, Any]:
        if "raw_bytes" not in fields:
            return fields
        content = plain[fields["key"]]
        stem = fields["key"].removeprefix("data/").rpartition("-")[0]
        name = f"data/{stem}-{digest(data_key, stem, content)}.sealed"
        sealed[name] = seal(data_key, name, content)
        return fields | {"key": name, "bytes": len(sealed[name])}

    for name in (name for name in plain if name.startswith("runs/")):
        envelope = json.loads(plain[name], object_hook=convert_reference)
        envelope["sha256"] = hashlib.sha256(json.dumps(envelope["run"]).encode()).hexdigest()
        sealed[f"{name}.sealed"] = seal(data_key, f"{name}.sealed", json.dumps(envelope).encode())
        sealed[f"{name.rpartition('/')[0]}/encrypted-Z.json"] = b'{"format":4}'
    return sealed


def main(source: str, target: str) -> None:
    plain = {}
    with tarfile.open(source) as archive:
        for member in archive:
            if member.name.startswith("vault/") and (file := archive.extractfile(member)):
                plain[member.name.removeprefix("vault/")] = file.read()
    user_key = os.urandom(32)
    files = {f"sealed/{name}": content for name, content in encrypt(plain, user_key).items()}
    files["backup.key"] = base64.b64encode(user_key) + b"\n"
    with tarfile.open(target, "x:gz") as archive:
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(content), 0o600, 946_684_800
            archive.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    main(*sys.argv[1:])
