"""Compares the bytes of machine code in each library with its budget. Use it through `make check-size`.

Build time follows these bytes, which do not depend on the load of the machine. UPDATE=1 records the current sizes.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

BUDGETS = Path(__file__).with_suffix(".json")
LOCAL_CONFIG = Path(__file__).parents[2] / ".cargo/local.toml"
OPTIMISED = Path(__file__).with_name("optimised.toml")
GROWTH_MAX = 0.05
# Small crates may grow by this many bytes, which take about a second to compile.
GROWTH_BYTES_MIN = 100_000


def output(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def compiler() -> str:
    return " ".join(re.findall(r"^(?:host|release): (.*)", output("rustc", "-vV"), re.MULTILINE))


def code_bytes(library: str) -> int:
    return sum(map(int, re.findall(r"^\.text\S*\s+(\d+)", output("size", "-A", library), re.MULTILINE)))


def measure(cargo_arguments: list[str]) -> dict[str, int]:
    """Cargo names the libraries, because the build directory also has those of earlier builds."""
    messages = output("cargo", "build", "--message-format=json-render-diagnostics", *cargo_arguments)
    return {
        artifact["target"]["name"]: code_bytes(file)
        for artifact in map(json.loads, messages.splitlines())
        for file in artifact.get("filenames", [])
        if Path(file).match("libmainstem_*.rlib")
    }


def profile_of(cargo_arguments: list[str]) -> str:
    if "--release" in cargo_arguments:
        return "release"
    return "optimised" if LOCAL_CONFIG.resolve() == OPTIMISED.resolve() else "dev"


def violations(sizes: dict[str, int], budgets: dict[str, int]) -> list[str]:
    found = [f"{crate} has a budget, but was not built" for crate in budgets if crate not in sizes]
    for crate, size in sizes.items():
        budget = budgets.get(crate, 0)
        if size - budget > max(budget * GROWTH_MAX, GROWTH_BYTES_MIN):
            found.append(f"{crate} has {size:,} bytes of machine code, and a budget of {budget:,}")
    return found


def main(cargo_arguments: list[str]) -> int:
    recorded = json.loads(BUDGETS.read_text())
    if compiler() != recorded["compiler"]:
        print(f"SKIPPED: the budgets are for Rust {recorded['compiler']}, and this is {compiler()}")
        return 0
    profile = profile_of(cargo_arguments)
    sizes = measure(cargo_arguments)
    if os.environ.get("UPDATE") == "1":
        recorded[profile] = sizes
        BUDGETS.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")
    print(f"{sum(sizes.values()):,} bytes of machine code in the {profile} profile")
    if found := violations(sizes, recorded[profile]):
        print(*found, 'See "Keep the build fast" in CONTRIBUTING.md.', sep="\n")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
