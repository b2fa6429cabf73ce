"""Fixtures that several test files share."""

import contextlib
import sys

import pytest

from deployment import Deployment


@pytest.fixture
def deployment(tmp_path):
    if sys.platform != "linux":
        pytest.skip("the proxies identify their callers through /proc")
    with contextlib.closing(Deployment(tmp_path)) as deployment:
        yield deployment


@pytest.fixture
def regions(deployment):
    """Two regions of one node each. `us` protects the streams of `eu`."""
    eu, us = deployment.add("eu"), deployment.add("us")
    us.protect(eu)
    return eu, us


@pytest.fixture
def wide_regions(deployment):
    """Like `regions`, but `us` has three nodes, so that the feeds of two shards can be held separately."""
    eu, us = deployment.add("eu"), deployment.add("us", nodes=3)
    us.protect(eu)
    return eu, us
