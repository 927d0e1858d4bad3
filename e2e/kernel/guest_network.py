"""Builds the network around a guest: a client and a node in namespaces, and a switch that links them to its taps."""

import fcntl
import os
import struct
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from e2e.kernel.cards import CLIENT, GALE, MODES, NODE, PRIVATE, PUBLIC, VLAN, Card, Case, address
from gale.linux.bpf.syscall import load_program
from gale.linux.netlink.attach import attach_filter, remove_filters
from gale_lab import netns

# These constants come from linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_IFF_TAP, _IFF_NO_PI, _IFF_MULTI_QUEUE, _IFF_VNET_HDR = 0x0002, 0x1000, 0x0100, 0x4000
_REQUEST = struct.Struct("16sH22x")

PORTS = {"far": ("client", "public"), "near": ("client", "private"), "node": ("node", "private")}
"""This maps each interface to its machine, and to the side of the switch that it is connected to."""
ADDRESSES = {"far": f"{PUBLIC}.{CLIENT}", "near": f"{PRIVATE}.{CLIENT}", "node": f"{PRIVATE}.{NODE}"}

TAGGING = {
    "ingress": f"b702000081000000 b7030000{VLAN:02x}000000 8500000012000000 b700000000000000 9500000000000000",
    "egress": "8500000013000000 b700000000000000 9500000000000000",
}
"""These BPF programs call bpf_skb_vlan_push and bpf_skb_vlan_pop, and then let the frame pass."""


class GuestNetwork:
    """A GuestNetwork is the switch, the client and the node, in namespaces whose names start with `prefix`.

    The switch has one side for clients and one for nodes. The client is connected to both, because it reaches a
    one-armed load balancer on the nodes' side, and nodes reply to it directly in l2 and l3. A port can be a member of a
    VLAN, and then adds and removes the tag.
    """

    def __init__(self, prefix: str, required_cards: Sequence[tuple[Card, str]]) -> None:
        self._prefix = prefix
        self._ends = required_cards
        self.descriptors: list[int] = []

    def namespace(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def build(self) -> None:
        for name in ("switch", "client", "node"):
            netns.create(self.namespace(name))
            self.run(
                name, "ip link set lo up; sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv6.conf.all.disable_ipv6=1"
            )
        for side in ("public", "private"):
            bridge = f"ip link add name {side} type bridge mcast_snooping 0; ip link set {side} up"
            self.run("switch", bridge)
        for port, (owner, side) in PORTS.items():
            other = f"netns {self.namespace(owner)}"
            self.run("switch", f"ip link add name {port} master {side} type veth peer name {port} {other}")
            # On a physical link, checksums are complete and no frame is larger than the MTU.
            self.run("switch", f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ip addr add {ADDRESSES[port]}/24 dev {port}")
        self.run("node", f"ip route add {PUBLIC}.0/24 via {ADDRESSES['near']}")
        for number, (card, side) in enumerate(self._ends):
            self.descriptors += netns.inside(self.namespace("switch"), partial(tap, f"tap{number}", card.queues))
            self.run("switch", f"ethtool -K tap{number} tx off >/dev/null; ip link set tap{number} master {side} up")

    def configure(self, case: Case) -> None:
        """Set up the VLAN ports and the client's routes to the service addresses for one case."""
        for port, (_, side) in PORTS.items():
            tagged = case.layer == "vlan" and case.side == side
            netns.inside(self.namespace("switch"), partial(tag if tagged else untag, port))
        through = f"{PUBLIC if case.private else PRIVATE}.{GALE}"
        for mode in MODES:
            if (served := address(case, mode)) != through:
                self.run("client", f"ip route replace {served} via {through}")
        for owner in ("client", "node"):
            self.run(owner, "ip neigh flush all")

    def start(self, name: str, command: Sequence[str], log: Path) -> "subprocess.Popen[bytes]":
        with log.open("ab") as file:
            return subprocess.Popen(["ip", "netns", "exec", self.namespace(name), *command], stdout=file, stderr=file)

    def run(self, name: str, script: str) -> str:
        """Run a shell script in a namespace, and return its output. Raises CalledProcessError if it fails."""
        command = ["ip", "netns", "exec", self.namespace(name), "sh", "-ec", script]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def remove(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)
        for name in ("switch", "client", "node"):
            netns.remove(self.namespace(name))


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
    return options


def mac(number: int) -> str:
    return f"52:54:00:92:00:{number:02x}"
