"""Logins with the passwords of OpenLDAP."""
import contextlib
import os
import socket

from clients import Connection, basic
from servers import Directory

PEOPLE = "ou=people,dc=example,dc=com"
SIMPLE = f'ldapprefix="uid=" ldapsuffix=",{PEOPLE}"'
ACCOUNT = 'ldapbinddn="cn=reader,dc=example,dc=com" ldapbindpasswd=reader-secret'
SEARCH = f'ldapbasedn="{PEOPLE}" {ACCOUNT}'
# This name has special characters of both filters and distinguished names.
ODD = "o,b(r)*\\ é"


def ldaps(directory, authority="ca.pem"):
    return f"ldapserver=localhost:{directory.tls_port} ldapscheme=ldaps ldapcafile={os.path.abspath(authority)}"


def start_tls(*ports, host="localhost"):
    servers = " ".join(f"{host}:{port}" for port in ports)
    return f'ldapserver="{servers}" ldaptls=1 ldapcafile={os.path.abspath("ca.pem")}'


def set_rule(atoll, options):
    atoll.set_rules(f"host all all all ldap {options}")


def simple_bind(atoll, ports):
    with Directory(*ports[:2]) as directory:
        atoll.create_roles("ann", ODD, "eve,ou=guests", "nobody")
        atoll.administrator.execute("ALTER ROLE ann REPLICATION")
        set_rule(atoll, f"{ldaps(directory)} {SIMPLE}")
        for log_in in [atoll.psql, atoll.psycopg, atoll.jdbc]:
            assert log_in("ann", "ann-secret") == "ann"
        assert atoll.psycopg("ann", "wrong-secret") is None
        assert atoll.http(basic("ann", "ann-secret")) == "ann"
        assert atoll.password(ODD, "odd-secret") == ODD
        assert atoll.password("ann", "ann-secret", replication="database") == "ann"
        assert atoll.password("ann", "wrong-secret", replication="database") is None
        # The directory would accept the first two. Bob has no role.
        denied = [("ann", ""), ("eve,ou=guests", "eve-secret"), ("nobody", "ann-secret"), ("bob", "ann-secret")]
        for user, password in denied:
            assert atoll.password(user, password) is None, user
            assert atoll.http(basic(user, password)) is None, user
        directory.change_password(f"uid=ann,{PEOPLE}", "ann-secret", "new-secret")
        assert atoll.password("ann", "ann-secret") is None
        assert atoll.password("ann", "new-secret") == "ann"
        atoll.assert_logged("invalid credentials")
        atoll.assert_not_logged("-secret")


def search_and_bind(atoll, ports):
    with Directory(*ports[:2]) as directory:
        patterns = ["an*", "ann)(cn=*", "\\61nn"]
        atoll.create_roles("ann", "eve", ODD, "Twin", "Guest", *patterns)
        set_rule(atoll, f"{start_tls(directory.port)} {SEARCH}")
        for user, password in [("ann", "ann-secret"), ("eve", "eve-secret"), (ODD, "odd-secret")]:
            assert atoll.password(user, password) == user
            assert atoll.password(user, "reader-secret") is None
            assert atoll.password(user, "") is None
        for user in patterns:
            assert atoll.password(user, "ann-secret") is None, user
        # Both twins have this password.
        set_rule(atoll, f'{ldaps(directory)} {SEARCH} ldapsearchfilter="(|(uid=$username)(sn=$username))"')
        assert atoll.password("Guest", "eve-secret") == "Guest"
        assert atoll.password("Twin", "ann-secret") is None
        set_rule(atoll, f'ldapurl="ldap://127.0.0.1:{directory.port}/{PEOPLE}?uid?one" {ACCOUNT}')
        assert atoll.password("ann", "ann-secret") == "ann"
        assert atoll.password("eve", "eve-secret") is None
        set_rule(atoll, f"{ldaps(directory)} {SEARCH.replace('reader-secret', 'old-secret')}")
        assert atoll.password("ann", "ann-secret") is None
        atoll.assert_logged("no such user", "several entries", "ldapbinddn")
        atoll.assert_not_logged("-secret")


def groups(atoll, ports):
    with Directory(*ports[:2]) as directory:
        atoll.create_roles("analyst", "bob")
        atoll.set_maps('staff "group:cn=analysts,ou=groups,dc=example,dc=com" analyst')
        for options in [
            f"{SIMPLE} ldapgroupattribute=memberOf",
            f'{SEARCH} ldapgroupbasedn="ou=groups,dc=example,dc=com"',
        ]:
            set_rule(atoll, f"{ldaps(directory)} {options} map=staff")
            assert atoll.password("ann", "ann-secret") == "analyst"
            assert atoll.http(basic("ann", "ann-secret")) == "analyst"
            assert atoll.password("ann", "wrong-secret") is None
            assert atoll.password("bob", "ann-secret") is None
        assert atoll.password(ODD, "odd-secret") == "analyst"
        method = f"ldap {ldaps(directory)} {SIMPLE} ldapgroupattribute=memberOf map=staff"
        for rules, reason in [
            ([f"host all ann all {method}"], "which this rule does not select"),
            (["host all analyst all reject", f"host all all all {method}"], "which the earlier line 2 selects"),
        ]:
            atoll.set_rules(*rules)
            assert atoll.password("ann", "ann-secret") is None
            atoll.assert_logged(reason)


def foreign_servers(atoll, ports):
    with Directory(*ports[:2]) as directory:
        atoll.create_roles("ann")
        for options in [
            ldaps(directory, "other.pem"),
            ldaps(directory, "missing.pem"),
            start_tls(directory.port, host="127.0.0.1"),
            f"ldapserver=localhost:{directory.tls_port} ldapscheme=ldaps",
        ]:
            set_rule(atoll, f"{options} {SIMPLE}")
            assert atoll.password("ann", "ann-secret") is None, options
        atoll.assert_logged("UnknownIssuer", "missing.pem", "not valid for name")
    refusal = bytes.fromhex("300c 020101 7807 0a0102 0400 0400")
    result_without_fields = bytes.fromhex("3005 020101 6100")
    too_large = bytes.fromhex("3084 7fffffff")
    plain = f"ldapserver=127.0.0.1:{ports[2]}"
    for options, response in [(start_tls(ports[2]), refusal), (plain, result_without_fields), (plain, too_large)]:
        set_rule(atoll, f"{options} {SIMPLE}")
        with socket.create_server(("127.0.0.1", ports[2])) as listener:
            listener.settimeout(60)
            login = Connection(atoll.sql_port, "ann").send_password("ann-secret")
            with listener.accept()[0] as server:
                request = server.recv(1000)
                server.sendall(response)
                assert login.role() is None
                assert (b"ann-secret" in request + server.recv(1000)) == (options == plain)
    atoll.assert_logged("StartTLS was refused", "not valid LDAP", "too large")


def outage(atoll, ports):
    with Directory(*ports[:2]) as directory, socket.create_server(("127.0.0.1", ports[2]), backlog=200) as hung:
        atoll.create_roles("ann", "bob", "eve")
        # The first two rules count as different directories. The first server of the third is down.
        atoll.set_rules(
            f"host all bob all ldap {start_tls(ports[2])} {SIMPLE}",
            f"host all eve all ldap ldapserver=127.0.0.1:{ports[2]} {SIMPLE}",
            f"host all ann all ldap {start_tls(ports[3], directory.port)} {SIMPLE}",
        )
        logins = [Connection(atoll.sql_port, user) for user in ["bob", "eve"] * 70]
        for login in logins:
            login.send_password("ann-secret")
        assert atoll.password("ann", "ann-secret") == "ann"
        assert [login.role() for login in logins] == [None] * len(logins)
        # Each login that has waited has left its connection in the backlog.
        hung.setblocking(False)
        waited = 0
        with contextlib.suppress(BlockingIOError):
            while True:
                hung.accept()[0].close()
                waited += 1
        assert 0 < waited < 128, waited
        atoll.assert_logged("too many logins are waiting", "no answer within")
