"""Which clients are kept out: banned ones, those that `deny` holds, and those that `allow` does not hold."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from ipaddress import ip_address, ip_network

_network = cache(ip_network)


@dataclass(frozen=True)
class Access:
    bans: Sequence[str] = ()
    allow: Mapping[str, Sequence[str]] = field(default_factory=dict)  # by service
    deny: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def refusal(self, service: str, client: bytes) -> str:
        """The verdict; empty if the client is served."""
        if _holds(self.bans, client):
            return "banned"
        allowed = service not in self.allow or _holds(self.allow[service], client)
        return "" if allowed and not _holds(self.deny.get(service, ()), client) else "denied"


def _holds(networks: Sequence[str], client: bytes) -> bool:
    return any(ip_address(client) in _network(each) for each in networks)
