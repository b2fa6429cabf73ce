"""`mainstem apply` and `mainstem export`."""

import os
import subprocess

import pytest

from mainstem.testing import Server

FILE = """\
[streams.orders]
description = "Zoë's \\"orders\\""
subjects = ["orders.>", "returns.*"]
shards = 2
partition-by = "tokens:2"
max-age = "7d"
max-bytes = "1GiB"
metadata = { team = "shop" }

[streams.archive]
sources = [{ stream = "orders", filter = "orders.*" }]
retention = "interest"
discard = "new"
max-messages = 1000

[consumers.orders.billing]
from = "new"
sharing = "exclusive"
strict-order = true
ack-wait = "5m"
backoff = ["1s", "90s"]
filters = "orders.*"

[buckets.status]
history = 5

[roles.worker]
grants = [{ actions = ["consume", "read"], stream = "orders" }]

[users.billing]
roles = ["worker"]
grants = [{ actions = ["publish"], stream = "KV_status" }]
"""


def run(server, line, text="", code=0, encoding="utf-8"):
    command = [os.environ["MAINSTEM_PROGRAM"], "--server", server.address, *line.split()]
    done = subprocess.run(command, input=text.encode(encoding), capture_output=True, timeout=120, check=False)
    assert done.returncode == code, done.stderr
    return (done.stderr if code else done.stdout).decode()


@pytest.fixture
def applied():
    with Server() as server:
        assert "+ consumer orders/billing" in run(server, "apply - --dry-run", FILE)
        assert run(server, "export") == ""
        run(server, "apply -", FILE)
        yield server


def test_apply_is_idempotent_and_an_export_reproduces_it(applied):
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        assert run(applied, "apply - --prune", FILE.replace("\n", "\r\n"), encoding=encoding) == ""
    exported = run(applied, "export")
    assert run(applied, "apply - --prune", exported) == ""
    with Server() as other:
        run(other, "apply -", exported)
        assert run(other, "apply - --prune", FILE) == ""
        assert run(other, "export") == exported


def test_mistake_is_reported_with_its_line_before_any_change(applied):
    before = run(applied, "export")
    for old, new, message in [
        ("max-age", "max_age", ":6: max_age: unknown setting; did you mean max-age?"),
        ('"7d"', '"soon"', ":6: max-age:"),
        ('"7d"', "7d", ":6:"),
        ("shards = 2", "shards = 3", ":4: shards: it is 2, and cannot be changed"),
        ("shards = 2", "replicas = 3", ":4: replicas: the cluster has only 1 node"),
        ('"returns.*"', '"a..b"', ":3: subjects:"),
        ('"returns.*"', '"added.*"', "overlap"),
        ('"exclusive"', '"keyed"', ":19: strict-order:"),
        ("consumers.orders", "consumers.order", ":16: order: there is no such stream"),
        ('"read"', '"raed"', ":28: raed: unknown action"),
        ('"KV_status"', '"a b"', ":32:"),
        ('["worker"]', '["wroker"]', ":31: wroker: there is no such role"),
    ]:
        assert message in run(applied, "apply -", FILE.replace(old, new) + "[streams.added]", code=2)
    assert run(applied, "export") == before


def test_earlier_compaction_needs_a_flag(applied):
    file = '[streams.log]\ncompact-after = "{}"\ntombstone-ttl = "{}"\n'
    run(applied, "apply -", file.format("1h", "1h"))
    run(applied, "pub log first")
    for times in [("1s", "1h"), ("1h", "1s")]:
        assert "would delete messages" in run(applied, "apply - --yes", file.format(*times), code=2)
    run(applied, "apply -", file.format("2h", "2h"))


def test_deletion_needs_a_flag_and_a_confirmation(applied):
    for line in (
        "stream create old",
        "consumer create orders old",
        "role create old",
        "kv put status k 1",
        "kv put status k 2",
    ):
        run(applied, line)
    before = run(applied, "export")
    narrower = FILE.replace('stream = "orders" }', 'stream = "orders", subjects = ["orders.eu"] }')
    assert "not confirmed" in run(applied, "apply -", narrower, code=2)
    assert run(applied, "apply - --prune --yes", "") == ""
    smaller = narrower.replace("history = 5", "history = 1")
    assert "would delete messages" in run(applied, "apply - --prune --yes", smaller, code=2)
    assert "not confirmed" in run(applied, "apply - --shrink", smaller, code=2)
    assert run(applied, "export") == before
    assert "history: 5 -> 1" in run(applied, "apply - --prune --shrink --yes", smaller)
    after = run(applied, "export")
    assert "old" not in after
    assert "orders.eu" in after
    assert run(applied, "apply - --prune", smaller) == ""


def test_a_declared_list_of_rights_is_complete(applied):
    withdrawn = "[users.billing]\nroles = []\ngrants = []"
    run(applied, "apply - --dry-run --exit-code", withdrawn, code=10)
    assert "- role worker" in run(applied, "apply - --yes", withdrawn)
    assert "KV_status" not in run(applied, "user info billing")
    assert run(applied, "apply - --dry-run --exit-code", withdrawn) == ""


def test_indirect_deletions_are_prevented(applied):
    run(applied, "apply -", "[consumers.archive.c]")
    assert "--shrink" in run(applied, "apply - --yes", '[consumers.archive.c]\nfilters = "orders.eu"', code=2)
    assert run(applied, "apply - --prune --dry-run", "[streams.archive]") == ""
    assert run(applied, "apply - --prune --dry-run --namespace staging", "[roles.worker]\ngrants = []") == ""


def test_subject_moves_and_a_partial_result_is_reported(applied):
    text = "[streams]\narchive.subjects = 'returns.*'\norders.subjects = 'orders.>'\nz.placement = { zones = ['q'] }"
    error = run(applied, "apply -", text, code=1)
    assert "after 2 of 3" in error
    assert "nothing was changed" not in error


def test_values_mean_the_same_as_with_flags(applied):
    run(applied, "stream create s --subjects s.> --source orders --placement any --subject-transform s.*=s.t.*")
    run(applied, "consumer create s c --max-ack-pending -1 --backoff none")
    text = "streams.s = { sources = ['orders'], placement = 'any', subject-transform = 's.*=s.t.*' }\n"
    assert run(applied, "apply -", text + "consumers.s.c = { max-ack-pending = -1, backoff = 'none' }") == ""
    assert "1 to 64" in run(applied, "apply -", "buckets.b.history = 0", code=2)


def test_grant_is_narrowed_to_a_consumer_and_widened_again(applied):
    for stream in ("orders/billing", "orders/bill*", "orders"):
        file = f'[users.app]\ngrants = [{{ actions = ["consume"], stream = "{stream}" }}]\n'
        run(applied, "apply - --prune --yes", file)
        assert run(applied, "apply - --prune", file) == ""
        assert f'stream = "{stream}"' in run(applied, "export").split("[users.app]")[1].split("[users.")[0]
