"""Takes the package's version from the Cargo workspace. All other settings are in pyproject.toml."""

import re
from pathlib import Path

from setuptools import setup


def version() -> str:
    here = Path(__file__).resolve().parent
    # A source distribution has no Cargo.toml, but records its version.
    if (here / "PKG-INFO").exists():
        source, pattern = here / "PKG-INFO", r"^Version: (\S+)"
    else:
        source, pattern = here / "../../Cargo.toml", r'^\[workspace\.package\].*?^version = "([^"]+)"'
    found = re.search(pattern, source.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    if not found:
        raise SystemExit(f"{source} has no version")
    return found[1]


setup(version=version())
