#!/usr/bin/env python3
"""The steps of the release workflow. GITHUB_SERVER_URL and GITHUB_REPOSITORY identify the repository.

release.py libraries DIR        packages the crates and the wheel of HEAD, with links to the repository
release.py publish-github DIR   creates the release of the current version's tag, with the files in DIR
release.py publish-crates       publishes the crates, if CARGO_REGISTRY_TOKEN is set
release.py publish-wheel DIR    publishes the wheel, if TWINE_PASSWORD is set
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

ROOT = Path(__file__).resolve().parents[2]
(VERSION,) = re.findall(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())
TAG = f"v{VERSION}"
# Dependencies come first.
CRATES = ("protocol", "client")
REQUIRED_FILES = (
    f"mainstem-{VERSION}+*.tar.gz",
    f"mainstem_{VERSION}+*.deb",
    f"mainstem-image-{VERSION}-*.tar.gz",
    f"mainstem-{VERSION}-*.whl",
    *(f"mainstem-{crate}-{VERSION}.crate" for crate in CRATES),
)


def run(*command: str | Path, cwd: Path = ROOT, stdin: bytes = b"") -> None:
    subprocess.run(command, cwd=cwd, input=stdin, check=True)


def query(*command: str) -> str | None:
    """Returns the command's output, or None if it fails."""
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    return result.stdout.strip() if result.returncode == 0 else None


def repository() -> str:
    parts = [os.environ.get(name, "") for name in ("GITHUB_SERVER_URL", "GITHUB_REPOSITORY")]
    if not all(parts):
        sys.exit("set GITHUB_SERVER_URL and GITHUB_REPOSITORY")
    return "/".join(parts)


def with_absolute_links(root: Path, page: str) -> str:
    base = f"{repository()}/blob/{TAG}/{page}"
    return re.sub(r"(?<=\]\()[^)\s]+(?=\))", lambda link: urljoin(base, link[0]), (root / page).read_text())


def add_setting(manifest: Path, table: str, setting: str) -> None:
    before, after = manifest.read_text().split(f"[{table}]\n")
    manifest.write_text(f"{before}[{table}]\n{setting}\n{after}")


@contextlib.contextmanager
def linked_sources() -> Iterator[Path]:
    """Yields a copy of HEAD whose libraries link to the repository."""
    url = repository()
    with tempfile.TemporaryDirectory(prefix="mainstem-dist.") as directory:
        root = Path(directory)
        run("tar", "-x", cwd=root, stdin=subprocess.check_output(["git", "archive", "HEAD"], cwd=ROOT))
        for crate in CRATES:
            add_setting(root / f"src/{crate}/Cargo.toml", "package", f'repository = "{url}"')
        add_setting(root / "src/python/pyproject.toml", "project", f'urls.Repository = "{url}"')
        for library in (*CRATES, "python"):
            page = f"src/{library}/README.md"
            (root / page).write_text(with_absolute_links(root, page))
        yield root


def package_libraries(dist: Path) -> None:
    with linked_sources() as root:
        run("make", "crates", f"DIST={dist}", cwd=root)
        run(root / "src/python/wheel.sh", dist)


def release_notes() -> str:
    changelog = with_absolute_links(ROOT, "CHANGELOG.md")
    section = re.search(rf"(?ms)^## {re.escape(VERSION)} .*?\n(.*?)(?=^## |\Z)", changelog)
    if not section:
        sys.exit(f"CHANGELOG.md has no section for {VERSION}")
    return section[1].strip()


def publish_github(dist: Path) -> None:
    for pattern in REQUIRED_FILES:
        if len(list(dist.glob(pattern))) != 1:
            sys.exit(f"{dist} must contain exactly one {pattern}")
    sums = dist / "SHA256SUMS"
    files = sorted(set(dist.iterdir()) - {sums})
    sums.write_text("".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files))

    is_draft = query("gh", "release", "view", TAG, "--json=isDraft", "--jq=.isDraft")
    if is_draft is None:
        flags = ("--draft", "--verify-tag", f"--title=Mainstem {VERSION}", "--notes-file=-")
        run("gh", "release", "create", TAG, *flags, stdin=release_notes().encode())
    elif is_draft == "false":
        # A release that was created in the browser is public before it has any files.
        assets = subprocess.check_output(
            ["gh", "release", "view", TAG, "--json=assets", "--jq=.assets[].name"], cwd=ROOT, text=True
        )
        if sums.name in assets.split():
            print(f"{TAG} is already published")
            return
    run("gh", "release", "upload", TAG, "--clobber", *files)
    # The checksums come last, and mark the release as complete.
    run("gh", "release", "upload", TAG, "--clobber", sums)
    run("gh", "release", "edit", TAG, "--draft=false")


def publish_crates() -> None:
    if not os.environ.get("CARGO_REGISTRY_TOKEN"):
        print("::notice::The crates are not published, because the secret CARGO_REGISTRY_TOKEN is not set.")
        return
    with linked_sources() as root:
        for crate in CRATES:
            if query("cargo", "info", "--registry=crates-io", f"mainstem-{crate}@{VERSION}") is None:
                # The step `libraries` has compiled the same sources, so no build script has to run with the token.
                run("cargo", "publish", "--locked", "--no-verify", f"--package=mainstem-{crate}", cwd=root)
            else:
                print(f"mainstem-{crate} {VERSION} is already published")


def publish_wheel(dist: Path) -> None:
    if not os.environ.get("TWINE_PASSWORD"):
        print("::notice::The wheel is not published, because the secret PYPI_TOKEN is not set.")
        return
    flags = ("--non-interactive", "--skip-existing", "--username=__token__")
    run("pipx", "run", "--spec=twine==6.2.0", "twine", "upload", *flags, *dist.glob(f"mainstem-{VERSION}-*.whl"))


def main() -> None:
    match sys.argv[1:]:
        case ["libraries", dist]:
            package_libraries(Path(dist).resolve())
        case ["publish-github", dist]:
            publish_github(Path(dist).resolve())
        case ["publish-crates"]:
            publish_crates()
        case ["publish-wheel", dist]:
            publish_wheel(Path(dist).resolve())
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error.cmd[0]} exited with status {error.returncode}")
