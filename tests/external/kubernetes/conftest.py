"""One control plane for all tests. Its logs and those of the pods stay in pytest's temporary directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from control_plane import ControlPlane, run
from kubelet import Kubelet


@pytest.fixture(scope="session")
def program() -> Path:
    return Path(os.environ["MAINSTEM_PROGRAM"]).resolve()


@pytest.fixture(scope="session")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if os.getpid() != 1 or run("ip link show up"):
        pytest.exit("these tests need their own namespaces: run `make test-kubernetes`", returncode=2)
    # `ip netns` keeps its files here.
    run("mount -t tmpfs tmpfs /run")
    plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"))
    yield plane
    plane.stop()


@pytest.fixture(scope="session")
def kubelet(plane: ControlPlane, program: Path) -> Iterator[Kubelet]:
    kubelet = Kubelet(plane, program)
    yield kubelet
    kubelet.stop()
