"""Provides a fake of a load balancer's WireGuard interface."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from gale.config.wireguard import WireGuardConfig, WireGuardLoadBalancer
from gale.core.wireguard.peers import PeerState
from gale.errors import HostError
from gale.net.wireguard_keys import new_private_key, public_key

OTHER, NODE, OFFERED = (public_key(new_private_key()) for _ in range(3))
CONFIG = WireGuardConfig(
    "10.99.0.0/16", Path("wireguard.key"), (WireGuardLoadBalancer("10.99.0.2", "198.51.100.3:51820", OTHER),)
)


@dataclass
class FakeWireGuard:
    """This fake replaces gale.lb.network.wireguard.LoadBalancerWireGuard."""

    peers: Mapping[str, PeerState] = field(default_factory=dict)
    broken: str = ""
    config: WireGuardConfig = CONFIG

    def renew(self, node: str) -> None:
        raise AssertionError(node)

    async def read_peers(self) -> Mapping[str, PeerState]:
        if self.broken:
            raise HostError(self.broken)
        return self.peers
