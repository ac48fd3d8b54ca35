"""The chart works under another name and namespace, with five nodes, the administrator's Secrets and an S3 bucket."""

import json
import os
import subprocess
import sys
from pathlib import Path

from release import IMAGE, Release
from sandbox import enter, wait_for

WEED = Path(os.environ.get("ATOLL_TEST_WEED", ""))
# The sandbox's bridge.
STORE = "10.0.0.1"
BUCKET = f"http://{STORE}:8333/bucket"
# It has the special characters of SQL, the shell, URLs and Kubernetes.
PASSWORD = "a'b\"c $(d)$$&\\e"
UPGRADE = "helm upgrade --install my-db deploy/helm/atoll --namespace prod --values values.yaml --wait"
SECRETS = """
kubectl create namespace prod
kubectl -n prod create secret generic s3 --from-literal=access_key=key --from-file=secret_key=password
kubectl -n prod create secret generic superuser --from-file=text=password
for n in 1 2 3 4 5; do atoll cert --dir authority $n my-db-$n.my-db-nodes; done
install -D -t nodes authority/ca.pem authority/node-*
kubectl -n prod create secret generic nodes --from-file=nodes
"""


def create_bucket():
    directory = sandbox.directory / "weed"
    directory.mkdir()
    identity = {"name": "atoll", "credentials": [{"accessKey": "key", "secretKey": PASSWORD}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = [f"-ip={STORE}", f"-ip.bind={STORE}", "-filer", "-s3", "-s3.port.iceberg=0", "-s3.config=s3.json"]
    options += ["-master.volumeSizeLimitMB=64", "-volume.max=100", "-dir=."]
    with (sandbox.directory / "weed.log").open("w") as log:
        subprocess.Popen([WEED, "server", *options], cwd=directory, stdout=log, stderr=log)
    request = f'curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user "key:$(cat password)" {BUCKET}'
    wait_for("the bucket", lambda: release.shell(request) is not None)


def sql(statement):
    """Runs a statement in a pod, as the chart's notes show."""
    script = 'PGPASSWORD=$(head -n 1 "$ATOLL_PASSWORD_FILE") atoll sql --format unaligned -t -c "$0"'
    return release.kubelet.pods["my-db-1"].containers["atoll"].exec(["sh", "-c", script, statement])


if not WEED.is_file():
    print("MISSING: SeaweedFS")
    sys.exit(0)
with enter() as sandbox:
    release = Release(sandbox)
    (release.directory / "password").write_text(PASSWORD)
    create_bucket()
    release.shell(f"{SECRETS}kubectl label nodes --all topology.kubernetes.io/zone-")
    release.values = {
        "image": {"repository": IMAGE, "tag": "old"},
        "replicas": 5,
        "password": {"existingSecret": "superuser", "key": "text"},
        "certificates": {"existingSecret": "nodes"},
        "backup": {"url": BUCKET, "credentialsSecret": "s3", "options": {"region": "us-east-1"}},
    }

    print("installation on machines without zones")
    release.shell(UPGRADE)
    assert sql("SELECT count(*), count(zone) FROM atoll.nodes") == "5|0"
    wait_for("a backup", lambda: sql("SELECT last_backup_at IS NOT NULL, log FROM atoll.repositories"), "t|t")

    print("removal of two nodes")
    release.values["replicas"] = 3
    release.values["backup"]["log"] = False
    release.shell(UPGRADE)
    assert sql("SELECT count(*), max(node) FROM atoll.nodes") == "3|3"
    assert sql("SELECT log FROM atoll.repositories") == "f"

    print("an image that does not exist")
    with release.expect_restarts():
        release.fails(f"{UPGRADE} --set image.tag=wrong --timeout 10s", "pre-upgrade")
        release.shell("helm rollback my-db --namespace prod")

    print("a waiting hook ends when the release is uninstalled")
    release.kubelet.pods["my-db-2"].power_off()
    release.fails(f"{UPGRADE} --set podAnnotations.restart=now --timeout 30s", "post-upgrade")
    wait_for("the hook", lambda: "node 2 is not ready" in release.shell("kubectl -n prod logs job/my-db-hook"))
    release.shell("helm uninstall my-db --namespace prod")
    release.shell("kubectl -n prod wait --for=condition=failed --timeout=2m job/my-db-hook")
