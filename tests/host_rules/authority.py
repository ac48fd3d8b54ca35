"""Issues and revokes certificates in the current directory, with OpenSSL's defaults."""
import os
import pathlib
import subprocess

KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


def openssl(*arguments):
    subprocess.run(["openssl", *arguments], check=True, capture_output=True)


def create_root(name, subject):
    openssl("req", "-x509", *KEY, "-keyout", f"{name}.key", "-out", f"{name}.pem", "-subj", subject)


def issue(name, subject, issuer="ca", extension=None, days=1):
    """Writes `NAME.key`, and `NAME.pem` with the issuer's chain. Without an extension, it can be of version 1."""
    openssl("req", "-new", *KEY, "-keyout", f"{name}.key", "-out", "request", "-utf8", "-subj", subject)
    pathlib.Path("extensions").write_text(extension or "")
    options = ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key", "-days", str(days)]
    openssl("x509", "-req", "-in", "request", "-out", f"{name}.pem", *options, *["-extfile", "extensions"] * bool(extension))
    with open(f"{name}.pem", "a") as chain:
        chain.write(pathlib.Path(f"{issuer}.pem").read_text())


def revocation_list(issuer, *revoked, options=("-crldays", "1"), version=1):
    """Returns a list in PEM format."""
    pathlib.Path("index").write_text("")
    pathlib.Path("number").write_text("01")
    numbering = "crlnumber=number" if version == 2 else ""
    pathlib.Path("ca.cnf").write_text(f"[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n{numbering}\n")
    command = ["ca", "-config", "ca.cnf", "-cert", f"{issuer}.pem", "-keyfile", f"{issuer}.key"]
    for name in revoked:
        openssl(*command, "-revoke", f"{name}.pem")
    openssl(*command, "-gencrl", *options, "-out", "list")
    return pathlib.Path("list").read_text()


def publish(*lists):
    pathlib.Path("next.crl").write_text("".join(lists))
    os.replace("next.crl", "clients.crl")


def create_certificates():
    create_root("ca", "/CN=Test CA")
    # It has the name of the trusted authority, so that clients send its certificates.
    create_root("impostor", "/CN=Test CA")
    issue("server", "/CN=localhost", extension="subjectAltName=DNS:localhost,IP:127.0.0.1")
    issue("branch", "/CN=Branch", extension="basicConstraints=critical,CA:TRUE")
    issue("ann", "/O=Example, Inc./CN=ann/emailAddress=ann@example.com")
    issue("bob", "/CN=bob@example.com", "branch", "extendedKeyUsage=clientAuth")
    issue("expired", "/CN=ann", days=-1)
    issue("revoked", "/CN=ann")
    issue("foreign", "/CN=ann", "impostor")
    issue("for_servers", "/CN=ann", extension="extendedKeyUsage=serverAuth")
    issue("self_made", "/CN=ann", "bob")
    publish(revocation_list("ca", "revoked"), revocation_list("branch", version=2))
