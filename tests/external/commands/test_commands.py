"""Compares the output of the command line with transcripts of release 0.2.0, because scripts read that output.

MAINSTEM_PROGRAM names the binary. Each file in `transcripts/` runs against its own servers. A line that starts with one
of these characters is a command, and the lines below it are its standard output, standard error and exit status:

    $   The output must match, apart from IDs, times and ports.
    ~   The output has measured values, so only its shape must match: the words of a text, or the keys and types of
        JSON. Progress messages on standard error are ignored.
    !   The command only has to succeed.

A doubled character marks a query whose result settles asynchronously. It is repeated until it matches. `$EU` and `$US`
start a server on first use and expand to its address; the first server is the default.

To record a new command or an addition to an output, run the test with UPDATE=1. Never record any other change.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import textwrap
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from string import Template

import pytest

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))
TIMEOUT_SECONDS = 60
# When recording, the time that a repeated query waits for its result to settle.
SETTLE_SECONDS = 2
ENTRY = re.compile(r"^(?=(?:\$\$?|~~?|!!?|#) )", re.MULTILINE)

MASKS = [
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?Z?", "<time>"),
    (r"\b\d{8}T\d{6}[-.\w]*", "<run>"),
    (r"\b[12]\d{15}\b", "0"),
    (r"\bmst_[\w-]+", "<key>"),
    (r'("(group_id|replica_id|term)": )\d+', r"\g<1>0"),
    (r"\bg\d+\b", "<group>"),
    (r"\b[0-9a-f]{32}\b|\b[0-9a-f]{16}\b", "<id>"),
    (r"(127\.0\.0\.1|localhost):\d+", "<address>"),
    (r"\b\d+\.\d+\.\d+( \(\S+\))?(?![.\d])", "<version>"),
]
QUANTITY = re.compile(r"(?<![\w-])\d[\d,.]*( ?([nµum]?s|m|min|h|[KMG]i?B|B|k|M)\b)?")


def mask(text: str) -> str:
    for pattern, replacement in MASKS:
        text = re.sub(pattern, replacement, text)
    return text


def json_shape(value: object) -> object:
    if isinstance(value, dict):
        return {key: json_shape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [json.loads(shape) for shape in sorted({json.dumps(json_shape(item)) for item in value})]
    if isinstance(value, bool):
        return "bool"
    return "string" if isinstance(value, str) else "number" if isinstance(value, int | float) else None


def condense(text: str, is_shape: bool) -> str:
    """Returns the form in which a transcript has an output. An indented JSON document is written as one paragraph."""
    try:
        value = json.loads(text) if text.startswith(("{", "[")) else None
    except ValueError:
        value = None
    is_indented = value is not None and text == json.dumps(value, indent=2, ensure_ascii=False) + "\n"
    if value is None or not (is_indented or is_shape):
        return re.sub(" +", " ", QUANTITY.sub("N", mask(text))) if is_shape else mask(text)
    compact = mask(json.dumps(json_shape(value) if is_shape else value, ensure_ascii=False))
    label = "(indented) " if is_indented else "(one line) "
    return textwrap.fill(label + compact, 120, break_long_words=False, break_on_hyphens=False) + "\n"


class Session:
    """Runs commands in a temporary directory."""

    def __init__(self, folder: Path, servers: ExitStack) -> None:
        self.folder, self.servers = folder, servers
        self.program = Path(os.environ["MAINSTEM_PROGRAM"]).resolve()
        self.environment = {"HOME": str(folder), "PATH": os.environ["PATH"], "TZ": "UTC"}
        self.variables: dict[str, str] = {}
        # The IDs of the API keys that commands have printed. `$KEY_ID` expands to the last one.
        self.key_ids: list[str] = []

    def start(self, name: str) -> None:
        cluster = name.lower()
        ports, log = self.folder / f"{cluster}.json", self.folder / f"{cluster}.log"
        arguments = f"server --name n1 --cluster-name {cluster} --data-dir {cluster} --ports-file {ports.name}"
        arguments += " --listen 127.0.0.1:0 --monitor-listen 127.0.0.1:0"
        if (self.folder / "certs").exists():
            arguments += f" --gateway-listen 127.0.0.1:0 --gateway-ca certs/ca.pem --gateway-cert certs/{cluster}.pem"
            arguments += f" --gateway-key certs/{cluster}-key.pem"
        with log.open("wb") as output:
            command = [str(self.program), *arguments.split()]
            server = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=output, stderr=output)
        self.servers.enter_context(server)
        self.servers.callback(server.kill)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not ports.exists():
            assert server.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.02)
        bound = json.loads(ports.read_text())
        self.variables |= {name: bound["client"], f"{name}_GATEWAY": bound.get("gateway") or ""}
        self.environment.setdefault("MAINSTEM_SERVER", bound["client"])

    def run(self, line: str) -> str:
        """Runs a line of a transcript, and returns the text that belongs below it."""
        marker, arguments = line.split(" ", 1)
        for name in ("EU", "US"):
            if f"${name}" in arguments and name not in self.variables:
                self.start(name)
        words = shlex.split(Template(arguments).safe_substitute(self.variables))
        done = subprocess.run(
            [self.program, *words],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        self.key_ids += re.findall(r'(?:\bmst_|"key_id": ")([a-z0-9]{6})', done.stdout)
        self.variables["KEY_ID"] = self.key_ids[-1] if self.key_ids else ""
        if marker[0] == "!" and done.returncode == 0:
            return ""
        is_shape = marker[0] == "~"
        stderr = "" if is_shape and done.returncode == 0 else self.format(done.stderr, is_shape)
        status = f"(exit {done.returncode})\n" if done.returncode else ""
        return self.format(done.stdout, is_shape) + textwrap.indent(stderr, "(stderr) ") + status

    def format(self, text: str, is_shape: bool) -> str:
        for key_id in self.key_ids:
            text = re.sub(rf"\b{key_id}\b", "<key id>", text)
        text = condense(text.replace(str(self.folder), "<folder>"), is_shape)
        return text if text.endswith("\n") or not text else text + "(no newline)\n"


@pytest.fixture
def session(tmp_path: Path) -> Iterator[Session]:
    with ExitStack() as servers:
        yield Session(tmp_path, servers)


@pytest.mark.parametrize("transcript", TRANSCRIPTS, ids=lambda path: path.stem)
def test_output_is_unchanged(transcript: Path, session: Session) -> None:
    is_recording = os.environ.get("UPDATE") == "1"
    recorded, actual = transcript.read_text(), ""
    for entry in filter(None, ENTRY.split(recorded)):
        line, expected = entry.split("\n", 1)
        if line.startswith("#"):
            actual += entry
            continue
        is_repeated, deadline = line[0] == line[1], time.monotonic() + TIMEOUT_SECONDS
        output = session.run(line)
        if is_repeated and is_recording and output != expected:
            time.sleep(SETTLE_SECONDS)
            output = session.run(line)
        while is_repeated and not is_recording and output != expected and time.monotonic() < deadline:
            time.sleep(0.2)
            output = session.run(line)
        assert is_recording or not is_repeated or output == expected, line
        actual += f"{line}\n{output}"
    if is_recording:
        transcript.write_text(actual)
    else:
        assert actual == recorded
