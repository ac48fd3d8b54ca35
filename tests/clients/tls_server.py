"""Reports whether clients trust a certificate.

    tls_server.py postgres|mysql|direct CERTIFICATE KEY [TLSv1_2|TLSv1_3]

Prints its port, and then "accepted" or "rejected" for each handshake. Exits after a minute without a client.
"""

import socket
import ssl
import struct
import sys

protocol, certificate, key, *version = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
if version:
    context.maximum_version = ssl.TLSVersion[version[0]]
context.load_cert_chain(certificate, key)
listener = socket.create_server(("127.0.0.1", 0))
listener.settimeout(60)
print(listener.getsockname()[1], flush=True)

while True:
    client, _ = listener.accept()
    if protocol == "postgres":
        client.recv(8, socket.MSG_WAITALL)
        client.sendall(b"S")
    elif protocol == "mysql":
        # The version, connection ID, salt, capabilities and authentication method.
        greeting = b"\x0a8.4.0\0" + struct.pack("<I8sxHBHHB10x12sx", 1, b"s" * 8, 0xFFFF, 45, 2, 0xFF, 21, b"s" * 12)
        greeting += b"mysql_native_password\0"
        client.sendall(struct.pack("<I", len(greeting)) + greeting)
        client.recv(36, socket.MSG_WAITALL)
    try:
        with context.wrap_socket(client, server_side=True) as secured:
            print("accepted" if secured.recv(65536) else "rejected", flush=True)
            if protocol == "direct":
                secured.sendall(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n")
    except OSError:
        print("rejected", flush=True)
