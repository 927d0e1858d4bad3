"""Tries TLS handshakes with the ports of a lab's load balancer."""

import ssl
from pathlib import Path

from gale_lab.cluster import Lab
from tests.support.connections import connect


def handshake(lab: Lab, port: int, stem: str, version: str = "TLSv1_3", directory: Path | None = None) -> str:
    """Connect from lb-1, whose address Raft accepts, to a port of lb-0. Return the TLS version or the error."""
    directory = directory or lab.store.tls
    host = str(lab.topology.instance("lb-0").private)
    context = ssl.create_default_context(cafile=lab.store.tls / "ca.crt")
    context.maximum_version = ssl.TLSVersion[version]
    context.set_alpn_protocols(["h2"])
    if stem:
        context.load_cert_chain(directory / f"{stem}.crt", directory / f"{stem}.key")
    try:
        with connect(lab, "lb-1", (host, port)) as plain, context.wrap_socket(plain, server_hostname=host) as secure:
            # The server sends its first byte only after it has accepted the certificate.
            return str(secure.version()) if secure.recv(1) else "closed"
    except OSError as error:
        return f"{type(error).__name__}: {error}"
