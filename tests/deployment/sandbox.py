"""Hosts and containers as Linux namespaces, for testing deployments without a container engine.

Each host has its own network, mount and host name namespaces, and a root directory that shares only /usr with this
machine, read-only. A bridge connects the hosts to each other and to the test.

Invariant: nothing leaves the sandbox. The bridge has no route to other networks, names resolve only through the
sandbox's hosts file, and the kernel ends all processes and mounts when the test's process ends.
"""

import itertools
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
TIMEOUT_SECONDS = 120
UNSHARE = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
# The file in which servers report their defects to the test, and its path on each host.
DEFECTS = Path(os.environ.get("ATOLL_TEST_DEFECTS", os.devnull))
DEFECTS_ON_HOST = "/.defects"


@dataclass(frozen=True)
class Mount:
    """A file or directory of this machine, and its path on a host."""

    source: Path
    target: str
    read_only: bool = True


class Host:
    """A running host. Its root directory outlives it, so a later host of the same name finds its files.

    With `network`, it shares that host's network, as the containers of a pod do.
    """

    def __init__(
        self, name: str, root: Path, address: str, mounts: Sequence[Mount], network: "Host | None" = None
    ) -> None:
        self.name, self.root, self.address = name, root, address
        self.log = root.parent / f"{name}.log"
        script = [f"hostname {name}", "ip link set lo up"]
        for mount in [*mounts, Mount(DEFECTS, DEFECTS_ON_HOST, read_only=False)]:
            target = shlex.quote(str(self.file(mount.target)))
            create_file = f'mkdir -p "$(dirname {target})"; test -e {target} || touch {target}'
            script += [
                f"mkdir -p {target}" if mount.source.is_dir() else create_file,
                f"mount --bind {'-o ro' if mount.read_only else ''} {shlex.quote(str(mount.source))} {target}",
            ]
        script.append(f"exec chroot {shlex.quote(str(root))} sh -c 'echo ready; exec sleep infinity'")
        prefix = ["nsenter", f"--target={network._holder.pid}", "--net", "unshare"] if network else ["unshare", "--net"]
        # This process keeps the namespaces alive.
        self._holder: subprocess.Popen[str] = subprocess.Popen(
            [*prefix, "--mount", "--uts", "sh", "-ec", "\n".join(script)], stdout=subprocess.PIPE, text=True
        )
        if self._holder.stdout is None or self._holder.stdout.readline() != "ready\n":
            raise RuntimeError(f"could not create the host {name}")
        self._link = None if network else f"veth{self._holder.pid}"
        if self._link is None:
            return
        ip(f"link add {self._link} type veth peer name eth0 netns {self._holder.pid}")
        ip(f"link set {self._link} master bridge0 up")
        self.run(["sh", "-ec", f"ip address add {address}/24 dev eth0; ip link set eth0 up"])

    def file(self, path: str) -> Path:
        """Returns where a file of the host's root directory is on this machine. Mounts are not visible there."""
        return self.root / path.lstrip("/")

    def command(
        self, arguments: Sequence[str], environment: Mapping[str, str] | None = None, user: str | None = None
    ) -> list[str]:
        """Returns a command line that runs a program on the host: as root, or as `UID:GID` without capabilities."""
        line = ["nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--uts", "--root", "--wd"]
        if user is not None:
            uid, gid = user.split(":")
            line += ["setpriv", f"--reuid={uid}", f"--regid={gid}", "--clear-groups", "--bounding-set=-all"]
            line += ["--inh-caps=-all"]
        variables = {"PATH": PATH, "ATOLL_TEST_CHECKS": "1", "ATOLL_TEST_DEFECTS": DEFECTS_ON_HOST, **(environment or {})}
        return [*line, "env", "-i", *(f"{name}={value}" for name, value in variables.items()), *arguments]

    def run(
        self, arguments: Sequence[str], environment: Mapping[str, str] | None = None, user: str | None = None
    ) -> str:
        """Runs a program to its end and returns its output. Raises `CommandFailed` if it fails."""
        line = self.command(arguments, environment, user)
        result = subprocess.run(
            line, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
        )
        if result.returncode != 0:
            raise CommandFailed(f"{self.name}: {shlex.join(arguments)}\n{result.stdout}{result.stderr}")
        return result.stdout.strip()

    def disconnect(self) -> None:
        """Takes the host off the network. Stop its processes first."""
        if self._link is not None:
            ip(f"link delete {self._link}")
        self._holder.kill()
        self._holder.wait()


class CommandFailed(Exception):
    """A program on a host exited with an error."""


class Sandbox:
    """A network of hosts. `programs` are installed on each host in /usr/local/bin."""

    def __init__(self, directory: Path, programs: Mapping[str, Path]) -> None:
        self.directory, self.programs = directory, dict(programs)
        self._addresses = (f"10.0.0.{number}" for number in itertools.count(2))
        self._names = {"localhost": "127.0.0.1"}
        self._hosts_file = directory / "hosts"
        self._hosts_file.touch()
        for command in ("add bridge0 type bridge", "set bridge0 up", "set lo up"):
            ip(f"link {command}")
        ip("address add 10.0.0.1/24 dev bridge0")

    def host(self, name: str, mounts: Sequence[Mount] = (), network: Host | None = None) -> Host:
        """Starts a host. Unless it shares a network, its name points to an IP address that no host has had before."""
        root = self.directory / name
        if not root.exists():
            create_root(root)
        system = [Mount(Path(path), path) for path in ("/usr", "/proc", "/etc/alternatives", "/etc/ld.so.cache")]
        system += [Mount(Path(f"/dev/{device}"), f"/dev/{device}", False) for device in ("null", "urandom")]
        system += [Mount(root / "local", "/usr/local", False), Mount(self._hosts_file, "/etc/hosts")]
        system += [Mount(path, f"/usr/local/bin/{program}") for program, path in self.programs.items()]
        if network is not None:
            return Host(name.split(".")[0], root, network.address, [*system, *mounts], network)
        host = Host(name.split(".")[0], root, next(self._addresses), [*system, *mounts])
        self._names[name] = host.address
        # Overwritten in place and never shortened, because the hosts have it mounted and may be reading it.
        with self._hosts_file.open("r+") as file:
            file.writelines(f"{address:15} {known}\n" for known, address in self._names.items())
        return host


def create_root(root: Path) -> None:
    """Creates an empty system. Its /usr/local is the directory `local`."""
    for directory in ("etc", "local/bin", "root", "run", "tmp", "var/lib", "var/log"):
        (root / directory).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    for directory in ("bin", "sbin", "lib", "lib64"):
        (root / directory).symlink_to(f"usr/{directory}")
    (root / "etc/nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")


@contextmanager
def enter() -> Iterator[Sandbox]:
    """Restarts this script in new namespaces and returns its sandbox. Exits with 0 if this user may create none.

    The script's arguments are the `atoll` program and an empty directory. Logs are printed if the test fails.
    """
    if os.getpid() != 1:
        if subprocess.run([*UNSHARE, "true"], check=False, capture_output=True).returncode != 0:
            print("MISSING: permission to create namespaces")
            sys.exit(0)
        os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-B", "-u", *sys.argv])
    os.umask(0o022)
    os.environ["PATH"] = PATH
    atoll, directory = (Path(argument).resolve() for argument in sys.argv[1:])
    programs = {"atoll": atoll}
    prometheus = Path(os.environ.get("ATOLL_TEST_PROMETHEUS", ""))
    if prometheus.is_file():
        programs["prometheus"] = prometheus.resolve()
    else:
        print("MISSING: Prometheus")
    try:
        yield Sandbox(directory, programs)
    except BaseException:
        for log in sorted([*directory.glob("*.log"), *directory.glob("*/var/log/*.log")]):
            print(f"== {log.relative_to(directory)}", *log.read_text(errors="replace").splitlines()[-30:], sep="\n")
        raise


def ip(arguments: str) -> None:
    """Configures the test's own network namespace."""
    subprocess.run(["ip", *arguments.split()], check=True)


def copy(source: Path, directory: Path) -> None:
    """Copies a file or a directory into a directory, with its permissions."""
    if source.is_dir():
        shutil.copytree(source, directory / source.name)
    else:
        shutil.copy(source, directory)


def wait_for(description: str, observe: Callable[[], object], expected: object = True) -> None:
    """Waits until `observe` returns `expected`. Failed commands and connections count as not yet."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            observed = observe()
        except (CommandFailed, OSError) as error:
            observed = error
        if observed == expected:
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"{description}: expected {expected!r}, observed {observed!r}")
        time.sleep(0.2)


def http_get(url: str) -> Any:
    """Returns the JSON document at a URL of the sandbox."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5) as response:
        return json.load(response)


def check_prometheus(host: Host, targets: Sequence[str]) -> None:
    """Waits until Prometheus has scraped exactly these targets, and checks that it has loaded the alerts."""
    api = f"http://{host.address}:9090/api/v1"

    def health() -> dict[str, str]:
        active = http_get(f"{api}/targets")["data"]["activeTargets"]
        return {target["labels"]["instance"]: target["lastError"] or target["health"] for target in active}

    wait_for("Prometheus's targets", health, dict.fromkeys(targets, "up"))
    assert "AtollDown" in json.dumps(http_get(f"{api}/rules"))
