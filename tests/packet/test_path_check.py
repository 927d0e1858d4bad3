"""Test that pings detect paths that carry only small packets, and are not misled by a node's firewall."""

import asyncio
from contextlib import closing

import pytest

from gale.lb.checks.path_mtu import PathMtuCheck
from tests.packet.network import NODE, Network, run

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
def test_whether_large_packets_arrive_at_nodes_that_answer_pings(net: Network, rule: str, expected: dict) -> None:
    """The node drops packets before it processes them, as a router on the path would."""
    rules = f"table ip path {{ chain in {{ type filter hook prerouting priority -300; {rule}; }}; }}"
    run("ip", "netns", "exec", net.node, "nft", rules)
    with closing(PathMtuCheck()) as check:
        assert asyncio.run(check.probe({NODE: 1500})) == expected
