"""Pings find ways that carry only small packets, and are not misled by a node's firewall."""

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


@pytest.mark.parametrize(
    ("rule", "answer"),
    [
        ("ip length > 1300 drop", {NODE: False}),
        ("ip length > 1300 reject with icmp frag-needed", {NODE: True}),  # the senders learn of it
        (f"{PING} drop", {}),
        ("drop", {}),
        (f"{PING} limit rate over 1/second burst 1 packets drop", {NODE: True}),
        (f"{PING} limit rate over 1/minute burst 2 packets drop", {NODE: True}),
    ],
)
def test_whether_large_packets_arrive_at_nodes_that_answer_pings(rule: str, answer: dict[str, bool]) -> None:
    with network() as net:
        filtered(net, rule)
        assert asked(net) == answer


def filtered(net: Network, rule: str) -> None:
    """The node drops packets before it looks at them, as somebody on the way would."""
    rules = "add table ip way\nadd chain ip way in { type filter hook prerouting priority -300; }\n"
    run("nsenter", f"--net=/run/netns/{net.node}", "nft", "-f", "-", text=f"{rules}add rule ip way in {rule}\n")


def asked(net: Network) -> dict[str, bool]:
    with namespace(net.balancer):
        check = PathMtuCheck()
    try:
        return asyncio.run(check.look({NODE: 1500}))
    finally:
        check.close()
