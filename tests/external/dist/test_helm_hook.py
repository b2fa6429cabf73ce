"""Runs the Helm chart's upgrade hook against real nodes."""

import json
import os
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

HOOK = Path(__file__).resolve().parents[3] / "deploy/helm/scale-down.sh"


def until(condition):
    deadline = time.monotonic() + 90
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return result


def test_upgrade_is_refused_while_a_pod_other_than_the_last_is_down(program, tmp_path):
    (tmp_path / "mainstem").symlink_to(program)
    env = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}", "RELEASE": "shop"}
    env |= {"REPLICAS": "3", "PREVIOUS_REPLICAS": "3"}

    def run(*command):
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=90)

    def live():
        return [node["live"] for node in json.loads(run("mainstem", "node", "ls", "--json").stdout or "[]")]

    with ExitStack() as stack:
        nodes, membership = [], "--bootstrap"
        for number in range(3):
            ports = tmp_path / f"{number}.json"
            line = f"server --name shop-{number} --data-dir {tmp_path}/{number} --ports-file {ports} {membership}"
            line += " --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --monitor-listen 127.0.0.1:0"
            nodes.append(stack.enter_context(subprocess.Popen([program, *line.split()], env={})))
            stack.callback(nodes[-1].kill)
            until(ports.exists)
            first = json.loads((tmp_path / "0.json").read_text())
            membership, env["MAINSTEM_SERVER"] = f"--join {first['peer']}", first["client"]
        assert run("mainstem", "cluster", "health", "--within", "60s", "--nodes", "3").returncode == 0
        for down, code in [(2, 0), (1, 1)]:
            nodes[down].send_signal(signal.SIGSTOP)
            until(lambda down=down: live() == [number != down for number in range(3)])
            hook = run("bash", HOOK)
            assert (hook.returncode, "shop-1" in hook.stderr) == (code, code == 1), hook.stderr
            nodes[down].send_signal(signal.SIGCONT)
            until(lambda: live() == [True] * 3)
