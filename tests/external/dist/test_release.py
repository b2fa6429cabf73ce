"""Checks the workflows, the files of the crates and the dependencies of the client-only binary."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


def output(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True, timeout=300)


def test_workflows_call_existing_make_targets() -> None:
    targets = set(re.findall(r"^([a-z-]+) ", output("make", "help"), re.MULTILINE))
    called = {
        target
        for path in (ROOT / ".github").rglob("*.yml")
        for words in re.findall(r"^[^#\n]*\bmake((?: [a-z-]+)+)", path.read_text(), re.MULTILINE)
        for target in words.split()
    }
    assert {"demo-regions", "test-upgrade", "client", "tools", "test-image"} <= called
    assert called <= targets


@pytest.mark.parametrize("target", ["x86_64-unknown-linux-gnu", "aarch64-apple-darwin"])
def test_client_only_binary_does_not_depend_on_the_server(target: str) -> None:
    selection = ["--package=mainstem-cli", f"--target={target}", "--edges=normal,build"]
    crates = {line.split()[0] for line in output("cargo", "tree", "--locked", "--prefix=none", *selection).splitlines()}
    own = {crate.removeprefix("mainstem-") for crate in crates if crate.startswith("mainstem")}
    assert own == {"backup", "cli", "client", "import", "oauth", "objects", "protocol", "tls"}
    assert not [crate for crate in crates if re.search("rocksdb|jemalloc|openraft|bindgen|cmake|cxx", crate)]


@pytest.mark.parametrize(
    ("crate", "build_input"),
    [("mainstem-protocol", "proto/mainstem/v1/types.proto"), ("mainstem-client", "lib.rs")],
)
def test_crate_has_its_license_and_no_internal_protocol(crate: str, build_input: str) -> None:
    files = output("cargo", "package", "--locked", "--list", "--allow-dirty", f"--package={crate}").splitlines()
    assert {"LICENSE", "README.md", build_input} <= set(files)
    assert not [file for file in files if "/internal/" in file]


def test_images_and_debian_package_install_ca_certificates() -> None:
    compiled, prebuilt = (
        re.sub(r"(?m)^(COPY|#) .*\n", "", (ROOT / "deploy" / name).read_text().rpartition("\nFROM ")[2])
        for name in ("Dockerfile", "Dockerfile.prebuilt")
    )
    assert compiled == prebuilt
    assert re.search(r"apt-get install .* ca-certificates", compiled)
    assert re.search(r"(?m)^Depends: .* ca-certificates,", (ROOT / "deploy/debian/control").read_text())
