"""Lets an agent without [tls] recognise its load balancers, because any user there can listen while gale-lb is stopped.

Each load balancer signs a challenge with the key of its self-signed certificate (gale/net/known_peers.py). The agent
remembers the first certificate at each address until it is reloaded or restarted, and accepts another one when a known
load balancer vouches for it. An unknown program still gets heartbeats, because it may be a rebuilt cluster.
"""

from contextlib import suppress

from gale.net.certificates import certificate_id, challenge, signer_of
from gale.rpc.v1 import node_pb2 as pb


def proved_certificate(config: pb.GetConfigResponse, nonce: bytes, own_address: str) -> str:
    """Return the identifier of the certificate whose key has signed the agent's challenge, or else an empty string."""
    with suppress(ValueError):
        signer_of(config.certificate.encode(), config.signature, challenge(nonce, own_address))
        return certificate_id(config.certificate)
    return ""


class KnownLoadBalancers:
    """KnownLoadBalancers has the certificate of each load balancer, and those that it vouches for, by its address."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[str, frozenset[str]]] = {}

    def accepts(self, server: str, certificate: str) -> bool:
        known, _ = self._known.get(server, ("", ()))
        return known in ("", certificate) or any(certificate in peers for _, peers in self._known.values())

    def remember(self, server: str, certificate: str, config: pb.GetConfigResponse) -> None:
        self._known[server] = certificate, frozenset(filter(None, config.peer_certificates))

    def forget(self) -> None:
        self._known.clear()
