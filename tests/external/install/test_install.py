"""Runs the images and the Debian package on a minimal Debian root. It needs Docker, but no container registry.

MAINSTEM_PROGRAM   the binary to package
PACKAGES           a directory of `make dist`, to test instead of new packages
TESTED_IMAGE       an image to test instead of the Dockerfiles; without PACKAGES, its binary is packaged
MAINSTEM_BASE      an image to use instead of the root from debootstrap

Every S3 client gets static credentials and a loopback endpoint, so none contacts AWS or an instance metadata service.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 900
WAIT_TIMEOUT_SECONDS = 120
IMAGE = os.environ.get("TESTED_IMAGE")
IMAGES = ["existing"] if IMAGE else ["Dockerfile", "Dockerfile.prebuilt"]

# Replaces the stage that compiles, with files at the same paths.
BUILD_STAGE = """ARG BASE
FROM scratch AS build
COPY mainstem /out/bin/
COPY THIRD-PARTY-LICENSES /out/
COPY LICENSE /src/
"""
INSTALL_DEB = """ARG BASE
FROM ${BASE}
COPY *.deb /tmp/
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends /tmp/*.deb
RUN install -d -o mainstem /var/lib/mainstem
USER mainstem
WORKDIR /var/lib/mainstem
ENTRYPOINT ["mainstem"]
"""


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("MAINSTEM_", "MAKE"))}
    result = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert result.returncode == 0, f"{command}:\n{result.stdout[-4000:]}{result.stderr[-4000:]}"
    return result.stdout.strip()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(1)


@contextlib.contextmanager
def container(*arguments: str) -> Iterator[str]:
    name = run("docker", "create", *arguments)
    try:
        run("docker", "start", name)
        yield name
    finally:
        subprocess.run(["docker", "logs", "--tail=20", name])
        run("docker", "rm", "--force", "--volumes", name)


def shell(name: str, script: str, *flags: str) -> str:
    return run("docker", "exec", *flags, name, "bash", "-euo", "pipefail", "-c", script)


@pytest.fixture(scope="session")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if os.environ.get("PACKAGES"):
        yield Path(os.environ["PACKAGES"]).resolve()
        return
    directory = tmp_path_factory.mktemp("packages")
    if IMAGE:
        program = directory / "mainstem"
        with container("--network=none", IMAGE, "--version") as name:
            run("docker", "cp", f"{name}:/usr/local/bin/mainstem", program)
    else:
        program = Path(os.environ["MAINSTEM_PROGRAM"]).resolve()
    run("make", "dist", f"PROGRAM={program}", f"DIST={directory}", "FORMATS=tar deb", "COMPRESSION=fast")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def images(packages: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Maps each kind of installation to an image."""
    base = os.environ.get("MAINSTEM_BASE") or run(Path(__file__).with_name("debian-root.sh"))
    final_stage = "".join((ROOT / "deploy/Dockerfile").read_text().rpartition("\nFROM ")[1:])
    file = tmp_path_factory.mktemp("images") / "Dockerfile"
    tags = {"existing": IMAGE} if IMAGE else {}
    with contextlib.ExitStack() as cleanup:

        def build(kind: str, *command: str | Path) -> None:
            tag = tags[kind] = f"mainstem-test:{uuid.uuid4().hex}"
            # apt must reach the same mirror as debootstrap.
            run(*command, "--network=host", "--force-rm", f"--build-arg=BASE={base}", f"--tag={tag}")
            cleanup.callback(run, "docker", "rmi", tag)

        file.write_text(INSTALL_DEB)
        build("deb", "docker", "build", packages, f"--file={file}")
        if not IMAGE:
            file.write_text(BUILD_STAGE + final_stage)
            build("Dockerfile", "deploy/build/image.sh", packages, f"--file={file}")
            build("Dockerfile.prebuilt", "deploy/build/image.sh", packages)
        yield tags


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """Runs moto with TLS and the bucket `acme`, and yields its URL and its CA certificate."""
    home = tmp_path_factory.mktemp("s3")
    for flags in (
        "-subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign",
        "-subj /CN=s3 -keyout s3.key -out s3.crt -CA ca.crt -CAkey ca.key "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ):
        run(*f"openssl req -x509 -newkey rsa:2048 -nodes {flags}".split(), cwd=home)
    log, ca = home / "log", home / "ca.crt"
    ca.chmod(0o644)
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "0", "-c", "s3.crt", "-k", "s3.key"]
    env = {"HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    with log.open("w") as out, subprocess.Popen(command, cwd=home, env=env, stdout=out, stderr=out) as server:
        try:
            wait_until(lambda: "https://127" in log.read_text() or server.poll() is not None)
            address = re.search(r"127\.0\.0\.1:\d+", log.read_text())
            assert address, log.read_text()
            tls = ssl.create_default_context(cafile=ca)
            with contextlib.closing(http.client.HTTPSConnection(address[0], context=tls)) as connection:
                connection.request("PUT", "/acme")
                assert connection.getresponse().status == 200
            yield f"https://{address[0]}", ca
        finally:
            server.kill()


@pytest.mark.parametrize("kind", IMAGES)
def test_image_is_healthy_and_keeps_its_data(images: dict[str, str], kind: str) -> None:
    with container("--network=none", "--stop-timeout=90", images[kind]) as node:
        wait_until(lambda: run("docker", "inspect", "--format={{.State.Health.Status}}", node) == "healthy")
        assert shell(node, "id -u") == "10001"
        shell(node, "mainstem stream create orders; mainstem pub orders hello")
        run("docker", "stop", node)
        assert run("docker", "wait", node) == "0"
        run("docker", "start", node)
        assert shell(node, "mainstem sub orders --raw --connect-for 1m") == "hello"


def test_exposed_container_is_closed_except_to_exec(images: dict[str, str]) -> None:
    exposed = ("--env=MAINSTEM_LISTEN=0.0.0.0:7411", "--env=MAINSTEM_INSECURE=true")
    with container("--network=none", *exposed, images[IMAGES[0]]) as node:
        wait_until(lambda: run("docker", "inspect", "--format={{.State.Health.Status}}", node) == "healthy")
        shell(node, "mainstem stream create orders")
        assert shell(node, "env -u MAINSTEM_DATA_DIR mainstem stream ls || echo $?").endswith("7")


@pytest.mark.parametrize("kind", [*IMAGES, "deb"])
def test_demo(images: dict[str, str], kind: str) -> None:
    with container("--network=none", "--entrypoint=sleep", images[kind], str(TIMEOUT_SECONDS)) as name:
        script = "/usr/share/mainstem/demo.sh"
        if kind != "deb":
            # The image has neither the demo nor its default input, the package lists.
            run("docker", "cp", ROOT / "deploy/demo", f"{name}:/usr/share/mainstem")
            script = f"cat /var/lib/dpkg/info/*.list >input; INPUT=input {script}"
        assert "are stored once, in order" in shell(name, script)


@pytest.mark.parametrize("kind", [*IMAGES, "deb"])
def test_backup_and_tier_over_tls(images: dict[str, str], s3: tuple[str, Path], kind: str) -> None:
    endpoint, ca = s3
    variables = ("AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test", f"AWS_ENDPOINT_URL={endpoint}")
    flags = ("--data-dir=data", "--ports-file=ports.json", "--listen=127.0.0.1:0", "--monitor-listen=127.0.0.1:0")
    options = ("--network=host", "--no-healthcheck", *(f"--env={variable}" for variable in variables))
    store, private_cas = f"s3://acme/{kind}", "/usr/local/share/ca-certificates"
    with container(*options, images[kind], "server", *flags) as node:
        wait_until(lambda: shell(node, "cat ports.json || true"))
        server = "--env=MAINSTEM_SERVER=" + json.loads(shell(node, "cat ports.json"))["client"]

        # The client must load the public CAs, and reject the server. SSL_CERT_FILE would hide a missing trust store.
        assert "UnknownIssuer" in shell(node, f"! mainstem cluster tier set {store} 2>&1", server)
        run("docker", "cp", ca, f"{node}:{private_cas}/")
        listing = f"! SSL_CERT_DIR=/etc/ssl/certs:{private_cas} mainstem backup ls --from {store} 2>&1"
        assert "no complete backup run" in shell(node, listing)
        shell(node, "update-ca-certificates", "--user=root")

        shell(node, f"mainstem cluster tier set {store}; mainstem stream create s --local-bytes 1", server)
        shell(node, "seq 10000 | mainstem pub s", server)
        wait_until(lambda: " 0 B local" in shell(node, "mainstem stream info s", server))
        script = f"""
            mainstem sub s --raw | cmp - <(seq 10000)
            mainstem backup run nightly --to {store}
            mainstem backup restore s --from {store} --as copy
            mainstem sub copy --raw | cmp - <(seq 10000)
        """
        shell(node, script, server)
