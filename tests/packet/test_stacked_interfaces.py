"""Test public interfaces that are stacked on another one, and interfaces that cannot be public."""

import os
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.machine.interface_checks import VLAN_STRIPPING_OFFLOAD, LayeredInterface
from gale.dataplane.host.setup import detach
from gale.linux.netlink.cards import card_of
from gale.linux.netlink.ethtool import features
from gale.linux.netlink.offloads import check_interfaces, read_interface_stack
from tests.packet.live import SETTINGS4, exchange, started
from tests.packet.network import PRIVATE, PUBLIC, Network

pytestmark = pytest.mark.thorough("many networks")

LINUX = tuple(map(int, os.uname().release.split(".")[:2]))
KINDS = {
    "macvlan": ("link", "add", "link", "public", "name", "over", "type", "macvlan", "mode", "bridge"),
    "bridge": ("link", "add", "name", "over", "type", "bridge"),
}


@pytest.fixture
def net(net: Network) -> Network:
    net.offload(net.balancer, "gro", "on", interface="public")
    return net


@pytest.mark.parametrize("kind", KINDS)
def test_segments_are_not_merged_below(net: Network, kind: str) -> None:
    arp = Path("/proc/sys/net/ipv4/conf/all/arp_ignore")
    assert arp.read_text() == "0\n", "the NIC below a macvlan answers for its address as well"
    net.ip(net.balancer, "address", "flush", "dev", "public")
    net.ip(net.balancer, *KINDS[kind])
    if kind == "bridge":
        net.ip(net.balancer, "link", "set", "public", "master", "over")
    net.address(net.balancer, "over", (PUBLIC,))
    learned = ("neighbour", "replace", PUBLIC, "lladdr", net.mac(net.balancer, "public"), "dev", "eth0", "nud", "stale")
    net.ip(net.client, *learned)
    dataplane = started(net, replace(SETTINGS4, public_interface="over"))
    assert dataplane.attachments["over"] == "generic"
    assert "rx-gro" not in features("public")
    data = bytes(range(256)) * 4000
    assert exchange(net, data)[:2] == (data, data)
    dataplane.close()
    assert arp.read_text() == "1\n"
    detach("over", "private")
    assert "rx-gro" in features("public")
    assert arp.read_text() == "0\n"


def test_the_stack_of_interfaces_is_read(net: Network) -> None:
    net.ip(net.balancer, *KINDS["macvlan"])
    net.ip(net.balancer, "link", "add", "name", "bridge0", "type", "bridge")
    net.ip(net.balancer, "link", "set", "over", "master", "bridge0")
    net.ip(net.balancer, "tuntap", "add", "dev", "tun0", "mode", "tun")
    known = read_interface_stack("bridge0")
    assert (known["bridge0"].below, known["over"].below, known["public"].below) == (("over",), ("public",), ())
    assert (known["over"].master, known["over"].kind, known["public"].kind) == ("bridge0", "macvlan", "veth")
    assert [name for name, link in known.items() if not link.ethernet] == ["tun0"]
    assert "rx-gro" in known["public"].features
    assert known["private"].features == frozenset()


def test_a_tunnel_is_refused_in_one_line(net: Network, tmp_path: Path) -> None:
    net.ip(net.balancer, "tuntap", "add", "dev", "tun0", "mode", "tun")
    (tmp_path / "lb.toml").write_text(
        '[private_interface]\nnet_interface_private = "private"\n[public_interface]\nnet_interface_public = "tun0"\n'
        f'[load_balancer_quorum]\naddresses = [{{ ip = "{PRIVATE}" }}]\n[state]\ndirectory = "{tmp_path}"\n'
    )
    command = [sys.executable, "-m", "gale.cli.lb", "--config", str(tmp_path / "lb.toml")]
    for option in (["--check"], []):
        done = subprocess.run([*command, *option], check=False, capture_output=True, text=True, timeout=60)
        assert done.returncode == 2
        (line,) = done.stderr.splitlines()
        assert "public_interface.net_interface_public: tun0 is not an Ethernet interface" in line


@pytest.mark.skipif(LINUX < (6, 3), reason="this kernel does not report which drivers have XDP")
def test_stripped_tags_are_no_problem_where_tc_will_be_used(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """A bridge stands in for a NIC without XDP, and a veth for a NIC with it."""
    net.ip(net.balancer, *KINDS["bridge"])
    nic = LayeredInterface("", vlans=("vlan7",), features=frozenset({VLAN_STRIPPING_OFFLOAD}), mtu=1500)
    monkeypatch.setattr(
        "gale.linux.netlink.offloads.read_interface_stack", lambda name: {name: replace(nic, name=name)}
    )
    monkeypatch.setattr("gale.linux.netlink.offloads.card_of", lambda link: replace(card_of(link), kind=""))
    assert check_interfaces("over", hook="auto") == ()
    assert "rxvlan off" in check_interfaces("over", hook="xdp")[0]
    assert "rxvlan off" in check_interfaces("public", hook="auto")[0]


def test_large_receive_offload_is_off_on_both_sides_until_detach(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """No virtual interface has LRO, so another offload stands in for it."""
    monkeypatch.setattr("gale.dataplane.host.setup.LARGE_RECEIVE_OFFLOAD", "rx-checksum")
    sides = ("public", "private")
    for side in sides:
        net.offload(net.balancer, "rx", "on", interface=side)
    with closing(started(net, replace(SETTINGS4, hook="tc"))):
        assert not any("rx-checksum" in features(side) for side in sides)
    detach(*sides)
    assert all("rx-checksum" in features(side) for side in sides)
