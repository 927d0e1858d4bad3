"""Model which clients are refused: banned ones, those in a `deny` list, and those missing from an `allow` list."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from ipaddress import ip_address, ip_network

_network = cache(ip_network)


@dataclass(frozen=True)
class Access:
    """An Access holds the bans, and the `allow` and `deny` lists by service name."""

    bans: Sequence[str] = ()
    allow: Mapping[str, Sequence[str]] = field(default_factory=dict)
    deny: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def refusal(self, service: str, client: bytes) -> str:
        """Return the verdict for a refused client, or "" if the client is served."""
        if _holds(self.bans, client):
            return "banned"
        allowed = service not in self.allow or _holds(self.allow[service], client)
        return "" if allowed and not _holds(self.deny.get(service, ()), client) else "denied"


def _holds(networks: Sequence[str], client: bytes) -> bool:
    return any(ip_address(client) in _network(network) for network in networks)
