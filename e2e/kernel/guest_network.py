"""The network around a guest's cards: a client and a node in namespaces, and a switch between them and the taps."""

import fcntl
import os
import struct
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from e2e.kernel.cards import CLIENT, GALE, MODES, NODE, PRIVATE, PUBLIC, VLAN, Card, Case, address
from gale.lab import netns
from gale.linux.bpf.syscall import load_program
from gale.linux.netlink.attach import attach_filter, remove_filters

# linux/if_tun.h
_TUNSETIFF = 0x400454CA
_IFF_TAP, _IFF_NO_PI, _IFF_MULTI_QUEUE, _IFF_VNET_HDR = 0x0002, 0x1000, 0x0100, 0x4000
_REQUEST = struct.Struct("16sH22x")

PORTS = {"far": ("client", "public"), "near": ("client", "private"), "node": ("node", "private")}
"""Interface -> whose it is, and the side of the switch that it is plugged into."""
ADDRESSES = {"far": f"{PUBLIC}.{CLIENT}", "near": f"{PRIVATE}.{CLIENT}", "node": f"{PRIVATE}.{NODE}"}

TAGGING = {
    "ingress": f"b702000081000000 b7030000{VLAN:02x}000000 8500000012000000 b700000000000000 9500000000000000",
    "egress": "8500000013000000 b700000000000000 9500000000000000",
}
"""Programs that call bpf_skb_vlan_push with the VLAN, and bpf_skb_vlan_pop, and let the frame go on."""


class GuestNetwork:
    """`prefix` begins the names of the namespaces.

    The switch has a side for clients and one for nodes. The client is on both: it reaches a load balancer with one
    interface there, and nodes reach it in l2 and l3. A port can be in a VLAN, and adds and removes its tag.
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
            # On a real wire checksums are complete, and no frame is bigger than the MTU.
            self.run("switch", f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ethtool -K {port} tx off >/dev/null; ip link set {port} up")
            self.run(owner, f"ip addr add {ADDRESSES[port]}/24 dev {port}")
        self.run("node", f"ip route add {PUBLIC}.0/24 via {ADDRESSES['near']}")
        for number, (card, side) in enumerate(self._ends):
            self.descriptors += netns.inside(self.namespace("switch"), partial(tap, f"tap{number}", card.queues))
            self.run("switch", f"ethtool -K tap{number} tx off >/dev/null; ip link set tap{number} master {side} up")

    def configure(self, case: Case) -> None:
        """For one case: who is in the VLAN, and the ways to the services' addresses."""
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
        """What a shell's script says in a namespace. Raises CalledProcessError."""
        command = ["ip", "netns", "exec", self.namespace(name), "sh", "-ec", script]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def remove(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)
        for name in ("switch", "client", "node"):
            netns.remove(self.namespace(name))


def tag(port: str) -> None:
    """Put a port of the switch into the VLAN. Not every kernel has bridges that know VLANs."""
    for direction, instructions in TAGGING.items():
        attach_filter(port, load_program("tag", "tc", bytes.fromhex(instructions)), "tag", direction)


def untag(port: str) -> None:
    for direction in TAGGING:
        remove_filters(port, "tag", direction)


def tap(name: str, queues: int) -> list[int]:
    """A new interface of the namespace we are in, which frames go into and come out of by these files."""
    flags = _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR | (_IFF_MULTI_QUEUE if queues > 1 else 0)
    files = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(queues)]
    for file in files:
        fcntl.ioctl(file, _TUNSETIFF, _REQUEST.pack(name.encode(), flags))
    return files


def devices(required_cards: Sequence[tuple[Card, str]], descriptors: Sequence[int]) -> list[str]:
    """qemu's options for these cards. The last byte of a card's MAC address is its number."""
    options, left = [], list(descriptors)
    for number, (card, _) in enumerate(required_cards):
        files, left = left[: card.queues], left[card.queues :]
        several = card.queues > 1
        how = f"fds={':'.join(map(str, files))}" if several else f"fd={files[0]}"
        device = f"{card.device},netdev=net{number},mac={mac(number)}"
        if several:
            device += f",mq=on,vectors={2 * card.queues + 2}"
        if card.device == "igb":  # its virtual functions take the numbers of what else is on its bus
            options += ["-device", f"pcie-root-port,id=port{number},chassis={number + 1}"]
            device += f",bus=port{number}"
        options += ["-netdev", f"tap,id=net{number},vhost=off,{how}", "-device", device]
    return options


def mac(number: int) -> str:
    return f"52:54:00:92:00:{number:02x}"
