"""The cases in which Atoll and PostgreSQL must agree."""
import hashlib

from servers import TLS

RULES = r"""
hostnossl all          plain            127.0.0.1/32             trust
hostssl   all          encrypted        127.0.0.1 255.255.255.0  trust
host      all          +staff           all                      reject  # Even indirectly.
host      sameuser     all              all                      trust
host      samerole     member           all                      trust
host      replication  all              all                      reject
host      "all",sales  seller,"x y"     all                      trust
host      all          strong,old       all                      scram-sha-256
host      all          either,older     all \
                                                                 md5
host      all          clear,oldest     all                      password
host      all          far              127.0.9.0/24             trust
host      all          expired,nologin,absent,unset all          password
host      all          ghost,nobody,lapsed all                   trust
local     all          all                                       peer
"""

FAILED = "password authentication failed"
NO_ENTRY = "no pg_hba.conf entry"


def expect(server, cases):
    for user, options, expected in cases:
        outcome = server.login(user, **options)
        assert outcome == "ok" if expected == "ok" else expected in outcome, (user, options, outcome)


def methods(server):
    server.start(*TLS)
    run = server.admin.execute
    for role in ["plain", "encrypted", "sales", "seller", "x y", "far", "unset"]:
        run(f'CREATE ROLE "{role}" LOGIN REPLICATION')
    for role in ["strong", "either", "clear"]:
        run(f"CREATE ROLE {role} LOGIN PASSWORD 'pw'")
    for role in ["old", "older", "oldest"]:
        run(f"CREATE ROLE \"{role}\" LOGIN PASSWORD 'md5{hashlib.md5(f'pw{role}'.encode()).hexdigest()}'")
    for role in ["expired", "lapsed"]:
        run(f"CREATE ROLE {role} LOGIN PASSWORD 'pw' VALID UNTIL '2001-01-01'")
    run("CREATE ROLE staff; CREATE ROLE team IN ROLE staff; CREATE ROLE worker LOGIN NOINHERIT IN ROLE team")
    run("CREATE ROLE member LOGIN IN ROLE sales; CREATE ROLE boss LOGIN SUPERUSER")
    run("CREATE ROLE nologin PASSWORD 'pw'; CREATE ROLE nobody")
    run("CREATE DATABASE sales")
    server.set_rules(RULES)
    right = {"password": "pw"}
    wrong = {"password": "no"}
    expect(server, [
        ("plain", {}, "ok"),
        ("plain", {"replication": "database"}, "ok"),
        ("plain", {"sslmode": "require"}, NO_ENTRY),
        ("encrypted", {"sslmode": "require"}, "ok"),
        ("encrypted", {}, 'for host "127.0.0.1", user "encrypted", database "atoll", no encryption'),
        ("worker", {}, "pg_hba.conf rejects connection"),
        ("boss", {}, NO_ENTRY),
        ("sales", {"dbname": "sales"}, "ok"),
        ("sales", {}, NO_ENTRY),
        ("member", {"dbname": "sales"}, "ok"),
        ("member", {}, NO_ENTRY),
        ("x y", {"dbname": "sales"}, "ok"),
        ("seller", {}, NO_ENTRY),
        ("seller", {"replication": "database"}, NO_ENTRY),
        ("strong", {**right, "require_auth": "scram-sha-256"}, "ok"),
        ("strong", {**right, "sslmode": "require", "channel_binding": "require"}, "ok"),
        ("strong", wrong, FAILED),
        ("old", right, FAILED),
        ("either", {**right, "require_auth": "scram-sha-256"}, "ok"),
        ("older", {**right, "require_auth": "md5"}, "ok"),
        ("older", wrong, FAILED),
        ("clear", {**right, "require_auth": "password"}, "ok"),
        ("clear", wrong, FAILED),
        ("oldest", right, "ok"),
        ("oldest", wrong, FAILED),
        *[(role, right, FAILED) for role in ["expired", "absent", "unset"]],
        ("nologin", right, "FATAL"),
        ("lapsed", {}, "ok"),
        ("nobody", {}, "is not permitted to log in"),
        ("ghost", {}, 'role "ghost"'),
        ("far", {}, NO_ENTRY),
    ])
    assert server.raw_login("far", "127.0.9.1") == "ok"
    assert server.raw_login("unset", "127.0.0.1") == "28P01"
    query = """SELECT line_number, type, database, user_name, address, netmask, auth_method, options, error
               FROM pg_hba_file_rules WHERE line_number IN (4, 9, 11, 17) ORDER BY 1"""
    assert run(query).fetchall() == [
        (4, "hostssl", ["all"], ["encrypted"], "127.0.0.1", "255.255.255.0", "trust", None, None),
        (9, "host", ["all", "sales"], ["seller", "x y"], "all", None, "trust", None, None),
        (11, "host", ["all"], ["either", "older"], "all", None, "md5", None, None),
        (17, "local", ["all"], ["all"], None, None, "peer", None, None),
    ]
    if server.has_patterns:
        server.set_rules(r"""host /^sal "/^s[a-e]{1,2}l" all trust""")
        expect(server, [("seller", {"dbname": "sales"}, "ok"), ("seller", {}, NO_ENTRY)])


def certificates(server):
    server.start(*TLS)
    for role in ["ann", "bob", "by_subject", "any_holder", "both", "unchecked"]:
        server.admin.execute(f"CREATE ROLE \"{role}\" LOGIN PASSWORD 'pw'")
    rules = """hostssl all ann        all cert
               hostssl all bob        all cert map=mail
               hostssl all by_subject all cert map=subjects clientname=DN
               hostssl all any_holder all scram-sha-256 clientcert=verify-ca
               hostssl all both       all scram-sha-256 clientcert=verify-full
               hostssl all unchecked  all trust"""
    maps = r"""mail     /^(.*)@example\.com$ \1
               subjects "emailAddress=ann@example.com,CN=ann,O=Example\, Inc." by_subject"""
    server.set_rules(rules, maps)
    invalid = ["expired", "revoked", "foreign", "for_servers", "self_made"]
    expect(server, [
        ("ann", {"certificate": "ann"}, "ok"),
        ("ann", {"certificate": "ann", "ssl_max_protocol_version": "TLSv1.2"}, "ok"),
        ("ann", {"certificate": "bob"}, "certificate authentication failed"),
        ("ann", {"sslmode": "require"}, "connection requires a valid client certificate"),
        *[(role, {"certificate": name}, "connection") for name in invalid for role in ["ann", "unchecked"]],
        ("bob", {"certificate": "bob"}, "ok"),
        ("bob", {"certificate": "ann"}, "certificate authentication failed"),
        ("by_subject", {"certificate": "ann"}, "ok"),
        ("by_subject", {"certificate": "bob"}, "certificate authentication failed"),
        ("any_holder", {"certificate": "bob", "password": "pw"}, "ok"),
        ("any_holder", {"certificate": "bob", "password": "no"}, FAILED),
        ("any_holder", {"sslmode": "require", "password": "pw"}, "requires a valid client certificate"),
        ("both", {"certificate": "ann", "password": "pw"}, FAILED),
        ("unchecked", {"sslmode": "require"}, "ok"),
    ])
    with server.connect("bob", certificate="bob") as bob:
        query = "SELECT client_dn, issuer_dn, client_serial > 0 FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        assert bob.execute(query).fetchone() == ("/CN=bob@example.com", "/CN=Branch", True)
    query = "SELECT line_number, map_name, sys_name, pg_username FROM pg_ident_file_mappings ORDER BY 1"
    assert server.admin.execute(query).fetchone() == (1, "mail", r"/^(.*)@example\.com$", r"\1")
