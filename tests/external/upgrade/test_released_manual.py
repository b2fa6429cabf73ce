"""Runs the examples in the latest release's manual against the current binary and client libraries.

The pages come from the git history, so `make test-upgrade` runs this file, and `make test-all` does not.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import pytest

from servers import Server

RELEASE = "e73d651a"
ROOT = Path(__file__).resolve().parents[3]
GUIDE_PATTERNS = ["README.md", "docs/start/*.md", "docs/develop/*.md", "docs/operate/*.md"]
PYTHON_PAGES = ["src/python/README.md", "docs/develop/python.md"]
RUST_PAGES = ["src/client/README.md", "docs/develop/rust.md"]


class Difference(NamedTuple):
    """An edit that a released example needs. `step` quotes the upgrade step in the changelog that prescribes it."""

    page: str
    released: str
    edited: str
    step: str


EXPECTED_DIFFERENCES = [
    Difference(
        "docs/develop/key-value.md",
        "mainstem kv purge settings shop.banner ",
        "mainstem kv purge settings shop.banner --yes ",
        "Add `--yes` to `kv purge`",
    ),
    Difference(
        "docs/develop/key-value.md",
        "mainstem kv compact settings ",
        "mainstem kv compact settings --yes ",
        "Add `--yes` to `kv purge`, `kv rm --purge`, `kv compact`",
    ),
]


def load(path: str) -> ModuleType:
    """Imports a private copy of another suite's module, whose globals can be changed."""
    spec = importlib.util.spec_from_file_location(f"released_{Path(path).stem}", ROOT / path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def check_out_manual(folder: Path) -> None:
    """Writes the release's pages to a directory, and applies the expected differences."""
    command = ["git", "archive", RELEASE, "README.md", "docs", *PYTHON_PAGES, *RUST_PAGES]
    archive = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-x"], cwd=folder, check=True, input=archive)
    # The shared test gives this file to every page.
    (folder / "proto").mkdir()
    shutil.copy(ROOT / "proto/service-config.json", folder / "proto")
    for difference in EXPECTED_DIFFERENCES:
        text = (folder / difference.page).read_text()
        assert text.count(difference.released) == 1, f"{difference} must match exactly once"
        (folder / difference.page).write_text(text.replace(difference.released, difference.edited))


# The pages parametrise the tests, so they are needed before any fixture runs.
checkout = tempfile.TemporaryDirectory(prefix="mainstem-test-")
manual = load("tests/external/manual/test_manual.py")
manual.ROOT = Path(checkout.name)
check_out_manual(manual.ROOT)
manual.blocks.cache_clear()
manual.GUIDES = [page for page in manual.find_pages(*GUIDE_PATTERNS) if page not in manual.CLIENT_PAGES]


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[manual.Terminal]:
    with contextlib.closing(manual.Terminal(tmp_path)) as terminal:
        yield terminal


def test_changelog_prescribes_the_expected_differences() -> None:
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    since_release, found, _ = changelog.partition(f"This version ends at commit {RELEASE}")
    assert found, f"the changelog has no entry for {RELEASE}"
    assert [difference.step for difference in EXPECTED_DIFFERENCES if difference.step not in since_release] == []


@pytest.mark.parametrize("page", [page for page in manual.GUIDES if manual.runnable(page)])
def test_examples_run(page: str, terminal: manual.Terminal) -> None:
    manual.test_examples_run(page, terminal)


test_pipeline_tutorial = manual.test_pipeline_tutorial
test_deployment_and_recovery = manual.test_deployment_and_recovery
test_configuration_examples_are_valid = manual.test_configuration_examples_are_valid


def test_deployed_regions_protect_streams_and_users(terminal: manual.Terminal) -> None:
    # The released guide has no commands that rotate the key.
    manual.test_deployed_regions_protect_streams_and_users(terminal, rotates_key=False)


@pytest.mark.parametrize("page", manual.GUIDES)
def test_commands_that_are_not_run_exist(page: str) -> None:
    manual.test_commands_that_are_not_run_exist(page)


@pytest.mark.parametrize("page", PYTHON_PAGES)
def test_python_programs_run(page: str, own_server: Server) -> None:
    # `run_twice` fails if a program fails or writes to its standard error.
    outputs = load("src/python/tests/test_readme.py").run_twice(manual.ROOT / page, own_server)
    assert any(first and second for first, second in outputs)


def write_crate(folder: Path) -> None:
    """Writes a crate with the dependencies that the client's README lists, and one example for each Rust block."""
    [dependencies] = [block.text for block in manual.blocks(RUST_PAGES[0]) if block.language == "toml"]
    dependencies = dependencies.replace('"../mainstem/src/client"', json.dumps(str(ROOT / "src/client")))
    package = '[package]\nname = "released-manual"\nedition = "2024"\n\n[workspace]\n\n'
    (folder / "Cargo.toml").write_text(package + dependencies)
    # Cargo keeps the locked versions of the packages that the crate needs.
    shutil.copy(ROOT / "Cargo.lock", folder)
    (folder / "examples").mkdir()
    for page in RUST_PAGES:
        examples = [block for block in manual.blocks(page) if block.language == "rust"]
        assert examples, f"{page} has no Rust examples"
        for block in examples:
            main = "" if "fn main(" in block.text else "fn main() {}\n"
            name = re.sub(r"\W", "_", block.location).lower()
            (folder / f"examples/{name}.rs").write_text(f"#![allow(dead_code)]\n{block.text}{main}")


def test_rust_examples_compile(tmp_path: Path) -> None:
    write_crate(tmp_path)
    # The working directory selects the workspace's toolchain and Cargo configuration.
    command = ["cargo", "check", "--examples", "--keep-going", "--manifest-path", tmp_path / "Cargo.toml"]
    cargo = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert cargo.returncode == 0, cargo.stderr
