"""Test that pings detect paths that carry only small packets, and are not misled by a node's firewall."""

import asyncio
import shutil

import pytest

from gale.lb.checks.path_mtu import PathMtuCheck
from tests.packet import needs
from tests.packet.network import NODE, Network, namespace, network, run

pytestmark = [
    needs.NAMESPACES,
    pytest.mark.skipif(shutil.which("nft") is None, reason="needs nft: apt-get install nftables"),
]

PING = "icmp type echo-request"


@pytest.mark.release
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("ip length > 1300 drop", {NODE: False}),
        # The senders learn the MTU, so nothing is lost.
        ("ip length > 1300 reject with icmp frag-needed", {NODE: True}),
        (f"{PING} drop", {}),
        ("drop", {}),
        (f"{PING} limit rate over 1/second burst 1 packets drop", {NODE: True}),
        (f"{PING} limit rate over 1/minute burst 2 packets drop", {NODE: True}),
    ],
)
def test_whether_large_packets_arrive_at_nodes_that_answer_pings(rule: str, expected: dict[str, bool]) -> None:
    with network() as net:
        filtered(net, rule)
        assert check_path(net) == expected


def filtered(net: Network, rule: str) -> None:
    """Make the node drop packets before it processes them, as a router on the path would."""
    rules = "add table ip path\nadd chain ip path in { type filter hook prerouting priority -300; }\n"
    run("nsenter", f"--net=/run/netns/{net.node}", "nft", "-f", "-", text=f"{rules}add rule ip path in {rule}\n")


def check_path(net: Network) -> dict[str, bool]:
    with namespace(net.balancer):
        check = PathMtuCheck()
    try:
        return asyncio.run(check.probe({NODE: 1500}))
    finally:
        check.close()
