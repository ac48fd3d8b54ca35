"""The packaged Helm chart passes Helm's checks, rejects wrong values, and passes settings to the server unchanged."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import yaml
from sandbox import PATH, REPOSITORY

PROGRAMS = Path(os.environ.get("ATOLL_TEST_HELM", ""))
EVERYTHING = {
    "replicas": 5,
    "image": {"pullSecrets": [{"name": "registry"}]},
    "storage": {"className": "fast"},
    "env": [{"name": "ATOLL_LOG_SEND", "valueFrom": {"secretKeyRef": {"name": "logs", "key": "url"}}}],
    "envFrom": [{"secretRef": {"name": "more"}}],
    "volumes": [{"name": "lists", "configMap": {"name": "lists"}}],
    "volumeMounts": [{"name": "lists", "mountPath": "/etc/atoll"}],
    "zones": {"label": ""},
    "password": {"existingSecret": "mine"},
    "certificates": {"existingSecret": "nodes"},
    "tls": {"existingSecret": "clients"},
    "service": {"type": "LoadBalancer", "annotations": {"internal": "true"}},
    "backup": {"url": "https://s3.example.com/it's", "keep": "", "credentialsSecret": "s3", "encryptionSecret": "keys"},
    "monitoring": {"enabled": True, "labels": {"release": "prometheus"}},
    "podLabels": {"team": "data"},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
}
WRONG = [
    ({"replicas": 2}, "replicas"),
    ({"replica": 5}, "replica"),
    ({"tls": {"enable": False}}, "enable"),
    ({"storage": {"size": "20 GB"}}, "size"),
    ({"settings": {"node_id": 7}}, "node_id"),
    ({"settings": {"cluster": {"advertise": "db:1"}}}, "advertise"),
    ({"backup": {"url": "/var/backups"}}, "url"),
    ({"backup": {"url": "https://s3.example.com/bucket", "existingClaim": "backups"}}, "backup"),
    ({"backup": {"options": {"secret_key": "visible"}}}, "secret_key"),
    ({"image": {"repository": ""}}, "image.repository is required"),
]

atoll, directory = sys.argv[1], Path(sys.argv[2])
if not (PROGRAMS / "helm").is_file():
    print("MISSING: Helm")
    sys.exit(0)
# The kubeconfig does not exist, so Helm contacts no cluster.
environment = {"PATH": f"{PROGRAMS}:{PATH}", "HOME": str(directory), "KUBECONFIG": str(directory / "none")}
version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
chart = directory / f"atoll-{version}.tgz"


def helm(values, *arguments):
    command = ["helm", *arguments, chart, "--values=-", "--kube-version=1.31.0"]
    text = json.dumps(values)
    return subprocess.run(command, check=False, input=text, env=environment, capture_output=True, text=True)


def render(values):
    result = helm(values, "template", "db")
    assert result.returncode == 0, result.stderr
    return [document for document in yaml.load_all(result.stdout, yaml.CSafeLoader) if document]


def node_pod(objects):
    [pod] = [item["spec"]["template"] for item in objects if item["kind"] == "StatefulSet"]
    return pod


def variable(container, name):
    [value] = [entry["value"] for entry in container["env"] if entry["name"] == name]
    assert "$" not in value.replace("$$", ""), "Kubernetes would expand this"
    return value.replace("$$", "$")


subprocess.run([REPOSITORY / "scripts/package-chart", "example.com/atoll", directory], env=environment, check=True)
assert chart.exists(), "the versions in Chart.yaml and Cargo.toml differ"
lint = helm(EVERYTHING, "lint", "--strict")
assert lint.returncode == 0, lint.stdout + lint.stderr

default = node_pod(render({}))
assert default["spec"]["containers"][0]["image"] == f"example.com/atoll:{version}"
assert node_pod(render({"replicas": 5})) == default, "scaling would restart the nodes"

objects = render(EVERYTHING)
kinds = {item["kind"] for item in objects}
assert {"PodMonitor", "PrometheusRule"} <= kinds and not {"ClusterRole", "CronJob"} & kinds, kinds
[rules] = [item["spec"] for item in objects if item["kind"] == "PrometheusRule"]
assert rules == yaml.safe_load((REPOSITORY / "monitoring/alerts.yml").read_text())
jobs = [item["spec"]["template"]["spec"] for item in objects if item["kind"] == "Job"]
for pod in [node_pod(objects)["spec"], *jobs]:
    containers = pod["containers"] + pod.get("initContainers", [])
    mounted = {mount["name"] for container in containers for mount in container["volumeMounts"]}
    assert mounted - {"data"} == {volume["name"] for volume in pod["volumes"]}, mounted
[rollout] = [job["containers"][0] for job in jobs if job["containers"][0]["name"] == "rollout"]
options = variable(rollout, "REPOSITORY_OPTIONS").splitlines()
assert options == ["encrypted 'on'", "every '1 day'", "log 'on'", "url 'https://s3.example.com/it''s'"], options

for values, reason in WRONG:
    result = helm(values, "template", "db")
    assert result.returncode != 0 and reason in result.stderr, (values, result.stderr)

settings = {"statistics": False, "limits": {"connections": 2000000}, "log": {"level": 'a"\\<é\n$(HOME)$$'}}
for values in (settings, {"future": {"list": [{"a.b": 0.5, "c": ["d"]}], "empty": {}}}):
    text = variable(node_pod(render({"settings": values}))["spec"]["initContainers"][0], "SETTINGS")
    assert json.dumps(tomllib.loads(text), sort_keys=True) == json.dumps(values, sort_keys=True), text

# The server accepts the settings in the manual's example.
page = (REPOSITORY / "docs/operate/kubernetes.md").read_text()
example = re.findall(r"^```yaml\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[0]
file = directory / "atoll.toml"
file.write_text(variable(node_pod(render(yaml.safe_load(example)))["spec"]["initContainers"][0], "SETTINGS"))
assert "connections = 500" in subprocess.check_output([atoll, "config", "--config", file], text=True)
