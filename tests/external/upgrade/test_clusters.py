"""The killed cluster of each release opens with all its messages and acks, and continues."""

import pytest

from archive import MIGRATED_VERSION, RECORDED_TIME, RELEASES
from golden_cluster import CATALOG_GROUP, wait_until
from routes import gauge, read

pytestmark = pytest.mark.parametrize("release", RELEASES)

# The field `MetaCommand.migrate`.
MIGRATE = b"\xc2\x16\x00"


def assert_migrated(node):
    assert node.json("cluster info")["cluster_version"] >= MIGRATED_VERSION


def test_all_nodes_start(archive):
    n1, n2, n3 = archive.nodes
    archive.start(archive.nodes)
    archive.assert_recorded(n3)
    assert_migrated(n3)
    archive.assert_deduplicates(n2)
    archive.assert_continues(n1)
    archive.assert_replicas_agree()


def test_missing_node_returns(archive):
    n1, n2, n3 = archive.nodes
    archive.start([n2, n3])
    archive.assert_recorded(n3)
    assert_migrated(n3)
    archive.assert_continues(n2)

    # n1 replays all the release's entries in a cluster that has moved on, and truncates its uncommitted one.
    archive.start([n1])
    archive.assert_replicas_agree()
    assert archive.expected["uncommitted"] not in [message["payload"] for message in read(n1, "tail", "local")]


def test_nodes_are_killed_during_the_migration(archive):
    n1, n2, _ = archive.nodes
    # Without the delay, a cluster that needs no migration is killed while it activates the next version.
    flags = f"{RECORDED_TIME} --upgrade-delay 0s"

    def has_new_version():
        return (gauge(n1, "mainstem_control_active_version") or 0) > archive.version

    def has_appended_migration():
        entries = (entry for node in archive.nodes for entry in archive.new_entries(node, CATALOG_GROUP))
        return any(MIGRATE in entry.value for entry in entries) or has_new_version()

    # The first kill can precede the commit. The second one interrupts the data groups while they replay their logs.
    for condition, description in (
        (has_appended_migration, "a node has appended the migration"),
        (has_new_version, "n1 has applied the migration"),
    ):
        archive.start(archive.nodes, flags)
        wait_until(condition, description, interval=0.1)
        archive.kill()

    archive.start(archive.nodes, flags)
    archive.assert_recorded(n1)
    assert_migrated(n1)
    archive.assert_continues(n2)
    archive.assert_replicas_agree()
