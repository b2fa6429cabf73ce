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
        assert committed(config(us), "g", "t", 1).offset == 0
