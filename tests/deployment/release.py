"""An administrator and a client of the release `atoll`, on a Kubernetes cluster in the sandbox."""

import base64
import itertools
import os
import random
import re
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
import yaml
from control_plane import ControlPlane
from kubelet import Kubelet, spawn
from sandbox import REPOSITORY, CommandFailed, Sandbox, wait_for

IMAGE = "registry.example.com/atoll"
# Two machines share a zone, so pods that avoid only each other's machines could miss a zone.
ZONES = {"machine-1": "a", "machine-2": "a", "machine-3": "b", "machine-4": "c"}
NAMESPACE = "/api/v1/namespaces/default"
COMMAND_TIMEOUT_SECONDS = 600


class Release:
    """Commands run in a directory that has `deploy` and `values.yaml`. The image has the tags `old` and `new`."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.api = ControlPlane(sandbox.directory)
        atoll = sandbox.programs["atoll"]
        self.kubelet = Kubelet(sandbox, self.api, ZONES, {f"{IMAGE}:old": atoll, f"{IMAGE}:new": atoll})
        self.directory = sandbox.directory / "admin"
        (self.directory / "bin").mkdir(parents=True)
        (self.directory / "bin/atoll").symlink_to(atoll)
        (self.directory / "deploy").symlink_to(REPOSITORY / "deploy")
        self.values: dict[str, Any] = {}
        # The options with which clients connect.
        self.login: dict[str, Any] = {"user": "atoll", "dbname": "atoll", "port": 5433, "connect_timeout": 5}
        self.shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        wait_for("the controllers", lambda: self.get("serviceaccounts/default") is not None)

    def shell(self, script: str) -> str:
        """Runs commands with the current values, and returns their output. Raises `CommandFailed` if one fails."""
        # Another thread's command may be reading the file.
        with tempfile.NamedTemporaryFile("w", dir=self.directory, delete=False) as file:
            yaml.safe_dump(self.values, file)
        os.replace(file.name, self.directory / "values.yaml")
        environment = {**self.api.environment, "PATH": f"{self.directory}/bin:{self.api.environment['PATH']}"}
        result = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", script],
            check=False,
            cwd=self.directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
        )
        if result.returncode != 0:
            raise CommandFailed(f"{script}\n{result.stdout}{result.stderr}")
        return result.stdout.strip()

    def fails(self, script: str, reason: str) -> None:
        """Checks that commands fail, with a text in their output."""
        try:
            self.shell(script)
        except CommandFailed as error:
            assert reason in str(error), error
        else:
            raise AssertionError(f"succeeded: {script}")

    def get(self, path: str) -> Any:
        """Returns an object of the namespace, or None."""
        return self.api.call("GET", f"{NAMESPACE}/{path}")

    def secret(self, name: str) -> dict[str, str]:
        """Returns the files of a Secret."""
        return {key: base64.b64decode(value).decode() for key, value in self.get(f"secrets/{name}")["data"].items()}

    def pods(self) -> dict[str, str]:
        """Returns the unique ID of each node's pod."""
        pods = self.get("pods?labelSelector=app.kubernetes.io/component=node")["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}

    def hook_log(self) -> str:
        """Returns the output of the latest hook."""
        return self.shell("kubectl logs job/atoll-hook")

    def connect(self, **options: Any) -> psycopg.Connection[Any]:
        """Connects to one of the ready endpoints of the Service `atoll`."""
        path = (
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name=atoll"
        )
        endpoints = [endpoint for part in self.api.call("GET", path)["items"] for endpoint in part["endpoints"] or []]
        addresses = [endpoint["addresses"][0] for endpoint in endpoints if endpoint["conditions"]["ready"]]
        if not addresses:
            raise ConnectionRefusedError("the Service has no endpoint")
        options = {"host": "atoll.default.svc", **self.login, "hostaddr": random.choice(addresses), **options}
        return psycopg.connect(autocommit=True, **options)

    def sql(self, statement: str, **options: Any) -> list[Any]:
        """Runs a statement, and returns the first column of its rows."""
        with self.connect(**options) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []

    @contextmanager
    def expect_restarts(self, *nodes: int) -> Iterator[None]:
        """Checks that exactly these nodes restart within the block, each only when the one before is ready."""
        start = len(self.kubelet.events)
        yield
        events = [event for event in self.kubelet.events[start:] if re.fullmatch(r"[a-z-]+-\d{1,3}", event[0])]
        # Leaves out the pods that become ready without having been stopped.
        events = [(name, kind) for index, (name, kind) in enumerate(events) if (name, "stopped") in events[: index + 1]]
        events = [event for event, _ in itertools.groupby(events)]
        assert events == [(f"atoll-{node}", kind) for node in nodes for kind in ("stopped", "ready")], events


class Writer:
    """Inserts rows through the Service until the test ends."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._acknowledged: list[int] = []
        self._lock = threading.Lock()
        release.sql("CREATE TABLE written (id int PRIMARY KEY)")
        spawn(self._write)

    def _write(self) -> None:
        ids = itertools.count()
        while True:
            try:
                with self._release.connect() as connection:
                    for row in itertools.islice(ids, 50):
                        connection.execute("INSERT INTO written VALUES (%s)", [row])
                        with self._lock:
                            self._acknowledged.append(row)
                        time.sleep(0.05)
            except (psycopg.Error, ConnectionError):
                time.sleep(0.2)

    def check(self) -> None:
        """Checks that writes succeed, and that no acknowledged row is missing."""
        before = len(self._acknowledged)
        wait_for("further writes", lambda: len(self._acknowledged) > before + 5)
        with self._lock:
            acknowledged = set(self._acknowledged)
        lost = acknowledged - set(self._release.sql("SELECT id FROM written"))
        assert not lost, f"lost rows: {sorted(lost)}"
        print(f"  {len(acknowledged)} rows")


def manual(heading: str, language: str = "sh") -> list[str]:
    """Returns the code blocks under a heading of docs/operate/kubernetes.md."""
    page = (REPOSITORY / "docs/operate/kubernetes.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
