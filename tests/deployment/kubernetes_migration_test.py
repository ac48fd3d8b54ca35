"""The manual's commands move a cluster from the manifest of 0.5 to the chart, with its volumes and under writes."""

from pathlib import Path

import yaml
from release import IMAGE, Release, Writer, manual
from sandbox import enter, wait_for

HEADING = "Moving from the manifest of 0.5"
MANIFEST = Path(__file__).with_name("manifest-0.5.yaml")
# The commands in the manual of 0.5.
DEPLOY = f"""
for n in 1 2 3; do atoll cert --dir authority $n atoll-$n.atoll-nodes; done
install -D -m 600 -t secret authority/ca.pem authority/node-*.pem
openssl rand -hex 24 > secret/atoll.password
kubectl create secret generic atoll --from-file=secret --dry-run=client -o yaml | kubectl apply -f -
sed "s|registry.example.com/atoll|{IMAGE}:old|" {MANIFEST} | kubectl apply -f -
kubectl rollout status statefulset/atoll
"""


def identities():
    claims = release.get("persistentvolumeclaims")["items"]
    return [claim["metadata"]["uid"] for claim in claims], release.get("services/atoll")["spec"]["clusterIP"]


with enter() as sandbox:
    release = Release(sandbox)
    release.shell(DEPLOY)
    release.login["password"] = (release.directory / "secret/atoll.password").read_text().strip()
    wait_for("the cluster", lambda: release.sql("SELECT count(*) FROM atoll.nodes"), [3])
    writer = Writer(release)
    writer.check()
    before = identities()

    [values] = manual(HEADING, "yaml")
    [commands] = manual(HEADING)
    [install] = [line for line in commands.splitlines() if line.startswith("helm ")]
    release.values = {**yaml.safe_load(values), "image": {"repository": IMAGE, "tag": "new"}}

    print("migration")
    release.fails(install, "delete it with --cascade=orphan")
    with release.expect_restarts(3, 2, 1):
        release.shell(commands)
    writer.check()
    assert identities() == before
    assert sorted(release.sql("SELECT zone FROM atoll.nodes")) == ["a", "b", "c"]

    print("TLS for clients, with another authority's certificate")
    release.shell("""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db.example.com -addext subjectAltName=DNS:db.example.com \
            -keyout tls.key -out tls.crt
        kubectl create secret tls clients --cert tls.crt --key tls.key""")
    release.values["tls"] = {"existingSecret": "clients"}
    with release.expect_restarts(3, 2, 1):
        release.shell(manual("Upgrade")[0])
    release.login.update(host="db.example.com", sslmode="verify-full", sslrootcert=release.directory / "tls.crt")
    writer.check()

    print("a missing authority is not replaced")
    release.shell("kubectl delete secret atoll-authority")
    with release.expect_restarts():
        release.fails(manual("Upgrade")[0], "the Secret atoll-authority does not exist")
    writer.check()
