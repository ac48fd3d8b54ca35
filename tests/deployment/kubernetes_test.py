"""The Helm chart installs, scales, upgrades and renews a cluster, while a client writes and loses no row."""

import base64
import http.client
import json
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import psycopg
import yaml
from kubelet import unverified_tls
from release import IMAGE, NAMESPACE, ZONES, Release, Writer, manual
from sandbox import enter, wait_for

[UPGRADE] = manual("Upgrade")
NODES = "SELECT node FROM atoll.nodes WHERE state = 'alive' ORDER BY node"
OBJECTS = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
"""
# Stands for a definition of the Prometheus Operator.
DEFINITION = """
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: PLURAL.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: KIND, plural: PLURAL}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


def upgrade(options=""):
    return f"{UPGRADE.strip()} {options}"


def install():
    definitions = [
        DEFINITION.replace("KIND", kind).replace("PLURAL", f"{kind.lower()}s")
        for kind in ("PodMonitor", "PrometheusRule")
    ]
    release.shell(f"kubectl apply -f - <<'END'{OBJECTS}{''.join(definitions)}END")
    release.shell('kubectl create secret generic keys --from-literal=backup.keys="$(openssl rand -hex 32)"')
    [values] = manual("Install", "yaml")
    release.values = yaml.safe_load(values)
    release.values["image"] = {"repository": IMAGE, "tag": "old"}
    release.values["backup"] = {"existingClaim": "backups", "encryptionSecret": "keys"}
    release.values["monitoring"] = {"enabled": True}
    for block in manual("Install"):
        release.shell(block)
    release.login["password"] = (release.directory / "atoll.password").read_text()
    release.login.update(sslmode="verify-full", sslrootcert=release.directory / "ca.pem")

    assert release.sql(NODES) == [1, 2, 3]
    zones = [ZONES[release.kubelet.pods[f"atoll-{node}"].spec["nodeName"]] for node in (1, 2, 3)]
    assert sorted(zones) == ["a", "b", "c"]
    assert release.sql("SELECT zone FROM atoll.nodes ORDER BY node") == zones
    assert release.sql("SHOW max_connections") == [str(release.values["settings"]["limits"]["connections"])]
    try:
        release.connect(sslmode="disable")
    except psycopg.OperationalError as error:
        assert "TLS" in str(error) or "SSL" in str(error), error
    else:
        raise AssertionError("a client has connected without TLS")
    files = (
        release.kubelet.pods["atoll-2"]
        .containers["atoll"]
        .exec(["find", "/run/", "/var/", "-name", "*key.pem", "-or", "-name", "token"])
    )
    assert files == "/run/atoll/node/node-key.pem", files
    wait_for(
        "a backup",
        lambda: release.sql("SELECT last_backup_at IS NOT NULL AND encrypted AND log FROM atoll.repositories"),
        [True],
    )
    scrape()


def scrape():
    monitor = release.api.call("GET", "/apis/monitoring.coreos.com/v1/namespaces/default/podmonitors/atoll")
    [endpoint] = monitor["spec"]["podMetricsEndpoints"]

    def read(reference):
        return release.secret(reference["name"])[reference["key"]]

    login = ":".join(read(endpoint["basicAuth"][part]) for part in ("username", "password"))
    context = ssl.create_default_context(cadata=read(endpoint["tlsConfig"]["ca"]["secret"]))
    assert endpoint["scheme"] == "https"
    connection = http.client.HTTPConnection("atoll-2.atoll-nodes", 8080)
    plain = socket.create_connection((release.kubelet.pods["atoll-2"].host.address, 8080))
    connection.sock = context.wrap_socket(plain, server_hostname=endpoint["tlsConfig"]["serverName"])
    connection.request(
        "GET", endpoint["path"], headers={"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    )
    assert b"atoll_node_alive" in connection.getresponse().read()


def scale_up():
    release.values["replicas"] = 4
    with release.expect_restarts():
        release.shell(upgrade())
    assert release.sql(NODES) == [1, 2, 3, 4]


def scale_down():
    # The only replica of some fragments is on node 4, so they survive only if it is drained.
    release.sql("CREATE TABLE single (id int PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 8, replicas = 1)")
    release.sql("INSERT INTO single SELECT generate_series(1, 1000)")
    assert "node4" in release.sql("SELECT site FROM atoll.replicas WHERE table_name = 'single'")
    release.values["replicas"] = 3
    before = release.pods()
    release.shell(upgrade())
    del before["atoll-4"]
    wait_for("the remaining pods", release.pods, before)
    wait_for("the claim of node 4", lambda: release.get("persistentvolumeclaims/data-atoll-4"), None)
    assert release.sql("SELECT node FROM atoll.nodes ORDER BY node") == [1, 2, 3]
    assert release.sql("SELECT count(*) FROM single") == [1000]
    assert "node-4-key.pem" not in release.secret("atoll-certificates")


def abandon_scale_down():
    """A removed node's ID is used again. A removal that was interrupted is completed, and the node joins anew."""
    scale_up()
    release.shell("kubectl label persistentvolumeclaim data-atoll-4 atoll-removal=begun")
    claim = release.get("persistentvolumeclaims/data-atoll-4")["metadata"]["uid"]
    with release.expect_restarts(4):
        release.shell(upgrade())
    assert release.get("persistentvolumeclaims/data-atoll-4")["metadata"]["uid"] != claim
    assert release.sql(NODES) == [1, 2, 3, 4]
    # A rollback to three nodes drains the fourth too.
    release.shell("helm rollback atoll 3")
    release.values["replicas"] = 3
    assert release.sql("SELECT node FROM atoll.nodes ORDER BY node") == [1, 2, 3]
    wait_for("the remaining pods", lambda: len(release.pods()), 3)
    assert release.sql("SELECT count(*) FROM single") == [1000]


def upgrade_image():
    """The upgrade waits at first. All pods are ready, but a table in another database is being moved slowly."""
    other = {"dbname": "other db"}
    release.sql('CREATE DATABASE "other db"')
    release.sql("CREATE TABLE moved (id int PRIMARY KEY, text text) WITH (sites = 'main')", **other)
    release.sql("INSERT INTO moved SELECT id, repeat(md5(id::text), 50) FROM generate_series(1, 60000) id", **other)
    release.sql("ALTER CLUSTER SET copy_rate_limit = '1MB'")
    release.sql("MOVE FRAGMENT moved TO node2 WITH (wait = false)", **other)
    release.values["image"]["tag"] = "new"
    release.values["backup"].update(every="", keep="3 days")
    before = release.pods()
    with release.expect_restarts(3, 2, 1):
        upgrading = ThreadPoolExecutor().submit(release.shell, upgrade())
        wait_for("the hook", lambda: "moved at node2 is joining" in release.hook_log())
        assert release.pods() == before
        release.sql("DROP TABLE moved", **other)
        upgrading.result()
    assert {release.kubelet.pods[name].spec["containers"][0]["image"] for name in release.pods()} == {f"{IMAGE}:new"}
    assert release.sql("SELECT every IS NULL AND keep = '3 days' AND log FROM atoll.repositories") == [True]


def upgrade_with_node_down():
    lost = release.kubelet.pods["atoll-2"]
    lost.power_off()
    release.values["settings"]["lock_timeout"] = "7s"
    before = release.pods()
    release.fails(upgrade("--timeout 30s"), "post-upgrade")
    wait_for("the hook", lambda: "Waiting: node 2 is not ready." in release.hook_log())
    assert release.pods() == before
    writer.check()

    # The hook outlives Helm's timeout.
    with release.expect_restarts(3, 2, 1):
        lost.power_on()
        release.shell("kubectl wait --for=condition=complete --timeout=5m job/atoll-hook")
    assert release.sql("SHOW lock_timeout") == ["7s"]
    with release.expect_restarts():
        release.shell(upgrade())


def replace_disk():
    with release.expect_restarts(2):
        release.shell("kubectl delete pvc data-atoll-2 --wait=false; kubectl delete pod atoll-2")
        # This changes nothing, and waits until the node is ready.
        release.shell(upgrade())


def refuse_wrong_values():
    with release.expect_restarts():
        release.fails(upgrade("--set settings.limits.conections=5"), "unknown field `conections`")
    # This mistake shows only when a server starts. It must stop at the first node.
    before = release.pods()
    release.fails(
        upgrade("--set settings.backup_key_file=/missing,backup.encryptionSecret= --timeout 30s"), "post-upgrade"
    )
    wait_for(
        "the failing server",
        lambda: release.pods().get("atoll-3") != before["atoll-3"] and release.kubelet.pods["atoll-3"].starts > 1,
    )
    writer.check()
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "atoll-1"}}
    evict = f"kubectl create --raw {NAMESPACE}/pods/atoll-1/eviction -f - <<<'{json.dumps(eviction)}'"
    release.fails(evict, "disruption budget")
    with release.expect_restarts(3):
        release.shell(upgrade())
    assert all(release.pods()[name] == before[name] for name in ("atoll-1", "atoll-2"))


def renew_certificates():
    def presented(node):
        with socket.create_connection((release.kubelet.pods[f"atoll-{node}"].host.address, 8080)) as plain:
            return unverified_tls().wrap_socket(plain).getpeercert(binary_form=True)

    before = release.secret("atoll-certificates")
    starts = [release.kubelet.pods[name].starts for name in release.pods()]
    with release.expect_restarts():
        [block] = manual("Certificates and secrets")
        release.shell(f"{block}kubectl wait --for=condition=complete --timeout=2m job/renew-now")
        after = release.secret("atoll-certificates")
        assert after["ca.pem"] == before["ca.pem"]
        for node in (1, 2, 3):
            assert after[f"node-{node}.pem"] != before[f"node-{node}.pem"]
            wait_for(
                f"the certificate of node {node}",
                lambda: presented(node),
                ssl.PEM_cert_to_DER_cert(after[f"node-{node}.pem"]),
            )
    assert [release.kubelet.pods[name].starts for name in release.pods()] == starts


def reinstall():
    release.shell("helm uninstall atoll")
    wait_for("the pods", release.pods, {})
    release.shell(manual("Install")[0])
    assert release.sql(NODES) == [1, 2, 3]


with enter() as sandbox:
    release = Release(sandbox)
    install()
    writer = Writer(release)
    for step in (
        scale_up,
        scale_down,
        abandon_scale_down,
        upgrade_image,
        upgrade_with_node_down,
        refuse_wrong_values,
        replace_disk,
        renew_certificates,
        reinstall,
    ):
        print(step.__name__)
        step()
        writer.check()
