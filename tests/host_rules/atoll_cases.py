"""The cases that concern only Atoll: changes through SQL, HTTP, reloads, proxies and the slowing of failures."""
import concurrent.futures
import hashlib
import json
import os
import pathlib
import subprocess
import time

import psycopg
from authority import openssl, publish, revocation_list
from servers import TLS, basic, is_listening, setting, sqlstate_of, wait_until

ROUTES = [
    "GET /status", "GET /metrics", "GET /metrics/1", "GET /timestamp", "POST /select-quorum", "POST /elect-leader",
    "POST /tokens", "POST /blobs", "GET /blobs/0", "GET /data/records/1", "POST /cluster/actions/rebalance", "GET /one",
]


def changes(atoll):
    atoll.start(*TLS)
    admin = atoll.admin
    admin.execute("CREATE ROLE atoll_admin; CREATE ROLE ann LOGIN IN ROLE atoll_admin, pg_read_all_data")
    admin.execute("CREATE ROLE root SUPERUSER")
    ldap = "ldap ldapserver=localhost ldapbasedn=dc=a ldapbinddn=cn=b ldapbindpasswd=sesame"
    rules = f"host all root 192.0.2.0/24 {ldap}\nhost all all all trust"
    admin.execute(setting("host_rules", rules))
    with atoll.connect("ann") as ann:
        for statement in [setting("host_rules", rules), "ALTER CLUSTER RESET user_maps", "TABLE pg_hba_file_rules",
                          "TABLE pg_ident_file_mappings", "TABLE atoll.authentication"]:
            assert sqlstate_of(ann, statement) == "42501", statement
    admin.execute("SET ROLE root")
    for text, expected in [
        ("host all all all trusty", "F0000"),
        ("host all all all pam", "0A000"),
        ("", "55000"),
        ("host all root all trust", "55000"),
        ("hostssl all all all trust", "55000"),
        ("host all all all reject", "55000"),
        ("host all all all scram-sha-256", "55000"),
        (f"host all all all {ldap}", "55000"),
    ]:
        assert sqlstate_of(admin, setting("host_rules", text)) == expected, text
    admin.execute("RESET ROLE")
    assert atoll.http_login(query="ALTER CLUSTER SET host_rules = 'hostnossl all all all trust'") == 409
    assert admin.execute("SELECT host_rules FROM atoll.authentication").fetchone() == (rules,)
    assert "sesame" not in atoll.log.read_text()

    # A session depends on the map through which it has logged in.
    atoll.set_rules("hostssl all root all cert map=roots", "roots ann root")
    admin.execute("ALTER ROLE root LOGIN")
    with atoll.connect("root", certificate="ann") as root:
        assert sqlstate_of(root, "ALTER CLUSTER RESET user_maps") == "55000"
        try:
            root.execute(setting("user_maps", "roots bob root"))
            raise AssertionError("the map locks the session out")
        except psycopg.Error as error:
            assert "does not map the certificate" in str(error), error
        root.execute(setting("host_rules", "hostssl all root all cert map=roots"))
    assert atoll.login("atoll", dbname="postgres") != "ok"

    atoll.launch()
    assert atoll.login("atoll") != "ok"
    atoll.start("--unlock-superusers")
    assert atoll.login("ann") != "ok"
    atoll.admin.execute("ALTER CLUSTER RESET host_rules")
    assert atoll.login("ann") == "ok"


def http_routes(atoll):
    atoll.start()
    admin = atoll.admin
    admin.execute("CREATE ROLE ann LOGIN SUPERUSER PASSWORD 'pw'; CREATE ENDPOINT GET '/one' AS SELECT 1 AS one")
    admin.execute("CREATE DATABASE sales")
    ann = basic("ann", "pw")
    token = {"Authorization": "Bearer " + json.loads(atoll.request("POST /tokens", ann, {})[1])["token"]}
    atoll.set_rules("""host all   ann 127.0.0.2/32 reject
                       host sales ann 127.0.0.3/32 md5
                       host atoll ann 127.0.0.4/32 scram-sha-256
                       host all   ann 127.0.0.5/32 trust""")
    for headers in [ann, token]:
        for route in ROUTES:
            assert atoll.request(route, headers, source="127.0.0.2")[0] == 401, route
            assert atoll.request(route, source="127.0.0.4")[0] == 401, route
        assert atoll.http_login(headers, source="127.0.0.4") == "ann"
        assert atoll.http_login(headers, source="127.0.0.2") == 401
        assert atoll.http_login(headers, source="127.0.0.3") == 401
        assert atoll.http_login(headers, database="sales", source="127.0.0.3") == "ann"
        assert atoll.http_login(headers, database="sales", source="127.0.0.4") == 401
        assert atoll.http_login(headers, "SELECT 1" + " " * 70000, "sales", source="127.0.0.4") == 401
        assert atoll.http_login({**headers, "Host": "db.example"}, source="127.0.0.5") == "ann"
    atoll.await_log("127.0.0.2", "rejects connection", "line 2 of host_rules")
    assert atoll.request("GET /status", ann, source="127.0.0.4")[0] == 200
    assert atoll.http_login(basic("ann"), source="127.0.0.5") == "ann"
    assert atoll.http_login({**basic("ann"), "Host": "db.example"}, source="127.0.0.5") == 401
    for route in ["GET /health", "GET /ready", "GET /console/"]:
        assert atoll.request(route, source="127.0.0.2")[0] == 200, route
    for source, sees_endpoints in [("127.0.0.2", False), ("127.0.0.4", True)]:
        status, document = atoll.request("GET /openapi.json", ann, source=source)
        assert (status, "/one" in json.loads(document)["paths"]) == (200, sees_endpoints), source

    # `postgres` is another name of the default database.
    atoll.set_rules("host atoll ann all reject\nhost all ann all trust")
    assert "rejects connection" in atoll.login("ann", dbname="postgres")
    assert atoll.http_login(ann, database="postgres") == 401


def recorded_methods(atoll):
    atoll.start()
    admin = atoll.admin
    admin.execute("CREATE ROLE ann LOGIN PASSWORD 'pw'; ALTER ROLE ann SET log_connections = on")
    assert atoll.login("ann", password="pw") == "ok"
    atoll.await_log('"method":"scram-sha-256"', '"outcome":"ok"')
    assert atoll.login("ann", password="wrong") != "ok"
    atoll.await_log('"method":"scram-sha-256"', '"outcome":"denied"')
    admin.execute(f"ALTER ROLE ann PASSWORD 'md5{hashlib.md5(b'pwann').hexdigest()}'")
    assert atoll.login("ann", password="pw") == "ok"
    atoll.await_log('"method":"md5"', '"outcome":"ok"')


def revocation(atoll):
    atoll.start(*TLS)
    atoll.admin.execute("CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; CREATE ROLE guest LOGIN")
    atoll.set_rules("hostssl all all all cert map=people", "people ann ann\npeople ann guest\npeople /^(.*)@ \\1")
    assert atoll.http_login(certificate="bob") == "bob"
    assert atoll.http_login({"Atoll-Role": "guest"}, certificate="ann") == "guest"
    assert atoll.http_login({"Atoll-Role": "bob"}, certificate="ann") == 401
    assert atoll.http_login(basic("ann")) == 401
    for name in ["expired", "revoked", "foreign", "for_servers", "self_made"]:
        assert atoll.http_login(certificate=name) == 401, name

    url = f"postgres://ann@127.0.0.1:{atoll.port}/atoll?sslmode=require&sslcert=ann.pem&sslkey=ann.key"
    assert "ann" in subprocess.check_output([atoll.program, "sql", "-c", "SELECT current_user", url], text=True)

    def expect_refusal(user, reason):
        wait_until(lambda: reason in atoll.login(user, certificate=user), reason)

    connection = atoll.http_connection(certificate="ann")
    assert atoll.http_login(connection=connection) == "ann"
    publish(revocation_list("ca", "ann"), revocation_list("branch"))
    expect_refusal("ann", "revoked")
    wait_until(lambda: atoll.http_login(connection=connection) == 401, "the revocation on an open connection")
    assert atoll.login("bob", certificate="bob") == "ok"
    publish(revocation_list("impostor"), revocation_list("branch"))
    expect_refusal("ann", "no revocation list")
    publish(revocation_list("ca", "branch"), revocation_list("branch"))
    expect_refusal("bob", "revoked")
    publish("damaged")
    atoll.await_log("could not reload")
    assert atoll.login("ann", certificate="ann") == "ok"
    publish(revocation_list("ca", options=["-crl_lastupdate", "20010101000000Z", "-crl_nextupdate", "20010102000000Z"]))
    expect_refusal("ann", "list has expired")


def jdbc(atoll):
    atoll.start(*TLS)
    atoll.admin.execute("CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN PASSWORD 'pw'")
    atoll.set_rules("hostssl all ann all cert\nhostssl all bob all password")
    openssl("pkcs12", "-export", "-name", "user", "-in", "ann.pem", "-inkey", "ann.key", "-out", "ann.p12", "-passout", "pass:pw")
    jars = ":".join(f"/usr/share/java/{name}.jar" for name in ["postgresql", "scram-client", "scram-common"])
    program = pathlib.Path(__file__).resolve().parent.parent / "sign_on/Login.java"
    url = f"jdbc:postgresql://localhost:{atoll.port}/atoll?sslmode=verify-full&sslrootcert=ca.pem"
    for user, options in [("ann", "&sslkey=ann.p12&sslpassword=pw"), ("bob", "")]:
        command = ["java", "-cp", jars, program, url + options, user]
        assert subprocess.check_output(command, env={**os.environ, "PGPASSWORD": "pw"}, text=True).strip() == user


def proxies(atoll):
    atoll.start("--trusted-proxies=127.0.0.8/31")
    atoll.admin.execute("CREATE ROLE ann LOGIN")
    atoll.set_rules("host all ann 192.0.2.1/32 trust\nhost all ann 127.0.0.1/32 trust\nhost all ann 127.0.0.8/31 trust")
    header = lambda client: f"PROXY TCP4 {client} 127.0.0.1 1000 5433\r\n".encode()
    assert atoll.raw_login("ann", "127.0.0.9", header("192.0.2.1")) == "ok"
    assert atoll.raw_login("ann", "127.0.0.9", header("192.0.2.2")) == "28000"
    atoll.await_log("192.0.2.2:1000", "no pg_hba.conf entry")
    assert atoll.raw_login("ann", "127.0.0.9", b"PROXY UNKNOWN\r\n") == "28000"
    assert atoll.raw_login("ann", "127.0.0.9") == "closed"
    assert atoll.raw_login("ann", "127.0.0.7", header("192.0.2.1")) == "closed"

    sql_port, http_port = atoll.free_ports
    for version in ["send-proxy", "send-proxy-v2"]:
        lines = ["defaults", "mode tcp", "timeout connect 1m", "timeout client 1m", "timeout server 1m"]
        for own, target in [(sql_port, atoll.port), (http_port, atoll.http_port)]:
            lines += [f"listen port{own}", f"bind 127.0.0.1:{own}", f"server db 127.0.0.1:{target} source 127.0.0.8 {version}"]
        pathlib.Path("haproxy.cfg").write_text("\n".join(lines) + "\n")
        with subprocess.Popen(["/usr/sbin/haproxy", "-db", "-f", "haproxy.cfg"]) as haproxy:
            try:
                wait_until(lambda: is_listening(sql_port) and is_listening(http_port), "HAProxy")
                use_proxy(atoll, sql_port, http_port)
            finally:
                haproxy.kill()


def use_proxy(atoll, sql_port, http_port):
    query = "SELECT host(client_addr) FROM pg_stat_activity WHERE pid = pg_backend_pid()"
    for source, expected in [("127.0.0.1", "127.0.0.1"), ("127.0.0.2", 401)]:
        connection = atoll.http_connection(source)
        connection.port = http_port
        assert atoll.http_login(basic("ann"), query, connection=connection) == expected
    with atoll.connect("ann", port=sql_port) as ann, concurrent.futures.ThreadPoolExecutor() as pool:
        assert ann.execute(query).fetchone() == ("127.0.0.1",)
        sleep = pool.submit(sqlstate_of, ann, "SELECT pg_sleep(50)")
        wait_until(lambda: ann.cancel() or sleep.done(), "the cancellation")
        assert sleep.result() == "57014"


def failures(atoll):
    atoll.start()
    atoll.admin.execute("CREATE ROLE ann LOGIN PASSWORD 'pw'")
    atoll.set_rules("host all ann all password")
    started = time.monotonic()
    for _ in range(4):
        assert atoll.raw_login("ann", "127.0.0.2", password="no") == "28P01"
        assert atoll.http_login(basic("ann", "no"), source="127.0.0.2") == 401
    # The last three have waited, whichever port they used.
    assert time.monotonic() - started > 0.8
    assert atoll.raw_login("ann", "127.0.0.2", password="pw") == "ok"

    for _ in range(7):
        atoll.raw_login("ann", "127.0.0.3", password="no")
    with concurrent.futures.ThreadPoolExecutor(64) as pool:
        guesses = [pool.submit(atoll.raw_login, "ann", "127.0.0.3", password="no") for _ in range(64)]
        assert any(guess.result() == "53300" for guess in concurrent.futures.as_completed(guesses))
        assert atoll.raw_login("ann", "127.0.0.4", password="pw") == "ok"
        assert atoll.http_login(basic("ann", "pw"), source="127.0.0.4") == "ann"
        atoll.stop()
