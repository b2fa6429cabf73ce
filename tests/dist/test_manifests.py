"""Checks the Compose files and the Kubernetes manifests without a container engine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
KUBERNETES = DEPLOY / "kubernetes/cluster.yml"


def check_node(program: Path, arguments: list[str], environment: dict[str, str], secrets: set[str]) -> None:
    """Checks that the server accepts a container's settings, and that they create a closed cluster."""
    command = [str(program), *arguments, "--data-dir", "/var/lib/mainstem", "--print-config"]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stderr) == (0, "")
    assert f'admin_key_file = "{environment["MAINSTEM_ADMIN_KEY_FILE"]}"' in result.stdout
    assert {environment[f"MAINSTEM_{name}_FILE"] for name in ("TOKEN", "ADMIN_KEY", "KEY")} <= secrets


@pytest.mark.parametrize(("name", "count"), [("cluster", 3), ("supercluster", 6)])
def test_compose_creates_closed_clusters(program: Path, name: str, count: int) -> None:
    compose = yaml.safe_load((DEPLOY / f"compose/{name}.yml").read_text())
    nodes = [service for service in compose["services"].values() if service["command"][0] == "server"]
    assert len(nodes) == count
    for node in nodes:
        check_node(program, node["command"], node["environment"], {f"/run/secrets/{name}" for name in node["secrets"]})
    ignored = (DEPLOY / "compose/.gitignore").read_text().split()
    assert {Path(secret["file"]).name for secret in compose["secrets"].values()} <= set(ignored)


def test_kubernetes_creates_a_closed_cluster(program: Path) -> None:
    documents: list[Any] = list(yaml.safe_load_all(KUBERNETES.read_text()))
    (pod,) = (document["spec"]["template"]["spec"] for document in documents if document["kind"] == "StatefulSet")
    (container,) = pod["containers"]
    environment = {
        variable["name"]: variable.get("value", "mainstem-0").replace("$(MAINSTEM_NAME)", "mainstem-0")
        for variable in container["env"]
    }
    (volume,) = pod["volumes"]
    (mount,) = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == volume["name"])
    files = {
        f"{mount}/{item['path']}" for source in volume["projected"]["sources"] for item in source["secret"]["items"]
    }
    check_node(program, container["args"], environment, files)


def test_kubernetes_manifests_match_the_schemas() -> None:
    command = [Path(sys.executable).with_name("kubernetes-validate"), "--strict", KUBERNETES]
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stdout + result.stderr
    # A resource without a schema causes only a warning.
    assert result.stdout.count("passed for resource") == len(list(yaml.safe_load_all(KUBERNETES.read_text()))), (
        result.stdout
    )
