"""Test that gale repairs its own WireGuard interface, and changes no other."""

import shutil
from collections.abc import Iterator
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from gale.cli.subcommands.wireguard import make_key
from gale.config.wireguard import NodeWireGuardConfig, WireGuardConfig, WireGuardLoadBalancer
from gale.core.wireguard.peers import PeerChanges, WireGuardPeer, address6, own_addresses
from gale.errors import HostError
from gale.lb.network.wireguard import LoadBalancerWireGuard
from gale.linux.netlink.tunnel import TunnelInterface
from gale.net.wireguard_keys import new_private_key, public_key
from gale.node.wireguard import NodeWireGuard
from tests.packet.network import NODE, PRIVATE, Network, eventually, namespace
from tests.support.timeouts import WAIT_S

NAME, OWN, OTHER = "gale0", "10.99.0.1", "10.99.0.2"
OTHER_KEY = new_private_key()

pytestmark = [
    pytest.mark.thorough("many networks"),
    pytest.mark.skipif(shutil.which("wireguard-go") is None, reason="needs wireguard-go: apt-get install wireguard-go"),
]


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a folder whose path is short enough for a Unix socket."""
    return tmp_path_factory.mktemp("wg")


@pytest.fixture
def interface(net: Network, folder: Path) -> Iterator[TunnelInterface]:
    """Provide an unconfigured interface, as gale-wireguard@ makes it. The test runs in its namespace."""
    made = TunnelInterface(NAME, folder / "wireguard")
    made.open()
    yield made
    made.remove()


def load_balancer(folder: Path, *others: WireGuardLoadBalancer, name: str = NAME) -> LoadBalancerWireGuard:
    own = WireGuardLoadBalancer(OWN, f"{PRIVATE}:51820", public_key(make_key(folder / "key")))
    return LoadBalancerWireGuard(WireGuardConfig("10.99.0.0/24", folder / "key", (own, *others)), name, folder)


def node(folder: Path) -> NodeWireGuard:
    member = WireGuardLoadBalancer(OTHER, f"{NODE}:51820", public_key(OTHER_KEY))
    address = IPv4Interface(f"{OWN}/24")
    return NodeWireGuard(NodeWireGuardConfig(NAME, address, new_private_key(), folder / "wireguard.key", (member,)))


def test_interfaces_of_others_are_neither_changed_nor_removed(
    net: Network, interface: TunnelInterface, folder: Path
) -> None:
    device = interface.open()
    # The interface is foreign even if lb.toml names its key and address.
    device.set_key(make_key(folder / "key"), 4000)
    device.change(PeerChanges(written=(WireGuardPeer(public_key(OTHER_KEY), frozenset([f"{OTHER}/32"])),)))
    before = device.read()
    for _ in ("without an address", "with one"):
        for wireguard in (load_balancer(folder), node(folder), load_balancer(folder, name="private")):
            with pytest.raises(HostError, match="exists and was not made by gale-"):
                wireguard.open()
            wireguard.tunnel.remove()
        net.ip(net.balancer, "address", "replace", f"{OWN}/24", "dev", NAME)
    assert device.read() == before
    assert PRIVATE in net.ip(net.balancer, "address")


def test_programs_of_gale_do_not_share_an_interface(interface: TunnelInterface, folder: Path) -> None:
    wireguard = load_balancer(folder)
    wireguard.open()
    with pytest.raises(HostError, match="was not made by gale-node"):
        node(folder).open()
    with wireguard.tunnel.locked(), pytest.raises(HostError, match="another program of gale uses gale0"):
        load_balancer(folder).remove()
    wireguard.remove()
    assert not interface.exists()


@pytest.mark.parametrize("disable_ipv6", ["0", "1"])
def test_an_interface_of_0_3_0_is_adopted(
    net: Network, interface: TunnelInterface, folder: Path, disable_ipv6: str
) -> None:
    Path(f"/proc/sys/net/ipv6/conf/{NAME}/disable_ipv6").write_text(disable_ipv6)
    node(folder).open()
    net.ip(net.balancer, "link", "set", NAME, "alias", "")
    node(folder).open()
    assert "alias made by gale-node" in net.ip(net.balancer, "link", "show", NAME)


@pytest.mark.parametrize("program", ["gale-lb", "gale-node"])
def test_addresses_routes_and_the_mtu_are_repaired(
    net: Network, interface: TunnelInterface, folder: Path, program: str
) -> None:
    wireguard = node(folder) if program == "gale-node" else load_balancer(folder)
    repair = wireguard._repair if isinstance(wireguard, NodeWireGuard) else lambda: wireguard._set_peers({})
    wireguard.open()
    net.ip(net.balancer, "route", "replace", "default", "via", NODE)
    for damage in ("address flush", "-6 address flush", "route flush", "-6 route flush", "link set down"):
        net.ip(net.balancer, *damage.split(), "dev", NAME)
        repair()
        assert interface.addresses() == {OWN, address6(OWN)}, damage
        for other in (OTHER, address6(OTHER)):
            assert f"dev {NAME}" in net.ip(net.balancer, "route", "get", other), damage
    net.ip(net.balancer, "link", "set", "private", "mtu", "1400")
    repair()
    assert " mtu 1320 " in net.ip(net.balancer, "link", "show", NAME)


def test_a_silent_load_balancer_is_called_at_its_configured_endpoint(
    net: Network, interface: TunnelInterface, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, other = public_key(OTHER_KEY), TunnelInterface(NAME, folder / "other")
    wireguard = load_balancer(folder, WireGuardLoadBalancer(OTHER, f"{NODE}:4001", key))
    wireguard.open()
    own = wireguard.config.members[0]
    try:
        with namespace(net.node):
            other.open().set_key(OTHER_KEY, 4000)
            other.configure(IPv4Interface(f"{OTHER}/24"), 1420)
            other.open().change(PeerChanges(written=(WireGuardPeer(own.key, own_addresses(OWN), own.endpoint, 1),)))
        eventually(lambda: interface.open().read().peers[key].handshake_s > 0, WAIT_S)
    finally:
        with namespace(net.node):
            other.remove()

    def endpoint() -> str:
        wireguard._set_peers({})
        return interface.open().read().peers[key].peer.endpoint

    assert endpoint() == f"{NODE}:4000"
    monkeypatch.setattr("gale.lb.network.wireguard.SILENT_S", 0)
    eventually(lambda: endpoint() == f"{NODE}:4001", WAIT_S)
