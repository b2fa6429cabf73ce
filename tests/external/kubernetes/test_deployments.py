"""Operates the Helm chart and the plain manifest. The chart's tests share one release, and each leaves it healthy."""

from __future__ import annotations

import json
import re
import secrets
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from control_plane import ISSUER, SUBNET, CommandError, ControlPlane, run, until
from kubelet import Kubelet, Pod

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"


class Deployment:
    """A StatefulSet in a namespace of the same name."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet, program: Path, name: str) -> None:
        self.plane, self.kubelet, self.name = plane, kubelet, name
        self.key = plane.directory / f"{name}.key"
        run(f"{program} key generate {self.key}")
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.request("POST", "namespaces", {"metadata": {"name": name, "labels": labels}})

    def kubectl(self, arguments: str) -> str:
        return self.plane.kubectl(f"-n {self.name} {arguments}")

    def upgrade(self, values: str) -> None:
        self.plane.helm(f"-n {self.name} upgrade --install {self.name} {DEPLOY}/helm --reuse-values --set '{values}'")

    def pods(self, suffix: object = r"\d+") -> list[Pod]:
        return self.kubelet.pods(f"{self.name}-{suffix}")

    def cli(self, arguments: str, pod: object = 0) -> str:
        return self.pods(pod)[0].exec(f"mainstem {arguments}")

    def members(self, field: str) -> dict[str, object]:
        return {node["name"]: node[field] for node in json.loads(self.cli("node ls --json"))}

    def wait_until_healthy(self, count: int) -> None:
        until(f"{count} pods are ready", lambda: [pod.ready for pod in self.pods()] == [True] * count)
        self.cli(f"cluster health --within 2m --nodes {count} --ignore-backups")
        assert len(self.members("node_id")) == count

    def replace_volume(self, ordinal: int) -> None:
        old = self.pods(ordinal)
        self.kubectl(f"delete pvc/data-{self.name}-{ordinal} pod/{self.name}-{ordinal}")
        until("the pod is replaced", lambda: self.pods(ordinal) not in ([], old))

    @contextmanager
    def publishing(self, stream: str) -> Iterator[None]:
        """Publishes from the backup pod, and checks that every publish succeeds and is stored once."""
        self.cli(f"stream create {stream} --shards 4")
        stop, sent = threading.Event(), []

        def publish() -> None:
            while not stop.wait(1):
                sent.append(f"message-{len(sent)}")
                self.cli(f"pub {stream} {sent[-1]} --msg-id {sent[-1]} --key {sent[-1]}", "backup-.*")

        with ThreadPoolExecutor() as pool:
            publisher = pool.submit(publish)
            try:
                yield
            finally:
                stop.set()
            publisher.result()
        assert sorted(self.cli(f"sub {stream} --raw").split()) == sorted(sent)


def test_manifest(plane: ControlPlane, kubelet: Kubelet, program: Path) -> None:
    plain = Deployment(plane, kubelet, program, "mainstem")
    plain.kubectl(f"create secret generic mainstem-token --from-literal=token={secrets.token_hex()}")
    plain.kubectl(f"create secret generic mainstem-admin --from-file=key={plain.key}")
    apply = f"apply -f {DEPLOY}/kubernetes/cluster.yml"
    plain.kubectl(apply)
    plain.kubectl("scale statefulset mainstem --replicas=4")
    plain.wait_until_healthy(4)
    for host, status in [("mainstem:7411", 200), ("mainstem.mainstem.svc:7411", 200), ("other:7411", 403)]:
        assert plain.pods(0)[0].get("clients", "/login", host)[0] == status

    for command in ("scale statefulset mainstem --replicas=3", apply):
        with pytest.raises(CommandError, match="mainstem node drain"):
            plain.kubectl(command)
    plain.cli("node drain mainstem-3")
    plain.cli("node remove mainstem-3 --yes")
    patch = {"metadata": {"annotations": {"mainstem/drained": "1"}}, "spec": {"replicas": 3}}
    plain.kubectl(f"patch statefulset mainstem -p '{json.dumps(patch)}'")
    plain.wait_until_healthy(3)
    plain.replace_volume(0)
    plain.wait_until_healthy(3)
    plain.kubectl("delete statefulset mainstem")


@pytest.fixture(scope="module")
def chart(plane: ControlPlane, kubelet: Kubelet, program: Path) -> Deployment:
    chart = Deployment(plane, kubelet, program, "eu")
    token, certs = secrets.token_hex(), plane.directory / "certs"
    chart.kubectl(f"create secret generic eu-auth --from-literal=token={token} --from-file=admin.key={chart.key}")
    run(f"{program} certs --clusters eu,us --hosts eu-gateway.eu.svc,us-gateway.us.svc --out {certs}")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    plane.request("POST", "namespaces/eu/persistentvolumeclaims", {"metadata": {"name": "backups"}, "spec": spec})
    chart.upgrade(f"image=mainstem,zones=true,backup.claim=backups,backup.every=20s,{link(chart, 'us')}")
    chart.wait_until_healthy(3)
    return chart


def link(own: Deployment, other: str) -> str:
    """Creates the gateway's Secret, and returns the values that link the cluster to `other`."""
    certs, name = own.plane.directory / "certs", own.name
    files = f"tls.crt={certs}/{name}.pem,tls.key={certs}/{name}-key.pem,ca.crt={certs}/ca.pem"
    own.kubectl(f"create secret generic links --from-file={files}")
    # Only us makes calls, so that eu is healthy without it.
    address = "eu-gateway.eu.svc:7414 " if other == "eu" else ""
    return (
        f"gateway.secret=links,gateway.advertise={name}-gateway.{name}.svc:7414,"
        f"gateway.remotes={{{other} {address}allow=mirror}}"
    )


def test_names_zones_and_ports(chart: Deployment) -> None:
    assert sorted(chart.members("zone").values()) == ["a", "b", "c"]
    for host in ("localhost", "eu", "eu.eu", "eu.eu.svc", "eu.eu.svc.cluster.local", "eu-1.eu-nodes.eu.svc"):
        assert "admin" in chart.cli(f"user whoami --server {host}:7411 --tls-ca /etc/mainstem/ca.crt --no-learn")
    (pod,) = chart.pods(0)
    tls = ssl.create_default_context(cafile=pod.root / "etc/mainstem/ca.crt")
    with tls.wrap_socket(socket.create_connection((pod.address, 7411), 30), server_hostname="eu") as console:
        console.sendall(b"GET /login HTTP/1.1\r\nHost: eu:7411\r\n\r\n")
        assert console.recv(4096).startswith(b"HTTP/1.1 200")
    with socket.create_connection((pod.address, 4222), 30) as plain:
        assert b"eu-1.eu-nodes.eu.svc.cluster.local:4222" in plain.recv(4096)
        with tls.wrap_socket(plain, server_hostname="eu.eu.svc") as nats:
            options = json.dumps({"verbose": False, "auth_token": chart.key.read_text().strip()})
            nats.sendall(f"CONNECT {options}\r\nPING\r\n".encode())
            assert nats.recv(4096).startswith(b"PONG")
    assert "mainstem_" in pod.get("monitor", "/metrics")[1]
    assert pod.get("monitor", "/metrics/streams")[0] == 403


def test_unsafe_changes_are_refused(chart: Deployment) -> None:
    for change in ("scale --replicas=2", "scale --replicas=0", """patch -p '{"spec": {"replicas": 1}}'"""):
        with pytest.raises(CommandError, match="helm upgrade eu"):
            chart.kubectl(f"{change} statefulset eu")
    with pytest.raises(CommandError, match="cannot change in a rolling update"):
        chart.upgrade("tls.enabled=false")


def test_volumes_are_enlarged(chart: Deployment) -> None:
    pods = chart.pods()
    chart.upgrade("storage.size=20480Mi")
    with pytest.raises(CommandError, match="another class for new volumes"):
        chart.upgrade("storage.className=fast")
    with pytest.raises(CommandError, match="Helm cannot resize volumes") as refused:
        chart.upgrade("storage.size=50Gi")
    claims, orphan = re.findall(r"`kubectl -n eu ([^|`]*)", str(refused.value))
    # These volumes have no storage class, so Kubernetes would reject the patch itself.
    assert chart.kubectl(claims).split() == [f"persistentvolumeclaim/data-eu-{ordinal}" for ordinal in range(3)]
    chart.kubectl(orphan)
    chart.upgrade("storage.size=50Gi")
    assert '"storage": "50Gi"' in chart.kubectl("get statefulset eu -o json")
    chart.wait_until_healthy(3)
    assert chart.pods() == pods


def test_scaling(chart: Deployment) -> None:
    first = chart.pods()
    chart.upgrade("replicas=5")
    chart.wait_until_healthy(5)
    with chart.publishing("scaled"):
        chart.cli("stream create wide --replicas 5")
        chart.cli("pub wide kept")
        with pytest.raises(CommandError, match="pre-upgrade"):
            chart.upgrade("replicas=3")
        assert "no other node can take" in (chart.pods("scale-down-.*")[0].root / "log").read_text()
        assert list(chart.members("state").values()) == ["active"] * 5
        chart.cli("stream edit wide --replicas 3 --yes")
        until("the stream has left its old group", lambda: chart.upgrade("replicas=3") is None)
        chart.wait_until_healthy(3)
        # The new pod gets the retained volume of a removed node.
        chart.upgrade("replicas=4")
        chart.wait_until_healthy(4)
        chart.plane.helm("-n eu rollback eu")
        chart.wait_until_healthy(3)
    assert "kept" in chart.cli("sub wide")
    assert chart.pods() == first


def test_rolling_update(chart: Deployment) -> None:
    old = set(chart.pods())
    with chart.publishing("rolled"):
        chart.upgrade("extraHosts={eu.example.com}")
        until("every pod is replaced", lambda: old.isdisjoint(chart.pods()))
        chart.wait_until_healthy(3)
    chart.cli("user whoami --tls-ca /etc/mainstem/ca.crt --tls-server-name eu.example.com")


def test_upgrade_is_refused_while_a_pod_is_down(chart: Deployment) -> None:
    others = chart.pods("[12]")
    # Only hosts that already have a node stay schedulable.
    hosts = " ".join({f"host{number}" for number in range(6)} - {pod.spec["nodeName"] for pod in others})
    chart.kubectl(f"cordon {hosts}")
    try:
        chart.kubectl("delete pod eu-0")
        until("the pod is gone", lambda: not chart.pods(0))
        with pytest.raises(CommandError, match="pre-upgrade"):
            chart.upgrade("extraHosts={other.example.com}")
        assert chart.pods("[12]") == others
    finally:
        chart.kubectl(f"uncordon {hosts}")
    chart.wait_until_healthy(3)


def test_lost_volume(chart: Deployment) -> None:
    with chart.publishing("repaired"):
        chart.cli(f"stream create single --replicas 1 --placement zone={chart.members('zone')['eu-1']}")
        chart.replace_volume(1)
        remedy = "node remove eu-1 --force --accept-loss"
        until("the probe has the remedy", lambda: remedy in chart.pods(1)[0].get("monitor", "/readyz")[1])
        with pytest.raises(CommandError, match=remedy):
            chart.cli("cluster health", 1)
        # The lost shard cannot confirm its removal.
        with suppress(CommandError):
            chart.cli("stream rm single --now --yes")
        chart.wait_until_healthy(3)


def test_backup(chart: Deployment) -> None:
    chart.cli("stream create saved")
    chart.cli("pub saved precious")
    restore = "backup restore saved --from /var/lib/backup/mainstem --as restored"
    until("a backup has the stream", lambda: chart.cli(restore, "backup-.*") is not None)
    assert "precious" in chart.cli("sub restored")


def test_link_and_switch_to_tls(chart: Deployment, program: Path) -> None:
    us = Deployment(chart.plane, chart.kubelet, program, "us")
    us.kubectl(
        f"create secret generic us-auth --from-literal=token={secrets.token_hex()} --from-file=admin.key={us.key}"
    )
    values = f"image=mainstem,{link(us, 'eu')}"
    us.upgrade(f"{values},tls.enabled=false")
    us.wait_until_healthy(3)
    us.cli("stream create orders")
    us.cli("pub orders kept")
    us.plane.helm("-n us uninstall us --cascade foreground --wait")
    until("the pods have exited", lambda: not us.pods())
    us.upgrade(values)
    us.wait_until_healthy(3)
    assert "kept" in us.cli("sub orders")
    until("the link is up", lambda: '"up"' in us.pods(0)[0].get("monitor", "/v1/gateways")[1])


def test_service_account_tokens(chart: Deployment) -> None:
    chart.upgrade("issuers.k8s.kubernetes=true,issuers.k8s.audiences={mainstem}")
    chart.kubectl("rollout status statefulset eu --timeout=300s")
    chart.wait_until_healthy(len(chart.pods()))
    assert json.loads(chart.cli("issuer info k8s --json"))["url"] == ISSUER
    chart.cli("user create shop --token k8s:sub=system:serviceaccount:eu:shop")
    for account in ("shop", "other"):
        chart.kubectl(f"create serviceaccount {account}")

    def whoami(request: str) -> str:
        file = chart.plane.directory / "service-account.jwt"
        file.write_text(chart.kubectl(f"create token {request}"))
        return str(json.loads(chart.cli(f"user whoami --json --token-file {file}"))["user"])

    assert whoami("shop --audience mainstem") == "shop"
    for request, error in [
        ("shop", "audience"),
        ("shop --audience mainstem --duration 48h", "lifetime"),
        ("other --audience mainstem", "selects no user"),
    ]:
        with pytest.raises(CommandError, match=error):
            whoami(request)

    # Without --kubernetes, the node's own token is not sent, even to the API server.
    flags = f"--url {ISSUER} --audience a --discovery-url https://{SUBNET}.1:6443 --ca-file {chart.plane.ca}"
    with pytest.raises(CommandError, match=r"status 40[13]"):
        chart.cli(f"issuer add anonymous {flags}")
