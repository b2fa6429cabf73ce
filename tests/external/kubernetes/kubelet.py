"""Runs pods as processes, in place of the kubelet, the volume provisioner and the cluster's DNS.

Each pod has its own IP address, /etc, /var/lib and /var/run/secrets. Images, resource limits and security contexts are
ignored, and the name of a Service resolves directly to its ready pods.
"""

from __future__ import annotations

import base64
import http.client
import itertools
import re
import shlex
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from control_plane import SUBNET, ControlPlane, run


class Pod:
    def __init__(self, plane: ControlPlane, program: Path, manifest: Any, number: int) -> None:
        self._plane = plane
        self.metadata, self.spec = manifest["metadata"], manifest["spec"]
        self.name: str = self.metadata["name"]
        self.namespace: str = self.metadata["namespace"]
        self.address = f"{SUBNET}.{number}"
        self.ready = False
        self._terminating = False
        self._reported: tuple[str, bool] | None = None
        self._network = network = f"pod{number}"
        self.root = plane.directory / f"{self.name}.{number}"
        (self._container,) = self.spec["containers"]
        run(f"ip netns add {network}")
        run(f"ip link add name {network} master pods up type veth peer name eth0 netns {network}")
        for command in ("link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0"):
            run(f"ip -n {network} {command}")
        for directory in ("bin", "etc", "var/lib", "var/run/secrets"):
            (self.root / directory).mkdir(parents=True)
        (self.root / "bin/mainstem").symlink_to(program)
        (self.root / "etc/hosts").symlink_to(plane.directory / f"hosts.{self.namespace}")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (self.root / "etc/host.conf").write_text("multi on\n")
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in self._container["volumeMounts"]:
            self._mount(volumes[mount["name"]], self.root / mount["mountPath"].lstrip("/"))
        self._env = {
            "PATH": f"{self.root}/bin:/usr/bin:/bin:/usr/sbin:/sbin",
            "HOME": "/var/lib/mainstem",
            "MAINSTEM_DATA_DIR": "/var/lib/mainstem",
            "KUBERNETES_SERVICE_HOST": f"{SUBNET}.1",
            "KUBERNETES_SERVICE_PORT": "6443",
        }
        for variable in self._container["env"]:
            self._env[variable["name"]] = self._value(variable)
        self.process = self._start()

    def _get(self, kind: str, name: str) -> Any:
        return self._plane.request("GET", f"namespaces/{self.namespace}/{kind.lower()}s/{name}")

    def _mount(self, volume: Any, target: Path) -> None:
        if claim := volume.get("persistentVolumeClaim"):
            name = self._get("persistentVolumeClaim", claim["claimName"])["spec"]["volumeName"]
            target.symlink_to(self._plane.directory / name)
            return
        for entry in volume["projected"]["sources"]:
            ((kind, source),) = entry.items()
            if kind == "serviceAccountToken":
                account = self.spec.get("serviceAccountName", "default")
                target.mkdir(parents=True, exist_ok=True)
                (target / source["path"]).write_text(self._plane.kubectl(f"-n {self.namespace} create token {account}"))
                continue
            data = self._get(kind, source["name"])["data"]
            for item in source["items"]:
                path, value = target / item["path"], data[item["key"]]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(base64.b64decode(value) if kind == "secret" else value.encode())
                path.chmod(volume["projected"]["defaultMode"])

    def _expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda match: self._env.get(match[1], match[0]), text)

    def _value(self, variable: Any) -> str:
        if "value" in variable:
            return self._expand(variable["value"])
        if source := variable["valueFrom"].get("configMapKeyRef"):
            return str(self._get("configMap", source["name"])["data"][source["key"]])
        field = variable["valueFrom"]["fieldRef"]["fieldPath"].removeprefix("metadata.")
        label = re.fullmatch(r"labels\['(.*)'\]", field)
        return str(self.metadata["labels"].get(label[1], "") if label else self.metadata[field])

    def _enter(self) -> list[str]:
        # `ip netns exec` also creates a mount namespace.
        script = (
            'mkdir -p /run/secrets && mount --bind "$0/var/run/secrets" /run/secrets && '
            'mount --bind "$0/etc" /etc && mount --bind "$0/var/lib" /var/lib && cd "$0" && exec "$@"'
        )
        return ["ip", "netns", "exec", self._network, "sh", "-c", script, str(self.root)]

    def _start(self) -> subprocess.Popen[bytes]:
        command = self._container.get("command", ["mainstem"]) + self._container.get("args", [])
        with (self.root / "log").open("a") as log:
            return subprocess.Popen(
                [*self._enter(), *map(self._expand, command)], env=self._env, stdout=log, stderr=log
            )

    def exec(self, command: str) -> str:
        """Runs a command as `kubectl exec` would."""
        return run(f"{shlex.join(self._enter())} {command}", self._env)

    def get(self, port_name: str, path: str, host: str = "localhost") -> tuple[int, str]:
        """Returns the status and body of a plain HTTP request, or the status 0 if there is no response."""
        (port,) = (port["containerPort"] for port in self._container["ports"] if port["name"] == port_name)
        connection = http.client.HTTPConnection(self.address, port, timeout=5)
        try:
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    def sync(self, manifest: Any) -> None:
        """Stops, restarts or probes the process, and reports its status."""
        path = f"namespaces/{self.namespace}/pods/{self.name}"
        code = self.process.poll()
        phase, self.ready = "Running", self.ready and code is None
        if "deletionTimestamp" in manifest["metadata"]:
            if code is not None:
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
                self._plane.request("DELETE", path, options)
            elif not self._terminating:
                self.process.terminate()
            self._terminating, self.ready = True, False
        elif code is None:
            probe = self._container.get("readinessProbe", {}).get("httpGet")
            self.ready = not probe or self.get(probe["port"], probe["path"])[0] == 200
        elif self.spec["restartPolicy"] == "Always":
            self.process = self._start()
        else:
            phase = "Failed" if code else "Succeeded"
        if (phase, self.ready) != self._reported:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            conditions = [{"type": "Ready", "status": str(self.ready), "lastTransitionTime": now}]
            manifest["status"].update(phase=phase, podIP=self.address, conditions=conditions)
            if self._plane.request("PUT", f"{path}/status", manifest):
                self._reported = (phase, self.ready)


class Kubelet:
    """Provides six hosts in three zones."""

    def __init__(self, plane: ControlPlane, program: Path) -> None:
        self._plane, self._program = plane, program
        self._numbers = itertools.count(2)
        self._pods: dict[str, Pod] = {}
        self._stopped = threading.Event()
        for number, zone in enumerate("aabbcc"):
            name = f"host{number}"
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            status = {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "20"}}
            plane.request("POST", "nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def pods(self, pattern: str) -> list[Pod]:
        """Returns the pods whose names match a regular expression."""
        assert self._thread.is_alive()
        return [pod for pod in self._pods.values() if re.fullmatch(pattern, pod.name)]

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()
        for pod in self._pods.values():
            pod.process.kill()
            pod.process.wait()

    def _list(self, resource: str) -> Any:
        return self._plane.request("GET", resource)["items"]

    def _run(self) -> None:
        while not self._stopped.wait(1):
            self._provision_volumes()
            pods = {}
            for manifest in self._list("pods?fieldSelector=spec.nodeName!="):
                uid = manifest["metadata"]["uid"]
                pods[uid] = self._pods.get(uid) or Pod(self._plane, self._program, manifest, next(self._numbers))
                pods[uid].sync(manifest)
            self._pods = pods
            self._write_hosts()

    def _provision_volumes(self) -> None:
        for claim in self._list("persistentvolumeclaims"):
            path = self._plane.directory / f"volume-{claim['metadata']['uid']}"
            if not path.exists():
                path.mkdir()
                spec = {
                    "accessModes": claim["spec"]["accessModes"],
                    "capacity": claim["spec"]["resources"]["requests"],
                    "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                    "hostPath": {"path": str(path)},
                }
                self._plane.request("POST", "persistentvolumes", {"metadata": {"name": path.name}, "spec": spec})

    def _write_hosts(self) -> None:
        records = []
        for service, pod in itertools.product(self._list("services"), self._pods.values()):
            name, spec = service["metadata"]["name"], service["spec"]
            if (
                service["metadata"]["namespace"] == pod.namespace
                and spec["selector"].items() <= pod.metadata["labels"].items()
                and (pod.ready or spec.get("publishNotReadyAddresses"))
            ):
                records.append((pod, f"{pod.name}.{name}" if pod.spec.get("subdomain") == name else name))
        for namespace in {pod.namespace for pod in self._pods.values()}:
            lines = ["127.0.0.1 localhost\n"]
            for pod, name in records:
                full, short = f"{name}.{pod.namespace}", name if pod.namespace == namespace else ""
                lines.append(f"{pod.address} {full}.svc.cluster.local {full}.svc {full} {short}\n")
            path = self._plane.directory / "hosts"
            path.write_text("".join(lines))
            path.replace(path.with_name(f"hosts.{namespace}"))
