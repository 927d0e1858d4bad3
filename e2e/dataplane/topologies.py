"""Defines the networks that none of the named labs has. Only the release check builds them."""

from dataclasses import replace

from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import assert_intact
from tests.support.labs import VIRTUAL

ONE_ARM = replace(VIRTUAL, load_balancers=1, nodes=2, one_arm=True)
"""One interface leads to both clients and nodes, in every mode."""
SUBNETS = replace(VIRTUAL, load_balancers=1, modes=("l3", "l4"), subnets=True)
"""The nodes are behind a router."""
SMALL_LINKS = replace(SUBNETS, tunnel="ipv6", nodes_mtu=1300)
"""The nodes' own links have a small MTU. Tests cannot just lower it in SUBNETS and raise it again, because gale-node
follows a change only after seconds, and gale-lb remembers a path MTU for ten minutes."""
WIREGUARD = replace(VIRTUAL, modes=("l4", "l3"), virtual=False, site=False, wireguard=True)
"""The private network consists of WireGuard tunnels that gale does not manage."""


def assert_forwards(lab: Lab, target: str, client: str, size: int = 100_000) -> None:
    """Check requests, datagrams, and a transfer of this size in each direction."""
    assert set(clients.curl(lab, target, 60)) == clients.nodes(lab)
    with clients.flows(lab, target, 50, "udp") as kept:
        assert_intact(kept)
    assert clients.download(lab, target, size, client) == size
    assert clients.upload(lab, target, size, client) == size
