"""Which cluster a command without a context reaches after `mainstem deploy`.

Each script has its own network namespace, because it uses the default address.
"""

import os
import pty
import subprocess

import pytest

ISOLATE = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
PRELUDE = """
ip link set lo up
start_region() {
    $M server --config shop/nodes/*/mainstem.toml >region.log 2>&1 &
    until $M --context eu stream create deployed; do sleep 0.2; done
}
reaches_region() { $M stream info deployed "$@"; }
fails_with() { ! "${@:2}" 2>error && grep "$1" error; }
"""


@pytest.fixture
def run(tmp_path):
    program = os.environ.get("MAINSTEM_PROGRAM", "mainstem")
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin", "HOME": str(tmp_path), "M": program}
    if subprocess.run([*ISOLATE, "ip", "link", "set", "lo", "up"], env=environment).returncode:
        reason = "network namespaces or iproute2 are unavailable"
        assert not os.environ.get("MAINSTEM_REQUIRE_TOOLS"), reason
        pytest.skip(reason)

    def run(script, *, port=7511, terminal=False):
        (tmp_path / "shop.toml").write_text(f"[regions.eu]\nnodes = ['127.0.0.1:{port}']\n")
        session = ["setsid", "--ctty"] if terminal else ["setsid"]
        master, slave = pty.openpty()
        with open(master), open(slave):
            command = [*ISOLATE, *session, "bash", "-exc", PRELUDE + script]
            stdin = slave if terminal else subprocess.DEVNULL
            subprocess.run(command, cwd=tmp_path, env=environment, stdin=stdin, check=True, timeout=180)

    return run


def test_script_for_0_2_0_reaches_the_deployment(run):
    run("""
        $M deploy shop.toml
        start_region
        reaches_region
        setsid --wait $M stream info deployed
        reaches_region --server 127.0.0.1:7511
        reaches_region --server 127.0.0.1:7511 --tls-ca shop/ca.pem && exit 1 || (($? == 7))
    """)
    run("start_region; fails_with 127.0.0.1:7411 reaches_region", terminal=True)
    run("$M context use -; fails_with 127.0.0.1:7411 reaches_region")


def test_script_for_0_3_0_reaches_only_its_local_node(run):
    run("""
        $M deploy shop.toml
        $M server --data-dir local --ports-file ports &
        until [[ -e ports ]]; do sleep 0.1; done
        $M stream create local
        kill $!
        wait
        fails_with 127.0.0.1:7411 $M stream ls
    """)


# With `set -m`, the shell starts each command as if it was typed.
def test_script_in_a_terminal_does_not_affect_typed_commands(run):
    script = """
        $M deploy shop.toml
        start_region
        reaches_region
        set -m
        fails_with TLS reaches_region
    """
    run(script, port=7411, terminal=True)


def test_typed_deploy_affects_no_script(run):
    run("set -m; $M deploy shop.toml; set +m; fails_with 127.0.0.1:7411 reaches_region", terminal=True)
    run("fails_with 127.0.0.1:7411 reaches_region")


def test_typed_substitutions_are_not_a_script(run):
    typed = "out=$($M deploy shop.toml 2>&1) && ! out=$($M stream ls 2>&1) && [[ $out == *127.0.0.1:7411* ]]"
    run(f"bash --norc -ic '{typed}'; true", terminal=True)


def test_shell_that_replaces_a_script_is_not_a_script(run):
    typed = "! out=$($M stream ls 2>&1) && [[ $out == *127.0.0.1:7411* ]]"
    run(f"$M deploy shop.toml; exec bash --norc -ic '{typed}'", terminal=True)


# Both scripts have the same process IDs, as in two containers.
def test_script_in_a_terminal_does_not_affect_another_one(run):
    run("$M deploy shop.toml; true", terminal=True)
    run("fails_with 127.0.0.1:7411 reaches_region", terminal=True)


def test_later_script_also_waits_for_its_local_node(run):
    run("$M deploy shop.toml; fails_with 127.0.0.1:7511 reaches_region")
    run("(sleep 0.5; exec $M server --data-dir local) & fails_with STREAM_NOT_FOUND reaches_region --connect-for 30s")


def test_frozen_region_does_not_remove_the_fallback(run):
    script = """
        $M deploy shop.toml
        start_region
        kill -STOP $!
        reaches_region --timeout 1s && exit 1
        kill -CONT $!
        reaches_region
    """
    run(script, port=7411)
