"""Builds a lab's network: bridges in the switch's namespace, and a veth pair for each interface of an instance."""

import array
import fcntl
import os
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from pyroute2.iproute.linux import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

from gale.errors import LabError
from gale_lab import netns, wireguard
from gale_lab.topology import (
    MANAGEMENT,
    OPERATOR_HOST,
    PREFIX_LENGTHS,
    Instance,
    InstanceRole,
    NetworkLayout,
    Route,
    Segment,
    Topology,
    address,
)

SIOCETHTOOL = 0x8946
ETHTOOL_STXCSUM = 0x17
ETHTOOL_SGRO = 0x2C
IFA_F_NODAD = 0x2
IFA_F_NOPREFIXROUTE = 0x200
SYSCTL = Path("/proc/sys/net")
TUNNELS = Path("/run/gale-lab/wireguard")
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


def build(topology: Topology, make: Callable[[str], None] = netns.create, tunnels: Path = TUNNELS) -> None:
    """Create all namespaces of a lab, by calling `make`, and connect them.

    `tunnels` is the directory for the files of the WireGuard tunnels. After a failure, call `remove` to clean up.
    """
    try:
        for namespace in topology.namespaces:
            make(namespace)
            netns.inside(namespace, partial(_prepare, topology.layout))
        netns.inside(topology.switch_namespace, partial(_build_switch, topology))
        if topology.layout.wireguard:
            wireguard.build(topology, tunnels)
        for instance in topology.instances:
            netns.inside(instance.namespace, partial(_configure, topology, instance))
    except (NetlinkError, OSError) as error:
        raise LabError(f"cannot build the lab's network on this machine: {error}") from error


def remove(namespaces: list[str]) -> None:
    for namespace in namespaces:
        netns.remove(namespace)


def set_routes(routes: Iterable[Route]) -> None:
    """Add routes to the current namespace, replacing any others to the same networks."""
    with IPRoute() as kernel:
        for route in routes:
            metrics = {"metrics": {"advmss": route.advmss}} if route.advmss else {}
            family = FAMILIES[6 if ":" in route.network else 4]
            kernel.route("replace", family=family, dst=route.network, gateway=route.gateway, **metrics)


def _prepare(layout: NetworkLayout) -> None:
    """Prepare a new namespace before it gets any link.

    IPv6 is enabled only if the lab uses it, and its addresses are usable at once. Bridges do not call the firewall.
    """
    for scope in ("all", "default"):
        _sysctl(f"ipv6/conf/{scope}/disable_ipv6", "0" if layout.ipv6 else "1")
        _sysctl(f"ipv6/conf/{scope}/accept_dad", "0")
        _sysctl(f"ipv6/conf/{scope}/accept_ra", "0")
    _sysctl("bridge/bridge-nf-call-iptables", "0")
    with IPRoute() as route:
        route.link("set", index=1, state="up")


def _build_switch(topology: Topology) -> None:
    """Create the bridges in the current namespace, and a veth pair from them to every interface of every instance."""
    layout = topology.layout
    with IPRoute() as route:
        bridges = {}
        for segment in topology.segments:
            mtu = layout.mtu(segment)
            route.link("add", ifname=segment, kind="bridge", br_mcast_snooping=0, mtu=mtu, state="up")
            bridges[segment] = route.link_lookup(ifname=segment)[0]
        operators = Segment.UNDERLAY if layout.wireguard else Segment.PRIVATE
        for version in layout.versions:
            _add_address(route, bridges[operators], operators, OPERATOR_HOST, version)
        for instance in topology.instances:
            target = os.open(netns.path(instance.namespace), os.O_RDONLY | os.O_CLOEXEC)
            try:
                for link in instance.links:
                    if layout.is_tunnel(link.segment):
                        continue
                    port = topology.port(instance, link.interface)
                    mtu = layout.mtu(link.segment)
                    peer = {"ifname": link.interface, "net_ns_fd": target, "mtu": mtu}
                    master = bridges[link.segment]
                    route.link("add", ifname=port, kind="veth", master=master, mtu=mtu, state="up", peer=peer)
                    if instance.role is InstanceRole.LOAD_BALANCER:
                        # A frame that XDP redirects into a veth is lost unless the other end uses NAPI, which GRO
                        # enables.
                        _ethtool(port, ETHTOOL_SGRO, 1)
                        if link.segment is layout.front or layout.xdp:
                            # Any machine can be a client, and XDP needs complete checksums, as on a physical link.
                            _ethtool(port, ETHTOOL_STXCSUM, 0)
            finally:
                os.close(target)


def _configure(topology: Topology, instance: Instance) -> None:
    """Set the addresses, routes and sysctls of an instance. This runs inside the instance's namespace."""
    if instance.role is InstanceRole.ROUTER:
        _sysctl("ipv4/ip_forward", "1")
        _sysctl("ipv4/conf/all/rp_filter", "0")
        _sysctl("ipv6/conf/all/forwarding", "1")
    with IPRoute() as route:
        for link in instance.links:
            if topology.layout.is_tunnel(link.segment):
                continue
            index = route.link_lookup(ifname=link.interface)[0]
            for version in topology.layout.versions:
                # The management interface is reached only through its own routing table.
                flags = IFA_F_NOPREFIXROUTE if link.interface == MANAGEMENT else 0
                _add_address(route, index, link.segment, link.host, version, flags)
            route.link("set", index=index, state="up")
        if topology.layout.virtual and instance.role is InstanceRole.LOAD_BALANCER:
            for version, served in (entry for lb in topology.lbs for entry in lb.serves):
                host_prefix_length = 32 if version == 4 else 128
                route.addr("add", index=1, family=FAMILIES[version], address=served, prefixlen=host_prefix_length)
    set_routes(topology.routes(instance))
    if instance.role is InstanceRole.LOAD_BALANCER and topology.layout.xdp and not topology.layout.wireguard:
        _ethtool(Segment.PRIVATE, ETHTOOL_SGRO, 1)  # gale then forwards replies in XDP, as it does on a real card.
    if instance.role is InstanceRole.CLIENT:
        # Clients compute checksums in software, because an XDP redirect loses the request to offload them.
        for link in instance.links:
            _ethtool(link.interface, ETHTOOL_STXCSUM, 0)
        # One connection per request exhausts the ports, so use the whole range and reuse ports early.
        _sysctl("ipv4/ip_local_port_range", "1024 65535")
        _sysctl("ipv4/ip_local_reserved_ports", "10000-19999")  # Tests bind these ports explicitly.
        _sysctl("ipv4/tcp_tw_reuse", "1")


def _add_address(route: IPRoute, index: int, segment: Segment, host: int, version: int, flags: int = 0) -> None:
    if version == 6:
        flags |= IFA_F_NODAD  # Even with accept_dad off, the address would be tentative until a kernel worker has run.
    own = address(segment.number, host, version)
    route.addr(
        "add", index=index, family=FAMILIES[version], address=own, prefixlen=PREFIX_LENGTHS[version], flags=flags
    )


def _sysctl(name: str, value: str) -> None:
    """Set a sysctl if the kernel has it. A kernel without IPv6 or bridge filters has nothing to turn off."""
    with suppress(FileNotFoundError):
        (SYSCTL / name).write_text(value)


def _ethtool(interface: str, command: int, value: int) -> None:
    """Issue one of the ethtool ioctls whose argument is a single number."""
    argument = array.array("I", [command, value])
    request = struct.pack("16sP16x", interface.encode(), argument.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, SIOCETHTOOL, request)
