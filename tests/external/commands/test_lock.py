"""`mainstem lock` across restarts of its server."""

import subprocess
import time

from servers import cli, own_server, program, until  # noqa: F401


def lock(server, script):
    command = [program(), "--server", server.address, "lock", "job", "--lease", "3s", "--", "sh", "-c", script]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_the_exit_code_is_the_jobs_and_a_waiter_survives_a_restart(own_server):  # noqa: F811
    with lock(own_server, "echo started; read line; exit 42") as holder:
        assert holder.stdout.readline() == "started\n"
        with lock(own_server, "echo second") as waiter:
            until(lambda: cli(own_server.address, "client", "ls").count("127.0.0.1") >= 3)
            time.sleep(0.3)
            own_server.kill()
            _, warnings = holder.communicate("\n", timeout=30)
            assert holder.returncode == 42
            assert "cannot release" in warnings
            own_server.start()
            assert waiter.communicate(timeout=30)[0] == "second\n"
