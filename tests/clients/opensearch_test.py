"""Tests log export to a private OpenSearch server.

    python opensearch_test.py PROGRAM OPENSEARCH_BIN_DIRECTORY HTTP_PORT
"""
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

PROGRAM, BIN, PORT = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
NOBODY = 65534


def call(method, path, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{PORT}/{path}", data, {"Content-Type": "application/json"}, method=method)
    return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120))


def wait_until(process, condition):
    deadline = time.monotonic() + 400
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.5)
    raise AssertionError(f"gave up waiting for {process.args}")


@contextlib.contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def opensearch(home):
    """The package has no writable directories, and the server does not run as root."""
    shutil.copytree((BIN / "opensearch").resolve().parents[1], home, dirs_exist_ok=True)
    for name in "logs", "plugins", "tmp":
        (home / name).mkdir(exist_ok=True)
    account = {"user": NOBODY, "group": NOBODY} if os.geteuid() == 0 else {}
    for path in [home, *home.rglob("*")] if account else []:
        shutil.chown(path, **account)
    environment = {"PATH": os.defpath, "OPENSEARCH_JAVA_HOME": (BIN / "java").resolve().parents[1],
                   "OPENSEARCH_TMPDIR": home / "tmp", "OPENSEARCH_JAVA_OPTS": "-Xms512m -Xmx512m -XX:TieredStopAtLevel=1"}
    settings = ["discovery.type=single-node", "network.host=127.0.0.1", f"http.port={PORT}", "transport.port=0",
                "cluster.routing.allocation.disk.threshold_enabled=false"]
    return running([home / "bin/opensearch", *(f"-E{setting}" for setting in settings)], cwd=home, env=environment, **account)


def serve(index, data):
    return [PROGRAM, "serve", "--data", data, "--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0",
            "--log-send", f"elasticsearch+http://127.0.0.1:{PORT}/{index}"]


def search(index, word):
    call("POST", f"{index}/_refresh")
    return [hit["_source"] for hit in call("GET", f"{index}/_search?q=message:{word}&sort=@timestamp")["hits"]["hits"]]


def ready_entries(index, directories):
    """The entry "ready" has the name of the data directory as its label `data`."""
    for count, data in enumerate(directories, 1):
        with tempfile.TemporaryDirectory() as work, running(serve(index, data), cwd=work) as server:
            wait_until(server, lambda: len(search(index, "ready")) == count)
    return search(index, "ready")


with tempfile.TemporaryDirectory() as home, opensearch(Path(home)) as process:
    wait_until(process, lambda: call("GET", "_cluster/health?wait_for_status=yellow"))

    call("PUT", "existing")
    for index, date in ("new", "2026-12"), ("existing", "2026/12/01"):
        assert [entry["labels"]["data"] for entry in ready_entries(index, [date, "plain"])] == [date, "plain"]

    call("PUT", "mapped", {"mappings": {"properties": {"labels.data": {"type": "date"}}}})
    assert "data=plain" in ready_entries("mapped", ["plain"])[0]["message"]

    with tempfile.NamedTemporaryFile() as file:
        assert subprocess.run(serve("new", file.name), check=False).returncode == 1
    assert [entry["log"]["level"] for entry in search("new", "cannot")] == ["ERROR"]
    print("ok")
