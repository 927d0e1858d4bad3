"""Tries TLS handshakes with the ports of a lab's load balancer."""

import sys
from pathlib import Path

from gale_lab.cluster import Lab

# This script prints the negotiated version, once the server has accepted the certificate and sent its first byte.
HANDSHAKE_SCRIPT = """
import socket, ssl, sys
host, port, ca, cert, key, version = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
context.maximum_version = ssl.TLSVersion[version]
context.set_alpn_protocols(["h2"])
if cert:
    context.load_cert_chain(cert, key)
with socket.create_connection((host, int(port)), 5) as connection:
    with context.wrap_socket(connection, server_hostname=host) as secure:
        print(secure.version() if secure.recv(1) else "closed")
"""


def handshake(lab: Lab, port: int, stem: str, version: str = "TLSv1_3", directory: Path | None = None) -> str:
    """Connect from lb-1, whose address Raft accepts, to a port of lb-0. Return the TLS version or the error."""
    directory = directory or lab.store.tls
    pair = [str(directory / f"{stem}.{kind}") if stem else "" for kind in ("crt", "key")]
    host = lab.topology.instance("lb-0").private or ""
    words = [host, str(port), str(lab.store.tls / "ca.crt"), *pair, version]
    result = lab.run("lb-1", [sys.executable, "-c", HANDSHAKE_SCRIPT, *words])
    return result.stdout.strip() or result.stderr.strip().splitlines()[-1]
