"""Test, with real sockets, datagrams that exceed the MTU towards their node and may be fragmented."""

import os
import socket

import pytest

from gale.linux.netlink import attach
from tests.packet import needs
from tests.packet.live import DNS, DNS_ON_NODES, started
from tests.packet.network import PUBLIC, Network, namespace

IP_MTU_DISCOVER, NEVER = 10, 0
CARRIED = 1300
HEADERS = 20 + 8

pytestmark = [pytest.mark.thorough("many networks"), needs.NAMESPACES, needs.ETHTOOL]


def test_oversized_datagrams_arrive(net: Network) -> None:
    """They travel in fragments and the node reassembles them, also if they reached the load balancer as fragments."""
    net.ip(net.balancer, "link", "set", "private", "mtu", str(CARRIED))
    dataplane = started(net)
    with net.datagrams(net.node, "0.0.0.0", DNS_ON_NODES) as node, net.datagrams(net.client, "0.0.0.0") as client:
        client.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, NEVER)
        client.connect((PUBLIC, DNS))
        for size in (CARRIED - HEADERS, CARRIED - HEADERS + 1, 1500 - HEADERS, 4000):
            data = os.urandom(size)
            client.send(data)
            assert node.recv(1 << 16) == data
    assert dataplane.verdicts()["too_big"] == 0
    dataplane.close()


def test_no_handover_filter_is_attached_if_everything_fits(net: Network) -> None:
    dataplane = started(net)
    with namespace(net.balancer):
        assert not attach.filters("public", "gale_handover")
    dataplane.close()
