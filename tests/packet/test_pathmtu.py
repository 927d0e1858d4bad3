"""Test parsing routers' "packet too big" errors about tunnelled packets, and which of them gale ignores."""

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import ICMPv6PacketTooBig, IPv6
from scapy.packet import Packet, Raw

from gale.dataplane.next_hops.path_mtu import parse_too_big, required_mtus
from gale.dataplane.settings import Listener

OWN, OWN6, NODE, NODE6 = "10.0.0.1", "fd00::1", "10.0.0.11", "fd00::11"
VIP, VIP6, CLIENT, CLIENT6 = "192.0.2.80", "2001:db8:5::80", "198.51.100.7", "2001:db8:c::7"
INSIDE = {
    4: IP(src=CLIENT, dst=VIP, flags="DF") / TCP(dport=80) / bytes(1400),
    6: IPv6(src=CLIENT6, dst=VIP6) / UDP(dport=80) / bytes(1400),
}
OUTSIDE = {4: IP(src=OWN, dst=NODE, flags="DF"), 6: IPv6(src=OWN6, dst=NODE6)}
ENDS = {4: (OWN, NODE), 6: (OWN6, NODE6)}


def message(version: int, tunnel: Packet, mtu: int, cut: int = 548, **kind: int) -> bytes:
    """Return an ICMP error about a tunnelled packet, without its own IP header."""
    quoted = Raw(bytes(tunnel)[:cut])
    if version == 4:
        return bytes(ICMP(**{"type": 3, "code": 4, "nexthopmtu": mtu, **kind}) / quoted)
    return bytes(IPv6() / ICMPv6PacketTooBig(mtu=mtu, **kind) / quoted)[40:]


def parsed(version: int, data: bytes) -> tuple[str, str, int] | None:
    return parse_too_big(data, version, {VIP, VIP6}.__contains__)


@pytest.mark.parametrize("inside", [4, 6])
@pytest.mark.parametrize("outside", [4, 6])
def test_a_link_with_a_small_mtu(outside: int, inside: int) -> None:
    tunnel = OUTSIDE[outside] / INSIDE[inside]
    assert parsed(outside, message(outside, tunnel, 1400)) == (*ENDS[outside], 1400)
    header = 20 if outside == 4 else 40
    assert parsed(outside, message(outside, tunnel, 1400, header + 8)) == (*ENDS[outside], 1400), "old routers"


def test_the_mtu_never_falls_below_the_minimum() -> None:
    for mtu in (0, 68, 575):
        assert parsed(4, message(4, OUTSIDE[4] / INSIDE[4], mtu)) == (OWN, NODE, 576)
        assert parsed(6, message(6, OUTSIDE[6] / INSIDE[6], mtu)) == (OWN6, NODE6, 1280)


@pytest.mark.parametrize("version", [4, 6])
def test_implausible_errors_are_ignored(version: int) -> None:
    tunnel = OUTSIDE[version] / INSIDE[version]
    elsewhere, other = INSIDE[version].copy(), INSIDE[version].copy()
    elsewhere.dst, other.version = {4: "192.0.2.99", 6: "2001:db8::99"}[version], 7
    for data in (
        message(version, tunnel, len(tunnel)),
        message(version, OUTSIDE[version] / INSIDE[version].payload, 1400),
        message(version, OUTSIDE[version] / elsewhere, 1400),
        message(version, OUTSIDE[version] / other, 1400),
        message(version, tunnel, 1400, 27),
        message(version, tunnel, 1400, code=1),
        b"",
    ):
        assert parsed(version, data) is None
    broken = bytearray(message(4, OUTSIDE[4] / INSIDE[4], 1400))
    broken[40] ^= 1
    assert parsed(4, bytes(broken)) is None


@pytest.mark.parametrize(
    ("address", "mode", "tunnel", "needed"),
    [
        (VIP6, "l2", 4, (1280, 0)),
        (VIP6, "l3", 4, (1300, 0)),
        (VIP6, "l3", 6, (0, 1320)),
        (VIP6, "l4", 4, (0, 1280)),
        (VIP, "l3", 6, (0, 0)),
    ],
)
def test_the_mtu_that_ipv6_clients_need(address: str, mode: str, tunnel: int, needed: tuple[int, int]) -> None:
    assert required_mtus([Listener("web", address, 80, "tcp", 80, mode, tunnel)]) == needed
