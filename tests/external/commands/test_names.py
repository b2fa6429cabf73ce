"""Commands that find names on the server."""

import os
import subprocess

import pytest

from mainstem.testing import Server


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    home = tmp_path_factory.mktemp("names")
    (home / "mainstem").symlink_to(os.environ["MAINSTEM_PROGRAM"])
    with Server() as server:
        env = {"HOME": str(home), "PATH": f"{home}:{os.environ['PATH']}", "MAINSTEM_SERVER": server.address}

        def run(script):
            return subprocess.check_output(["bash", "-c", script], cwd=home, env=env, text=True, timeout=120)

        run("for s in orders jobs; do mainstem stream create $s; mainstem consumer create $s of-$s; done")
        run("mainstem kv create flags; mainstem completions bash >script")
        yield run


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("stream info o", "orders"),
        ("-s $MAINSTEM_SERVER sub --follow j", "jobs"),
        ("consume o", "orders"),
        ("-s \\$MAINSTEM_SERVER consume 'jobs' ", "of-jobs"),
        ("consumer dlq ls jobs --server $MAINSTEM_SERVER ", "of-jobs"),
        ("kv get ", "flags"),
        ("stream undel", "undelete"),
    ],
)
def test_bash_completes_names(shell, line, expected):
    setup = f'COMP_LINE="mainstem {line}"; COMP_POINT=999; COMP_WORDS=($COMP_LINE); COMP_CWORD={line.count(" ") + 1}'
    complete = f'_mainstem_with_names mainstem "{line.split(" ")[-1]}"'
    assert shell(f'. ./script; {setup}; {complete}; echo "${{COMPREPLY[@]}}"').strip() == expected


def test_sub_takes_a_subject_and_consumer_ls_needs_no_stream(shell):
    shell("mainstem pub orders.eu.1 one; mainstem pub orders.us.1 two")
    assert shell("mainstem sub 'orders.us.>' --raw") == "two\n"
    assert "several streams" in shell("! mainstem sub '*.eu.1' 2>&1")
    assert {"jobs/of-jobs", "orders/of-orders"} <= set(shell("mainstem consumer ls").split())
