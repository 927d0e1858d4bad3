"""Test, with real sockets, nodes behind interfaces that accept no frames from XDP and are reached through TC.

One of them is a tunnel without Ethernet headers, like WireGuard.
"""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from gale.dataplane.host.setup import detach
from gale.dataplane.replacing import attachment_monitor
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.netlink import attach
from gale.node.prepare import programs
from gale.node.prepare.programs import DECAP, Contents
from tests.packet.live import DNS, SETTINGS, SETTINGS4, assert_forwards, exchange, reachable, started
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    NODE6,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    Network,
    eventually,
    namespace,
    raw_socket,
)
from tests.packet.tun import NAME, Tunnel, tunnel

pytestmark = pytest.mark.thorough("many networks")


SIZE, SECRET = 1 << 20, b"of a client"
TUNNELLED = replace(SETTINGS, private_interface=NAME)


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


def assert_reached_through_tc(net: Network, settings: DataplaneSettings, reason: str) -> None:
    """Check that traffic is forwarded, that gale knows why it needs TC, and that detaching leaves no qdisc."""
    with closing(started(net, settings)) as dataplane:
        assert_forwards(net, os.urandom(SIZE))
        assert all(hop.handover.startswith(reason) for hop in dataplane.nodes.next_hops(1))
    assert len(attach.filters("public", "gale_handover")) == 1
    detach("public", settings.private_interface)
    assert not any(map(attach.has_clsact, ("public", settings.private_interface)))


@pytest.mark.parametrize("kind", [veth, bridge, macvlan, vlan_of_a_bridge])
def test_requests_and_datagrams(net: Network, kind: Callable[[Network], str]) -> None:
    private = made(net, kind)
    assert_reached_through_tc(net, replace(SETTINGS, private_interface=private), f"{private} takes no frames from XDP")


@pytest.fixture
def tun(net: Network) -> Iterator[Tunnel]:
    with tunnel(net) as tun:
        yield tun


@pytest.mark.parametrize("hook", ["xdp", "tc"])
def test_requests_and_datagrams_in_a_tunnel(net: Network, tun: Tunnel, hook: str) -> None:
    net.offload(net.client, "tx", "on" if hook == "tc" else "off")
    assert_reached_through_tc(net, replace(TUNNELLED, hook=hook), f"{NAME} has no MAC addresses")


def test_without_the_tunnel_nothing_leaves_in_clear(net: Network, tun: Tunnel, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel has another route to the node, and would take it."""
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    net.address(net.balancer, "private", ("10.9.0.1",))
    net.address(net.node, "eth0", ("10.9.0.2",))
    net.ip(net.balancer, "route", "add", "default", "via", "10.9.0.2")
    dataplane = started(net, replace(SETTINGS4, private_interface=NAME))
    assert exchange(net, b"hello")[0] == b"hello"
    with raw_socket(net.node) as frames_seen, net.datagrams(net.client, CLIENT) as client:
        tun.lose()
        eventually(lambda: not reachable(dataplane))
        with pytest.raises(DataplaneError, match=f"there is no interface '{NAME}'"):
            dataplane.monitor.poll()
        (hop, _) = dataplane.nodes.next_hops(1)
        assert hop.error == f"its route uses private instead of {NAME}, and gale sends nothing there unencrypted"
        before = dataplane.verdicts()["no_neighbour"]
        for _ in range(10):
            client.sendto(SECRET, (PUBLIC, DNS))
        eventually(lambda: dataplane.verdicts()["no_neighbour"] == before + 10)
        with net.datagrams(net.balancer, "0.0.0.0") as other:
            other.sendto(b"the last", (NODE, DNS))
        frames = [frames_seen.recv(2048)]
        while b"the last" not in frames[-1]:
            frames.append(frames_seen.recv(2048))
        assert not any(SECRET in frame for frame in frames)
    tun.open(0)
    eventually(lambda: dataplane.monitor.poll() != ())
    eventually(lambda: reachable(dataplane))
    assert exchange(net, b"hello")[0] == b"hello"
    dataplane.close()


@pytest.mark.parametrize("outer", [4, 6])
def test_l3_is_decapsulated_at_the_node(net: Network, tun: Tunnel, outer: int) -> None:
    """TC does this, because XDP needs an Ethernet header. The inner packet may be of the other IP version."""
    contents = Contents("", (PRIVATE, PRIVATE6), (NODE, NODE6), ((PUBLIC, 0), (PUBLIC6, 0)))
    listeners = tuple(
        replace(listener, mode="l3", target_port=listener.port, tunnel=outer) for listener in SETTINGS.listeners
    )
    dataplane = started(net, replace(SETTINGS, private_interface=NAME, listeners=listeners))
    for address, length in ((PUBLIC, 32), (PUBLIC6, 128)):
        net.ip(net.node, "address", "add", f"{address}/{length}", "dev", "lo")
    with namespace(net.node):
        program = programs.loaded(contents)
        assert programs.attach(program, DECAP, NAME) == "tc"
        assert list(programs.attached([NAME])) == [(NAME, DECAP)]
    for service, own in ((PUBLIC, CLIENT), (PUBLIC6, CLIENT6)):
        with net.datagrams(net.node, service, DNS) as node, net.datagrams(net.client, own) as client:
            client.sendto(b"question", (service, DNS))
            data, (seen, port, *_) = node.recvfrom(100)
            assert (data, seen, port) == (b"question", own, client.getsockname()[1])
    assert {packet[0] >> 4 for packet in tun.sent if b"question" in packet} == {outer}
    assert programs.counted(program)["decapsulated", "pass"] == 2
    with namespace(net.node):
        assert programs.detach(DECAP, NAME, False)
        assert not attach.has_clsact(NAME)
    dataplane.close()
