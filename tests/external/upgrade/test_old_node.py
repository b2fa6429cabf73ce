"""A release's killed cluster opens while one node still runs the release's binary. `make test-upgrade` provides it.

Select the binary's release with `-k`.
"""

import os
import time

import pytest

from archive import MIGRATED_VERSION, RELEASES
from golden_cluster import CATALOG_GROUP, log_entries, wait_until
from servers import program, released_program

pytestmark = pytest.mark.parametrize("release", RELEASES)

# Several times as long as a migration takes.
OBSERVATION_SECONDS = 15


def assert_no_service(nodes):
    deadline = time.monotonic() + OBSERVATION_SECONDS
    while time.monotonic() < deadline:
        for node in nodes:
            result = node.attempt("sub orders --raw --retry-for 0s --timeout 2s")
            assert result.returncode != 0 and not result.stdout, f"{node.name} serves clients"
            assert node.process.poll() is None, f"{node.name} has exited"
        time.sleep(1)


def test_one_node_runs_the_released_binary(archive):
    n1, n2, old = archive.nodes
    needs_migration = archive.version < MIGRATED_VERSION
    old.program = os.path.abspath(released_program())
    # The nodes have new addresses. Until the leader has reached the old node, it would regard that node as offline.
    archive.start([n2, old])
    last = archive.expected["positions"][str(CATALOG_GROUP)]["last"][1]
    wait_until(
        lambda: any(entry.group == CATALOG_GROUP and entry.log_index >= last for entry in log_entries(old.data)),
        "n2 has replicated the catalog to the old node",
    )
    archive.start([n1])

    if needs_migration:
        assert_no_service([n1, n2])
    else:
        for node in archive.nodes:
            archive.assert_recorded(node)
        archive.assert_continues(old)
        archive.assert_replicas_agree()

    old.kill()
    old.program = os.path.abspath(program())
    archive.start([old])
    if needs_migration:
        archive.assert_recorded(old)
        archive.assert_continues(n1)
    assert old.json("cluster info")["cluster_version"] >= MIGRATED_VERSION
    archive.assert_replicas_agree()
