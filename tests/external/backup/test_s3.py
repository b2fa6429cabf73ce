"""Runs backups and tiering against an S3 server on loopback. MAINSTEM_PROGRAM names Mainstem's binary.

The S3 server is moto, or SeaweedFS if WEED names its binary.

Every command gets static credentials and the loopback endpoint, so none contacts AWS or an instance metadata service.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import http.server
import json
import os
import random
import re
import shlex
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import kafka
import pytest

OUTAGE_SECONDS = int(os.environ.get("MAINSTEM_TEST_OUTAGE_SECONDS", "6"))
TIMEOUT_SECONDS = 90 + OUTAGE_SECONDS
PROGRAM = str(Path(os.environ["MAINSTEM_PROGRAM"]).resolve())
WEED = os.environ.get("WEED")


@contextlib.contextmanager
def server(home: Path, name: str, *command: str, **env: str) -> Iterator[str]:
    """Runs a server, and yields the first loopback address that it prints."""
    log = home / f"{name}.log"
    env |= {"PATH": os.environ["PATH"], "HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    with log.open("wb") as out:
        process = subprocess.Popen(command, cwd=home, env=env, stdout=out, stderr=out)
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (found := re.search(r"127\.0\.0\.1:[1-9]\d*(?=\D)", log.read_text())):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)
        yield found.group()
    finally:
        process.kill()
        process.wait()


class Site:
    def __init__(self, home: Path, node: str, s3: str) -> None:
        self.endpoint = f"http://{s3}"
        self.env = {
            "HOME": str(home),
            "MAINSTEM_SERVER": node,
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ALLOW_HTTP": "true",
        }

    def cli(self, line: str, stdin: str = "", code: int = 0, **env: str) -> str:
        """Returns the standard output, or both outputs of a command that is expected to fail."""
        done = subprocess.run(
            [PROGRAM, *shlex.split(line)],
            env=self.env | env,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == code, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr if code else done.stdout

    def json(self, line: str) -> Any:
        return json.loads(self.cli(f"{line} --json"))

    def s3(self, method: str, path: str, extra_headers: dict[str, str] | None = None) -> str:
        # moto does not check signatures, but it treats a request without this header as anonymous.
        headers = {"Authorization": "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request"}
        headers = ({} if WEED else headers) | (extra_headers or {})
        request = urllib.request.Request(f"{self.endpoint}/{path}", method=method, headers=headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            content: bytes = response.read()
        return content.decode()

    def keys(self, bucket: str) -> list[str]:
        return re.findall(r"<Key>(.*?)</Key>", self.s3("GET", f"{bucket}?list-type=2"))


@contextlib.contextmanager
def seaweedfs(home: Path, binary: str) -> Iterator[str]:
    """Runs a server that verifies Mainstem's signatures. The tests' own requests are anonymous."""
    keys = [{"accessKey": "test", "secretKey": "test"}]
    user = {"name": "test", "credentials": keys, "actions": ["Read", "Write", "List"]}
    (home / "s3.json").write_text(json.dumps({"identities": [user, {"name": "anonymous", "actions": ["Admin"]}]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    with contextlib.ExitStack() as held:
        ports = {name: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}
    flags = "-ip=127.0.0.1 -dir=. -s3 -s3.config=s3.json -s3.port.iceberg=0 -master.telemetry=false -volume.max=200"
    address = f"127.0.0.1:{ports['s3.port']}"

    def is_ready() -> bool:
        with contextlib.suppress(OSError):
            return bool(Site(home, "", address).s3("GET", ""))
        return False

    arguments = [*flags.split(), *(f"-{name}={port}" for name, port in ports.items())]
    with server(home, "s3", binary, "server", *arguments):
        wait_until(is_ready)
        # For its first 15 seconds, the server holds some requests for longer than a node waits.
        time.sleep(15)
        yield address


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    home = tmp_path_factory.mktemp("backup")
    moto = (sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", "0")
    dev = (PROGRAM, "dev", "--data-dir", "data", "--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0")
    with seaweedfs(home, WEED) if WEED else server(home, "s3", *moto) as s3, server(home, "node", *dev) as node:
        yield Site(home, node, s3)


def random_lines(count: int) -> str:
    generator = random.Random(count)
    return "".join(generator.randbytes(5_000).hex() + "\n" for _ in range(count))


def test_backup_verify_prune_and_restore(site: Site) -> None:
    site.s3("PUT", "acme")
    site.cli("stream create orders")
    site.cli("pub orders", stdin=random_lines(1_500))
    site.cli("consumer create orders billing")
    site.cli("consume orders billing --ack --count 100")
    first = site.json("backup run nightly --to s3://acme/prod/eu")
    site.cli("pub orders", stdin=random_lines(15))
    second = site.json("backup run nightly --to s3://acme/prod/eu")
    assert second["new_bytes"] < first["new_bytes"] / 20
    assert all(re.match("prod/eu/(data|runs)/", key) for key in site.keys("acme"))

    source = "--from s3://acme/prod/eu"
    site.cli(f"backup verify {source} --all")
    site.cli(f"backup prune {source} --keep-last 1 --yes")
    assert [run["run"] for run in site.json(f"backup ls {source}")] == [second["run"]]
    site.cli(f"backup restore orders {source} --as copy")
    is_identical = site.cli("sub copy --jsonl") == site.cli("sub orders --jsonl")
    assert is_identical
    assert site.json("consumer info copy billing")["acknowledged"] == 100

    segments = [key for key in site.keys("acme") if re.search(r"/0/\d+-\d+-", key)]
    assert len(segments) >= 3, "the first run spans several objects"
    site.s3("DELETE", f"acme/{segments[1]}")
    assert "is missing" in site.cli(f"backup verify {source}", code=1)
    assert "is missing" in site.cli(f"backup restore orders {source} --as partial", code=1)
    site.cli("stream info partial", code=3)


def test_backup_with_an_encryption_key(site: Site, tmp_path: Path) -> None:
    site.s3("PUT", "sealed")
    for name in ("old", "new"):
        (tmp_path / name).write_bytes(base64.b64encode(os.urandom(32)))
    old, new = (f"s3://sealed/prod --encryption-key-file {tmp_path / name}" for name in ("old", "new"))
    site.cli("stream create cards")
    for payload in ("first", "second"):
        site.cli(f"pub cards {payload}")
        site.cli(f"backup run cards --stream cards --to {old}")
    site.cli(f"backup rotate-key --from {old} --new-encryption-key-file {tmp_path / 'new'}")
    assert "another key" in site.cli(f"backup verify --from {old}", code=2)
    assert "is encrypted" in site.cli("backup run other --stream cards --to s3://sealed/prod", code=2)
    assert len(site.json(f"backup prune --from {new} --keep-last 1 --yes")["runs"]) == 1
    site.cli(f"backup restore cards --from {new} --as cards-copy")
    assert site.cli("sub cards-copy --raw") == "first\nsecond\n"
    unsealed = [key for key in site.keys("sealed") if not re.search(r"\.sealed$|/encryption-keys/", key)]
    assert unsealed == ["prod/runs/cards/encrypted-Z.json"]


def test_wrong_settings_give_clear_errors(site: Site) -> None:
    site.s3("PUT", "empty")
    assert "no complete backup run" in site.cli("backup verify --from s3://empty", code=3)
    assert "check that the bucket exists" in site.cli("backup run nightly --to s3://absent/prod", code=1)
    for value in ("", "false"):
        assert "AWS_ALLOW_HTTP" in site.cli("backup ls --from s3://empty", code=2, AWS_ALLOW_HTTP=value)
    for name, value in [
        ("AWS_ACCESS_KEY_ID", "test\n"),
        ("AWS_REGION", "us-east-1\n"),
        ("AWS_ENDPOINT_URL", site.endpoint.removeprefix("http://")),
    ]:
        assert name in site.cli("backup ls --from s3://empty", "", 2, **{name: value})


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_only_tls_needs_a_trust_store(site: Site, tmp_path: Path, scheme: str) -> None:
    site.s3("PUT", scheme)
    (tmp_path / "certs").mkdir()
    env = {name: value for name, value in site.env.items() if name.startswith("AWS_")}
    env |= {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": str(tmp_path / "certs")}
    # This variable overrides AWS_ENDPOINT_URL, which does not use TLS.
    env["AWS_ENDPOINT_URL_S3"] = site.endpoint.replace("http", scheme)
    listeners = ("--listen=127.0.0.1:0", "--monitor-listen=127.0.0.1:0")
    with server(tmp_path, "node", PROGRAM, "dev", "--data-dir=data", *listeners, **env) as node:
        for line, code in [(f"backup ls --from s3://{scheme}", 3), (f"cluster tier set s3://{scheme}", 0)]:
            output = site.cli(line, "", 2 if scheme == "https" else code, MAINSTEM_SERVER=node, **env)
            assert ("install the ca-certificates package" in output) == (scheme == "https")


@contextlib.contextmanager
def proxy(
    site: Site,
    fault: Callable[[http.server.BaseHTTPRequestHandler], int | None],
    edit: Callable[[bytes], bytes] = bytes,
) -> Iterator[str]:
    """Yields an endpoint that forwards each request to the S3 server, unless `fault` returns a status for it.

    `edit` changes the body of each response, and must keep its length.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            if status := fault(self):
                self.send_error(status)
                return
            with contextlib.closing(http.client.HTTPConnection(site.endpoint.removeprefix("http://"))) as upstream:
                upstream.request(self.command, self.path, body, dict(self.headers.items()))
                response = upstream.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    if name.lower() != "transfer-encoding":
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(edit(response.read()))

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{listener.server_port}"
        finally:
            listener.shutdown()


def test_encrypted_run_survives_an_outage_of_a_store_without_bulk_deletes(site: Site) -> None:
    site.s3("PUT", "flaky")
    site.cli("stream create events")
    site.cli("pub events first")
    outage_end = 0.0
    encryption: set[str | None] = set()

    def fault(request: http.server.BaseHTTPRequestHandler) -> int | None:
        nonlocal outage_end
        if request.command == "PUT":
            encryption.add(request.headers.get("x-amz-server-side-encryption"))
            if "/data/" in request.path and not outage_end:
                outage_end = time.monotonic() + OUTAGE_SECONDS
        if request.command == "POST":
            return 405
        return 503 if time.monotonic() < outage_end else None

    with proxy(site, fault) as endpoint:
        line = "backup run flaky --stream events --to s3://flaky"
        site.cli(line, AWS_ENDPOINT_URL=endpoint, AWS_SERVER_SIDE_ENCRYPTION="AES256")
    assert encryption == {"AES256"}
    assert not [key for key in site.keys("flaky") if key.startswith("leases/")]
    site.cli("backup verify --from s3://flaky")


def test_stalled_upload_is_retried(site: Site) -> None:
    site.s3("PUT", "stalled")
    site.cli("stream create slow")
    site.cli("pub slow first")
    statuses = [400, 400]

    def fault(request: http.server.BaseHTTPRequestHandler) -> int | None:
        request.error_message_format = "<Error><Code>RequestTimeout</Code></Error>"
        return statuses.pop() if statuses and request.command == "PUT" and "/data/" in request.path else None

    with proxy(site, fault) as endpoint:
        site.cli("backup run stalled --stream slow --to s3://stalled", AWS_ENDPOINT_URL=endpoint)
    assert not statuses
    site.cli("backup verify --from s3://stalled")


def wait_until(condition: Callable[[], bool]) -> None:
    """Polls with a growing interval, because most conditions run a command."""
    deadline, interval = time.monotonic() + TIMEOUT_SECONDS, 0.2
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(interval)
        interval = min(1.5 * interval, 2)


@contextlib.contextmanager
def tiered(site: Site, home: Path, bucket: str, endpoint: str) -> Iterator[Site]:
    """Yields a node whose stream `s` has offloaded 300 messages."""
    site.s3("PUT", bucket)
    env = {name: value for name, value in site.env.items() if name.startswith("AWS_")} | {"AWS_ENDPOINT_URL": endpoint}
    listeners = (f"--{name}=127.0.0.1:0" for name in ("listen", "monitor-listen", "kafka-listen"))
    with server(home, "node", PROGRAM, "server", "--data-dir=data", "--ports-file=ports.json", *listeners, **env):
        wait_until((home / "ports.json").exists)
        address = json.loads((home / "ports.json").read_text())["client"]
        node = Site(home, address, site.endpoint.removeprefix("http://"))
        assert "cluster tier set" in node.cli("stream create s --local-bytes 1", code=2)
        assert ("AccessDenied" if WEED else "NoSuchBucket") in node.cli("cluster tier set s3://absent", code=2)
        node.cli(f"cluster tier set s3://{bucket}/prod --delete-after 1s")
        node.cli("stream create s --local-bytes 1")
        node.cli("pub s", stdin=random_lines(300))
        wait_until(lambda: " 0 B local" in node.cli("stream info s"))
        yield node


def test_tier_downloads_and_deletes_only_what_it_must(site: Site, tmp_path: Path) -> None:
    reads: list[str] = []

    def record(request: http.server.BaseHTTPRequestHandler) -> None:
        reads.extend([request.path] * ("Range" in request.headers))

    with proxy(site, record) as endpoint, tiered(site, tmp_path, "reads", endpoint) as node:
        reads.clear()
        node.cli("consumer create s c --filter s")
        assert node.json("consumer info s c")["backlog"] == 300
        assert not node.cli("sub s --filter s.other --raw")
        assert not reads
        node.cli("stream get s 150")
        assert len(reads) == 1
        is_identical = node.cli("sub s --raw") == random_lines(300)
        assert is_identical
        assert "cannot change" in node.cli("cluster tier set s3://reads/other", code=2)
        assert all(key.startswith("prod/") for key in site.keys("reads"))

        node.cli(f"backup run b --to {tmp_path}/vault")
        site.cli(f"backup restore s --from {tmp_path}/vault --no-tier")
        is_identical = site.cli("sub s --raw") == random_lines(300)
        assert is_identical

        folder = reads[0].removeprefix("/reads/").rpartition("/")[0] + "/"
        site.s3("PUT", f"reads/{folder}notes")
        node.cli("stream rm s --now --yes")
        wait_until(lambda: [key for key in site.keys("reads") if key.startswith(folder)] == [f"{folder}notes"])


@pytest.mark.skipif(bool(WEED), reason="the server has no key management")
@pytest.mark.parametrize(
    ("kind", "variable", "header", "methods"),
    [
        ("aws:kms", "AWS_SSE_KMS_KEY_ID", "aws-kms-key-id", {"PUT"}),
        ("sse-c", "AWS_SSE_CUSTOMER_KEY_BASE64", "customer-key", {"PUT", "GET", "HEAD"}),
    ],
)
def test_tier_requests_server_side_encryption(
    site: Site, tmp_path: Path, kind: str, variable: str, header: str, methods: set[str]
) -> None:
    key = base64.b64encode(bytes(32)).decode()
    requests: list[tuple[str, str, str | None]] = []

    def record(request: http.server.BaseHTTPRequestHandler) -> None:
        if request.command in methods and "list-type" not in request.path:
            sent = request.headers.get(f"x-amz-server-side-encryption-{header}")
            requests.append((request.command, request.path, sent))

    encrypted = Site(tmp_path, "", site.endpoint.removeprefix("http://"))
    encrypted.env |= {"AWS_SERVER_SIDE_ENCRYPTION": kind, variable: key}
    with proxy(site, record) as endpoint, tiered(encrypted, tmp_path, header, endpoint) as node:
        assert node.cli("sub s --count 1 --raw") == random_lines(300)[:10_001]
    assert {method for method, path, _ in requests if "/0000" in path} >= methods - {"HEAD"}
    assert [request for request in requests if request[2] != key] == []


def test_hung_tier_causes_no_dead_letters(site: Site, tmp_path: Path) -> None:
    responds = threading.Event()
    responds.set()

    def hang(_: http.server.BaseHTTPRequestHandler) -> None:
        responds.wait(TIMEOUT_SECONDS)

    with proxy(site, hang) as endpoint, tiered(site, tmp_path, "hung", endpoint) as node:
        node.cli("consumer create s c --max-deliver 1 --ack-wait 4s")
        responds.clear()
        node.cli("pub s recent")
        assert "recent" in node.cli("stream get s 301")
        threading.Timer(OUTAGE_SECONDS, responds.set).start()
        assert len(node.cli("consume s c --ack --follow --count 301 --raw").splitlines()) == 301


def test_hung_tier_upload_delays_no_other_stream(site: Site, tmp_path: Path) -> None:
    armed, hangs, released = threading.Event(), threading.Event(), threading.Event()
    folders: list[str] = []

    def hang_first_shard(request: http.server.BaseHTTPRequestHandler) -> None:
        if armed.is_set() and request.command == "PUT" and "/0000" in request.path:
            folders.append(folder := request.path.partition("/0000")[0])
            if folder == folders[0]:
                hangs.set()
                released.wait(TIMEOUT_SECONDS)

    with proxy(site, hang_first_shard) as endpoint, tiered(site, tmp_path, "upload", endpoint) as node:
        armed.set()
        node.cli("pub s stuck")
        wait_until(hangs.is_set)
        node.cli("stream create other --local-bytes 1")
        node.cli("pub other moves")
        wait_until(lambda: " 0 B local" in node.cli("stream info other"))
        wait_until(lambda: " 0 B waiting" not in node.cli("stream info s"))
        assert "tier_unavailable" not in (tmp_path / "node.log").read_text()
        released.set()


def test_slow_tier_upload_is_not_abandoned(site: Site, tmp_path: Path) -> None:
    armed = threading.Event()

    def delay(request: http.server.BaseHTTPRequestHandler) -> None:
        if armed.is_set() and int(request.headers.get("Content-Length", "0")) > 500_000:
            time.sleep(61)

    with proxy(site, delay) as endpoint, tiered(site, tmp_path, "slow", endpoint) as node:
        armed.set()
        node.cli("stream create large")
        node.cli("pub large", stdin=random_lines(300))
        node.cli("stream edit large --local-bytes 1 --yes")
        wait_until(lambda: " 0 B local" in node.cli("stream info large"))


def test_slow_tier_download_is_not_abandoned(site: Site, tmp_path: Path) -> None:
    armed = threading.Event()

    def trickle(request: http.server.BaseHTTPRequestHandler) -> None:
        write = request.wfile.write

        def write_slowly(data: bytes) -> None:
            for byte in range(10):
                write(data[byte : byte + 1])
                time.sleep(len(data) > 10_000)
            write(data[10:])

        if armed.is_set():
            request.wfile.write = write_slowly

    with proxy(site, trickle) as endpoint, tiered(site, tmp_path, "trickle", endpoint) as node:
        armed.set()
        assert node.cli("sub s --count 1 --raw --retry-for 0s") == random_lines(300)[:10_001]


def test_rare_kafka_fetches_receive_offloaded_records(site: Site, tmp_path: Path) -> None:
    def delay(request: http.server.BaseHTTPRequestHandler) -> None:
        time.sleep("Range" in request.headers)

    with proxy(site, delay) as endpoint, tiered(site, tmp_path, "rare", endpoint) as node:
        node.cli("stream create live")
        node.cli("pub live", stdin=random_lines(10))
        broker = json.loads((tmp_path / "ports.json").read_text())["kafka"]
        options = {"auto_offset_reset": "earliest", "max_partition_fetch_bytes": 1}
        with contextlib.closing(kafka.KafkaConsumer("s", "live", bootstrap_servers=broker, **options)) as consumer:
            topics = {partition.topic for partition in consumer.poll(TIMEOUT_SECONDS * 1000)}
            for _ in range(3):
                if "s" not in topics:
                    # The node drops the read after 5 s, and its frame after 10 s.
                    time.sleep(13)
                    topics = {partition.topic for partition in consumer.poll(TIMEOUT_SECONDS * 1000)}
            assert "s" in topics


def test_tier_error_names_its_cause(site: Site, tmp_path: Path) -> None:
    with contextlib.ExitStack() as running:
        endpoint = running.enter_context(proxy(site, lambda _: None))
        with tiered(site, tmp_path, "cause", endpoint) as node:
            running.close()
            assert "Connection refused" in node.cli("sub s --retry-for 0s", code=4)


def test_tier_error_keeps_its_cause_during_a_slow_retry(site: Site, tmp_path: Path) -> None:
    denies = threading.Event()

    def deny_slowly(request: http.server.BaseHTTPRequestHandler) -> int | None:
        if not (denies.is_set() and "/0000" in request.path):
            return None
        time.sleep(1)
        return 403

    with proxy(site, deny_slowly) as endpoint, tiered(site, tmp_path, "slow-retry", endpoint) as node:
        denies.set()
        for _ in range(2):
            assert "403" in node.cli("sub s --retry-for 0s", code=4)


def test_denied_tier_reads_raise_an_alarm(site: Site, tmp_path: Path) -> None:
    denies = threading.Event()

    def deny(request: http.server.BaseHTTPRequestHandler) -> int | None:
        return 403 if denies.is_set() and "/0000" in request.path else None

    with proxy(site, deny) as endpoint, tiered(site, tmp_path, "denied", endpoint) as node:
        node.cli("consumer create s c --max-deliver 1")
        denies.set()
        assert "TIER_UNAVAILABLE" in node.cli("sub s --retry-for 0s", code=4)
        with ThreadPoolExecutor() as pool:
            consumed = pool.submit(node.cli, "consume s c --ack --follow --count 300 --raw")
            wait_until(lambda: "tier_unavailable" in node.cli("info"))
            assert node.json("consumer info s c")["backlog"] == 300
            denies.clear()
            assert len(consumed.result().splitlines()) == 300
        wait_until(lambda: "tier_unavailable" not in node.cli("info"))


def test_the_text_of_a_response_reaches_no_client_and_no_log(site: Site, tmp_path: Path) -> None:
    denies = threading.Event()

    def deny(request: http.server.BaseHTTPRequestHandler) -> int | None:
        request.error_message_format = "<Error><Code>ExpiredToken</Code><Token-0>s3cr3t</Token-0></Error>"
        return 400 if denies.is_set() else None

    with proxy(site, deny) as endpoint, tiered(site, tmp_path, "secret", endpoint) as node:
        denies.set()
        outputs = [
            node.cli("sub s --retry-for 0s", code=4),
            node.cli("backup ls --from s3://secret", code=1, AWS_ENDPOINT_URL=endpoint),
        ]
        wait_until(lambda: "tier_unavailable" in node.cli("info"))
        for output in [*outputs, (tmp_path / "node.log").read_text()]:
            assert "status 400 (ExpiredToken)" in output
            assert "s3cr3t" not in output


def reverse_listing(body: bytes) -> bytes:
    pattern = re.compile(rb"<Contents>.*?</Contents>", re.DOTALL)
    entries = pattern.findall(body)
    return pattern.sub(lambda _: entries.pop(), body)


def test_a_store_with_unsorted_listings_and_folder_objects(site: Site, tmp_path: Path) -> None:
    with proxy(site, lambda _: None, reverse_listing) as endpoint, tiered(site, tmp_path, "odd", endpoint) as node:
        for count in (1, 2):
            node.cli("pub s", stdin=random_lines(count))
            wait_until(lambda: " 0 B local" in node.cli("stream info s"))
        node.cli("backup run nightly --to s3://odd/backup", AWS_ENDPOINT_URL=endpoint)
        node.cli("cluster tier restore s --as copy --no-tier")
        assert node.cli("sub copy --raw") == node.cli("sub s --raw")

        folders = {str(folder) for key in site.keys("odd") for folder in Path(key).parents[:-1]}
        for folder in [*folders, "backup/leases"]:
            for name in ("", ".keep", "empty/"):
                site.s3("PUT", f"odd/{folder}/{name}")
        node.cli("stream delete-message s 1 --yes")
        node.cli("cluster tier erase s")
        for command in ("run nightly --to", "prune --keep-last 1 --yes --from", "verify --from"):
            node.cli(f"backup {command} s3://odd/backup", AWS_ENDPOINT_URL=endpoint)

    (home := tmp_path / "new").mkdir()
    with tiered(site, home, "odd-new", site.endpoint) as node:
        node.cli("cluster tier rm s --from s3://odd/prod --force --yes")
    assert not [key for key in site.keys("odd") if key.startswith("prod/") and "/0000" in key]


def test_a_location_names_its_region_and_endpoint(site: Site, tmp_path: Path) -> None:
    def check_region(request: http.server.BaseHTTPRequestHandler) -> int | None:
        """Redirects without a location, as S3 does if a bucket is in another region."""
        region = "eu-west-1" if request.path.startswith("/europe") else "us-east-1"
        return None if f"/{region}/s3/" in request.headers["Authorization"] else 301

    def only_asia(request: http.server.BaseHTTPRequestHandler) -> int | None:
        asia_requests.append(request.path)
        return None if "/ap-south-1/s3/" in request.headers["Authorization"] else 301

    asia_requests: list[str] = []
    for bucket in ("europe", "asia"):
        site.s3("PUT", bucket)
    with proxy(site, check_region) as own, proxy(site, only_asia) as other, tiered(site, tmp_path, "us1", own) as node:
        node.cli("cluster tier move s3://europe@eu-west-1/prod")
        node.cli(f"cluster tier move {other}/asia@ap-south-1/prod")
        assert node.json("cluster tier info")["location"] == f"{other}/asia@ap-south-1/prod"
        assert any(path.startswith("/asia/prod/") for path in asia_requests)

        assert "BUCKET@REGION" in node.cli("cluster tier restore s --from s3://europe/prod --as copy", code=2)
        node.cli("cluster tier restore s --from s3://europe@eu-west-1/prod --as copy")
        assert node.cli("sub copy --raw") == node.cli("sub s --raw")
        node.cli(f"backup run nightly --to {other}/asia@ap-south-1/backup")

        host = other.removeprefix("http://")
        for location in (f"http://key:secret@{host}/asia", "s3://key:secret@asia", "s3://asia@", other):
            assert "secret" not in node.cli(f"cluster tier ls --from {location}", code=2)
        assert "AWS_ALLOW_HTTP" in node.cli(f"backup ls --from {other}/asia", code=2, AWS_ALLOW_HTTP="false")
