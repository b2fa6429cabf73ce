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

    def run(script, *, terminal):
        (tmp_path / "shop.toml").write_text("[regions.eu]\nnodes = ['127.0.0.1:7511']\n")
        session = ["setsid", "--ctty"] if terminal else ["setsid"]
        master, slave = pty.openpty()
        with open(master), open(slave):
            command = [*ISOLATE, *session, "bash", "-exc", PRELUDE + script]
            stdin = slave if terminal else subprocess.DEVNULL
            subprocess.run(command, cwd=tmp_path, env=environment, stdin=stdin, check=True, timeout=180)

    return run


@pytest.mark.parametrize("terminal", [False, True])
def test_only_a_selected_context_reaches_the_deployment(run, terminal):
    script = """
        $M deploy shop.toml
        start_region
        fails_with 127.0.0.1:7411 reaches_region
        fails_with TLS reaches_region --server 127.0.0.1:7511
        $M context use eu
        reaches_region
    """
    run(script, terminal=terminal)
