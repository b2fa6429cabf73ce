"""Runs deploy/build/release.py in a small repository. Stubs replace the tools that compile or publish."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
URL = "https://git.example.com/acme/store"
FILES = [
    "mainstem-1.2.3+4-linux-x86_64.tar.gz",
    "mainstem_1.2.3+4_amd64.deb",
    "mainstem-image-1.2.3-linux-x86_64.tar.gz",
    "mainstem-1.2.3-py3-none-any.whl",
    "mainstem-protocol-1.2.3.crate",
    "mainstem-client-1.2.3.crate",
]
STUB = """#!/bin/sh
case "${0##*/} $*" in
*isDraft) [ -n "$IS_DRAFT" ] && echo "$IS_DRAFT" ;;
*assets*) echo "$ASSETS" ;;
"cargo info"*) [ "$3" = "$PUBLISHED" ] ;;
make*) cat src/*/*.toml src/*/README.md ;;
*) echo "${0##*/} $*" && cat ;;
esac
"""


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    copied = ["deploy/build/release.py", "src/python/pyproject.toml", "src/python/README.md"]
    copied += [f"src/{crate}/{name}" for crate in ("client", "protocol") for name in ("Cargo.toml", "README.md")]
    files = {name: (ROOT / name).read_text() for name in copied}
    files |= dict.fromkeys(["bin/gh", "bin/cargo", "bin/pipx", "bin/make", "src/python/wheel.sh"], STUB)
    files |= {f"dist/{name}": name for name in [*FILES, "SHA256SUMS"]}
    files["Cargo.toml"] = 'version = "1.2.3"\n'
    files["CHANGELOG.md"] = "## 1.2.3 (2027-01-01)\n\n### Added\n[New](docs/a.md#b)\n\n## 1.2.2 (2026-01-01)\nOld\n"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    commit = "git init -q && git add . && git -c user.name=test -c user.email=test@example.com commit -qm test"
    subprocess.run(commit, shell=True, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, check=True)
    # The real publishing tools are not on the PATH of the script.
    for tool in ("git", "tar", "cat"):
        (tmp_path / "bin" / tool).symlink_to(shutil.which(tool))
    return tmp_path


def release(clone: Path, line: str, code: int = 0, **env: str) -> str:
    env |= {"PATH": f"{clone}/bin", "GITHUB_SERVER_URL": "https://git.example.com", "GITHUB_REPOSITORY": "acme/store"}
    command = [sys.executable, "deploy/build/release.py", *line.split()]
    result = subprocess.run(command, cwd=clone, env=env, capture_output=True, text=True, timeout=60)
    assert result.returncode == code, result.stderr
    return result.stdout + result.stderr


def test_libraries_link_to_the_repository(clone: Path) -> None:
    sources = release(clone, "libraries dist")
    assert sources.count(f'epository = "{URL}"') == 3
    assert f"]({URL}/blob/v1.2.3/docs/develop/python.md)" in sources
    assert "](." not in sources


def test_release_has_notes_and_checksums(clone: Path) -> None:
    calls = release(clone, "publish-github dist")
    assert f"[New]({URL}/blob/v1.2.3/docs/a.md#b)" in calls
    assert "Old" not in calls
    assert all(name in calls for name in [*FILES, "SHA256SUMS"])
    assert calls.endswith("--draft=false\n")
    checked = subprocess.check_output(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=clone / "dist")
    assert len(checked.splitlines()) == len(FILES)


def test_release_needs_every_package(clone: Path) -> None:
    (clone / "dist" / FILES[2]).unlink()
    assert "exactly one mainstem-image" in release(clone, "publish-github dist", code=1)


def test_repeated_job_publishes_only_the_rest(clone: Path) -> None:
    for is_draft in ("true", "false"):
        assert release(clone, "publish-github dist", IS_DRAFT=is_draft).startswith("gh release upload")
    assert "upload" not in release(clone, "publish-github dist", IS_DRAFT="false", ASSETS="SHA256SUMS")
    calls = release(clone, "publish-crates", CARGO_REGISTRY_TOKEN="test", PUBLISHED="mainstem-protocol@1.2.3")
    assert "--package=mainstem-client" in calls
    assert "--package=mainstem-protocol" not in calls


def test_registries_need_credentials(clone: Path) -> None:
    assert "not published" in release(clone, "publish-crates", CARGO_REGISTRY_TOKEN="")
    assert "not published" in release(clone, "publish-wheel dist", TWINE_PASSWORD="")
    calls = release(clone, "publish-crates", CARGO_REGISTRY_TOKEN="test")
    assert calls.index("mainstem-protocol") < calls.index("mainstem-client")
    assert FILES[3] in release(clone, "publish-wheel dist", TWINE_PASSWORD="test")
