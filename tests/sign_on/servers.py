"""Starts OpenLDAP and an OpenID provider on loopback, in the current directory."""
import contextlib
import http.server
import json
import pathlib
import signal
import socket
import ssl
import subprocess
import threading
import time
import urllib.parse
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent

# As in Active Directory, a bind with a name and an empty password succeeds. Only the search account can read groups.
SLAPD_CONFIGURATION = """
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
moduleload /usr/lib/ldap/back_mdb.so
moduleload /usr/lib/ldap/memberof.so
TLSCertificateFile server.pem
TLSCertificateKeyFile server.key
allow bind_anon_dn
database mdb
suffix dc=example,dc=com
directory .
dbnosync
access to attrs=userPassword by self write by anonymous auth
access to dn.subtree=ou=groups,dc=example,dc=com by dn=cn=reader,dc=example,dc=com read
access to * by users read by anonymous auth
"""


def create_certificates():
    """Writes `server.pem` for `localhost`, its authority `ca.pem`, and the unrelated authority `other.pem`."""

    def request(name, *options):
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        command = ["openssl", "req", "-x509", *key, "-out", f"{name}.pem", "-subj", f"/CN={name}", *options]
        subprocess.run(command, check=True, capture_output=True)

    request("ca", "-addext", "keyUsage=keyCertSign")
    request("other")
    extensions = ["-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=CA:FALSE"]
    request("server", "-CA", "ca.pem", "-CAkey", "ca.key", *extensions)


def wait_until(condition, subject):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {subject}"
        time.sleep(0.05)


@contextlib.contextmanager
def fixed_responses(port, responses):
    """Serves HTTPS. `responses` maps the first name of a path to a status and a body."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = responses[self.path.split("/")[1]]
            self.send_response(status)
            self.send_header("Location", "/page")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            # The client may not read a large body.
            with contextlib.suppress(OSError):
                self.wfile.write(body)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem", "server.key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


class Server:
    """A child process that listens on a port, and is killed at the end of a `with` statement."""

    def __init__(self, command, port):
        self.port = port
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def __enter__(self):
        try:
            wait_until(self.is_listening, self.process.args[0])
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_):
        self.kill()

    def is_listening(self):
        assert self.process.poll() is None, f"{self.process.args[0]} has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def hung(self):
        """Stops the process. The kernel still accepts its connections."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


class Directory(Server):
    """OpenLDAP with the entries of `directory.ldif`. `port` offers StartTLS, and `tls_port` is for ldaps."""

    def __init__(self, port, tls_port):
        pathlib.Path("slapd.conf").write_text(SLAPD_CONFIGURATION)
        subprocess.run(["/usr/sbin/slapadd", "-q", "-f", "slapd.conf", "-l", HERE / "directory.ldif"], check=True)
        addresses = f"ldap://127.0.0.1:{port} ldaps://127.0.0.1:{tls_port}"
        super().__init__(["/usr/sbin/slapd", "-d", "0", "-f", "slapd.conf", "-h", addresses], port)
        self.tls_port = tls_port

    def change_password(self, dn, old, new):
        command = ["ldappasswd", "-x", "-H", f"ldap://127.0.0.1:{self.port}", "-D", dn, "-w", old, "-s", new]
        subprocess.run(command, check=True)


class OpenIdProvider(Server):
    """The provider of `openid_provider.js`."""

    def __init__(self, port):
        super().__init__(["node", HERE / "openid_provider.js", str(port)], port)
        self.issuer = f"https://localhost:{port}"
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile="ca.pem"))
        self.client = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)

    def request(self, path, form=None):
        body = form and urllib.parse.urlencode(form).encode()
        with self.client.open(self.issuer + path, body, timeout=60) as response:
            return json.load(response)

    def token(self, subject, claims=None, **form):
        form.update(grant_type="client_credentials", client_id=subject, client_secret="secret")
        return self.request("/token", {**form, "claims": json.dumps(claims or {})})["access_token"]

    def publish(self, *keys):
        """Replaces the keys. The first signs new tokens."""
        self.request("/control?keys=" + ",".join(keys))

    def key_requests(self):
        return self.request("/control")
