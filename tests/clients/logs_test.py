"""Tests log export to a collector that is initially busy. OTLP is decoded with the official definitions.

    python logs_test.py PROGRAM
"""
import base64
import datetime
import http.server
import json
import os
import queue
import subprocess
import sys
import tempfile
import threading

from google.protobuf.json_format import Parse
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import (
    ExportLogsServiceRequest,
)
from opentelemetry.proto.logs.v1.logs_pb2 import SEVERITY_NUMBER_INFO


def otlp(path, body):
    assert path == "/at/v1/logs", path
    for record in Parse(body, ExportLogsServiceRequest()).resource_logs[0].scope_logs[0].log_records:
        assert (record.severity_number == SEVERITY_NUMBER_INFO) == (record.severity_text == "INFO")
        yield record.body.string_value, record.time_unix_nano / 1e9, {a.key: a.value.string_value for a in record.attributes}


def elasticsearch(path, body):
    assert path == "/at/_bulk" and body.endswith(b"\n"), path
    lines = [json.loads(line) for line in body.splitlines()]
    assert len({action["create"]["_id"] for action in lines[::2]}) == len(lines) / 2
    for entry in lines[1::2]:
        yield entry["message"], datetime.datetime.fromisoformat(entry["@timestamp"]).timestamp(), entry["labels"]


def check(protocol):
    taken, statuses = queue.Queue(), iter([503, 429])

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            assert self.headers["authorization"] == "Basic " + base64.b64encode(b"ann:p@ss").decode()
            entries = list(protocol(self.path, self.rfile.read(int(self.headers["content-length"]))))
            status = next(statuses, 200)
            for entry in entries if status == 200 else []:
                taken.put(entry)
            self.send_response(status)
            self.end_headers()

    collector = http.server.HTTPServer(("127.0.0.1", 0), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    url = f"{protocol.__name__}+http://ann:p%40ss@127.0.0.1:{collector.server_port}/at"
    with tempfile.TemporaryDirectory(suffix='"\né') as data:
        flags = ["--data", data, "--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--log-send", url]
        server = subprocess.Popen([sys.argv[1], "serve", *flags], stderr=subprocess.PIPE, text=True)
        try:
            while (entry := taken.get(timeout=60))[0] != "ready":
                pass
        finally:
            server.terminate()
            said = server.communicate()[1]
    assert entry[2]["data"] == data and abs(entry[1] - datetime.datetime.now().timestamp()) < 300, entry
    assert [message for message, *_ in taken.queue if message in ("ready", "stopped")] == ["stopped"], taken.queue
    assert said.count("could not send the log") == 1 and "p%40ss" not in said, said


def failed_start(status, warnings):
    """Returns the exported messages and the JSON log of a server whose data directory is a file."""
    messages = []

    class Collector(http.server.BaseHTTPRequestHandler):
        """An index that has mapped the label `variable` as a date."""

        def do_POST(self):
            items = []
            for message, _, labels in elasticsearch(self.path, self.rfile.read(int(self.headers["content-length"]))):
                if "variable" in labels:
                    items.append({"create": {"status": 400, "error": {"type": "mapper_parsing_exception"}}})
                else:
                    items.append({"create": {"status": 201}})
                    messages.append(message)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps({"items": items}).encode())

    collector = http.server.HTTPServer(("127.0.0.1", 0), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    with tempfile.NamedTemporaryFile() as data:
        flags = ["--data", data.name, "--log-send", f"elasticsearch+http://127.0.0.1:{collector.server_port}/at"]
        return messages, json_log(flags, {f"ATOLL_X{n}": "" for n in range(warnings)})


def json_log(flags, variables):
    command = [sys.argv[1], "serve", "--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--log-format", "json"]
    variables = {**variables, "ATOLL_TEST_DEFECTS": os.environ.get("ATOLL_TEST_DEFECTS", os.devnull)}
    server = subprocess.run(command + flags, check=False, env=variables, stderr=subprocess.PIPE, timeout=120)
    assert server.returncode != 0
    return [json.loads(line) for line in server.stderr.splitlines()]


exported, log = failed_start(200, 1)
assert log[-1]["level"] == "ERROR" and log[-1]["message"].startswith("cannot start"), log
assert log[-1]["message"] in exported and len(exported) == len(log), exported
assert any(message.endswith("variable=ATOLL_X0") for message in exported), exported
# More entries than the queue holds. The exporter's own two lines are never sent.
_, log = failed_start(503, 11_000)
assert "were not sent" in log[-1]["message"] and log[-1]["entries"] == len(log) - 2, log[-3:]
assert "log.send" in json_log(["--log-send", "nowhere"], {})[0]["message"]
check(otlp)
check(elasticsearch)
