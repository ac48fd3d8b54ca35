"""Runs containers as processes on the sandbox's hosts, with the settings of the Dockerfile's last stage.

Invariant: commands, variables and users of Atoll's image come from the Dockerfile, never from the tests.
"""

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from sandbox import REPOSITORY, TIMEOUT_SECONDS, Host, Mount, wait_for


@dataclass
class Image:
    """The settings of an image. Its `volumes` belong to its `user`, which is `UID:GID`."""

    user: str = "0:0"
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    health_check: list[str] = field(default_factory=list)
    working_directory: str = "/"
    volumes: list[str] = field(default_factory=list)

    def create_volume(self, directory: Path, target: str) -> Path:
        """Creates a volume unless it exists. As in Docker, it takes the owner of the image's directory `target`."""
        if not directory.exists():
            directory.mkdir(parents=True)
            if target in self.volumes:
                uid, gid = self.user.split(":")
                os.chown(directory, int(uid), int(gid))
                directory.chmod(0o700)
        return directory


def atoll_image() -> Image:
    """Reads the Dockerfile's last stage. RUN and COPY are not executed."""
    text = (REPOSITORY / "Dockerfile").read_text().replace("\\\n", " ")
    image = Image()
    for instruction, value in re.findall(r"^([A-Z]+) +(.*)$", text.rsplit("\nFROM ", 1)[1], re.MULTILINE):
        match instruction:
            case "USER":
                image.user = value
            case "ENTRYPOINT":
                image.entrypoint = json.loads(value)
            case "CMD":
                image.command = json.loads(value)
            case "ENV":
                for pair in shlex.split(value):
                    name, _, setting = pair.partition("=")
                    image.environment[name] = setting
            case "HEALTHCHECK":
                image.health_check = json.loads(value.split("CMD ", 1)[1])
            case "WORKDIR":
                image.working_directory = value
            case "VOLUME":
                image.volumes.append(value)
            case "RUN" | "COPY" | "EXPOSE":
                pass
            case _:
                raise NotImplementedError(f"Dockerfile: {instruction}")
    return image


def link_image_programs(directory: Path) -> None:
    """Fills a directory with links to the programs of Debian's essential packages and of those that the image adds."""
    stage = (REPOSITORY / "Dockerfile").read_text().rsplit("\nFROM ", 1)[1]
    assert stage.startswith("debian:"), "the image has another base"
    [added] = re.findall(r"apt-get install --yes --no-install-recommends ([a-z0-9 -]+)", stage)
    listing = subprocess.check_output(["dpkg-query", "--show", "--showformat=${Essential} ${Package}\n"], text=True)
    essential = re.findall(r"^yes (.*)$", listing, re.MULTILINE)
    directory.mkdir()
    # The essential package base-files depends on an awk, which is mawk in Debian's images.
    (directory / "awk").symlink_to("/usr/bin/mawk")
    for line in subprocess.check_output(["dpkg-query", "--listfiles", *essential, *added.split()], text=True).split(
        "\n"
    ):
        if re.fullmatch(r"(/usr)?/bin/[^/]+", line):
            (directory / Path(line).name).symlink_to(line)


def with_anonymous_volumes(image: Image, mounts: Sequence[Mount], directory: Path) -> list[Mount]:
    """Adds a volume below `directory` for each of the image's volumes that `mounts` lacks."""
    missing = [target for target in image.volumes if all(mount.target != target for mount in mounts)]
    anonymous = [Mount(image.create_volume(directory / path.lstrip("/"), path), path, False) for path in missing]
    return [*anonymous, *mounts]


class Container:
    """An image's process on a host. Apply a container's overrides to `image` first."""

    def __init__(self, host: Host, image: Image) -> None:
        self.host, self.image = host, image
        line = host.command(self._in_directory(image.entrypoint + image.command), image.environment, image.user)
        with host.log.open("a") as log:
            self._process = subprocess.Popen(
                line, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def _in_directory(self, arguments: Sequence[str]) -> list[str]:
        return ["env", f"--chdir={self.image.working_directory}", *arguments]

    def exec(self, arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> str:
        """Runs a program as `docker exec` does, and returns its output."""
        variables = {**self.image.environment, **(environment or {})}
        return self.host.run(self._in_directory(arguments), variables, self.image.user)

    def is_running(self) -> bool:
        """Returns whether the process has not exited yet."""
        return self.exit_status() is None

    def exit_status(self) -> int | None:
        """Returns the status as a shell reports it, or None while the process runs."""
        status = self._process.poll()
        return 128 - status if status is not None and status < 0 else status

    def wait_until_healthy(self) -> None:
        """Waits until the image's health check succeeds."""

        def check() -> bool:
            assert self.is_running(), f"{self.host.name} has exited"
            self.exec(self.image.health_check)
            return True

        wait_for(f"the health check of {self.host.name}", check)

    def wait_until_completed(self) -> None:
        """Waits until the process exits, which it must do with status 0."""
        status = self._process.wait(TIMEOUT_SECONDS)
        assert status == 0, f"{self.host.name} exited with {status}"

    def terminate(self) -> None:
        """Sends SIGTERM to the process, unless it has exited."""
        self._process.terminate()

    def kill(self) -> None:
        """Kills the process and its children."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def remove(self) -> None:
        """Waits until the process exits, and gives up its IP address."""
        self._process.wait(TIMEOUT_SECONDS)
        self.host.disconnect()
