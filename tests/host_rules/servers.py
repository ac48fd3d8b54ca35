"""Atoll and PostgreSQL behind one interface, and the ways to log in to them."""
import base64
import http.client
import json
import pathlib
import socket
import ssl
import struct
import subprocess
import time

import psycopg
import psycopg.sql

TLS = ["--tls-cert=server.pem", "--tls-key=server.key", "--tls-client-ca=ca.pem", "--tls-client-crl=clients.crl"]


def wait_until(condition, subject):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {subject}"
        time.sleep(0.02)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def basic(user, password=""):
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def sqlstate_of(connection, statement):
    """Returns the SQLSTATE with which a statement fails."""
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        return error.sqlstate
    return None


class Server:
    def connect(self, user, password=None, certificate=None, **options):
        if certificate:
            options.update(sslcert=f"{certificate}.pem", sslkey=f"{certificate}.key", sslmode="require")
        options = {"dbname": "atoll", "sslmode": "disable", "gssencmode": "disable", "port": self.port, **options}
        return psycopg.connect(host="127.0.0.1", user=user, password=password, autocommit=True, **options)

    def login(self, user, password=None, certificate=None, **options):
        """Returns `ok`, or the error's text."""
        try:
            self.connect(user, password, certificate, **options).close()
        except psycopg.OperationalError as error:
            return str(error)
        return "ok"

    def raw_login(self, user, source, header=b"", password="", **parameters):
        """Returns `ok`, the SQLSTATE of a refusal, or `closed`. Only a password in clear text can be sent."""
        pairs = "".join(f"{name}\0{value}\0" for name, value in {"user": user, "database": "atoll", **parameters}.items())
        packet = struct.pack("!i", 3 << 16) + pairs.encode() + b"\0"
        with socket.create_connection(("127.0.0.1", self.port), 60, (source, 0)) as own, own.makefile("rb") as reader:
            own.sendall(header + struct.pack("!i", len(packet) + 4) + packet)
            try:
                while start := reader.read(5):
                    tag, length = struct.unpack("!ci", start)
                    body = reader.read(length - 4)
                    if tag == b"Z":
                        return "ok"
                    if tag == b"E":
                        return body.split(b"\0C")[1][:5].decode()
                    if (tag, body) == (b"R", struct.pack("!i", 3)):
                        own.sendall(b"p" + struct.pack("!i", len(password) + 5) + password.encode() + b"\0")
            except ConnectionResetError:
                pass
            return "closed"


class PostgreSql(Server):
    """A running server. Its own processes write its files, because it may run as another user."""

    def __init__(self, url):
        self.admin = psycopg.connect(url, autocommit=True)
        self.port = self.admin.info.port
        self.has_patterns = self.admin.info.server_version >= 160000

    def start(self, *_flags):
        self.admin.execute("CREATE DATABASE atoll")
        files = {"cert": "server.pem", "key": "server.key", "ca": "ca.pem", "crl": "clients.crl"}
        for kind, name in files.items():
            self.write(name, pathlib.Path(name).read_text())
            self.admin.execute(f"ALTER SYSTEM SET ssl_{kind}_file = '{name}'")
        self.admin.execute("ALTER SYSTEM SET ssl = on")

    def stop(self):
        self.admin.close()

    def write(self, name, text):
        encoded = base64.b64encode(text.encode()).decode()
        self.admin.execute(f"COPY (SELECT '{encoded}') TO PROGRAM 'umask 077; base64 -d > {name}'")

    def set_rules(self, rules, maps=""):
        load_time = lambda: self.admin.execute("SELECT pg_conf_load_time()").fetchone()
        before = load_time()
        self.write("pg_hba.conf", f"host all {self.admin.info.user} 127.0.0.1/32 trust\n{rules}")
        self.write("pg_ident.conf", maps)
        self.admin.execute("SELECT pg_reload_conf()")
        wait_until(lambda: load_time() != before, "the reload")


class Atoll(Server):
    has_patterns = True

    def __init__(self, program, ports):
        self.program = program
        self.port, self.http_port, *self.free_ports = ports
        self.process = None
        self.log = pathlib.Path("atoll.log")

    def launch(self, *flags):
        self.stop()
        self.has_tls = TLS[0] in flags
        addresses = [f"--sql-addr=127.0.0.1:{self.port}", f"--http-addr=127.0.0.1:{self.http_port}"]
        with self.log.open("a") as log:
            command = [self.program, "serve", "--data=data", *addresses, *flags]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until(lambda: self.process.poll() is not None or is_listening(self.http_port), "the server")
        assert self.process.poll() is None, self.log.read_text()

    def start(self, *flags):
        self.launch(*flags)
        self.admin = self.connect("atoll")

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def set_rules(self, rules, maps=""):
        self.admin.execute(setting("user_maps", maps))
        self.admin.execute(setting("host_rules", f"host all atoll 127.0.0.1/32 trust\n{rules}"))

    def http_connection(self, source="127.0.0.1", certificate=None):
        address = ("127.0.0.1", self.http_port)
        if not self.has_tls:
            return http.client.HTTPConnection(*address, 60, (source, 0))
        context = ssl.create_default_context(cafile="ca.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if certificate:
            context.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
        return http.client.HTTPSConnection(*address, timeout=60, source_address=(source, 0), context=context)

    def request(self, route, headers=None, body=None, connection=None, **options):
        """Returns the status and the body."""
        connection = connection or self.http_connection(**options)
        headers = {"Content-Type": "application/json", **(headers or {})}
        connection.request(*route.split(), None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read()

    def http_login(self, headers=None, query="SELECT current_user", database=None, **options):
        """Returns the query's value, or the status of a failure."""
        status, body = self.request("POST /query", headers, {"query": query, "database": database}, **options)
        return next(iter(json.loads(body)["data"][0].values())) if status == 200 else status

    def await_log(self, *texts):
        is_match = lambda line: all(text in line for text in texts)
        wait_until(lambda: any(map(is_match, self.log.read_text().splitlines())), f"{texts} in the log")


def setting(name, text):
    return psycopg.sql.SQL("ALTER CLUSTER SET {} = {}").format(psycopg.sql.Identifier(name), psycopg.sql.Literal(text))
