"""Checks the Compose files, the Kubernetes manifest and the Helm chart without a container engine."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
KUBERNETES = DEPLOY / "kubernetes/cluster.yml"
EXTRAS = (
    "{0}extraVolumes[0].name=ca,{0}extraVolumes[0].configMap.name=ca,{0}env.SSL_CERT_DIR=/ca,"
    "{0}extraVolumeMounts[0].name=ca,{0}extraVolumeMounts[0].mountPath=/ca"
)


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


def check_kubernetes(program: Path, manifest: str, directory: Path) -> None:
    """Checks the resources against their schemas, and the settings of the nodes against the server."""
    documents: list[Any] = [document for document in yaml.safe_load_all(manifest) if document["kind"] != "PodMonitor"]
    (pod,) = (document["spec"]["template"]["spec"] for document in documents if document["kind"] == "StatefulSet")
    (container,) = pod["containers"]
    environment: dict[str, str] = {}
    for variable in container["env"]:
        value = variable.get("value", "mainstem")
        environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], value)
    (volume,) = (volume for volume in pod["volumes"] if "projected" in volume and volume["name"] != "issuer-discovery")
    (mount,) = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == volume["name"])
    sources = [source for entry in volume["projected"]["sources"] for source in entry.values()]
    files = {f"{mount}/{item['path']}" for source in sources for item in source["items"]}
    check_node(program, container["args"], environment, files)
    assert {value for value in environment.values() if value.startswith(mount)} <= files
    assert {"mainstem", "mainstem.mainstem.svc"} <= set(environment["MAINSTEM_CONSOLE_HOSTS"].split(","))

    path = directory / "manifest.yml"
    path.write_text(yaml.safe_dump_all(documents))
    command = [str(Path(sys.executable).with_name("kubernetes-validate")), "--strict", str(path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stdout + result.stderr
    # A resource without a schema causes only a warning.
    assert result.stdout.count("passed for resource") == len(documents), result.stdout


def test_kubernetes_manifest(program: Path, tmp_path: Path) -> None:
    check_kubernetes(program, KUBERNETES.read_text(), tmp_path)


def helm(command: str, values: str) -> subprocess.CompletedProcess[str]:
    """Runs Helm on the chart, without access to any cluster."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    binary = shutil.which("helm") or shutil.which(cache / "mainstem/helm/bin/helm")
    assert binary, "helm is missing: run `deploy/build/deps.sh helm`"
    flags = [f"--kubeconfig={os.devnull}", "--kube-version=1.34.0", "--namespace=mainstem", f"--set=image=m,{values}"]
    arguments = [binary, *command.split(), str(DEPLOY / "helm"), *flags]
    return subprocess.run(arguments, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    "values",
    [
        "tls.enabled=false,nats.enabled=false,scaleGuard=false,backup.claim=backups",
        "tls.secret=tls,zones=true,podMonitor.enabled=true,podMonitor.keySecret=observer,"
        "backup.url=s3://acme/prod,backup.secret=aws,"
        "issuers.k8s.kubernetes=true,issuers.k8s.audiences={mainstem},"
        f"serviceAccount.create=true,{EXTRAS.format('')},{EXTRAS.format('backup.')},"
        "gateway.secret=links,gateway.remotes={us us:7414 allow=read},env.MAINSTEM_MESSAGE_IDS_MAX=64000000",
    ],
    ids=["plaintext", "everything"],
)
def test_helm_chart(program: Path, tmp_path: Path, values: str) -> None:
    linted = helm("lint --strict", values)
    assert linted.returncode == 0, linted.stdout + linted.stderr
    rendered = helm("template mainstem", values)
    assert rendered.returncode == 0, rendered.stderr
    check_kubernetes(program, rendered.stdout, tmp_path)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("serviceAccount.annotations.role=tier", "requires serviceAccount.create"),
        ("extraVolumes[0].name=data", "data is reserved"),
        ("extraVolumeMounts[0].name=ca", "mountPath"),
        ("replicas=2", "replicas"),
        ("replicaCount=5", "replicaCount"),
        ("tls.secret=", "set tls.secret"),
        ("backup.url=/tmp", "set backup.claim"),
        ("gateway.remotes={us us:7414}", "set gateway.secret"),
    ],
)
def test_helm_chart_rejects_unsafe_values(values: str, error: str) -> None:
    result = helm("template mainstem", f"tls.secret=tls,{values}")
    assert result.returncode != 0
    assert error in result.stderr


def resources(values: str) -> dict[str, Any]:
    rendered = helm("template shop", f"tls.secret=tls,backup.url=s3://acme,{values}")
    assert rendered.returncode == 0, rendered.stderr
    return {document["kind"]: document for document in yaml.safe_load_all(rendered.stdout)}


@pytest.mark.parametrize(
    ("values", "name"),
    [
        ("", None),
        # `helm upgrade --reuse-values` does not add the defaults of a newer chart.
        ("serviceAccount=null,extraVolumes=null,extraVolumeMounts=null", None),
        ("serviceAccount.name=own", "own"),
        ("serviceAccount.create=true,serviceAccount.annotations.role=tier", "shop"),
        ("serviceAccount.create=true,serviceAccount.annotations.role=tier,serviceAccount.name=own", "own"),
    ],
)
def test_helm_service_account(values: str, name: str | None) -> None:
    found = resources(values)
    # The hook runs before an upgrade creates the account.
    for kind, expected in {"StatefulSet": name, "Deployment": None, "Job": None}.items():
        assert found[kind]["spec"]["template"]["spec"].get("serviceAccountName") == expected
    if "create" in values:
        metadata = found["ServiceAccount"]["metadata"]
        assert (metadata["name"], metadata["annotations"]) == (name, {"role": "tier"})
    else:
        assert "ServiceAccount" not in found


@pytest.mark.parametrize("source", ["kubernetes=true", "url=https://sso.invalid"])
def test_helm_gives_the_nodes_a_token_only_for_a_kubernetes_issuer(source: str) -> None:
    rendered = helm("template shop", f"tls.secret=tls,issuers.a.{source},issuers.a.audiences={{mainstem}}")
    assert ("serviceAccountToken" in rendered.stdout) == source.startswith("kubernetes")
    assert "[issuers.a]" in rendered.stdout


def test_helm_restarts_the_nodes_for_another_cloud_identity() -> None:
    values = "podAnnotations.team=shop,serviceAccount.create=true,serviceAccount.annotations.role="
    old, new = (resources(values + role)["StatefulSet"]["spec"]["template"]["metadata"] for role in ("old", "new"))
    assert old != new
    assert new["annotations"]["team"] == "shop"


@pytest.mark.parametrize(("section", "kind"), [("", "StatefulSet"), ("backup.", "Deployment")])
def test_helm_extra_volumes(section: str, kind: str) -> None:
    found = resources(EXTRAS.format(section))
    pod = found[kind]["spec"]["template"]["spec"]
    pod["volumes"].remove({"name": "ca", "configMap": {"name": "ca"}})
    pod["containers"][0]["volumeMounts"].remove({"name": "ca", "mountPath": "/ca"})
    pod["containers"][0]["env"].remove({"name": "SSL_CERT_DIR", "value": "/ca"})
    assert found == resources("")
