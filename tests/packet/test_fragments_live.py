"""Test, with real sockets, packets that exceed the MTU towards their node."""

import os
import socket
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from tests.packet.live import DNS, DNS_ON_NODES, SETTINGS, loaded, started
from tests.packet.network import NODE, PUBLIC, Network

IP_MTU_DISCOVER, NEVER = 10, 0
CARRIED = 1300
HEADERS = 20 + 8

pytestmark = pytest.mark.thorough("many networks")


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


def test_the_log_names_a_node_whose_path_cannot_carry_the_smallest_packets_of_ipv6(net: Network) -> None:
    six = tuple(replace(listener, mode="l3") for listener in SETTINGS.listeners if ":" in listener.address)
    net.ip(net.balancer, "link", "set", "private", "mtu", "1290")
    with capture_logs() as logs:
        loaded(net, replace(SETTINGS, listeners=six)).close()
    lines = [line["event"] for line in logs if "too_narrow" in line["event"]]
    assert lines == [
        f"node 1, {NODE}: the path MTU is 1290 bytes, but IPv6 packets may need 1300: larger ones are dropped"
        " (too_narrow)"
    ]
