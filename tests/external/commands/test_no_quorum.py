"""Without a quorum, every command says so promptly, and names the nodes and the next step."""

import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from issuers import Issuer
from servers import cli, cluster, program, until  # noqa: F401

REFERENCE = Path(__file__).parents[3] / "docs/reference/cli.md"
SECONDS_MAX = 6

# Each command's arguments. They are valid, so only the quorum is missing.
NEED_A_QUORUM = {
    "stream create": "new",
    "stream edit": "s --max-age 1day --yes",
    "stream successor": "s new --yes",
    "stream rm": "s --yes",
    "stream undelete": "removed",
    "stream purge": "s --yes",
    "stream delete-message": "s 1 --yes",
    "stream adopt": "s",
    "stream release": "s --yes",
    "stream seal": "s --yes",
    "stream subjects": "s",
    "stream view": "s",
    "stream get": "s 1",
    "pub": "s hello",
    "sub": "s",
    "consume": "s c",
    "consumer create": "s new",
    "consumer ls": "s",
    "consumer info": "s c",
    "consumer edit": "s c --max-deliver 3",
    "consumer rm": "s c --yes",
    "consumer pause": "s c",
    "consumer resume": "s c",
    "consumer retry": "s c 0:1",
    "consumer skip": "s c 0:1",
    "consumer release": "s c",
    "consumer reset": "s c --yes",
    "consumer dlq ls": "s c",
    "consumer dlq replay": "s c",
    "consumer dlq rm": "s c --all --yes",
    "kv create": "new",
    "kv edit": "b --history 3",
    "kv keys": "b",
    "kv get": "b k",
    "kv put": "b k v",
    "kv history": "b k",
    "kv watch": "b",
    "kv rm": "b k",
    "kv purge": "b k --yes",
    "kv compact": "b --yes",
    "counter add": "hits hits.a 1",
    "counter get": "hits hits.a",
    "lock": "job --bucket b --wait 0s -- true",
    "cluster balance": "--dry-run",
    "cluster set": "replace-after=1h",
    "cluster upgrade": "--finish",
    "cluster verify": "",
    "cluster accept-loss": "1 --yes",
    "cluster tier set": "{folder}",
    "cluster tier info": "",
    "cluster tier verify": "",
    "cluster tier accept-loss": "1 --yes",
    "cluster tier ls": "",
    "cluster tier restore": "s",
    "cluster tier rm": "s --yes",
    "cluster tier erase": "s",
    "cluster tier recall": "s",
    "cluster tier move": "{folder}",
    "cluster tier unset": "",
    "cluster tier claim": "--yes",
    "shard move": "s/0 --from n2 --to n1",
    "shard leader step-down": "s/0",
    "node drain": "n2",
    "node undrain": "n2",
    "node remove": "n2 --force --yes",
    "quarantine drop": "9 --yes",
    "gateway add": "us --url 127.0.0.1:1",
    "gateway rm": "us --yes",
    "gateway pause": "us",
    "gateway resume": "us",
    "mirror create": "new --from us",
    "mirror promote": "s --yes",
    "mirror rejoin": "s --yes",
    "mirror failback": "s --yes",
    "mirror detach": "s --yes",
    "region protect": "--from us s",
    "region unprotect": "--from us s",
    "region failover": "--from us --yes",
    "region failback": "--from us --yes",
    "region lower-durability": "--standby us --yes",
    "region adopt": "--from us --yes",
    "backup run": "nightly --to {folder}",
    "user create": "new --key-out {folder}/key",
    "user edit": "ann --disable",
    "user rm": "ann --yes",
    "user restore": "--from us",
    "role create": "new",
    "role rm": "reader --yes",
    "issuer add": "new --url https://sso.test --audience mainstem --jwks-file {folder}/issuer.json",
    "issuer edit": "sso --max-lifetime 1h",
    "issuer rm": "sso --yes",
    "grant": "ann read s",
    "revoke": "ann read s",
    "key create": "ann --key-out {folder}/second-key",
    "key revoke": "abcdef",
    "access close": "--yes",
    "access open": "--yes",
    "access audit": "",
    "quota set": "default --streams 9",
    "quota rm": "default",
    "bench pub": "",
    "bench sub": "--stream s",
    "bench pubsub": "",
    "apply": "{folder}/apply.toml --yes",
}
# These respond from the node's own state, and must warn that it may be outdated.
RESPOND_LOCALLY = {
    **dict.fromkeys(["stream ls", "stream report", "kv ls", "shard ls", "client ls", "quarantine ls"], ""),
    **dict.fromkeys(["cluster info", "cluster nodes", "cluster health", "cluster report", "cluster settings"], ""),
    **dict.fromkeys(["gateway ls", "gateway report", "mirror ls", "region status", "quota ls", "export", "info"], ""),
    **dict.fromkeys(["user ls", "user whoami", "role ls", "key ls", "access status", "access watch"], ""),
    "access report": "",
    "stream info": "s",
    "kv info": "b",
    "client disconnect": "1",
    "quarantine read": "9",
    "gateway info": "us",
    "mirror status": "s",
    "user info": "ann",
    "role info": "reader",
    "issuer ls": "",
    "issuer info": "sso",
}
# These use no cluster, read another system or a backup first, or report the outage as their output.
EXEMPT = ("dev", "server", "rescue", "extract", "deploy", "certs", "completions", "context", "key generate", "import")
EXEMPT += ("backup ls", "backup verify", "backup restore", "backup prune", "backup forget", "backup rotate-key")
EXEMPT += ("cluster events", "cluster recover", "login", "logout")
COMMANDS = NEED_A_QUORUM | RESPOND_LOCALLY


def test_the_lists_have_every_command():
    names = re.findall(r"^- `([a-z -]+)`: ", REFERENCE.read_text(), re.MULTILINE)
    assert {name for name in names if not name.startswith(EXEMPT)} == set(COMMANDS)


def test_every_command_reports_the_lost_quorum(cluster, tmp_path):  # noqa: F811
    def first_report(command, arguments):
        """Returns what the command writes to its standard error in time."""
        words = [program(), "--server", address, *command.split(), *shlex.split(arguments.format(folder=tmp_path))]
        try:
            done = subprocess.run(words, input=b"", capture_output=True, timeout=SECONDS_MAX, check=False)
        except subprocess.TimeoutExpired as running:
            return (running.stderr or b"").decode()
        return done.stderr.decode()

    def is_complete(text):
        return all(part in text for part in ("no quorum", "unreachable: n2, n3", "mainstem cluster health"))

    address = cluster[0].address
    (tmp_path / "apply.toml").write_text("[streams.applied]\n")
    for line in (
        "stream create s --replicas 3",
        "stream create hits --replicas 3 --counters",
        "stream create removed --replicas 3",
        "stream rm removed --yes",
        "pub s hello",
        "consumer create s c",
        "kv create b --replicas 3",
        "role create reader",
        f"user create ann --key-out {tmp_path}/ann",
    ):
        cli(address, *line.split())
    cli(address, *Issuer(tmp_path).registration)
    for node in cluster[1:]:
        node.kill()
    until(lambda: "unreachable: n2, n3" in first_report("stream ls", ""))

    with ThreadPoolExecutor(32) as pool:
        reports = dict(zip(COMMANDS, pool.map(first_report, COMMANDS, COMMANDS.values()), strict=True))
    # On a loaded machine, 32 commands delay each other.
    reports |= {name: first_report(name, COMMANDS[name]) for name, text in reports.items() if not text}
    wrong = [f"{name}: {text}" for name, text in reports.items() if not is_complete(text)]
    assert not wrong, "\n".join(wrong)
