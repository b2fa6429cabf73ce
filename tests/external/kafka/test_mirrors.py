"""Groups in a region that mirrors their topic."""

import pytest

from servers import until
from support import commit, committed, config, produce, read
from test_golden_regions import link, region, retry, run


@pytest.mark.parametrize("flags", ["", "--force"])
def test_a_promotion_keeps_the_lower_offset_of_groups_with_one_id(tmp_path, monkeypatch, flags):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us:
        link(eu, us)
        retry(us, "region protect --from eu */*")
        retry(eu, "stream create t --explicit-shards")
        retry(us, "stream info t")
        produce(config(eu), "t", ["x"] * 10)
        until(lambda: len(read(config(us), "t")) == 10)
        for group, local, original in [("ahead", 8, 3), ("behind", 2, 6), ("marker", None, 1)]:
            if local:
                commit(config(us), group, "t", local)
            commit(config(eu), group, "t", original)
        until(lambda: committed(config(us), "marker", "t").offset == 1)
        assert committed(config(us), "ahead", "t").offset == 8
        run(us, "backup run nightly --to vault")
        run(us, "backup restore t --from vault --as copy")
        assert committed(config(us), "ahead", "copy").offset == 3
        if flags:
            eu.kill()
        run(us, f"region failover --from eu --yes {flags}")
        assert [committed(config(us), group, "t").offset for group in ("ahead", "behind")] == [3, 2]


def test_a_promotion_makes_a_group_start_at_the_beginning_of_an_added_partition(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us:
        link(eu, us)
        retry(us, "region protect --from eu */*")
        retry(eu, "stream create t --explicit-shards")
        retry(eu, "stream edit t --shards 2")
        commit(config(eu), "g", "t", 0)
        retry(us, "consumer info t g")
        eu.kill()
        run(us, "region failover --from eu --yes --force")
        # The mirror may have missed the growth.
        retry(us, "stream edit t --shards 2")
        # If it has not, the partition begins after the unused sequences of the promotion.
        assert committed(config(us), "g", "t", 1).offset in (0, 100_000)


def hide_group(eu, us, settings=""):
    """Gives `us` a mirror of topic `t` with a local group `g`, which hides the writer's group."""
    link(eu, us)
    retry(us, "region protect --from eu */*")
    retry(eu, f"stream create t --explicit-shards {settings}")
    retry(us, "stream info t")
    retry(eu, "stream edit t --description ready")
    produce(config(eu), "t", ["x"] * 10)
    until(lambda: len(read(config(us), "t")) == 10)
    commit(config(us), "g", "t", 8)
    commit(config(eu), "g", "t", 3)


def await_offsets(eu, mirror, partition=0):
    commit(config(eu), "marker", "t", 1, partition=partition)
    until(lambda: committed(config(mirror), "marker", "t", partition).offset == 1)


def test_an_added_partition_keeps_the_offset_of_a_hidden_group(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us:
        hide_group(eu, us, "--durability mirrored")
        retry(eu, "stream edit t --shards 2")
        produce(config(eu), "t", [{"value": "x", "partition": 1}] * 10)
        commit(config(eu), "g", "t", 4, partition=1)
        await_offsets(eu, us, 1)
        eu.kill()
        commit(config(us), "g", "t", 9, partition=1)
        run(us, "region failover --from eu --yes --force")
        assert [committed(config(us), "g", "t", partition).offset for partition in (0, 1)] == [3, 4]


def test_a_hidden_group_reaches_a_further_mirror_and_survives_the_removal_of_the_local_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us, region("ap") as ap:
        hide_group(eu, us)
        link(us, ap, ("us", "ap"))
        retry(ap, "mirror create t --from us")
        await_offsets(eu, ap)
        eu.kill()
        until(lambda: committed(config(ap), "g", "t").offset == 3)
        run(us, "consumer rm t g --yes")
        run(us, "region failover --from eu --yes --force")
        assert committed(config(us), "g", "t").offset == 3


def test_a_consumer_that_is_ahead_of_a_promoted_mirror_skips_no_new_record(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with region("eu") as eu, region("us") as us:
        link(eu, us)
        retry(us, "region protect --from eu */*")
        retry(eu, "stream create t --explicit-shards")
        retry(us, "stream info t")
        produce(config(eu), "t", ["old"] * 10)
        until(lambda: len(read(config(us), "t")) == 10)
        run(us, "gateway pause eu")
        position = produce(config(eu), "t", ["lost"] * 10)[-1] + 1
        run(us, "region failover --from eu --yes --force")
        produce(config(us), "t", ["new"] * 15)
        assert [record.value() for record in read(config(us), "t", position)] == [b"new"] * 15
