"""The reader for the text files that a person saves: API keys and PEM."""

from __future__ import annotations

import codecs
from pathlib import Path

from mainstem.errors import invalid

_FILE_MIB_MAX = 4


def read_file(path: str | Path, origin: str) -> str:
    """Reads and decodes a file. `origin` names it in errors."""
    try:
        with Path(path).open("rb") as file:
            content = file.read((_FILE_MIB_MAX << 20) + 1)
    except OSError as error:
        raise invalid(f"{origin} cannot be read: {error.strerror}") from error
    if len(content) > _FILE_MIB_MAX << 20:
        raise invalid(f"{origin} exceeds the limit of {_FILE_MIB_MAX} MiB")
    return decode(content, origin)


def decode(content: bytes, origin: str) -> str:
    """Decodes UTF-8, or the encoding that a byte order mark names."""
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_wide else "utf-8-sig")
    except UnicodeDecodeError:
        # The original error holds the content, which may be a secret.
        raise invalid(f"{origin} is not valid {'UTF-16' if is_wide else 'UTF-8'} text") from None
    if "\0" in text:
        raise invalid(f"{origin} contains NUL bytes: save it as UTF-8, or as UTF-16 with a byte order mark")
    return text
