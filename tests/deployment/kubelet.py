"""Stands for the kubelets of all machines: runs their pods as processes in the sandbox, and reports their status.

Invariant: commands, variables, mounts and probes come from the API server's objects. A container finds only the
programs that the image has.
"""

import base64
import http.client
import http.server
import os
import re
import ssl
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from containers import Container, atoll_image, link_image_programs
from control_plane import RELAY, ControlPlane
from sandbox import CommandFailed, Host, Mount, Sandbox
from volumes import Unavailable, Volumes, provision

ZONE_LABEL = "topology.kubernetes.io/zone"
LOG_ADDRESS = ("127.0.0.1", 10250)
TICK_SECONDS = 0.2
VOLUME_SYNC_SECONDS = 3
RESTART_DELAY_SECONDS = 3


def spawn(work: Callable[[], None]) -> None:
    """Runs a function in a thread. An exception ends the test."""

    def run() -> None:
        try:
            work()
        except Exception:  # noqa: BLE001 (any failure of this thread must end the test)
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


class Kubelet:
    """`zones` has the zone of each machine. `images` are the names that can be pulled, with their `atoll` programs."""

    def __init__(
        self, sandbox: Sandbox, api: ControlPlane, zones: Mapping[str, str], images: Mapping[str, Path]
    ) -> None:
        self.sandbox, self.api, self.images = sandbox, api, images
        self.programs = sandbox.directory / "image"
        link_image_programs(self.programs)
        # The latest pod of each name.
        self.pods: dict[str, Pod] = {}
        # Pairs of a pod's name and "ready" or "stopped", in order.
        self.events: list[tuple[str, str]] = []
        self.sandbox_lock = threading.Lock()
        for machine, zone in zones.items():
            resources = {"cpu": "8", "memory": "32Gi", "pods": "100"}
            status = {
                "capacity": resources,
                "addresses": [{"type": "InternalIP", "address": LOG_ADDRESS[0]}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": LOG_ADDRESS[1]}},
            }
            labels = {"kubernetes.io/hostname": machine, ZONE_LABEL: zone}
            api.call("POST", "/api/v1/nodes", {"metadata": {"name": machine, "labels": labels}, "status": status})
        spawn(lambda: provision(api))
        spawn(self._watch_pods)
        spawn(self._serve_logs)

    def _watch_pods(self) -> None:
        known: dict[str, Pod] = {}
        for kind, pod in self.api.watch("/api/v1/pods"):
            metadata = pod["metadata"]
            if metadata["uid"] not in known and "nodeName" in pod["spec"]:
                known[metadata["uid"]] = self.pods[metadata["name"]] = Pod(self, pod)
                spawn(known[metadata["uid"]].run)
            if metadata["uid"] in known and (kind == "DELETED" or "deletionTimestamp" in metadata):
                known[metadata["uid"]].deleted.set()

    def _serve_logs(self) -> None:
        directory = self.sandbox.directory

        class Logs(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                *_, pod, container = self.path.split("?")[0].split("/")
                log = directory / f"{pod}.{container}.log"
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(log.read_bytes() if log.exists() else b"")

        server = http.server.ThreadingHTTPServer(LOG_ADDRESS, Logs)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.api.certificate, self.api.key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()


class Pod:
    """A pod with one container, besides its init containers and sidecars."""

    def __init__(self, kubelet: Kubelet, pod: Any) -> None:
        self._kubelet = kubelet
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name = self.metadata["name"]
        self.deleted = threading.Event()
        self.containers: dict[str, Container] = {}
        self.starts = 0
        self.host: Host | None = None
        self._path = f"/api/v1/namespaces/{self.metadata['namespace']}/pods/{self.name}"
        self._volumes = Volumes(kubelet.api, kubelet.sandbox.directory, pod)
        [self._main] = self.spec["containers"]
        self._powered = threading.Event()
        self._powered.set()
        self._reported: object = None

    def power_off(self) -> None:
        """Kills the main container. As when a machine is lost, the pod's status stays as it was."""
        self._powered.clear()
        self.containers[self._main["name"]].kill()

    def power_on(self) -> None:
        """Lets the main container start again."""
        self._powered.set()

    def run(self) -> None:
        """Takes the pod through its life, until it is deleted."""
        synced = time.monotonic()
        for _ in self._steps():
            self._powered.wait()
            if self.deleted.wait(TICK_SECONDS):
                break
            if time.monotonic() > synced + VOLUME_SYNC_SECONDS:
                self._sync_volumes()
                synced = time.monotonic()
        self.deleted.wait()
        self._stop()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        self._kubelet.api.call("DELETE", self._path, options)

    def _sync_volumes(self) -> bool:
        try:
            self._volumes.sync()
        except Unavailable:
            return False
        return True

    def _steps(self) -> Iterator[None]:
        while self._main["image"] not in self._kubelet.images or not self._sync_volumes():
            yield
        with self._kubelet.sandbox_lock:
            self.host = self._kubelet.sandbox.host(f"{self.name}.{self.spec.get('subdomain', 'pods')}")
        for spec in self.spec.get("initContainers", []):
            container = self._start(spec)
            if spec.get("restartPolicy") == "Always":
                while not self._probe(spec, "startupProbe"):
                    assert container.is_running(), f"the sidecar of {self.name} has exited"
                    yield
                continue
            while container.is_running():
                yield
            assert container.exit_status() == 0, container.host.log.read_text()
        while True:
            container = self._start(self._main)
            self.starts += 1
            yield from self._supervise(container)
            policy, status = self.spec["restartPolicy"], container.exit_status()
            if policy == "Never" or (policy == "OnFailure" and status == 0):
                self._report_exit()
                return
            self._report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
            for _ in range(int(RESTART_DELAY_SECONDS / TICK_SECONDS)):
                yield

    def _supervise(self, container: Container) -> Iterator[None]:
        passing = dict.fromkeys(("startupProbe", "livenessProbe", "readinessProbe"), False)
        due = dict.fromkeys(passing, 0.0)
        failures = dict.fromkeys(passing, 0)
        while container.is_running() or not self._powered.is_set():
            for kind in ("livenessProbe", "readinessProbe") if passing["startupProbe"] else ("startupProbe",):
                probe = self._main.get(kind)
                if probe is None:
                    passing[kind] = True
                elif time.monotonic() >= due[kind]:
                    due[kind] = time.monotonic() + probe["periodSeconds"]
                    failures[kind] = 0 if self._probe(self._main, kind) else failures[kind] + 1
                    has_failed = failures[kind] >= probe["failureThreshold"]
                    assert kind == "readinessProbe" or not has_failed, f"the {kind} of {self.name} has failed"
                    passing[kind] = failures[kind] == 0 or (passing[kind] and not has_failed)
            self._report("Running", {"running": {}}, passing["startupProbe"], passing["readinessProbe"])
            yield

    def _probe(self, spec: Any, kind: str) -> bool:
        probe = spec[kind]
        container = self.containers[spec["name"]]
        try:
            if "exec" in probe:
                container.exec(probe["exec"]["command"])
                return True
            request = probe["httpGet"]
            [port] = [port["containerPort"] for port in spec["ports"] if port["name"] == request["port"]]
            address, timeout = container.host.address, probe["timeoutSeconds"]
            connection = http.client.HTTPConnection(address, port, timeout=timeout)
            if request["scheme"] == "HTTPS":
                connection = http.client.HTTPSConnection(address, port, timeout=timeout, context=unverified_tls())
            connection.request("GET", request["path"], headers={"Connection": "close"})
            return connection.getresponse().status == 200
        except (CommandFailed, OSError, http.client.HTTPException):
            return False

    def _variables(self, spec: Any) -> dict[str, str]:
        variables = {"KUBERNETES_SERVICE_HOST": RELAY[0], "KUBERNETES_SERVICE_PORT": str(RELAY[1])}
        for source in spec.get("envFrom", []):
            variables.update(self._volumes.read(f"configmaps/{source['configMapRef']['name']}")["data"])
        fields = {f"metadata.labels['{label}']": value for label, value in self.metadata["labels"].items()}
        fields["spec.nodeName"] = self.spec["nodeName"]
        for entry in spec["env"]:
            match entry.get("valueFrom"):
                case None:
                    value = expand(entry.get("value", ""), variables)
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields[path]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = base64.b64decode(self._volumes.read(f"secrets/{name}")["data"][key]).decode()
                case other:
                    raise NotImplementedError(other)
            variables[entry["name"]] = value
        return variables

    def _start(self, spec: Any) -> Container:
        self._remove(spec["name"])
        variables = self._variables(spec)
        mounts = [
            Mount(self._kubelet.programs, "/image"),
            Mount(self._kubelet.images[spec["image"]], "/usr/local/bin/atoll"),
        ]
        for mount in spec["volumeMounts"]:
            part = mount.get("subPath") or expand(mount.get("subPathExpr", ""), variables)
            mounts.append(
                Mount(self._volumes.paths[mount["name"]] / part, mount["mountPath"], mount.get("readOnly", False))
            )
        host = self._kubelet.sandbox.host(f"{self.name}.{spec['name']}.{self.metadata['uid']}", mounts, self.host)
        host.log = self._kubelet.sandbox.directory / f"{self.name}.{spec['name']}.log"
        image = atoll_image()
        host.file(image.working_directory).mkdir(exist_ok=True)
        if spec["securityContext"].get("readOnlyRootFilesystem"):
            host.file("/tmp").chmod(0o755)
        image = replace(
            image,
            entrypoint=[expand(word, variables) for word in spec.get("command", image.entrypoint)],
            command=[expand(word, variables) for word in spec.get("args", [])],
            environment={**image.environment, **variables, "PATH": "/usr/local/bin:/image"},
        )
        self.containers[spec["name"]] = Container(host, image)
        return self.containers[spec["name"]]

    def _remove(self, name: str) -> None:
        if container := self.containers.pop(name, None):
            container.kill()
            container.remove()

    def _stop(self) -> None:
        self._kubelet.events.append((self.name, "stopped"))
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        main = self.containers.get(self._main["name"])
        if main and main.is_running() and "lifecycle" in self._main:
            time.sleep(self._main["lifecycle"]["preStop"]["sleep"]["seconds"])
        for container in reversed(self.containers.values()):
            container.terminate()
            while container.is_running() and time.monotonic() < deadline:
                time.sleep(TICK_SECONDS)
            container.kill()
        self._report_exit()
        for name in list(self.containers):
            self._remove(name)
        if self.host:
            self.host.disconnect()
        self._volumes.remove()

    def _report_exit(self) -> None:
        main = self.containers.get(self._main["name"])
        status = main.exit_status() if main else 137
        self._report("Succeeded" if status == 0 else "Failed", {"terminated": {"exitCode": status}})

    def _report(self, phase: str, state: Any, started: bool = False, ready: bool = False) -> None:
        if self._reported == (phase, state, started, ready):
            return
        self._reported = (phase, state, started, ready)
        if ready:
            self._kubelet.events.append((self.name, "ready"))
        container = {"name": self._main["name"], "image": self._main["image"], "state": state}
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(ready)}],
            "containerStatuses": [{**container, "started": started, "ready": ready, "restartCount": 0}],
        }
        if self.host:
            status["podIP"] = self.host.address
        self._kubelet.api.call("PATCH", f"{self._path}/status", {"status": status})


def unverified_tls() -> ssl.SSLContext:
    """Returns a client's context that accepts any certificate, as a kubelet's probes do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replaces $(NAME) and $$ as Kubernetes does."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)", lambda match: "$" if match[0] == "$$" else variables.get(match[1], match[0]), text
    )
