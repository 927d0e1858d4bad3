"""Test, with real sockets, nodes behind interfaces that accept no frames from XDP and are reached through TC."""

import os
import subprocess
from collections.abc import Callable
from dataclasses import replace

import pytest

from gale.dataplane.host.setup import detach
from gale.linux.netlink import attach
from tests.packet.live import SETTINGS, assert_forwards, started
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, Network

pytestmark = pytest.mark.thorough("many networks")
SIZE = 1 << 20


def veth(net: Network) -> str:
    """Turn off GRO at the veth's other end, so that it accepts no redirected frames."""
    net.offload(net.node, "gro", "off")
    return "private"


def bridge(net: Network) -> str:
    net.bridge("bridge0", "private", (PRIVATE, PRIVATE6))
    return "bridge0"


def macvlan(net: Network) -> str:
    net.ip(net.balancer, "address", "flush", "dev", "private")
    net.ip(net.balancer, "link", "add", "link", "private", "name", "macvlan0", "type", "macvlan", "mode", "bridge")
    net.address(net.balancer, "macvlan0", (PRIVATE, PRIVATE6))
    return "macvlan0"


def vlan_of_a_bridge(net: Network) -> str:
    net.bridge("bridge0", "private", ())
    net.ip(net.balancer, "link", "add", "link", "bridge0", "name", "bridge0.7", "type", "vlan", "id", "7")
    net.ip(net.node, "link", "add", "link", "eth0", "name", "eth0.7", "type", "vlan", "id", "7")
    net.ip(net.node, "address", "flush", "dev", "eth0")
    net.address(net.balancer, "bridge0.7", (PRIVATE, PRIVATE6))
    net.address(net.node, "eth0.7", (NODE, NODE6))
    return "bridge0.7"


def made(net: Network, kind: Callable[[Network], str]) -> str:
    """Create an interface and return its name, or skip the test if the kernel lacks that type."""
    try:
        return kind(net)
    except subprocess.CalledProcessError as error:
        if "Unknown device type" in error.stderr or "not supported" in error.stderr:
            pytest.skip(f"this kernel has no such interface: {error.stderr.strip()}")
        raise


@pytest.mark.parametrize("kind", [veth, bridge, macvlan, vlan_of_a_bridge])
def test_requests_and_datagrams(net: Network, kind: Callable[[Network], str]) -> None:
    private = made(net, kind)
    dataplane = started(net, replace(SETTINGS, private_interface=private))
    assert_forwards(net, os.urandom(SIZE))
    assert all(hop.handover.startswith(f"{private} takes no frames from XDP") for hop in dataplane.nodes.next_hops(1))
    dataplane.close()
    assert len(attach.filters("public", "gale_handover")) == 1
    detach("public", private)
    assert not any(map(attach.has_clsact, ("public", private)))
