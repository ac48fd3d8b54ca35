"""deploy/compose.yaml forms one cluster, and keeps it over new IP addresses and a lost volume."""

import shutil

import yaml
from compose import FILE, Compose
from sandbox import REPOSITORY, check_prometheus, enter, wait_for

NODES = ["node1", "node2", "node3"]


def sql(compose, node, statement):
    """Connects from the next node's container, so that the password is needed."""
    client = compose.containers[NODES[(NODES.index(node) + 1) % 3]]
    command = ["atoll", "sql", "--format=unaligned", "-qtc", statement, f"postgres://atoll@{node}:5433/atoll"]
    return client.exec(command, {"PGPASSWORD": client.exec(["cat", "/run/secrets/password"])})


def up(compose):
    compose.up()
    compose.containers["metrics-role"].wait_until_completed()
    for node in NODES:
        alive = "SELECT count(*) FROM atoll.nodes WHERE state = 'alive' AND node IN (SELECT node FROM atoll.sites)"
        wait_for(f"the nodes that {node} sees", lambda: sql(compose, node, alive), "3")


def check_rows(compose):
    pending = "SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'"
    for node in NODES:
        wait_for(f"replicas that {node} sees out of service", lambda: sql(compose, node, pending), "0")
        wait_for(f"the rows through {node}", lambda: sql(compose, node, "SELECT sum(id) FROM t"), "5050")
        wait_for(f"the default table through {node}", lambda: sql(compose, node, "SELECT sum(id) FROM d"), "5050")


def check_file(compose):
    for name, service in compose.services.items():
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", [])), name
        sources = [volume.split(":")[0] for volume in service["volumes"]]
        assert all((FILE.parent / source).is_file() for source in sources if source.startswith(".")), name
        assert ("authority" in sources) == ("user" in service) == (name == "secrets"), name


def check_example_volumes():
    """`down` discards anonymous volumes, so each database server needs a named one of its own."""
    directories = {"mariadb": "/var/lib/mysql", "postgres": "/var/lib/postgresql/data"}
    for example in "middleware", "news":
        file = yaml.safe_load((REPOSITORY / "examples" / example / "compose.yaml").read_text())
        for name, service in file["services"].items():
            if directory := directories.get(service["image"].split(":")[0]):
                assert f"{name}:{directory}" in service.get("volumes", []) and name in file["volumes"], name


def check_secrets(compose):
    for node in NODES:
        container = compose.containers[node]
        assert container.exec(["id", "-u"]) != "0"
        assert container.exec(["ls", "/run/secrets"]).split() == ["ca.pem", "node-key.pem", "node.pem", "password"]
    volumes = [compose.volume(f"{name}-secrets") for name in ("node1", "prometheus", "grafana")]
    passwords = {(volume / "password").read_text() for volume in volumes}
    assert len(passwords) == 3 and all(len(password) > 30 for password in passwords)


with enter() as sandbox:
    compose = Compose(sandbox)
    check_file(compose)
    check_example_volumes()

    print("The first start")
    up(compose)
    check_secrets(compose)
    options = "fragments = 3, replicas = 3, replication = 'all', on_replica_down = 'catch_up'"
    sql(compose, "node1", f"CREATE TABLE t (id int PRIMARY KEY) PARTITION BY HASH (id) WITH ({options})")
    sql(compose, "node2", "INSERT INTO t SELECT generate_series(1, 100)")
    sql(compose, "node3", "CREATE TABLE d AS TABLE t")
    check_rows(compose)

    print("All containers return with other addresses")
    addresses = {compose.containers[node].host.address for node in NODES}
    compose.down()
    up(compose)
    assert addresses.isdisjoint(compose.containers[node].host.address for node in NODES)
    check_rows(compose)

    print("Node 1 returns with another address and an empty volume, and init runs again")
    compose.down("node1")
    shutil.rmtree(compose.volume("node1-data"))
    up(compose)
    check_rows(compose)
    sql(compose, "node1", "INSERT INTO t VALUES (0)")
    assert sql(compose, "node3", "SELECT count(*) FROM t") == "101"

    if "prometheus" in compose.containers:
        check_prometheus(compose.containers["prometheus"].host, [f"{node}:8080" for node in NODES])
