"""Logins with the tokens of `oidc-provider`."""
import base64
import ctypes
import hashlib
import hmac
import json
import os
import pathlib
import time

from clients import Connection, basic
from servers import OpenIdProvider, fixed_responses


def options(provider, authority="ca.pem"):
    return f"issuer={provider.issuer} audience=urn:atoll scope=sql cafile={os.path.abspath(authority)}"


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def replace(token, part, **changes):
    """Changes fields of the header (0) or of the claims (1), and keeps the signature."""
    parts = token.split(".")
    fields = json.loads(base64.urlsafe_b64decode(parts[part] + "=="))
    parts[part] = encode(json.dumps({**fields, **changes}).encode())
    return ".".join(parts)


def invalid_tokens(provider, foreign):
    """Returns tokens for `ann` that must be denied, by their defects."""
    expired = provider.token("ann", lifetime=1)
    expiry = time.monotonic() + 1
    token = provider.token("ann")
    symmetric = replace(token, 0, alg="HS256").rpartition(".")[0]
    public_key = json.dumps(provider.request("/jwks")["keys"][0]).encode()
    tokens = {
        "expired": expired,
        "not valid yet": provider.token("ann", {"nbf": int(time.time()) + 300}),
        "another audience": provider.token("ann", resource="urn:other"),
        "another issuer": foreign.token("ann"),
        "another key": replace(foreign.token("ann"), 1, iss=provider.issuer),
        "changed claims": replace(provider.token("bob"), 1, sub="ann"),
        "unsigned": replace(token, 0, alg="none").rpartition(".")[0] + ".",
        "public key as a secret": symmetric + "." + encode(hmac.digest(public_key, symmetric.encode(), hashlib.sha256)),
        "truncated": token[:-4],
        "opaque": "ann-secret",
    }
    time.sleep(max(0, expiry - time.monotonic()))
    return tokens


def tokens(atoll, ports):
    with OpenIdProvider(ports[0]) as provider, OpenIdProvider(ports[1]) as foreign:
        atoll.create_roles("ann", "bob")
        token = provider.token("ann")
        large = provider.token("ann", {"groups": [f"group {number}" for number in range(1500)]})
        invalid = invalid_tokens(provider, foreign)
        for method, log_in in [("jwt", atoll.password), ("oauth", atoll.oauth)]:
            atoll.set_rules(f"host all all all {method} {options(provider)}")
            assert log_in("ann", token) == "ann"
            assert log_in("ann", large) == "ann"
            assert atoll.http(f"Bearer {token}") == "ann"
            assert atoll.http(basic("ann", token)) == "ann"
            assert log_in("bob", token) is None
            assert log_in("ann", "") is None
            assert atoll.http(f"Bearer {token}", role="bob") is None
            assert atoll.http(f"Bearer {provider.token('eve')}") is None
            for defect, text in invalid.items():
                assert log_in("ann", text) is None, defect
                assert atoll.http(f"Bearer {text}") is None, defect
                assert atoll.http(basic("ann", text)) is None, defect
        challenge = json.loads(Connection(atoll.sql_port, "ann").send_token("").expect_request(11))
        discovery = f"{provider.issuer}/.well-known/openid-configuration"
        assert challenge == {"status": "invalid_token", "openid-configuration": discovery, "scope": "sql"}
        assert foreign.key_requests() == 0
        atoll.assert_logged("has expired", "another audience", "wrong signature")
        atoll.assert_not_logged("eyJ", "-secret")


def claims_and_drivers(atoll, ports):
    with OpenIdProvider(ports[0]) as provider:
        atoll.create_roles("ann", "analyst")
        atoll.set_maps(r"staff /^(.*)@example\.com$ \1", "staff group:analysts analyst")
        atoll.set_rules(f"host all all all jwt {options(provider)} user_claim=email groups_claim=realm.roles map=staff")
        member = provider.token("ann", {"email": "ann@example.com", "realm": {"roles": ["analysts"]}})
        assert atoll.psql("ann", member) == "ann"
        assert atoll.jdbc("analyst", member) == "analyst"
        assert atoll.psycopg("analyst", member) == "analyst"
        assert atoll.http(f"Bearer {member}") == "ann"
        assert atoll.http(f"Bearer {member}", role="analyst") == "analyst"
        for role, claims in [
            ("analyst", {"email": "ann@example.com"}),
            ("analyst", {"email": "group:analysts"}),
            ("ann", {"email": "ann@example.com", "email_verified": False}),
            ("ann", {"email": "eve@example.org", "realm": {"roles": ["ann@example.com"]}}),
            ("ann", {}),
        ]:
            assert atoll.password(role, provider.token("eve", claims)) is None, claims


def rotation(atoll, ports):
    with OpenIdProvider(ports[0]) as provider:
        atoll.create_roles("ann")
        atoll.set_rules(f"host all all all jwt {options(provider)}")
        first = provider.token("ann")
        assert atoll.password("ann", first) == "ann"
        for key in ["RS256-a", "PS256-b", "ES384-c", "EdDSA-d"]:
            provider.publish(key, "ES256-first")
            assert atoll.password("ann", provider.token("ann")) == "ann", key
            assert atoll.password("ann", first) == "ann", key
        provider.publish("ES256-last")
        last = provider.token("ann")
        assert atoll.password("ann", last) == "ann"
        requests = provider.key_requests()
        start = time.monotonic()
        assert atoll.password("ann", first) is None
        for number in range(50):
            assert atoll.password("ann", replace(last, 0, kid=f"unknown {number}")) is None
        assert provider.key_requests() - requests <= 1 + (time.monotonic() - start) / 5
        assert atoll.password("ann", last) == "ann"
        atoll.set_rules(f"host all all all jwt {options(provider)} algorithms=RS256")
        assert atoll.password("ann", last) is None


def outage(atoll, ports):
    with OpenIdProvider(ports[0]) as provider, OpenIdProvider(ports[1]) as other:
        atoll.create_roles("ann", "bob", "eve")
        atoll.set_rules(
            f"host all ann all jwt {options(provider)}",
            f"host all bob all jwt {options(other)}",
            f"host all eve all jwt {options(other, 'other.pem')}",
        )
        token = provider.token("ann")
        with provider.hung():
            logins = [Connection(atoll.sql_port, "ann").send_password(token) for _ in range(10)]
            assert atoll.password("bob", other.token("bob")) == "bob"
            assert atoll.password("eve", other.token("eve")) is None
            assert [login.role() for login in logins] == [None] * 10
        atoll.assert_logged("no answer within", "UnknownIssuer")


def broken_documents(atoll, ports):
    origin = f"https://localhost:{ports[0]}"

    def document(name, keys):
        return 200, json.dumps({"issuer": f"{origin}/{name}", "jwks_uri": keys}).encode()

    # Each response belongs to the issuer with the first name of its path.
    cases = {
        "redirect": ((302, b""), "status 302"),
        "large": ((200, b" " * (2 << 20)), "length limit exceeded"),
        "page": ((200, b"<html>"), "not a discovery document"),
        "impostor": (document("other", f"{origin}/page"), "names the issuer"),
        "plain": (document("plain", f"http://localhost:{ports[0]}/page"), "does not begin with https://"),
        "keyless": (document("keyless", f"{origin}/page"), "not a key set"),
    }
    atoll.create_roles("ann")
    with fixed_responses(ports[0], {name: response for name, (response, _) in cases.items()}):
        for name, (_, reason) in cases.items():
            issuer = f"{origin}/{name}"
            atoll.set_rules(f"host all all all jwt issuer={issuer} audience=a cafile={os.path.abspath('ca.pem')}")
            parts = [{"alg": "RS256"}, {"iss": issuer}, {}]
            assert atoll.password("ann", ".".join(encode(json.dumps(part).encode()) for part in parts)) is None
            atoll.assert_logged(reason)


class BearerRequest(ctypes.Structure):
    """libpq's `PGoauthBearerRequest`."""

    _fields_ = [
        ("openid_configuration", ctypes.c_char_p),
        ("scope", ctypes.c_char_p),
        ("async", ctypes.c_void_p),
        ("cleanup", ctypes.c_void_p),
        ("token", ctypes.c_char_p),
        ("user", ctypes.c_void_p),
    ]


def libpq(atoll, ports):
    """conda-forge builds libpq without its device flow, so the hook for applications supplies the token."""
    library = ctypes.CDLL(str(pathlib.Path(os.environ["ATOLL_TEST_POSTGRES18"]).parent / "lib/libpq.so.5"))
    library.PQconnectdb.restype = ctypes.c_void_p
    library.PQerrorMessage.restype = ctypes.c_char_p
    with OpenIdProvider(ports[0]) as provider:
        atoll.create_roles("ann")
        atoll.set_rules(f"host all all all oauth {options(provider)}")
        settings = f"{atoll.address} user=ann oauth_issuer={provider.issuer} oauth_client_id=ann"

        def connect(token):
            requests = []

            @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(BearerRequest))
            def hook(_kind, _connection, request):
                requests.append((request.contents.openid_configuration.decode(), request.contents.scope))
                request.contents.token = token
                return 1

            library.PQsetAuthDataHook(hook)
            connection = ctypes.c_void_p(library.PQconnectdb(settings.encode()))
            error = library.PQerrorMessage(connection).decode()
            library.PQfinish(connection)
            assert requests == [(f"{provider.issuer}/.well-known/openid-configuration", b"sql")], (requests, error)
            return error

        assert connect(provider.token("ann").encode()) == ""
        assert "OAuth bearer authentication failed" in connect(provider.token("ann", resource="urn:other").encode())
