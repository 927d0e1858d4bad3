"""Test the addresses and the MTU that gale gives its WireGuard interface. A veth stands in for that interface."""

from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from gale.core.wireguard.peers import address6
from gale.linux.netlink.interfaces import interface_addresses
from gale.linux.netlink.tunnel import OVERHEAD, TunnelInterface, path_mtu
from tests.packet.network import NODE, NODE6, PRIVATE, Network

OWN = IPv4Interface("10.99.0.17/24")


def configured(mtu: int) -> str:
    return TunnelInterface("private", Path("unused")).configure(OWN, mtu)


@pytest.mark.parametrize(("mtu", "link", "route"), [(1420, 1420, ""), (1200, 1280, " mtu 1200")])
def test_ipv6_gets_the_mtu_that_it_needs_and_ipv4_no_more_than_fits(net, mtu: int, link: int, route: str) -> None:
    for _ in range(2):  # The second round finds what the first has made, as after a restart.
        assert configured(mtu) == address6("10.99.0.17")
    assert f" mtu {link} " in net.ip(net.balancer, "link", "show", "private")
    shown = net.ip(net.balancer, "route", "show", "10.99.0.0/24")
    assert shown.strip() == f"10.99.0.0/24 dev private proto kernel scope link src 10.99.0.17{route}"
    assert interface_addresses("private") == (PRIVATE, "10.99.0.17")
    assert address6("10.99.0.17") in interface_addresses("private", 6)


def test_a_machine_without_ipv6_has_a_tunnel_for_ipv4(net: Network) -> None:
    Path("/proc/sys/net/ipv6/conf/private/disable_ipv6").write_text("1")
    assert not configured(1420)
    assert "10.99.0.17" in interface_addresses("private")


@pytest.mark.parametrize("endpoint", [f"{NODE}:51820", f"[{NODE6}]:51820"])
def test_the_mtu_follows_the_route_to_the_endpoint(net: Network, endpoint: str) -> None:
    net.ip(net.balancer, "link", "set", "private", "mtu", "1400")
    assert path_mtu([endpoint]) == 1400 - OVERHEAD
