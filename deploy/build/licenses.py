#!/usr/bin/env python3
"""Prints the licence texts of the third-party code in the `mainstem` binary, for this machine's platform.

The argument `mainstem-cli` selects the client-only binary.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
LICENSE_FILE = re.compile(r"(licen[sc]e|unlicense|copying|copyright|notice)\b(?!.*\.rs$)", re.IGNORECASE)

# These files cover code that is not compiled, or are the GPL alternative of code that is used under another licence.
NOT_APPLICABLE = {
    "librocksdb-sys": r"snappy/.*|rocksdb/COPYING|.*/COPYING\.A?GPLv\d",
    "lz4-sys": r"liblz4/(?!lib/).*",
    "zstd-sys": r"zstd/COPYING",
}

INTRODUCTION = """\
Third-party software in Mainstem

The mainstem binary contains the Rust standard library, the crates below, and the C and C++ libraries that those crates
bundle. Where included, RocksDB is used under the Apache License 2.0, and Zstandard under its BSD licence. The list is
followed by the licence texts. Each text appears once, after the names of the components that it applies to.
"""

Package = dict[str, Any]


def output(tool: str, *arguments: str) -> str:
    command = [shutil.which(tool) or str(Path.home() / ".cargo/bin" / tool), *arguments]
    try:
        return subprocess.check_output(command, cwd=ROOT, encoding="utf-8")
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot list the third-party licences: {error}")


def label(package: Package) -> str:
    return f"{package['name']} v{package['version']}"


def linked_packages(root: str) -> list[Package]:
    """Returns the third-party crates in a package's binary, with the features of `make build` or `make client`."""
    selection = "--workspace" if root == "mainstem" else f"--package={root}"
    tree = output("cargo", "tree", "--locked", selection, "--edges=normal,no-proc-macro", "--prefix=depth")
    dependencies: defaultdict[str, set[str]] = defaultdict(set)
    ancestors: list[str] = []
    for depth, crate in re.findall(r"^(\d+)(\S+ \S+)", tree, re.MULTILINE):
        del ancestors[int(depth) :]
        if ancestors:
            dependencies[ancestors[-1]].add(crate)
        ancestors.append(crate)

    (binary,) = (crate for crate in dependencies if crate.startswith(f"{root} "))
    linked: set[str] = set()
    pending = {binary}
    while pending:
        linked |= pending
        pending = {dependency for crate in pending for dependency in dependencies[crate]} - linked

    host = output("rustc", "--print=host-tuple").strip()
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"))
    return sorted((p for p in metadata["packages"] if p["source"] and label(p) in linked), key=label)


def license_files(package: Package) -> dict[str, Path]:
    """Returns the licence files of a crate and of the libraries that it bundles, by relative path."""
    directory = Path(package["manifest_path"]).parent
    paths = sorted(path for path in directory.rglob("*") if LICENSE_FILE.match(path.name) and path.is_file())
    files = {str(path.relative_to(directory)): path for path in paths}
    excluded = NOT_APPLICABLE.get(package["name"], "")
    return {name: path for name, path in files.items() if not re.fullmatch(excluded, name)}


def substitute_files(package: Package, packages: list[Package]) -> dict[str, Path]:
    """Finds the licence of a crate that was published without its text."""
    for other in packages:
        same_project = all(package[key] and package[key] == other[key] for key in ("repository", "license"))
        if same_project and (files := license_files(other)):
            return {f"{name} of {other['name']}": path for name, path in files.items()}
    if "Apache-2.0" in re.split(" OR |/", package["license"] or ""):
        return {"Apache-2.0": ROOT / "LICENSE"}
    sys.exit(f"{label(package)} has no text for its licence ({package['license']})")


def main() -> None:
    packages = linked_packages(sys.argv[1] if sys.argv[1:] else "mainstem")
    files = {"Rust standard library: Apache-2.0": ROOT / "LICENSE"}
    for package in packages:
        found = license_files(package) or substitute_files(package, packages)
        files |= {f"{label(package)}: {name}": path for name, path in found.items()}

    # Many texts differ only in white space.
    texts: dict[str, tuple[str, list[str]]] = {}
    for name, path in files.items():
        text = path.read_text(encoding="utf-8", errors="replace").strip("\n")
        texts.setdefault(" ".join(text.split()), (text, []))[1].append(name)

    lines = [INTRODUCTION, *(f"{label(package)} ({package['license'] or 'see its text'})" for package in packages)]
    for text, names in texts.values():
        lines += ["", "=" * 100, *names, "=" * 100, "", text]
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
