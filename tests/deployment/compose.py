"""`docker compose up` and `down` for deploy/compose.yaml, on the sandbox's hosts.

Invariant: a key that this module neither applies nor lists as ignored is an error, so the file cannot come to depend on
something that is silently not tested.
"""

import re
from dataclasses import replace
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import yaml
from containers import Container, Image, atoll_image, with_anonymous_volumes
from sandbox import REPOSITORY, Mount, Sandbox

FILE = REPOSITORY / "deploy/compose.yaml"
APPLIED = {"image", "user", "working_dir", "entrypoint", "command", "environment", "volumes", "depends_on"}
# No process has capabilities here, and ports are not published.
IGNORED = {"build", "pull_policy", "restart", "stop_grace_period", "cap_drop", "security_opt", "network_mode", "ports"}
PROMETHEUS = Image("65534:65534", ["prometheus"], working_directory="/prometheus", volumes=["/prometheus"])


class Compose:
    """The project. Services whose program is not installed, such as Grafana, are left out."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        # Variables take their defaults, and $$ stands for $.
        text = re.sub(r"\$\$|\$\{\w+:-([^}]*)\}|\$.*", interpolate, FILE.read_text())
        self.services: dict[str, dict[str, Any]] = yaml.safe_load(text)["services"]
        self.containers: dict[str, Container] = {}
        self._images = {"atoll": atoll_image()}
        if "prometheus" in sandbox.programs:
            self._images["prom/prometheus"] = PROMETHEUS

    def volume(self, name: str) -> Path:
        """Returns the directory of a named volume."""
        return self.sandbox.directory / "volumes" / name

    def up(self) -> None:
        """Starts each service that is not running, once its dependencies' conditions hold."""
        dependencies = {name: service.get("depends_on", {}) for name, service in self.services.items()}
        for name in TopologicalSorter(dependencies).static_order():
            image = self._images.get(self.services[name]["image"].split(":")[0])
            if image is None or (name in self.containers and self.containers[name].is_running()):
                continue
            for dependency, options in dependencies[name].items():
                match options["condition"]:
                    case "service_completed_successfully":
                        self.containers[dependency].wait_until_completed()
                    case "service_healthy":
                        self.containers[dependency].wait_until_healthy()
                    case condition:
                        assert condition == "service_started", condition
            if name in self.containers:
                self.down(name)
            self.containers[name] = self._start(name, image)

    def down(self, *names: str) -> None:
        """Stops and removes the containers of these services, or of all. Their volumes stay."""
        containers = [self.containers.pop(name) for name in names or list(self.containers)]
        for container in containers:
            container.terminate()
        for container in containers:
            container.remove()

    def _start(self, name: str, image: Image) -> Container:
        service = self.services[name]
        unknown = service.keys() - APPLIED - IGNORED
        if service.get("healthcheck") == {"disable": True}:
            unknown.remove("healthcheck")
        if unknown:
            raise NotImplementedError(f"service {name}: {unknown}")
        mounts = [self._mount(image, volume) for volume in service.get("volumes", [])]
        host = self.sandbox.host(name, with_anonymous_volumes(image, mounts, self.volume(f"anonymous-{name}")))
        settings = replace(
            image,
            user=service.get("user", image.user),
            entrypoint=service.get("entrypoint", image.entrypoint),
            command=service.get("command", [] if "entrypoint" in service else image.command),
            environment={**image.environment, **service.get("environment", {})},
            working_directory=service.get("working_dir", image.working_directory),
        )
        return Container(host, settings)

    def _mount(self, image: Image, volume: str) -> Mount:
        source, target, *options = volume.split(":")
        path = FILE.parent / source if source.startswith(".") else image.create_volume(self.volume(source), target)
        return Mount(path, target, options == ["ro"])


def interpolate(match: re.Match[str]) -> str:
    """Returns the value of one `$` expression."""
    if match[0] == "$$":
        return "$"
    if match[1] is None:
        raise ValueError(f"a variable without a default: {match[0]}")
    return match[1]
