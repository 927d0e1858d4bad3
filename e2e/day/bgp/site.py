"""Builds the machines and networks of the site with BGP.

    client ── router ──┬── lb-0, lb-1, lb-2, and later lb-3 ────────┬── private network
                       └── node-0 to node-2, and later two more ────┘

All networks have IPv4 and IPv6. The servers use the public network only for their answers in l2 and l3.
"""

import itertools

from e2e.chaos.bgp import NOWHERE
from e2e.day.site import Site
from gale_lab.topology import (
    CLIENT_HOST,
    FLOATING_HOST,
    VIRTUAL,
    Instance,
    InstanceRole,
    Link,
    NetworkLayout,
    Segment,
    Topology,
    address,
)

ADDRESSES = {version: address(VIRTUAL, FLOATING_HOST, version) for version in (4, 6)}
BALANCERS = tuple(f"lb-{number}" for number in range(4))
SERVERS = tuple(f"node-{number}" for number in range(5))
ROUTER_HOST = 1
HASH_FIELDS = (0x37, 0x33, 0x35, 0x36, 0x17, 0x13, 0x15, 0x16)
"""Each of these values of fib_multipath_hash_fields includes the client's port, and gives the router another hash."""


class RoutedTopology(Topology):
    """A RoutedTopology has the client behind a router."""

    @property
    def client(self) -> Instance:
        return self._instance("client", InstanceRole.CLIENT, Link(Segment.FAR, Segment.FAR, CLIENT_HOST))

    @property
    def others(self) -> tuple[Instance, ...]:
        sides = (Link(side, side, ROUTER_HOST) for side in (Segment.PUBLIC, Segment.FAR))
        return (self._instance("router", InstanceRole.ROUTER, *sides),)


class RoutedSite(Site):
    """A RoutedSite is a lab whose machines run no program at first."""

    @property
    def topology(self) -> Topology:
        layout = NetworkLayout(ipv6=True, direct=True, xdp=True)
        return RoutedTopology(self.prefix, len(BALANCERS), len(SERVERS), layout)

    def _set_up_routing(self) -> None:
        hosts = self.hosts
        hosts["router"].shell("ip -batch -", NOWHERE)
        for version, public in ADDRESSES.items():
            hosts["router"].shell(f"ip route add {public} dev nowhere metric 999")
            # Policy 1 would use the hash of the client's socket, which a veth passes on and a retransmission changes.
            hosts["router"].shell(f"sysctl -q net.ipv{version}.fib_multipath_hash_policy=3")
            for name in ("client", *BALANCERS, *SERVERS):
                segment = Segment.FAR if name == "client" else Segment.PUBLIC
                hosts[name].shell(f"ip route add default via {address(segment.number, ROUTER_HOST, version)}")
        self._hashes = itertools.cycle(HASH_FIELDS)
        self.rehash()

    def rehash(self) -> None:
        """Make the router send most connections to another load balancer."""
        fields = next(self._hashes)
        self.hosts["router"].shell(f"for v in 4 6; do sysctl -q net.ipv$v.fib_multipath_hash_fields={fields}; done")
