"""Tests load balancers and nodes in a WireGuard network that the lab sets up with wireguard-go."""

import pytest

from e2e.dataplane.topologies import WIREGUARD, assert_forwards
from gale_lab.cluster import Lab
from gale_lab.topology import OPERATOR_HOST, Segment, address
from tests.support import clients
from tests.support.clients import endpoint_of
from tests.support.commands import needs, run
from tests.support.waiting import STARTS_WITHIN_S, until_equal

pytestmark = [pytest.mark.release, needs("wireguard-go", "nft")]

OPTIONS = WIREGUARD
TRANSFER = 10_000_000
LBS = ("lb-0", "lb-1", "lb-2")
TAILSCALE_RULES = """\
ip rule add priority 5210 fwmark 0x80000/0xff0000 lookup main
ip rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
ip rule add priority 5270 lookup 52
"""
TAILSCALE_FIREWALL = """\
add table ip tailscale
add chain ip tailscale input { type filter hook input priority 0; }
add chain ip tailscale ts-input
add rule ip tailscale input jump ts-input
add rule ip tailscale ts-input ip saddr 10.77.2.0/24 iifname != "private" iifname != "lo" drop
add chain ip tailscale forward { type filter hook forward priority 0; }
add rule ip tailscale forward ip saddr 10.77.2.0/24 oifname "private" drop
"""


@pytest.mark.leaves_healthy
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("mode", WIREGUARD.modes)
def test_requests_transfers_and_datagrams(lab: Lab, mode: str, version: int) -> None:
    for lb in LBS[1:]:
        assert set(clients.curl(lab, endpoint_of(lab, mode, version, lb), 60)) == clients.nodes(lab)
    assert_forwards(lab, endpoint_of(lab, mode, version), "client", TRANSFER)


def imitate_tailscale(lab: Lab, name: str) -> None:
    """Set up a machine's address, routes and firewall as Tailscale would."""
    machines = [machine.private for machine in (*lab.topology.lbs, *lab.topology.node_instances)]
    own, operator = lab.topology.instance(name).private, address(Segment.PRIVATE.number, OPERATOR_HOST)
    routes = [f"ip route add {peer} dev private table 52" for peer in (*machines, operator) if peer != own]
    addresses = [f"ip address add {own}/32 dev private", f"ip address delete {own}/24 dev private"]
    shell = "\n".join(
        [*routes, TAILSCALE_RULES, *addresses, "ip link set private mtu 1280", f"nft '{TAILSCALE_FIREWALL}'"]
    )
    run(lab, name, "sh -ec", shell)
    assert not run(lab, name, "ip route show dev private"), "Tailscale's routes are not in the main table"


@pytest.mark.discards
def test_requests_are_forwarded_with_the_routes_and_firewall_of_tailscale(lab: Lab) -> None:
    """Tailscale gives each machine a single address without a subnet, and keeps its routes in a separate table."""
    for instance in (*lab.topology.lbs, *lab.topology.node_instances):
        imitate_tailscale(lab, instance.name)
    for lb in LBS:
        lab.kill(lb)
        lab.start(lb)
    lab.wait_routing(STARTS_WITHIN_S)
    for target in lab.topology.endpoints:
        until_equal(lambda at=target: set(clients.curl(lab, at, 40)), clients.nodes(lab), STARTS_WITHIN_S)
    assert clients.download(lab, endpoint_of(lab, "l4", 4), TRANSFER, "client") == TRANSFER
