"""Test that a node gets an ICMP error for replies above the public interface's MTU, and then sends smaller ones."""

import errno
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from gale.dataplane.dataplane import BpfDataplane
from tests.packet.live import DNS, DNS_ON_NODES, SIDES, receive, verdicts_since
from tests.packet.network import PUBLIC, PUBLIC6, Network, eventually
from tests.packet.sockets import connections

CARRIED = 1400
"""This is the public interface's MTU. The client assumes 1500."""
HEADERS = {PUBLIC: 20 + 8, PUBLIC6: 40 + 8}
BYTES = 1 << 20

IP_MTU_DISCOVER, IPV6_MTU_DISCOVER, ALWAYS = 10, 23, 2

pytestmark = pytest.mark.thorough("many networks")


@pytest.fixture(scope="module")
def narrow(shared_net: Network, shared: BpfDataplane) -> BpfDataplane:
    shared_net.ip(shared_net.balancer, "link", "set", "public", "mtu", str(CARRIED))
    return shared


def forget_path_mtu(net: Network) -> None:
    """Make the node forget the path MTU that it has learned."""
    for version in ("-4", "-6"):
        net.ip(net.node, version, "route", "flush", "cache")


@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
def test_datagrams(shared_net: Network, narrow: BpfDataplane, service: str) -> None:
    net, before, size = shared_net, narrow.verdicts(), CARRIED - HEADERS[service]
    forget_path_mtu(net)
    with (
        net.datagrams(net.node, SIDES[service][0], DNS_ON_NODES) as node,
        net.datagrams(net.client, "::" if ":" in service else "0.0.0.0") as client,
    ):
        if ":" in service:
            node.setsockopt(socket.IPPROTO_IPV6, IPV6_MTU_DISCOVER, ALWAYS)
        else:
            node.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, ALWAYS)
        client.connect((service, DNS))
        client.send(b"question")
        _, peer = node.recvfrom(100)
        node.sendto(bytes(size + 1), peer)
        eventually(lambda: verdicts_since(narrow, before).get("too_big") == 1)

        with pytest.raises(OSError, match=os.strerror(errno.EMSGSIZE)):
            eventually(lambda: not node.sendto(bytes(size + 1), peer))
        node.sendto(bytes(size), peer)
        assert client.recv(1 << 16) == bytes(size)


@pytest.mark.parametrize("tx", ["on", "off"])
@pytest.mark.parametrize("merged", ["on", "off"])
@pytest.mark.parametrize("service", [PUBLIC, PUBLIC6])
def test_a_connection(shared_net: Network, narrow: BpfDataplane, service: str, merged: str, tx: str) -> None:
    """This also holds if GRO merges segments on the private interface, because they would leave in their original
    sizes.
    """
    net, before = shared_net, narrow.verdicts()
    forget_path_mtu(net)
    net.offload(net.node, "tx", tx)
    net.offload(net.balancer, "gro", merged, interface="private")
    data = os.urandom(BYTES)
    with connections(net, service=service) as ((client, node),), ThreadPoolExecutor() as threads:
        threads.submit(node.sendall, data)
        assert receive(client, BYTES) == data
    assert 0 < verdicts_since(narrow, before)["too_big"] < 50
