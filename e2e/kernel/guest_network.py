"""Builds the network around a guest: clients and a node in namespaces, and a switch that links them to its taps."""

import fcntl
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from e2e.kernel.cards import (
    AGGREGATED,
    CLIENT,
    CLIENTS,
    NODE,
    PRIVATE,
    PUBLIC,
    SECOND_PORT,
    SERVED,
    VLAN,
    Card,
    Case,
    address,
)
from gale.linux.bpf.syscall import load_program
from gale.linux.netlink.attach import attach_filter, remove_filters
from gale_lab import netns

# These constants come from linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_IFF_TAP, _IFF_NO_PI, _IFF_MULTI_QUEUE, _IFF_VNET_HDR = 0x0002, 0x1000, 0x0100, 0x4000
_REQUEST = struct.Struct("16sH22x")

_LACP = 0x8809

CLIENT_NAMES = tuple(f"client{number}" for number in range(CLIENTS))
MACHINES = ("switch", *CLIENT_NAMES, "node")
PORTS = {
    **{f"far{n}": (name, "public", f"{PUBLIC}.{CLIENT + n}") for n, name in enumerate(CLIENT_NAMES)},
    **{f"near{n}": (name, "private", f"{PRIVATE}.{CLIENT + n}") for n, name in enumerate(CLIENT_NAMES)},
    "node": ("node", "private", f"{PRIVATE}.{NODE}"),
}
"""This maps each interface to its machine, to the side of the switch that it is connected to, and to its address."""

TAGGING = {
    "ingress": f"b702000081000000 b7030000{VLAN:02x}000000 8500000012000000 b700000000000000 9500000000000000",
    "egress": "8500000013000000 b700000000000000 9500000000000000",
}
"""These BPF programs call bpf_skb_vlan_push and bpf_skb_vlan_pop, and then let the frame pass."""


class GuestNetwork:
    """A GuestNetwork is the switch, the clients and the node, in namespaces whose names start with `prefix`.

    The switch has one side for clients and one for nodes. A client is connected to both, because it reaches a
    one-armed load balancer on the nodes' side, and nodes reply to it directly in l2 and l3. A port can be a member of a
    VLAN, and then adds and removes the tag.
    """

    def __init__(self, prefix: str, required_cards: Sequence[tuple[Card, str]]) -> None:
        self._prefix = prefix
        self.cards = required_cards
        self.descriptors: list[int] = []

    def namespace(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def build(self) -> None:
        for name in MACHINES:
            netns.create(self.namespace(name))
            self.run(
                name, "ip link set lo up; sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv6.conf.all.disable_ipv6=1"
            )
        for side in ("public", "private"):
            self.run("switch", f"ip link add name {side} type bridge mcast_snooping 0; ip link set {side} up")
        for port, (owner, side, own) in PORTS.items():
            other = f"netns {self.namespace(owner)}"
            self.run("switch", f"ip link add name {port} master {side} type veth peer name {port} {other}")
            # On a physical link, checksums are complete and no frame is larger than the MTU.
            self.run("switch", f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ip addr add {own}/24 dev {port}")
        for last in range(CLIENT, CLIENT + CLIENTS):
            self.run("node", f"ip route add {PUBLIC}.{last} via {PRIVATE}.{last}")
        for number, (card, side) in enumerate(self.cards):
            self.descriptors += netns.inside(self.namespace("switch"), partial(tap, f"tap{number}", card.queues))
            self.run("switch", f"ethtool -K tap{number} tx off >/dev/null; ip link set tap{number} master {side} up")
        listening = partial(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_LACP))
        threading.Thread(
            target=answer_lacp, args=[netns.inside(self.namespace("switch"), listening)], daemon=True
        ).start()

    def configure(self, case: Case) -> None:
        """Set up the VLAN ports and the clients' routes to the service addresses for one case."""
        for port, (_, side, _) in PORTS.items():
            tagged = case.layer == "vlan" and case.side == side
            netns.inside(self.namespace("switch"), partial(tag if tagged else untag, port))
        routes = "; ".join(f"ip route replace {served} via {address(case, 'l4')}" for served in SERVED.values())
        for client in CLIENT_NAMES:
            self.run(client, routes)
        self.connect(case, case.bonds[0] if case.bonds else "")

    def connect(self, case: Case, bond_mode: str) -> None:
        """Connect every NIC, those of a bond as its mode requires, and make all machines forget their neighbours."""
        aggregated = case.ports if bond_mode in AGGREGATED else ()  # A switch sends no frame back into such a link.
        for end in self.cards:
            port, isolated = self.tap_of(end), "on" if end in aggregated else "off"
            self.run("switch", f"ip link set {port} up; bridge link set dev {port} isolated {isolated}")
        for name in MACHINES:
            self.run(name, "ip neigh flush all")

    def tap_of(self, end: tuple[Card, str]) -> str:
        return f"tap{self.cards.index(end)}"

    def run(self, name: str, script: str) -> str:
        """Run a shell script in a namespace, and return its output. Raises CalledProcessError if it fails."""
        command = ["ip", "netns", "exec", self.namespace(name), "sh", "-ec", script]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def remove(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)
        for name in MACHINES:
            netns.remove(self.namespace(name))


def answer_lacp(ports: socket.socket) -> None:
    """Be the partner that agrees to every LACP message, because not every kernel has bonds."""
    system = bytes.fromhex("020000920000")
    while True:
        with suppress(OSError):  # The port may be down.
            frame, (port, *_) = ports.recvfrom(128)
            theirs = frame[18:36]
            # The fields are the system's priority and address, the key, the port's priority and number, and the state.
            ours = struct.pack("!H6sHHHB3x", 1, system, 1, 1, 1 + int(port.removeprefix("tap")), 0x3F)
            ports.sendto(frame[:6] + system + frame[12:18] + ours + frame[36:38] + theirs + frame[56:], (port, _LACP))


def tag(port: str) -> None:
    """Put a port of the switch into the VLAN. This uses BPF, because not every kernel has VLAN-aware bridges."""
    for direction, instructions in TAGGING.items():
        attach_filter(port, load_program("tag", "tc", bytes.fromhex(instructions)), "tag", direction)


def untag(port: str) -> None:
    for direction in TAGGING:
        remove_filters(port, "tag", direction)


def tap(name: str, queues: int) -> list[int]:
    """Create a tap interface in the current namespace, and return one file descriptor for each queue."""
    flags = _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR | (_IFF_MULTI_QUEUE if queues > 1 else 0)
    files = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(queues)]
    for file in files:
        fcntl.ioctl(file, _TUNSETIFF, _REQUEST.pack(name.encode(), flags))
    return files


def devices(required_cards: Sequence[tuple[Card, str]], descriptors: Sequence[int]) -> list[str]:
    """Return qemu's options for these NICs. The last byte of a NIC's MAC address is its index."""
    options, left = [], list(descriptors)
    for number, (card, _) in enumerate(required_cards):
        files, left = left[: card.queues], left[card.queues :]
        several = card.queues > 1
        how = f"fds={':'.join(map(str, files))}" if several else f"fd={files[0]}"
        device = f"{card.device},netdev=net{number},mac={mac(number)}"
        if several:
            device += f",mq=on,vectors={2 * card.queues + 2}"
        if card.device == "igb":  # Its virtual functions would take the numbers of other devices on its bus.
            options += ["-device", f"pcie-root-port,id=port{number},chassis={number + 1}"]
            device += f",bus=port{number}"
        options += ["-netdev", f"tap,id=net{number},vhost=off,{how}", "-device", device]
    if any(card == SECOND_PORT for card, _ in required_cards):  # LACP needs to know the speed of a link.
        options += ["-global", "virtio-net-device.speed=1000", "-global", "virtio-net-device.duplex=full"]
    if processors := max(card.processors for card, _ in required_cards):
        options += ["-smp", str(processors)]
    return options


def mac(number: int) -> str:
    return f"52:54:00:92:00:{number:02x}"
