"""Starts local Atoll and PostgreSQL servers and runs clients, for the scripts that measure or profile a binary."""

# The release workflow runs scripts/optimize with the Python 3.9 of Debian 11, which cannot evaluate `str | Path`.
from __future__ import annotations

import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_SECONDS = 600
# The settings of servers and clients must not depend on who runs the script.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("ATOLL_", "PG"))}


def attempt(*command: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    return subprocess.run(
        words, input=stdin, capture_output=True, text=True, env=ENVIRONMENT, timeout=TIMEOUT_SECONDS, check=False
    )


def run(*command: object, stdin: str = "") -> None:
    """Runs a program, and ends the script if it fails."""
    result = attempt(*command, stdin=stdin)
    if result.returncode != 0:
        sys.exit(f"{' '.join(result.args)} failed: {result.stderr}")


@dataclass
class Server:
    process: subprocess.Popen[bytes]
    url: str

    def execute(self, sql: str) -> None:
        run("psql", "-Xc", sql, self.url)

    def wait_until(self, condition: str) -> None:
        """Waits until `SELECT condition` returns true."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while attempt("psql", "-XAtc", f"SELECT {condition}", self.url).stdout.strip() != "t":
            if self.process.poll() is not None:
                sys.exit(f"a server exited with {self.process.returncode}")
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting for {condition}")
            time.sleep(0.2)


def free_addresses() -> Iterator[str]:
    """Yields addresses below the ephemeral ports, which a node's outgoing connections could take."""
    for port in random.sample(range(20_000, 32_000), 1000):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield f"127.0.0.1:{port}"


@contextmanager
def running(command: Sequence[str | Path]) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program in the background, and kills it at the end."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=ENVIRONMENT) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def start(atoll: Sequence[str | Path], count: int, data: Path) -> Iterator[list[Server]]:
    """Runs a cluster, or a standalone server if `count` is 1. `atoll` is the command up to the word `serve`."""
    addresses = free_addresses()
    first = next(addresses)
    servers = []
    with ExitStack() as stack:
        for node in range(1, count + 1):
            sql = next(addresses)
            flags = [f"--data={data}/{node}", f"--sql-addr={sql}", f"--http-addr={next(addresses)}"]
            if node > 1:
                flags += [f"--node-id={node}", f"--cluster-addr={next(addresses)}", f"--join={first}"]
            elif count > 1:
                flags += ["--node-id=1", f"--cluster-addr={first}"]
            process = stack.enter_context(running([*atoll, "serve", "--log-level=error", *flags]))
            servers.append(Server(process, f"postgres://atoll@{sql}/atoll?sslmode=disable"))
            servers[-1].wait_until("true")
        if count > 1:
            servers[0].wait_until(f"count(*) = {count} FROM atoll.nodes WHERE state = 'alive'")
            servers[0].wait_until("count(*) = 0 FROM atoll.under_replicated")
        yield servers


def postgres_programs() -> Path:
    """Returns the directory of initdb and postgres. Debian keeps them outside the search path."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).parent
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not installed:
        sys.exit("initdb is missing: install postgresql")
    return installed[-1].parent


@contextmanager
def start_postgres() -> Iterator[Server]:
    """Runs a PostgreSQL server that can serve as a site, and that does not flush its data."""
    programs = postgres_programs()
    # PostgreSQL refuses to run as root.
    owner = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"] if os.geteuid() == 0 else []
    address = next(free_addresses())
    host, port = address.split(":")
    with tempfile.TemporaryDirectory(prefix="atoll-postgres-") as data:
        if owner:
            shutil.chown(data, "nobody")
        run(*owner, programs / "initdb", "--username=postgres", "--encoding=UTF8", "--no-locale", "--no-sync", data)
        flags = ["-D", data, "-h", host, "-p", port, "-k", "", "-F", "--max_prepared_transactions=20"]
        with running([*owner, programs / "postgres", *flags, "--log_min_messages=panic"]) as process:
            server = Server(process, f"postgres://postgres@{address}/postgres?sslmode=disable")
            try:
                server.wait_until("true")
                yield server
            finally:
                # Unlike SIGKILL, this also ends its child processes.
                process.send_signal(signal.SIGQUIT)
                process.wait(TIMEOUT_SECONDS)


def shut_down(servers: list[Server]) -> None:
    """Stops the servers, and ends the script unless all exit cleanly."""
    for server in servers:
        server.process.terminate()
    statuses = [server.process.wait(TIMEOUT_SECONDS) for server in servers]
    if any(statuses):
        sys.exit(f"the servers exited with {statuses}")
