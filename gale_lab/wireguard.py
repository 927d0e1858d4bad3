"""Builds a lab's private network from WireGuard tunnels. It uses wireguard-go, so it needs no kernel module.

Load balancers have tunnels to each other, to every node and to the operator. Nodes have no tunnels to each other.
"""

import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pyroute2.iproute.linux import IPRoute

from gale.core.wireguard.peers import PeerChanges, WireGuardPeer
from gale.errors import LabError
from gale.linux.netlink.tunnel import OVERHEAD, go_command
from gale.linux.netlink.wireguard import GoDevice
from gale.net.wireguard_keys import new_private_key, public_key
from gale_lab import netns, processes
from gale_lab.topology import OPERATOR_HOST, PREFIX_LENGTHS, Segment, Topology, address

PORT = 51820
UP_WITHIN_S = 20.0
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class TunnelEnd:
    """A TunnelEnd is one machine of the WireGuard network. `host` is the last part of its addresses."""

    name: str
    namespace: str
    host: int
    is_load_balancer: bool
    private_key: str


def build(topology: Topology, folder: Path) -> None:
    """Generate keys, and give each load balancer, each node and the switch a WireGuard interface named "private"."""
    if shutil.which("wireguard-go") is None:
        raise LabError("wireguard-go is missing: apt-get install wireguard-go")
    folder.mkdir(parents=True)
    for name, *_ in _machines(topology):
        (folder / name).mkdir()
        (folder / f"{name}.key").touch(mode=0o600)
        (folder / f"{name}.key").write_text(new_private_key())
    connect(topology, folder)


def connect(topology: Topology, folder: Path, *names: str) -> None:
    """Create and configure the WireGuard interface of the named machines, or of all if none is named."""
    all_ends = tuple(
        TunnelEnd(name, namespace, host, is_load_balancer, (folder / f"{name}.key").read_text())
        for name, namespace, host, is_load_balancer in _machines(topology)
    )
    members = [member for member in all_ends if not names or member.name in names]
    for member in members:
        start = go_command(Segment.PRIVATE, folder / member.name)
        processes.spawn(member.namespace, start, folder / f"{member.name}.log")
    for member in members:
        device = _wait_for_device(folder, member)
        device.set_key(member.private_key, PORT)
        device.change(PeerChanges(written=tuple(_peers(topology, member, all_ends))))
        netns.inside(member.namespace, partial(_configure, topology, member.host))


def disconnect(namespace: str) -> None:
    """Remove the WireGuard interface of a machine, which also makes its wireguard-go exit."""

    def remove() -> None:
        with IPRoute() as route:
            route.link("del", index=route.link_lookup(ifname=Segment.PRIVATE)[0])

    netns.inside(namespace, remove)


def _machines(topology: Topology) -> Iterator[tuple[str, str, int, bool]]:
    """Yield each machine's name, namespace and host number, and whether it is a load balancer."""
    yield "switch", topology.switch_namespace, OPERATOR_HOST, False
    for instance in (*topology.lbs, *topology.node_instances):
        (host,) = (link.host for link in instance.links if link.segment is Segment.PRIVATE)
        yield instance.name, instance.namespace, host, instance in topology.lbs


def _peers(topology: Topology, own: TunnelEnd, members: tuple[TunnelEnd, ...]) -> Iterator[WireGuardPeer]:
    for other in members:
        if other is not own and (own.is_load_balancer or other.is_load_balancer):
            lengths = {4: 32, 6: 128}
            yield WireGuardPeer(
                public_key(other.private_key),
                frozenset(
                    f"{address(Segment.PRIVATE.number, other.host, version)}/{lengths[version]}"
                    for version in topology.layout.versions
                ),
                f"{address(Segment.UNDERLAY.number, other.host)}:{PORT}",
            )


def _wait_for_device(folder: Path, member: TunnelEnd) -> GoDevice:
    """Wait until a machine's wireguard-go responds on its control socket, and return the device."""
    device = GoDevice(folder / member.name / f"{Segment.PRIVATE}.sock")
    deadline = time.monotonic() + UP_WITHIN_S
    while not device.answers():
        if time.monotonic() > deadline:
            log_lines = (folder / f"{member.name}.log").read_text(errors="replace").strip().splitlines()
            last_line = log_lines[-1] if log_lines else "it wrote nothing"
            raise LabError(f"wireguard-go did not start on {member.name}: {last_line}")
        time.sleep(POLL_S)
    return device


def _configure(topology: Topology, host: int) -> None:
    with IPRoute() as route:
        index = route.link_lookup(ifname=Segment.PRIVATE)[0]
        for version in topology.layout.versions:
            own = address(Segment.PRIVATE.number, host, version)
            length = PREFIX_LENGTHS[version]
            route.addr("add", index=index, address=own, prefixlen=length)
        route.link("set", index=index, mtu=topology.layout.mtu(Segment.UNDERLAY) - OVERHEAD, state="up")
