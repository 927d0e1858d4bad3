"""Test that only frames to this machine's own MAC addresses are forwarded, and not flooded or broadcast ones."""

import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from scapy.packet import Packet

from gale.dataplane.listening.local_addresses import LocalMacs, mac_number, set_macs
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkReply
from gale.linux.netlink.interfaces import interface_index
from tests.packet.balancer import Balancer, mac
from tests.packet.cases import every_builder
from tests.packet.dsr import METHODS, DsrBalancer, Method, from_client, ip, tcp
from tests.packet.live import exchange, reachable, send_both_directions, started
from tests.packet.network import PRIVATE, PUBLIC, Network, eventually, namespace
from tests.packet.packets import BUILDERS, PRIVATE_MAC, PUBLIC_MAC, FrameBuilder
from tests.packet.sockets import connections

pytestmark = pytest.mark.thorough("many networks")


VIRTUAL, ANOTHER = "00:00:5e:00:01:33", "02:00:00:00:01:03"
FOREIGN_MACS = (ANOTHER, "ff:ff:ff:ff:ff:ff", "01:00:5e:00:00:01", "33:33:00:00:00:01", "03:bf:c0:00:02:50")


def to(address: str, frame: Packet | bytes) -> bytes:
    return mac(address) + bytes(frame)[6:]


@pytest.fixture
def known(balancer: Balancer) -> Iterator[Balancer]:
    """Provide a load balancer that knows its MAC addresses, and has a flow of each IP version and protocol."""
    set_macs(balancer.program.maps, map(mac, (PUBLIC_MAC, VIRTUAL)), map(mac, (PRIVATE_MAC, VIRTUAL)))
    for builder in BUILDERS:
        assert balancer.public(builder.from_client("S")).verdict == "opened"
    yield balancer
    set_macs(balancer.program.maps, (), ())


@pytest.mark.parametrize("address", FOREIGN_MACS)
@every_builder
def test_frames_for_other_hosts_are_passed(known: Balancer, builder: FrameBuilder, address: str) -> None:
    for frame in (to(address, builder.from_client()), to(address, builder.from_client("S", sport=1))):
        known.public(frame).must_be("other_host", frame)
    frame = to(address, builder.from_node("SA"))
    known.private(frame).must_be("other_host", frame)
    assert known.private_in_xdp(frame) is None
    assert known.private_in_xdp(to(PRIVATE_MAC, frame))
    malformed = frame[:40]
    known.public(malformed).must_be("other_host", malformed)


@every_builder
def test_replies_do_not_come_from_the_address_of_a_bond_port(known: Balancer, builder: FrameBuilder) -> None:
    """A bond does not correct the source of what leaves by its active port, so the switch would learn a wrong port."""
    set_macs(known.program.maps, [mac(PUBLIC_MAC)], [mac(PRIVATE_MAC)], ports=[[mac(VIRTUAL)], []])
    assert known.public(to(VIRTUAL, builder.from_client("S"))).verdict == "forwarded"
    reply = known.private(builder.from_node("SA"))
    assert (reply.verdict, reply.packet[6:12]) == ("returned", mac(PUBLIC_MAC))
    assert known.private(to(VIRTUAL, builder.from_node("SA"))).verdict == "other_host"


@every_builder
def test_an_address_is_ours_on_its_own_side(known: Balancer, builder: FrameBuilder) -> None:
    """If both interfaces are on one switch, a flooded frame arrives on both. VIRTUAL belongs to both sides."""
    assert known.public(to(VIRTUAL, builder.from_client())).verdict == "forwarded"
    assert known.private(to(VIRTUAL, builder.from_node("SA"))).verdict == "returned"
    assert known.public(to(PRIVATE_MAC, builder.from_client())).verdict == "other_host"
    assert known.private(to(PUBLIC_MAC, builder.from_node("SA"))).verdict == "other_host"


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_nothing_is_bridged_or_tunnelled_for_others(dsr: DsrBalancer, method: Method) -> None:
    frame = from_client(ip(4) / tcp(method, "S"))
    set_macs(dsr.maps, [mac(PUBLIC_MAC)], [mac(PRIVATE_MAC)])
    try:
        assert dsr.public(frame).verdict == method.verdict
        for address in FOREIGN_MACS:
            dsr.public(to(address, frame)).must_be("other_host", to(address, frame))
    finally:
        set_macs(dsr.maps, (), ())


def test_the_interfaces_may_get_other_addresses(net: Network) -> None:
    """An open connection survives the change."""
    with closing(started(net)) as dataplane:
        with connections(net) as (ends,):
            for interface, number in (("public", 1), ("private", 2)):
                net.ip(net.balancer, "link", "set", interface, "address", f"02:00:00:00:0a:0{number}")
            for host in (net.client, net.node):
                net.ip(host, "neigh", "flush", "dev", "eth0")
            eventually(lambda: reachable(dataplane))
            assert send_both_directions(*ends, b"abc" * 1000) == (b"abc" * 1000,) * 2
        assert exchange(net, b"abc") == (b"abc", b"abc", PRIVATE)


@pytest.mark.parametrize("mode", ["balance-alb", "balance-tlb"])
def test_only_the_ports_of_an_adaptive_bond_are_ours(net: Network, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    """Not every kernel has bonds, so a bridge is presented as one. `scripts/kernel-e2e cards` uses real bonds."""
    parse = dumps.parse_interface

    def as_bond(entry: NetlinkReply) -> dumps.Interface:
        link = parse(entry)
        return replace(link, kind="bond", bond_mode=mode) if link.name == "bond" else link

    def listed_ports() -> set[int]:
        local.renew()
        return {int.from_bytes(key, sys.byteorder) for key, value in maps["local_macs"].items() if value == b"\2"}

    monkeypatch.setattr(dumps, "parse_interface", as_bond)
    net.ip(net.balancer, "link", "add", "bond", "address", PUBLIC_MAC, "type", "bridge")
    with closing(started(net)) as dataplane:
        maps = dataplane._program.maps
        local = LocalMacs(maps, interface_index("bond"), interface_index("private"), True)
        with closing(local):
            assert not listed_ports()
            net.ip(net.balancer, "link", "add", "port", "address", VIRTUAL, "master", "bond", "type", "veth")
            assert listed_ports() == ({mac_number(mac(VIRTUAL))} if mode == "balance-alb" else set())
            assert not any(maps["globals"].field("has_macvlans"))
            net.ip(net.balancer, "link", "set", "port", "nomaster")
            assert not listed_ports()


def test_a_macvlan_has_an_address_of_ours(net: Network) -> None:
    """keepalived creates such a macvlan for a virtual router."""
    with closing(started(net)) as dataplane:
        for host in (net.client, net.node):
            with namespace(host):  # IPv6 sends multicast frames by itself, which would be counted too.
                Path("/proc/sys/net/ipv6/conf/eth0/disable_ipv6").write_text("1")
        net.ip(net.balancer, "link", "add", "vrrp", "link", "public", "address", VIRTUAL, "type", "macvlan")
        net.ip(net.balancer, "link", "set", "vrrp", "up")
        dataplane.refresh_neighbours()
        net.ip(net.client, "neigh", "replace", PUBLIC, "lladdr", VIRTUAL, "dev", "eth0", "nud", "permanent")
        before = dataplane.verdicts()["other_host"]
        assert exchange(net, b"abc") == (b"abc", b"abc", PRIVATE)
        assert dataplane.verdicts()["other_host"] == before
        net.ip(net.balancer, "link", "del", "vrrp")
        dataplane.refresh_neighbours()
        with pytest.raises(TimeoutError):
            net.connect(80, within_s=0.5)
        assert dataplane.verdicts()["other_host"] > before
