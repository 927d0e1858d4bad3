"""Test gale's WireGuard interface, which uses the kernel's module if there is one, and wireguard-go otherwise."""

import asyncio
import errno
import shutil
import socket
import subprocess
from collections.abc import Iterator
from ipaddress import IPv4Interface
from pathlib import Path

import pytest
from pyroute2.netlink.exceptions import NetlinkError

from gale.config.wireguard import NodeWireGuardConfig, WireGuardLoadBalancer
from gale.core.wireguard.peers import PeerChanges, WireGuardPeer, address6, own_addresses, peer_changes
from gale.errors import HostError
from gale.linux.netlink.interfaces import local_addresses
from gale.linux.netlink.tunnel import TunnelInterface, go_command
from gale.linux.netlink.wireguard import GoDevice
from gale.net.wireguard_keys import new_private_key, public_key
from gale.node.wireguard import NodeWireGuard
from tests.packet.network import NODE, PRIVATE, Network, eventually, namespace
from tests.support.timeouts import WAIT_S

NAME, PORT, DATA = "gale0", 51820, b"through the tunnel"
HERE, THERE = "10.99.0.1", "10.99.0.2"

pytestmark = pytest.mark.thorough("many networks")


@pytest.fixture
def tunnels(net: Network, tmp_path: Path) -> Iterator[tuple[TunnelInterface, TunnelInterface]]:
    """Provide the WireGuard interfaces of the load balancer and of the node."""
    made = []
    try:
        for host in (net.balancer, net.node):
            with namespace(host):
                tunnel = TunnelInterface(NAME, tmp_path / host)
                try:
                    tunnel.open()
                except HostError as error:
                    if shutil.which("wireguard-go") is None:
                        pytest.skip(str(error))
                    raise
                made.append((host, tunnel))
        yield made[0][1], made[1][1]
    finally:
        for host, tunnel in made:
            with namespace(host):
                tunnel.remove()
                assert not tunnel.exists()


def test_an_interface_that_another_wireguard_go_has_made_is_used(
    net: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The unit gale-wireguard@ makes such an interface."""
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go: apt-get install wireguard-go")
    monkeypatch.setattr("gale.linux.netlink.tunnel.SOCKETS", tmp_path)
    interface = TunnelInterface(NAME, tmp_path / "own")
    with subprocess.Popen(go_command(NAME, tmp_path)):
        try:
            eventually(GoDevice(tmp_path / f"{NAME}.sock").answers, WAIT_S)
            key = new_private_key()
            interface.open().set_key(key, PORT)
            assert GoDevice(tmp_path / f"{NAME}.sock").read().private_key == key
        finally:
            interface.remove()


def test_an_unprivileged_process_gets_a_hint_about_the_unit(
    net: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*_: object) -> None:
        raise NetlinkError(errno.EOPNOTSUPP, "no such kind")

    monkeypatch.setattr("gale.linux.netlink.tunnel.ask", refused)
    monkeypatch.setattr("os.geteuid", lambda: 1)
    monkeypatch.setattr("shutil.which", lambda _: "/usr/bin/wireguard-go")
    with pytest.raises(HostError, match="systemctl enable --now gale-wireguard@gale0"):
        TunnelInterface(NAME, tmp_path).open()


def test_a_node_makes_its_interface_again(net: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so after somebody has removed the interface."""
    monkeypatch.setattr("gale.node.wireguard.POLL_S", 0.05)
    member = WireGuardLoadBalancer(HERE, f"{PRIVATE}:{PORT}", public_key(new_private_key()))
    config = NodeWireGuardConfig(
        NAME, IPv4Interface(f"{THERE}/24"), new_private_key(), tmp_path / "web-1.key", (member,)
    )
    wireguard, interface = NodeWireGuard(config), TunnelInterface(NAME, tmp_path / "web-1")

    async def removed() -> None:
        keeping = asyncio.create_task(wireguard.keep())
        interface.remove()
        await asyncio.to_thread(eventually, lambda: local_addresses().get(NAME) == (THERE,), WAIT_S)
        keeping.cancel()

    with namespace(net.node):
        try:
            wireguard.open()
        except HostError as error:
            pytest.skip(str(error))
        try:
            asyncio.run(removed())
            assert interface.open().read().peers.keys() == {member.key}
        finally:
            wireguard.close()


def test_keys_and_peers_are_set_read_and_changed(
    net: Network, tunnels: tuple[TunnelInterface, TunnelInterface]
) -> None:
    first, second, third = (new_private_key() for _ in range(3))
    node = WireGuardPeer(public_key(second), own_addresses(THERE))
    balancer = WireGuardPeer(public_key(first), own_addresses(HERE), f"{PRIVATE}:{PORT}", 25)
    here = tunnels[0].open()
    here.set_key(first, PORT)
    here.change(PeerChanges(written=(node,)))
    tunnels[0].configure(IPv4Interface(f"{HERE}/24"), 1420)
    with namespace(net.node):
        there = tunnels[1].open()
        there.set_key(second)
        there.change(PeerChanges(written=(balancer,)))
        tunnels[1].configure(IPv4Interface(f"{THERE}/24"), 1420)
        state = there.read()
        assert (state.private_key, {key: known.peer for key, known in state.peers.items()}) == (
            second,
            {balancer.key: balancer},
        )
        assert not peer_changes([balancer], state.peers)
    assert arrives(net, HERE, THERE)
    assert arrives(net, address6(HERE), address6(THERE))
    known = here.read().peers[node.key]
    assert known.handshake_s > 0
    assert known.peer.endpoint.startswith(f"{NODE}:"), "learned from its packets"
    later = WireGuardPeer(public_key(third))
    here.change(PeerChanges(written=(later,)))
    with namespace(net.node):
        port = there.read().port
        there.set_key(third)
        assert tunnels[1].open().read().port == port, "a NAT on the way would need a new entry"
    with namespace(net.node), socket.socket(type=socket.SOCK_DGRAM) as waking:
        waking.sendto(DATA, (HERE, PORT))
    eventually(lambda: here.read().peers[later.key].handshake_s > 0)
    here.change(PeerChanges((node.key,), (WireGuardPeer(later.key, node.allowed),)))
    assert set(here.read().peers) == {later.key}
    assert arrives(net, HERE, THERE)
    assert arrives(net, address6(HERE), address6(THERE))


def test_the_kernel_receives_in_threads(
    net: Network, tunnels: tuple[TunnelInterface, TunnelInterface], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sysfs = tmp_path / "sys"
    sysfs.mkdir()
    device = tunnels[0].open()
    if isinstance(device, GoDevice):
        pytest.skip("wireguard-go receives: this kernel has no WireGuard")
    # This sysfs shows the interfaces of this namespace.
    subprocess.run(["mount", "-t", "sysfs", "sysfs", sysfs], check=True)
    try:
        monkeypatch.setattr("gale.linux.netlink.tunnel.SETTINGS", sysfs / "class/net")
        device.change(PeerChanges(written=(WireGuardPeer(public_key(new_private_key())),)))
        tunnels[0].configure(IPv4Interface(f"{HERE}/24"), 1420)
        assert (sysfs / "class/net" / NAME / "threaded").read_text() == "1\n"
    finally:
        subprocess.run(["umount", sysfs], check=True)


def arrives(net: Network, to: str, source: str) -> bool:
    """Return whether a datagram from the node reaches the load balancer, and its echo returns."""
    with net.datagrams(net.balancer, to) as here, net.datagrams(net.node, source) as there:
        there.sendto(DATA, here.getsockname()[:2])
        data, sender = here.recvfrom(100)
        here.sendto(data, sender)
        return there.recv(100) == DATA
