"""The server under test, and the ways to log in to it. Each returns the session's role, or None after a denial."""
import base64
import http.client
import itertools
import json
import os
import pathlib
import socket
import struct
import subprocess

import psycopg
import psycopg.sql

HERE = pathlib.Path(__file__).resolve().parent
JARS = ":".join(f"/usr/share/java/{name}.jar" for name in ["postgresql", "scram-client", "scram-common"])
SOURCES = itertools.count(2)


def new_source():
    """Returns a loopback address that has had no failed login, so that it is not slowed."""
    number = next(SOURCES)
    return (f"127.0.{number // 250}.{number % 250 + 1}", 0)


def basic(user, password):
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class Connection:
    """Speaks the protocol directly, for messages that drivers do not send."""

    def __init__(self, port, user, **parameters):
        self.socket = socket.create_connection(("127.0.0.1", port), 60, new_source())
        self.input = self.socket.makefile("rb")
        parameters.update(user=user, database="atoll")
        pairs = "".join(f"{name}\0{value}\0" for name, value in parameters.items())
        self.send(b"", struct.pack("!i", 3 << 16) + pairs.encode() + b"\0")

    def send(self, tag, body):
        self.socket.sendall(tag + struct.pack("!i", len(body) + 4) + body)

    def receive(self):
        tag, length = struct.unpack("!ci", self.input.read(5))
        return tag, self.input.read(length - 4)

    def expect_request(self, code):
        """Returns the data of the next message, which must be this request of authentication."""
        tag, body = self.receive()
        assert (tag, body[:4]) == (b"R", struct.pack("!i", code)), (tag, body)
        return body[4:]

    def send_password(self, password):
        self.expect_request(3)
        self.send(b"p", password.encode() + b"\0")
        return self

    def send_token(self, token):
        assert self.expect_request(10) == b"OAUTHBEARER\0\0"
        response = f"n,,\x01auth={token and 'Bearer ' + token}\x01\x01".encode()
        self.send(b"p", b"OAUTHBEARER\0" + struct.pack("!i", len(response)) + response)
        return self

    def role(self):
        """Completes the login, and closes the connection."""
        with self.socket, self.input:
            while True:
                tag, body = self.receive()
                if tag == b"E":
                    assert b"\0C28" in body, body
                    return None
                if tag == b"R" and body[:4] == struct.pack("!i", 11):
                    self.send(b"p", b"\x01")
                if tag == b"Z":
                    self.send(b"Q", b"SELECT current_user\0")
                if tag == b"D":
                    return body[6:].decode()


class Atoll:
    def __init__(self, sql_port, http_port, log):
        self.sql_port = sql_port
        self.http_port = http_port
        self.log = pathlib.Path(log)
        self.address = f"host=127.0.0.1 port={sql_port} dbname=atoll"
        self.administrator = psycopg.connect(self.address, user="atoll", autocommit=True)

    def create_roles(self, *names):
        for name in names:
            self.administrator.execute(psycopg.sql.SQL("CREATE ROLE {} LOGIN").format(psycopg.sql.Identifier(name)))

    def set_maps(self, *lines):
        self.administrator.execute("ALTER CLUSTER SET user_maps = $$" + "\n".join(lines) + "$$")

    def set_rules(self, *lines):
        lines = ["host all atoll 127.0.0.1/32 trust", *lines]
        self.administrator.execute("ALTER CLUSTER SET host_rules = $$" + "\n".join(lines) + "$$")

    def password(self, user, password, **parameters):
        return Connection(self.sql_port, user, **parameters).send_password(password).role()

    def oauth(self, user, token):
        return Connection(self.sql_port, user).send_token(token).role()

    def http(self, authorization, role=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, 60, new_source())
        headers = {"Authorization": authorization, "Content-Type": "application/json"}
        if role:
            headers["Atoll-Role"] = role
        connection.request("POST", "/query", json.dumps({"query": "SELECT current_user AS role"}), headers)
        response = connection.getresponse()
        body = json.load(response)
        connection.close()
        assert response.status in (200, 401), (response.status, body)
        return body["data"][0]["role"] if response.status == 200 else None

    def psycopg(self, user, password):
        try:
            with psycopg.connect(self.address, user=user, password=password) as connection:
                return connection.execute("SELECT current_user").fetchone()[0]
        except psycopg.OperationalError as error:
            assert "authentication failed" in str(error), error
            return None

    def psql(self, user, password):
        programs = pathlib.Path(os.environ.get("ATOLL_TEST_POSTGRES18", "/nonexistent"))
        psql = programs / "psql" if programs.exists() else "psql"
        command = [psql, "-XAtw", "-U", user, "-d", self.address, "-c", "SELECT current_user"]
        return run_client(command, PGPASSWORD=password)

    def jdbc(self, user, password):
        url = f"jdbc:postgresql://127.0.0.1:{self.sql_port}/atoll"
        return run_client(["java", "-cp", JARS, HERE / "Login.java", url, user], PGPASSWORD=password)

    def assert_logged(self, *texts):
        log = self.log.read_text()
        assert all(text in log for text in texts), (texts, log)

    def assert_not_logged(self, *secrets):
        log = self.log.read_text()
        assert not any(secret in log for secret in secrets), log


def run_client(command, **environment):
    result = subprocess.run(command, env={**os.environ, **environment}, capture_output=True, text=True, check=False)
    assert result.returncode == 0 or "authentication failed" in result.stderr, result.stderr
    return result.stdout.strip() or None
