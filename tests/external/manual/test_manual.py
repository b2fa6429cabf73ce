"""Runs the examples in the README and the guides, and checks the links in all Markdown files.

MAINSTEM_PROGRAM names the server binary, and the Python client must be importable. The `sh` and `python` blocks of a
page run in order, in a temporary home directory, against a `mainstem dev` server on free loopback ports. A page can
choose that server with a block that contains only a `mainstem dev` command. The default is a single node.

An HTML comment before a block changes how it is tested:

    <!-- test: skip -->             The block is not run. Its `mainstem` commands and flags must still exist.
    <!-- test: hosts -->            The block is run by `test_deployment_and_recovery`, on the cluster of deploy.md.
    <!-- test: output -->           The block is the expected standard output of the previous block.
    <!-- test: dev --nodes 3 -->    The page uses this server, without showing the command.

Every command must succeed, unless its line ends in a comment that starts with `# exit code N`. A command that follows a
stream must keep running until it is stopped. A Python program that handles SIGTERM receives that signal after it has
printed its expected output.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import textwrap
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

import pytest

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 90
DEFAULT_ADDRESS = "127.0.0.1:7411"
NODES = ("n1", "n2", "n3")

# The clients' own test suites cover the programs on these pages.
CLIENT_PAGES = {"docs/develop/python.md", "docs/develop/rust.md"}

BLOCK = re.compile(r"^( *)```(\w*)[\w,]*\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
MARKER = re.compile(r"<!-- test: (.*?) -->")
HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
FOLLOWS = re.compile(r"mainstem (kv watch|cluster events|.* --follow)\b(?!.* --count)")


def find_pages(*patterns: str) -> list[str]:
    return sorted({str(path.relative_to(ROOT)) for pattern in patterns for path in ROOT.glob(pattern)})


MARKDOWN = [
    page
    for page in find_pages("*.md", *(f"{top}/**/*.md" for top in ("bench", "deploy", "docs", "proto", "src", "tests")))
    if not any(part.startswith(".") or part in {"build", "target", "venv"} for part in Path(page).parts)
]
GUIDES = [
    page
    for page in find_pages("README.md", "docs/start/*.md", "docs/develop/*.md", "docs/operate/*.md")
    if page not in CLIENT_PAGES
]


@dataclass
class Block:
    """A fenced code block."""

    location: str
    heading: str
    language: str
    marker: str
    text: str
    output: str | None = None


@functools.cache
def blocks(page: str) -> list[Block]:
    text = (ROOT / page).read_text()
    found: list[Block] = []
    heading, end = "", 0
    for match in BLOCK.finditer(text):
        prose, end = text[end : match.start()], match.end()
        heading = [heading, *HEADING.findall(prose)][-1]
        marker = ["", *(marker for marker in MARKER.findall(prose) if not marker.startswith("dev"))][-1]
        location = f"{page}:{len(text[: match.start()].splitlines()) + 1}"
        assert marker in {"", "skip", "hosts", "output"}, f"{location}: unknown marker {marker!r}"
        if marker == "output":
            found[-1].output = textwrap.dedent(match[3])
        else:
            found.append(Block(location, heading, match[2], marker, textwrap.dedent(match[3])))
    return found


def runnable(page: str) -> list[Block]:
    return [block for block in blocks(page) if block.language in {"sh", "python"} and not block.marker]


def without_blocks(page: Path) -> str:
    return BLOCK.sub("", page.read_text())


@functools.cache
def program() -> str:
    """Returns the absolute path of the server binary."""
    found = os.environ.get("MAINSTEM_PROGRAM") or shutil.which("mainstem")
    if not found:
        pytest.exit("set MAINSTEM_PROGRAM to the server binary", returncode=2)
    return os.path.abspath(found)


def wait_until(condition: Callable[[], object], description: str, interval: float = 0.02) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(interval)


def to_script(text: str) -> str:
    """Rewrites the lines of a shell block that are expected to fail or to run until they are interrupted."""
    lines = []
    for line in text.splitlines():
        command, _, comment = line.partition(" # ")
        if expected := re.match(r"exit code (\d+)", comment):
            line = f"status=0; {command} || status=$?; test $status = {expected[1]}"
        elif FOLLOWS.match(command):
            line = f"status=0; timeout --foreground 0.5 {command} || status=$?; test $status = 124"
        lines.append(line)
    return "\n".join(lines)


class Terminal:
    """A temporary home directory, and the processes that were started in it."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.processes: list[subprocess.Popen[bytes]] = []
        (home / "bin").mkdir()
        (home / "bin/mainstem").symlink_to(program())
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("MAINSTEM_", "XDG_"))}
        self.env.update(HOME=str(home), TMPDIR=str(home), PATH=f"{home / 'bin'}:{os.environ['PATH']}")

    def start(self, *command: str) -> tuple[subprocess.Popen[bytes], Path, Path]:
        """Starts a process in its own process group. Returns it with the files that receive its stdout and stderr."""
        out, err = (self.home / f"process-{len(self.processes)}.{kind}" for kind in ("out", "err"))
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(
                command,
                cwd=self.home,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                # A new session would also be a new scheduling group, to which low-priority tests do not yield.
                preexec_fn=os.setpgrp,
            )
        self.processes.append(process)
        return process, out, err

    def shell(self, script: str, location: str = "") -> str:
        """Runs a script. The variables that it exports stay set for later commands, as in an interactive shell."""
        saved = self.home / ".exported"
        names = re.findall(r"^export (\w+)=", script, re.MULTILINE)
        save = f"\nprintenv -0 {' '.join(names)} > {shlex.quote(str(saved))}" if names else ""
        process, out, err = self.start("bash", "-euxo", "pipefail", "-c", to_script(script) + save)
        printed = self._finish(process, out, err, location)
        if names:
            self.env.update(zip(names, saved.read_text().split("\0")[:-1], strict=True))
        return printed

    def python(self, source: str, block: Block) -> str:
        process, out, err = self.start(sys.executable, "-u", "-W", "error", "-c", source)
        if "SIGTERM" in source:
            expected = block.output
            assert expected, f"{block.location}: a program that runs until SIGTERM needs an output block"
            wait_until(lambda: process.poll() is not None or len(out.read_text()) >= len(expected), block.location)
            process.terminate()
        return self._finish(process, out, err, block.location)

    def _finish(self, process: subprocess.Popen[bytes], out: Path, err: Path, location: str) -> str:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(TIMEOUT_SECONDS)
        status = "timed out" if process.returncode is None else f"exited with {process.returncode}"
        assert process.returncode == 0, f"{location} {status}:\n{out.read_text()[-2000:]}\n{err.read_text()[-4000:]}"
        return out.read_text()

    def start_dev(self, arguments: list[str]) -> str:
        """Starts `mainstem dev`, exports the variables that it suggests, and returns its first client address."""
        free_ports = ["--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0"]
        if "--nats" in arguments:
            free_ports += ["--nats-listen", "127.0.0.1:0", "--nats-monitor-listen", "127.0.0.1:0"]
        if "--kafka" in arguments:
            free_ports += ["--kafka-listen", "127.0.0.1:0"]
        process, out, err = self.start(program(), *arguments, *free_ports)

        def printed() -> str:
            return out.read_text() + err.read_text()

        wait_until(lambda: process.poll() is not None or "\nCtrl-C" in printed(), "mainstem dev")
        address = re.search(r"clients +(127\.0\.0\.1:\d+)", printed())
        assert process.poll() is None and address, printed()
        for line in re.findall(r"^ *export (.*)$", printed(), re.MULTILINE):
            for assignment in shlex.split(line, comments=True):
                name, _, value = assignment.partition("=")
                self.env[name] = value
        if url := re.search(r"nats://[\d.:]+", printed()):
            self.env["NATS_URL"] = url[0]
        # The examples rely on the default address, which is that of the first node.
        self.env["MAINSTEM_SERVER"] = address[1]
        return address[1]

    def close(self) -> None:
        # A failed example can leave the nodes of a region paused, and they would not handle SIGTERM.
        for pid in self.env.get("EU_NODES", "").split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGCONT)
        running = [process for process in self.processes if process.poll() is None]
        for process in running:
            os.killpg(process.pid, signal.SIGTERM)
        for process in running:
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    with contextlib.closing(Terminal(tmp_path)) as terminal:
        yield terminal


@pytest.mark.parametrize("page", [page for page in GUIDES if runnable(page)])
def test_examples_run(page: str, terminal: Terminal) -> None:
    examples = runnable(page)
    servers = [block for block in examples if block.text.startswith("mainstem dev")]
    commands = [block.text.removeprefix("mainstem ") for block in servers]
    commands += [marker for marker in MARKER.findall((ROOT / page).read_text()) if marker.startswith("dev")]
    assert len(commands) <= 1, "a page can start only one server"
    address = terminal.start_dev(shlex.split(commands[0], comments=True) if commands else ["dev"])
    shutil.copy(ROOT / "proto/service-config.json", terminal.home)

    for block in examples:
        if block in servers:
            continue
        source = block.text.replace(DEFAULT_ADDRESS, address)
        source = source.replace("nats://127.0.0.1:4222", terminal.env.get("NATS_URL", ""))
        assert not re.search(r":74[1-3]\d\b", source), f"{block.location} uses a fixed port"
        printed = terminal.shell(source, block.location) if block.language == "sh" else terminal.python(source, block)
        assert block.output in (None, printed), f"{block.location} printed:\n{printed}"


def test_pipeline_tutorial(terminal: Terminal) -> None:
    shutil.copytree(ROOT / "docs/examples/pipeline", terminal.home, dirs_exist_ok=True)
    terminal.env["PATH"] = f"{terminal.home / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    terminal.env["PYTEST_ADDOPTS"] = "-p mainstem"  # venv.sh disables the automatic loading of plugins
    try:
        test_examples_run("docs/examples/pipeline/README.md", terminal)
    finally:
        # The worker outlives the shell that started it, so `Terminal.close` would miss it after a failure.
        if worker := terminal.env.get("WORKER"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(worker), signal.SIGKILL)


def reserve_port(owner: object) -> int:
    """Binds a port without listening, so that the kernel assigns it to no other test while `owner` exists."""
    reservation = socket.socket()
    weakref.finalize(owner, reservation.close)
    reservation.bind(("127.0.0.1", 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return int(reservation.getsockname()[1])


class Hosts:
    """The machines of deploy.md, as local processes. Takes the place of DNS, `scp`, `systemctl` and `sudo`."""

    def __init__(self, terminal: Terminal, nodes: tuple[str, ...]) -> None:
        """Generates the guide's deployment with only the given nodes, and starts them."""
        self.terminal = terminal
        names = [f"n{number}:{port}" for number in range(1, 7) for port in (4222, 7411, 7412, 7414)]
        self.addresses = {name: f"127.0.0.1:{reserve_port(self)}" for name in names}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.not_run = {block.location for page in GUIDES for block in blocks(page) if block.marker == "hosts"}
        self.region_size = len(set(nodes) & set(NODES))

        text = next(block.text for block in blocks("docs/operate/deploy.md") if block.language == "toml")
        text = re.sub(r'"(n\d)"(, )?', lambda match: match[0] if match[1] in nodes else "", text)
        (terminal.home / "shop.toml").write_text(re.sub(r".*\nnodes = \[]", "", text))
        self.run("deploy", "Configure the nodes")
        for node in nodes:
            self.install(node, "*")
            self.start(node)

    def config_dir(self, node: str) -> Path:
        return self.terminal.home / "etc" / node

    def localise(self, text: str, node: str = "") -> str:
        text = text.replace("0.0.0.0:", f"{node}:").replace("/etc/mainstem", str(self.config_dir(node)))
        text = text.replace("/var/lib/mainstem", str(self.terminal.home / node))
        text = text.replace("--nodes 3", f"--nodes {self.region_size}")
        return re.sub(r"\bn\d:\d+", lambda match: self.addresses[match[0]], text)

    def install(self, node: str, files: str) -> None:
        """Copies generated files to a machine, and points its configuration and the contexts to the local ports."""
        self.terminal.shell(f"install -D -m 640 -t etc/{node} shop/nodes/{node}/{files}")
        for path in (self.config_dir(node) / "mainstem.toml", *self.terminal.home.glob(".config/mainstem/contexts/*")):
            path.write_text(self.localise(path.read_text(), node))

    def start(self, node: str) -> None:
        config = self.config_dir(node) / "mainstem.toml"
        command = [program(), "server", "--config", str(config), "--monitor-listen", "127.0.0.1:0"]
        self.running[node], _, _ = self.terminal.start(*command)

    def stop(self, node: str) -> None:
        if process := self.running.pop(node, None):
            process.terminate()
            assert process.wait(TIMEOUT_SECONDS) == 0, f"{node} did not stop cleanly"

    def restart(self, node: str) -> None:
        self.stop(node)
        self.start(node)

    def reload(self, node: str) -> None:
        self.install(node, "node.pem")
        self.running[node].send_signal(signal.SIGHUP)

    def lose_disk(self, node: str) -> None:
        process = self.running.pop(node)
        process.kill()
        process.wait()
        shutil.rmtree(self.terminal.home / node)

    def wait_until_healthy(self) -> None:
        """Waits until the cluster has no problems or membership changes, and every node votes on the catalog."""

        def settled() -> bool:
            report = json.loads(self.terminal.shell("mainstem cluster report --format json"))
            return not report["problems"] and report["summary"]["changes"] == 0 and report["meta"]["voters"] == 3

        wait_until(settled, "a healthy cluster", interval=0.5)

    def run(self, page: str, heading: str) -> None:
        """Runs the `hosts` blocks under a heading."""
        found = [b for b in blocks(f"docs/operate/{page}.md") if (b.heading, b.marker) == (heading, "hosts")]
        assert found, f"{page}.md has no such block under {heading!r}"
        for block in found:
            self.not_run.discard(block.location)
            if block.language == "python":
                self.terminal.python(self.localise(block.text), block)
            elif not re.search("sudo|node remove", block.text):
                self.terminal.shell(self.localise(block.text), block.location)
            else:
                for line in block.text.splitlines():
                    self._run_line(line, block.location)

    def _run_line(self, line: str, location: str) -> None:
        command, _, node = line.partition(" # on ")
        if action := re.match(r"sudo systemctl (\w+) mainstem", command):
            {"start": self.start, "stop": self.stop, "restart": self.restart, "reload": self.reload}[action[1]](node)
        else:
            command = command.removeprefix("sudo -u mainstem ")
            assert command.startswith("mainstem "), f"{location}: cannot simulate {command!r}"
            if command.startswith("mainstem node remove"):
                # As recovery.md says, a removal must be retried while the other nodes elect leaders.
                command = f"until {command} 2> error; do cat error >&2; grep -q IN_FLIGHT error; sleep 0.2; done"
            self.terminal.shell(self.localise(command, node), location)


def test_deployed_regions_protect_streams_and_users(terminal: Terminal, *, rotates_key: bool = True) -> None:
    hosts = Hosts(terminal, ("n1", "n4"))
    hosts.run("deploy", "Connect")
    us = "mainstem --context us"
    terminal.shell(f"until {us} --key-file checkout.key user whoami && {us} mirror status orders; do sleep 0.2; done")
    terminal.shell(f"until {us} sub orders --raw | grep Python; do sleep 0.2; done")

    if rotates_key:
        hosts.run("deploy", "Rotate the admin key")
        terminal.shell(f"while {us} --key-file shop/admin.key user whoami; do sleep 0.2; done")

    hosts.lose_disk("n1")
    terminal.shell(f"{us} region failover --from eu --force --yes")
    terminal.shell(f"{us} --key-file checkout.key pub orders.us again")
    assert terminal.shell(f"{us} sub orders --raw") == "hello\nhello from Python\nagain\n"


def test_deployment_and_recovery(terminal: Terminal) -> None:
    hosts = Hosts(terminal, NODES)
    messages = "hello\nhello from Python\n"

    hosts.run("deploy", "Connect")
    terminal.shell("mainstem context use eu")
    without_key = "XDG_CONFIG_HOME=$PWD/empty mainstem stream ls --server n1:7411 --tls-ca shop/ca.pem # exit code 7"
    terminal.shell(hosts.localise(without_key))
    # The guide deletes the nodes' copies of the key.
    terminal.shell("rm etc/*/admin.key")

    hosts.run("security", "Renew a certificate")
    hosts.wait_until_healthy()
    hosts.run("scale-and-upgrade", "Restart or upgrade the nodes")
    hosts.wait_until_healthy()
    hosts.run("recovery", "Find the problem")
    hosts.run("recovery", "A node is down")
    hosts.run("recovery", "Export a stream")
    assert terminal.shell("mainstem sub restored --raw") == messages
    hosts.run("scale-and-upgrade", "Add a node")
    hosts.run("scale-and-upgrade", "Change the replicas of a stream")
    hosts.wait_until_healthy()

    hosts.lose_disk("n2")
    hosts.run("recovery", "A disk is lost")
    assert terminal.shell(hosts.localise("mainstem sub orders --raw --consistency local -s n2:7411")) == messages

    hosts.wait_until_healthy()
    hosts.lose_disk("n2")
    hosts.lose_disk("n3")
    hosts.run("recovery", "A quorum is unavailable")
    hosts.run("recovery", "A quorum is lost")
    hosts.run("recovery", "Shards are quarantined")
    assert terminal.shell("mainstem sub orders --raw") == messages

    # That block needs two regions, so the previous test runs it.
    hosts.not_run -= {b.location for b in blocks("docs/operate/deploy.md") if b.heading == "Rotate the admin key"}
    assert not hosts.not_run, "these blocks are marked `hosts`, but this test does not run them"


@functools.cache
def command_help(path: tuple[str, ...]) -> tuple[set[str], set[str]]:
    """Returns the subcommands and flags that `--help` lists for a command."""
    text = subprocess.run([program(), *path, "--help"], check=True, capture_output=True, text=True).stdout
    section = "\n".join(re.findall(r"^(?:\w.* c|C)ommands:\n((?:.+\n)+)", text, re.MULTILINE))
    flags = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.MULTILINE)
    aliases = re.findall(r"--[\w-]+", " ".join(re.findall(r"\[alias(?:es)?:[^]]*]", text)))
    # `mainstem dev` accepts the server's flags without listing them.
    hidden = set(command_help(("server",))[1]) if path == ("dev",) else set()
    if "explains the connection options" in text:
        hidden |= command_help(())[1]
    return set(re.findall(r"^  ([a-z][\w-]*)", section, re.MULTILINE)), {*sum(flags, ()), *aliases, *hidden}


def unknown_word(command: str) -> str | None:
    """Returns the first subcommand or flag of a `mainstem` command that does not exist."""
    path: tuple[str, ...] = ()
    words = iter(shlex.split(command, comments=True)[1:])
    for word in words:
        if word in {"--", "|", ">", "&&"}:
            break
        subcommands, flags = command_help(path)
        if re.match(r"--?[a-zA-Z]", word):
            if word.partition("=")[0] not in flags:
                return word
            if subcommands and word != "--insecure-key":
                next(words, None)  # Every other flag before a subcommand has a value.
        elif word in subcommands:
            path += (word,)
        elif subcommands:
            return word
    return None


@pytest.mark.parametrize("page", GUIDES)
def test_commands_that_are_not_run_exist(page: str) -> None:
    commands = re.findall(r"`(mainstem [^`]+)`", without_blocks(ROOT / page))
    for block in blocks(page):
        if block.marker == "skip":
            pattern = r"^(?:docker exec \S+ )?(mainstem .*)$"
            commands += re.findall(pattern, block.text.replace("\\\n", " "), re.MULTILINE)
    assert {command: word for command in commands if (word := unknown_word(command))} == {}


def test_unknown_commands_are_detected() -> None:
    assert unknown_word("mainstem -s $EU stream create orders --subjects x --replicas=3") is None
    assert unknown_word("mainstem stream restore orders") == "restore"
    assert unknown_word("mainstem node remove n2 --replicas 3") == "--replicas"


def test_configuration_examples_are_valid(terminal: Terminal) -> None:
    for block in (block for page in GUIDES for block in blocks(page) if block.language == "toml"):
        (terminal.home / "example.toml").write_text(block.text)
        if "[regions." in block.text:
            terminal.shell("mainstem deploy example.toml && rm -r example", block.location)
        else:
            terminal.shell("mainstem server --config example.toml --data-dir data --print-config", block.location)


@functools.cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the headings of a page."""
    found: set[str] = set()
    for heading in HEADING.findall(without_blocks(page)):
        title = re.sub(r"\[([^]]*)]\([^)]*\)", r"\1", heading)
        anchor = base = re.sub(r"[^\w -]", "", title.strip().lower()).replace(" ", "-")
        number = 0
        while anchor in found:
            number += 1
            anchor = f"{base}-{number}"
        found.add(anchor)
    return found


def test_relative_links_resolve() -> None:
    broken = []
    for page in MARKDOWN:
        prose = re.sub(r"`[^`\n]*`", "", without_blocks(ROOT / page))
        for link in re.findall(r"]\(([^)\s]+)", prose) + re.findall(r"^\[[^]]+]: (\S+)", prose, re.MULTILINE):
            if re.match(r"[a-z]+:", link):
                continue
            path, _, anchor = unquote(link).partition("#")
            target = (ROOT / page).parent / path if path else ROOT / page
            if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
                broken.append(f"{page}: {link}")
    assert not broken, "\n".join(broken)
