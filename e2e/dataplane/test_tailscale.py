"""Tests a private interface with the routes and firewall rules of Tailscale, imitated on top of wireguard-go.

Tailscale gives each machine a single address without a subnet, and keeps the routes to its peers in a separate table.
"""

import shutil

import pytest

from e2e.dataplane.topologies import WIREGUARD
from gale_lab.cluster import Lab
from gale_lab.topology import OPERATOR_HOST, Segment, address
from tests.support import clients
from tests.support.clients import endpoint_of
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = WIREGUARD
LBS = ("lb-0", "lb-1", "lb-2")
RULES = """\
ip rule add priority 5210 fwmark 0x80000/0xff0000 lookup main
ip rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
ip rule add priority 5270 lookup 52
"""
FIREWALL = """\
add table ip tailscale
add chain ip tailscale input { type filter hook input priority 0; }
add rule ip tailscale input ip saddr 10.77.2.0/24 iifname != "private" iifname != "lo" drop
add chain ip tailscale forward { type filter hook forward priority 0; }
add rule ip tailscale forward ip saddr 10.77.2.0/24 oifname "private" drop
"""

pytestmark = [
    pytest.mark.release,
    pytest.mark.discards,
    pytest.mark.skipif(shutil.which("wireguard-go") is None, reason="needs wireguard-go: apt-get install wireguard-go"),
    pytest.mark.skipif(shutil.which("nft") is None, reason="needs nft: apt-get install nftables"),
]


def configure(lab: Lab, name: str) -> None:
    """Set up a machine's address, routes and firewall as Tailscale would."""
    machines = [machine.private for machine in (*lab.topology.lbs, *lab.topology.node_instances)]
    own, operator = lab.topology.instance(name).private, address(Segment.PRIVATE.number, OPERATOR_HOST)
    routes = [f"ip route add {peer} dev private table 52" for peer in (*machines, operator) if peer != own]
    addresses = [f"ip address add {own}/32 dev private", f"ip address delete {own}/24 dev private"]
    shell = "\n".join([*routes, RULES, *addresses, "ip link set private mtu 1280", f"nft '{FIREWALL}'"])
    result = lab.run(name, ["sh", "-ec", shell])
    assert result.returncode == 0, result.stderr
    main_routes = lab.run(name, ["ip", "route", "show", "dev", "private"])
    assert not main_routes.stdout, "Tailscale's routes are not in the main table"


def test_requests_are_forwarded(lab: Lab) -> None:
    for instance in (*lab.topology.lbs, *lab.topology.node_instances):
        configure(lab, instance.name)
    for lb in LBS:
        lab.kill(lb)
        lab.start(lb)
    lab.wait_routing(STARTS_WITHIN_S)

    def unanswered() -> str | None:
        seen = [set(clients.curl(lab, endpoint_of(lab, "l4", 4, lb), 40)) for lb in LBS]
        return None if all(responding == clients.nodes(lab) for responding in seen) else str(seen)

    until(unanswered, STARTS_WITHIN_S)
    assert clients.download(lab, endpoint_of(lab, "l4", 4), 10_000_000, "client") == 10_000_000
