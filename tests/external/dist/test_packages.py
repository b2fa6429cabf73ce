"""Builds the packages with `make dist`, installs each in a temporary directory, and runs it there."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 300
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
(VERSION,) = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
LICENSES = "share/doc/mainstem/THIRD-PARTY-LICENSES"


def attempt(*command: str | Path, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a command without the caller's Mainstem settings and make flags, and merges its two outputs."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MAINSTEM_", "MAKE"))}
    return subprocess.run(
        command,
        cwd=cwd,
        env=inherited | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    result = attempt(*command, cwd=cwd, **variables)
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout[-6000:]}"
    return result.stdout


def only(directory: Path, pattern: str) -> Path:
    (path,) = directory.glob(pattern)
    return path


def has_shared_rocksdb(program: Path) -> bool:
    return "librocksdb" in run("readelf", "--dynamic", program)


@pytest.fixture(scope="module")
def dist(program: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("dist")
    settings = ["COMPRESSION=fast", f"ALLOW_LOCAL_LIBRARIES={has_shared_rocksdb(program):d}"]
    run("make", "dist", f"PROGRAM={program}", f"DIST={directory}", *settings, cwd=ROOT)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="module")
def prefix(dist: Path) -> Path:
    """The unpacked tarball."""
    directory = dist / "local"
    directory.mkdir()
    run("tar", "-xzf", only(dist, "*.tar.gz"), "-C", directory, "--strip-components=1", "--no-overwrite-dir")
    return directory


@contextlib.contextmanager
def server(binary: Path, directory: Path, *flags: str | Path) -> Iterator[str]:
    """Runs a node on free ports, and yields its client address."""
    ports, log = directory / "ports.json", directory / "server.log"
    ports.unlink(missing_ok=True)
    listen = ["--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0", "--ports-file", str(ports)]
    with log.open("w") as output, subprocess.Popen([binary, "server", *listen, *flags], env={}, stderr=output) as node:
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not ports.exists():
                assert node.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.02)
            yield json.loads(ports.read_text())["client"]
        finally:
            node.terminate()


def check_installation(prefix: Path, program: Path) -> None:
    """Checks the files that both binary packages contain."""
    share = prefix / "share"
    assert run(prefix / "bin/mainstem", "--version") == run(program, "--version")
    assert "--replicas" in run("man", "--manpath", share / "man", "mainstem-stream-create", LC_ALL="C")
    completion = share / "bash-completion/completions/mainstem"
    assert "mainstem" in run("bash", "-c", 'source "$0" && complete -p mainstem', completion)
    assert only(share, "zsh/*/_mainstem").read_text().startswith("#compdef mainstem")
    assert "complete -c mainstem" in (share / "fish/vendor_completions.d/mainstem.fish").read_text()
    for name in ("prometheus/rules.yml", "prometheus/prometheus.yml", "grafana/mainstem.json"):
        assert (share / "mainstem" / name).read_bytes() == (ROOT / "deploy" / name).read_bytes()


def test_checksums_cover_every_package(dist: Path) -> None:
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=dist, LC_ALL="C").splitlines()
    assert sorted(checked) == sorted(f"{only(dist, f'*.{kind}').name}: OK" for kind in ("tar.gz", "deb", "whl"))


def test_packages_have_the_workspace_version(dist: Path, program: Path) -> None:
    version = run("dpkg-deb", "--field", only(dist, "*.deb"), "Version").strip()
    assert version.startswith(f"{VERSION}+")
    assert version.endswith(".local") == has_shared_rocksdb(program)
    assert only(dist, "*.tar.gz").name.startswith(f"mainstem-{version}-linux-")
    assert only(dist, "*.whl").name.startswith(f"mainstem-{VERSION}-")


def test_third_party_licenses(prefix: Path) -> None:
    index, *sections = (prefix / LICENSES).read_text().split(f"\n{'=' * 100}\n")
    texts = {
        re.sub(r" v\S+:", ":", name): text
        for names, text in zip(sections[::2], sections[1::2], strict=True)
        for name in names.splitlines()
    }
    for name, phrase in {
        "librocksdb-sys: rocksdb/LICENSE.Apache": "Apache License",
        "librocksdb-sys: rocksdb/LICENSE.leveldb": "The LevelDB Authors",
        "lz4-sys: liblz4/lib/LICENSE": "Yann Collet",
        "zstd-sys: zstd/LICENSE": "Meta Platforms",
        "tikv-jemalloc-sys: jemalloc/COPYING": "Jason Evans",
        "tokio: LICENSE": "Permission is hereby granted",
        "openraft: Apache-2.0": "Apache License",
    }.items():
        assert phrase in texts[name]
    crates = set(re.findall(r"^(\S+) v\d", index, re.MULTILINE))
    assert crates | {"Rust standard library"} == {name.partition(":")[0] for name in texts}
    assert not crates & {"bindgen", "mainstem-core", "proptest", "serde_derive", "windows-sys"}
    assert [name for name, text in texts.items() if "GENERAL PUBLIC LICENSE" in text or not text.strip()] == []


def test_tarball(prefix: Path, program: Path, tmp_path: Path) -> None:
    check_installation(prefix, program)

    lines = tmp_path / "lines.txt"
    lines.write_text("".join(f"line {number} of the input\n" for number in range(20_000)))
    # The demo must find the packaged binary, and must ignore a key that belongs to another cluster.
    variables = {"PATH": SYSTEM_PATH, "HOME": str(tmp_path), "TMPDIR": str(tmp_path), "MAINSTEM_KEY": "mst_other"}
    printed = run(prefix / "share/mainstem/demo.sh", cwd=tmp_path, INPUT=str(lines), **variables)
    assert "acknowledged lines are stored once, in order" in printed
    assert f"{prefix}/bin/mainstem dev" in printed


def test_man_pages_render_without_warnings(prefix: Path) -> None:
    render = "zcat *.1.gz | groff -k -t -mandoc -Tutf8 -wmac -z"
    assert run("bash", "-o", "pipefail", "-c", render, cwd=prefix / "share/man/man1", LC_ALL="C.UTF-8") == ""


def test_links_of_the_packaged_manual_resolve(prefix: Path) -> None:
    pages = sorted((prefix / "share/doc/mainstem/docs").rglob("*.md"))
    links = [(page, link) for page in pages for link in re.findall(r"\]\((\.\./[^)#]+)", page.read_text())]
    assert links
    assert [(page.name, link) for page, link in links if not (page.parent / link).exists()] == []


def test_wheel(dist: Path, prefix: Path, tmp_path: Path) -> None:
    """Runs the first program of the packaged Python guide in a new virtual environment."""
    python = tmp_path / "venv/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    flags = ["--no-compile", f"--constraint={ROOT}/src/python/requirements/test.txt"]
    run(sys.executable, "-m", "pip", "--python", python, "install", *flags, only(dist, "*.whl"))
    assert run(python, "-I", "-c", "import mainstem; print(mainstem.__version__)").strip() == VERSION
    guide = (prefix / "share/doc/mainstem/docs/develop/python.md").read_text()
    source = guide.split("```python\n")[1].split("```")[0]
    with server(prefix / "bin/mainstem", tmp_path, "--data-dir", tmp_path / "data") as address:
        printed = run(python, "-I", "-c", source.replace("127.0.0.1:7411", address), cwd=tmp_path)
    assert printed.splitlines() == [f"billing {{'number': {n}, 'amount': {10 * n}}}" for n in (1, 2, 3)]


def dpkg(root: Path, *arguments: str | Path) -> str:
    """Runs dpkg in a root directory that has no other packages. The maintainer scripts get that root in DPKG_ROOT."""
    for directory in ("info", "updates"):
        (root / "var/lib/dpkg" / directory).mkdir(parents=True, exist_ok=True)
    (root / "var/lib/dpkg/status").touch()
    # Container images configure dpkg to skip documentation.
    flags = [f"--root={root}", f"--log={root}/dpkg.log", "--force-script-chrootless,depends", "--path-include=*"]
    return run("fakeroot", "dpkg", *flags, *arguments, PATH=SYSTEM_PATH, LC_ALL="C")


def test_deb_lifecycle(dist: Path, prefix: Path, program: Path, tmp_path: Path) -> None:
    deb, root = only(dist, "*.deb"), tmp_path / "root"
    binary, config = root / "usr/bin/mainstem", root / "etc/mainstem/mainstem.toml"
    key, data = root / "etc/mainstem/admin.key", root / "var/lib/mainstem"
    host_users = Path("/etc/passwd").read_text()

    dpkg(root, "--install", deb)
    assert re.search(r"^mainstem:x:\d{1,3}:.*:/var/lib/mainstem:.*/nologin$", (root / "etc/passwd").read_text(), re.M)
    assert not (root / "etc/systemd").exists(), "the service must not be enabled before it is configured"
    check_installation(root / "usr", program)
    for name in (LICENSES, "bin/mainstem", "share/mainstem/demo.sh", "share/mainstem/demo-lib.sh"):
        run("cmp", root / "usr" / name, prefix / name)

    # systemd-analyze looks for the unit's commands on this machine.
    unit = (root / "usr/lib/systemd/system/mainstem.service").read_text()
    assert "ExecStart=/usr/bin/mainstem server --config /etc/mainstem/mainstem.toml\n" in unit
    (tmp_path / "mainstem.service").write_text(unit.replace("=/usr/bin/", f"={root}/usr/bin/"))
    verified = run("systemd-analyze", "verify", tmp_path / "mainstem.service", MANPATH=f"{root}/usr/share/man")
    assert "mainstem" not in verified

    # The shipped configuration does not start without a key, and then rejects clients that have none.
    config.write_text(config.read_text().replace('"/', f'"{root}/'))
    refusal = attempt(
        binary, "server", "--config", config, "--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0"
    )
    assert refusal.returncode == 2 and "mainstem key generate" in refusal.stdout, refusal.stdout
    run(binary, "key", "generate", key)
    with server(binary, tmp_path, "--config", config) as address:
        anonymous = attempt(binary, "-s", address, "stream", "ls", XDG_CONFIG_HOME=str(tmp_path))
        assert "AUTHENTICATION_REQUIRED" in anonymous.stdout
        run(binary, "-s", address, "--key-file", key, "stream", "create", "kept", XDG_CONFIG_HOME=str(tmp_path))

    # Installing over an installed package runs the same maintainer scripts as an upgrade.
    edited = config.read_text()
    dpkg(root, "--install", deb)
    assert config.read_text() == edited

    enabled = root / "etc/systemd/system/multi-user.target.wants/mainstem.service"
    enabled.parent.mkdir(parents=True)
    enabled.symlink_to(root / "usr/lib/systemd/system/mainstem.service")
    assert "/var/lib/mainstem was not deleted" in dpkg(root, "--purge", "mainstem")
    assert not (binary.exists() or config.exists() or enabled.is_symlink())
    assert "mainstem" in (root / "etc/passwd").read_text()
    with server(program, tmp_path, "--data-dir", data) as address:
        assert "kept" in run(program, "-s", address, "--key-file", key, "stream", "ls", XDG_CONFIG_HOME=str(tmp_path))

    assert Path("/etc/passwd").read_text() == host_users


def test_deb_follows_debian_policy(dist: Path, program: Path) -> None:
    deb, shared = only(dist, "*.deb"), has_shared_rocksdb(program)
    # These two checks take most of lintian's time. The man pages have their own test.
    exceptions = ["--dont-check-part=binaries/spelling,documentation/manual"]
    if shared:
        exceptions.append("--suppress-tags=custom-library-search-path")
    # Only the unoptimised binary is linked at a fixed address.
    if program.parent.name == "debug":
        exceptions.append("--suppress-tags=hardening-no-pie")
    run("lintian", "--allow-root", "--fail-on", "error,warning", *exceptions, deb)
    depends = run("dpkg-deb", "--field", deb, "Depends")
    assert re.match(r"libc6 \(>= [\d.]+\), ", depends)
    # A shared RocksDB can come with its own C++ library.
    assert shared or "libstdc++6" in depends


@pytest.mark.parametrize("flag", ["-Wl,-rpath,/opt/rocksdb/lib", "-Wl,--no-as-needed,-L.,-lrocksdb"])
def test_binaries_that_need_local_libraries_are_rejected(tmp_path: Path, flag: str) -> None:
    (tmp_path / "main.c").write_text('#include <stdio.h>\nint main(void) { puts("mainstem 1.0.0"); }\n')
    run("cc", "-shared", "-xc", "/dev/null", "-o", "librocksdb.so", cwd=tmp_path)
    run("cc", "main.c", flag, "-o", "mainstem", cwd=tmp_path)
    result = attempt(ROOT / "deploy/build/dist.sh", "mainstem", "out", cwd=tmp_path, LD_LIBRARY_PATH=str(tmp_path))
    assert result.returncode != 0 and "needs a shared RocksDB or a library directory" in result.stdout, result.stdout
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("PROGRAM=/missing", "is not an executable file"),
        ("PROGRAM=/bin/true", "is not a Mainstem binary"),
        ("FORMATS=rpm", "unknown format 'rpm'"),
        ("COMPRESSION=none", "must be best or fast"),
        ("PGO=yes", "PGO must be 1 or 0"),
    ],
)
def test_invalid_settings_are_rejected(program: Path, tmp_path: Path, setting: str, message: str) -> None:
    result = attempt("make", "dist", f"PROGRAM={program}", f"DIST={tmp_path}/out", setting, cwd=ROOT)
    assert result.returncode != 0 and message in result.stdout, result.stdout
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("setting", "message"), [("FORMATS=rpm", "unknown format 'rpm'"), ("ROCKSDB_PREFIX=/usr", "unset ROCKSDB_PREFIX")]
)
def test_settings_are_checked_before_compiling(tmp_path: Path, setting: str, message: str) -> None:
    # Without the check, the missing tool would stop the build.
    build = ["PROGRAM=", "ALLOW_LOCAL_LIBRARIES=", "ROCKSDB=source", "LLVM_PROFDATA=/missing"]
    result = attempt("make", "dist", *build, f"CARGO_TARGET_DIR={tmp_path}", setting, cwd=ROOT)
    assert result.returncode != 0 and message in result.stdout, result.stdout
    assert not list(tmp_path.iterdir())


def test_build_directory_with_a_space_is_rejected(tmp_path: Path) -> None:
    result = attempt("make", "--dry-run", "build", f"CARGO_TARGET_DIR={tmp_path}/a b", cwd=ROOT)
    assert result.returncode != 0 and "must not contain spaces" in result.stdout, result.stdout


@pytest.mark.parametrize(("tool", "reason"), [("/missing/llvm-profdata", "not found"), ("/bin/true", "incompatible")])
def test_pgo_checks_its_tool_before_compiling(tmp_path: Path, tool: str, reason: str) -> None:
    result = attempt(ROOT / "deploy/build/pgo.sh", tmp_path, LLVM_PROFDATA=tool, CARGO_TARGET_DIR=str(tmp_path))
    assert result.returncode != 0 and f"{tool}: {reason}" in result.stdout, result.stdout
    assert [path.name for path in tmp_path.iterdir()] == ["lock"]


@pytest.mark.parametrize("target", ["install", "dist"])
def test_pgo_selects_the_binary(target: str) -> None:
    plain, guided = (run("make", "--dry-run", target, "PROGRAM=", f"PGO={value}", cwd=ROOT) for value in (0, 1))
    assert "/release/mainstem" in plain and "deploy/build/pgo.sh" not in plain
    assert "deploy/build/pgo.sh" in guided and "/pgo/mainstem" in guided and "/release/mainstem" not in guided
    assert run("make", "--dry-run", target, "PROGRAM=", cwd=ROOT) == (guided if target == "dist" else plain)
