"""Runs Kubernetes' control plane in the sandbox: etcd, the API server, the controllers and the scheduler.

Invariant: they listen only on the sandbox's loopback interface, and clients use only its own kubeconfig.
Pods reach the API server through a relay on the sandbox's bridge, which stands for the Service `kubernetes`.
"""

import json
import os
import secrets
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from sandbox import PATH, wait_for

PROGRAMS = Path(os.environ.get("ATOLL_TEST_KUBERNETES", ""))
HELM = Path(os.environ.get("ATOLL_TEST_HELM", ""))
API = ("127.0.0.1", 6443)
RELAY = ("10.0.0.1", 443)


class ControlPlane:
    """A running control plane. `environment` points helm and kubectl to it."""

    def __init__(self, directory: Path) -> None:
        if not (PROGRAMS / "kube-apiserver").is_file() or not (HELM / "helm").is_file():
            print("MISSING: Kubernetes and Helm")
            sys.exit(0)
        self._logs = directory
        self.home = directory / "control-plane"
        self.home.mkdir()
        self.certificate, self.key = self.home / "server.pem", self.home / "server-key.pem"
        self._token = secrets.token_hex()
        kubeconfig = self._write_credentials()
        self.environment = {"PATH": f"{HELM}:{PROGRAMS}:{PATH}", "HOME": str(self.home), "KUBECONFIG": str(kubeconfig)}
        handler = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.certificate))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), handler)

        etcd = "http://127.0.0.1:2379"
        self._start("etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}")
        self._start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--bind-address={API[0]}",
            f"--secure-port={API[1]}",
            f"--advertise-address={RELAY[0]}",
            f"--tls-cert-file={self.certificate}",
            f"--tls-private-key-file={self.key}",
            f"--service-account-key-file={self.key}",
            f"--service-account-signing-key-file={self.key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            # No controller would remove the taint from a new node.
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        wait_for("the API server", lambda: self.call("GET", "/api/v1/namespaces/default") is not None)
        client = [f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        # The stand-in for the kubelet sends no heartbeats.
        controllers = "--controllers=*,-node-lifecycle-controller"
        self._start("kube-controller-manager", *client, controllers, f"--root-ca-file={self.certificate}")
        self._start("kube-scheduler", *client)
        relay = socketserver.ThreadingTCPServer(RELAY, Relay)
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, daemon=True).start()

    def _write_credentials(self) -> Path:
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=kubernetes"]
        command += ["-addext", f"subjectAltName=IP:{API[0]},IP:{RELAY[0]}"]
        subprocess.run([*command, "-keyout", self.key, "-out", self.certificate], check=True, capture_output=True)
        (self.home / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{API[0]}:{API[1]}", "certificate-authority": str(self.certificate)}
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        kubeconfig = self.home / "kubeconfig"
        kubeconfig.touch(0o600)
        kubeconfig.write_text(json.dumps(configuration))
        return kubeconfig

    def _start(self, program: str, *arguments: str) -> None:
        with (self._logs / f"{program}.log").open("w") as log:
            subprocess.Popen(
                [PROGRAMS / program, *arguments], cwd=self.home, env=self.environment, stdout=log, stderr=log
            )

    def _open(self, method: str, path: str, body: object = None) -> Any:
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content}
        data = None if body is None else json.dumps(body).encode()
        return self._opener.open(
            urllib.request.Request(f"https://{API[0]}:{API[1]}{path}", data, headers, method=method)
        )

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Returns the response to a request, or None if the object does not exist or has been replaced."""
        try:
            with self._open(method, path, body) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code in (404, 409):
                return None
            raise OSError(f"{method} {path}: {error.read().decode()}") from error

    def watch(self, path: str) -> Iterator[tuple[str, Any]]:
        """Yields the kind and the object of each change to a collection, forever."""
        while True:
            with self._open("GET", f"{path}?watch=true") as response:
                for line in response:
                    event = json.loads(line)
                    if event["type"] != "ERROR":
                        yield event["type"], event["object"]


class Relay(socketserver.BaseRequestHandler):
    """Connects a client to the API server."""

    def handle(self) -> None:
        with socket.create_connection(API) as server:
            threading.Thread(target=pump, args=(server, self.request), daemon=True).start()
            pump(self.request, server)


def pump(source: socket.socket, target: socket.socket) -> None:
    """Copies bytes until the source closes its connection."""
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)
