"""A private Kubernetes control plane: etcd, the API server, the controllers and the scheduler."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import shlex
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

SUBNET = "10.77.0"
ISSUER = "https://kubernetes.default.svc.cluster.local"
CONTROLLERS = (
    "statefulset,job,deployment,replicaset,disruption,serviceaccount,garbagecollector,"
    "persistentvolume-binder,pvc-protection,root-ca-cert-publisher"
)


class CommandError(Exception):
    """A command failed. The message contains its output."""


def run(command: str, env: dict[str, str] | None = None) -> str:
    result = subprocess.run(shlex.split(command), env=env, capture_output=True, text=True, timeout=400)
    if result.returncode != 0:
        raise CommandError(result.stdout + result.stderr)
    return result.stdout


def until(what: str, condition: Callable[[], object]) -> None:
    """Waits until `condition` returns a true value. Failed commands and connections count as false."""
    deadline = time.monotonic() + 180
    result: object = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return
        except (CommandError, OSError) as error:
            result = error
        time.sleep(1)
    raise TimeoutError(f"waited until {what}: {result}")


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._token = secrets.token_hex()
        self._kubeconfig = directory / "kubeconfig"
        # No variable of the caller may select another cluster or a proxy.
        self._env = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self._processes: list[subprocess.Popen[bytes]] = []
        run("ip link set lo up")
        run("ip link add name pods address 02:00:00:00:00:01 up type bridge")
        run(f"ip address add {SUBNET}.1/24 dev pods")
        cert, key, tokens = directory / "api.crt", directory / "api.key", directory / "tokens"
        self.ca = ca = directory / "ca.crt"
        run(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -addext keyUsage=keyCertSign "
            f"-out {ca} -keyout {directory}/ca.key"
        )
        run(f"openssl req -newkey rsa:2048 -nodes -subj /CN=api -out {directory}/api.csr -keyout {key}")
        (directory / "api.ext").write_text(f"subjectAltName=IP:127.0.0.1,IP:{SUBNET}.1\nauthorityKeyIdentifier=keyid\n")
        run(
            f"openssl x509 -req -in {directory}/api.csr -CA {ca} -CAkey {directory}/ca.key -set_serial 2 "
            f"-extfile {directory}/api.ext -out {cert}"
        )
        self._tls = ssl.create_default_context(cafile=ca)
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": str(ca)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._kubeconfig.touch(0o600)
        self._kubeconfig.write_text(json.dumps(config))
        self._start(f"etcd --data-dir={directory}/etcd --unsafe-no-fsync")
        # The pods connect through the bridge. The network namespace has no other interface.
        self._start(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=0.0.0.0 "
            f"--advertise-address={SUBNET}.1 --service-cluster-ip-range=10.78.0.0/24 --authorization-mode=RBAC "
            f"--tls-cert-file={cert} --tls-private-key-file={key} --token-auth-file={tokens} "
            f"--service-account-key-file={key} --service-account-signing-key-file={key} "
            f"--service-account-issuer={ISSUER} --disable-admission-plugins=TaintNodesByCondition,ServiceAccount "
            "--feature-gates=PodTopologyLabelsAdmission=true"
        )
        until("the API server is ready", lambda: self.kubectl("get --raw /readyz"))
        flags = f"--kubeconfig={self._kubeconfig} --leader-elect=false --secure-port=0"
        controllers = f"--controllers={CONTROLLERS} --pvclaimbinder-sync-period=2s --root-ca-file={ca}"
        self._start(f"kube-controller-manager {flags} {controllers}")
        self._start(f"kube-scheduler {flags}")

    def _start(self, command: str) -> None:
        words = command.split()
        with (self.directory / f"{words[0]}.log").open("w") as log:
            self._processes.append(subprocess.Popen(words, env=self._env, stdout=log, stderr=log))

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def kubectl(self, arguments: str) -> str:
        return run(f"kubectl --kubeconfig={self._kubeconfig} {arguments}", self._env)

    def helm(self, arguments: str) -> str:
        return run(f"helm --kubeconfig={self._kubeconfig} {arguments}", self._env)

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls the core API. Returns None if the object is missing, already exists or has been replaced."""
        connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=self._tls, timeout=60)
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        try:
            connection.request(method, f"/api/v1/{path}", json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            result = json.load(response)
        finally:
            connection.close()
        if response.status in (404, 409):
            return None
        assert response.status < 300, result
        return result
