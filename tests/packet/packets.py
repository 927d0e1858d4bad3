"""Define the machines of the packet tests, and build the frames that they send.

Each machine is identified by its IPv4 address, even in tests over IPv6.

  CLIENT ── ROUTER ── public │ load balancer │ private ── NODE_A, NODE_B
"""

import difflib
from dataclasses import dataclass
from typing import Any

from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import ICMPv6Unknown, IPv6, IPv6ExtHdrFragment
from scapy.layers.l2 import Ether
from scapy.packet import Packet, Raw

CLIENT = "198.51.100.7"
NEIGHBOUR = "198.51.100.8"
"""This is a second client."""
VIP = "192.0.2.80"
SECOND_VIP = "192.0.2.81"
"""This is a second address of the same service, with the same port."""
NOT_A_VIP = "192.0.2.99"
SOURCE = "10.0.0.1"
"""This is the load balancer's own address on the private side."""
NODE_A = "10.0.0.11"
NODE_B = "10.0.0.12"
NODE_C = "10.0.0.13"
"""The MAC address of this node is unknown."""
ROUTER = "203.0.113.1"
"""This router is on the path to the clients, and sends ICMP errors."""

SIX = {
    CLIENT: "2001:db8:c::7",
    NEIGHBOUR: "2001:db8:c::8",
    VIP: "2001:db8:5::80",
    SECOND_VIP: "2001:db8:5::81",
    NOT_A_VIP: "2001:db8:5::99",
    SOURCE: "2001:db8:1::1",
    NODE_A: "2001:db8:1::11",
    NODE_B: "2001:db8:1::12",
    NODE_C: "2001:db8:1::13",
    ROUTER: "2001:db8:9::1",
}


def six(who: str) -> str:
    """Return the IPv6 address that stands for a machine's IPv4 address."""
    return who if ":" in who else SIX.get(who, f"2001:db8:ffff::{who}")


WEB = 80
WEB_ON_NODES = 8080
TLS = 443
"""This is the port of a second service, which uses the same port on its nodes."""
SPORT = 40000
"""This is the client's port."""

ROUTER_MAC = "02:00:00:00:01:01"
PUBLIC_MAC = "02:00:00:00:01:02"
PRIVATE_MAC = "02:00:00:00:02:01"
NODE_MACS = {NODE_A: "02:00:00:00:02:11", NODE_B: "02:00:00:00:02:12"}

ETHERNET, IPV4, IPV4_AND_TCP = 14, 34, 54
"""These are the offsets at which the Ethernet, IPv4 and TCP headers end."""
HEADER = {4: 20, 6: 40}
"""This is the size of an IP header, by version."""


@dataclass(frozen=True)
class FrameBuilder:
    """A FrameBuilder builds frames of one IP version and transport protocol, so that one test can cover all four.

    Its methods ignore TCP flags for UDP. `between` is put between the IP and transport headers, and `tags` are VLAN
    tags. Other keyword arguments set fields of the IP header, by their IPv4 names. By default a node's sequence number
    is 0, and the client acknowledges it.
    """

    version: int = 4
    protocol: str = "tcp"

    @property
    def tcp(self) -> bool:
        return self.protocol == "tcp"

    @property
    def number(self) -> int:
        return 6 if self.tcp else 17

    def address(self, who: str) -> str:
        return six(who) if self.version == 6 else who

    def ip(self, source: str, destination: str, **fields: Any) -> Packet:
        if self.version == 4:
            return IP(src=source, dst=destination, **fields)
        fields.pop("id", None)
        if "ttl" in fields:
            fields["hlim"] = fields.pop("ttl")
        return IPv6(src=self.address(source), dst=self.address(destination), fl=5, **fields)

    def transport(self, flags: str, sport: int, dport: int, ack: int = 1, seq: int = 0) -> Packet:
        if self.tcp:
            return TCP(sport=sport, dport=dport, flags=flags, ack=ack, seq=seq)
        return UDP(sport=sport, dport=dport)

    def frame(
        self,
        macs: tuple[str, str],
        ends: tuple[str, str],
        segment: Packet,
        payload: bytes = b"",
        tags: tuple[Packet, ...] = (),
        between: Packet | None = None,
        **fields: Any,
    ) -> Packet:
        frame = Ether(src=macs[0], dst=macs[1])
        for layer in (*tags, self.ip(*ends, **fields), *([between] if between else []), segment):
            frame = frame / layer.copy()
        return frame / payload if payload else frame

    def from_client(
        self,
        flags: str = "A",
        *,
        client: str = CLIENT,
        sport: int = SPORT,
        to: str = VIP,
        dport: int = WEB,
        **more: Any,
    ) -> Packet:
        """Return a client's frame as it arrives on the public side."""
        segment = self.transport(flags, sport, dport, more.pop("ack", 1), more.pop("seq", 0))
        return self.frame((ROUTER_MAC, PUBLIC_MAC), (client, to), segment, **{"ttl": 64, **more})

    def to_node(
        self, flags: str = "A", *, node: str = NODE_A, sport: int = SPORT, dport: int = WEB_ON_NODES, **more: Any
    ) -> Packet:
        """Return a client's frame as it should leave on the private side."""
        segment = self.transport(flags, sport, dport, more.pop("ack", 1), more.pop("seq", 0))
        source = more.pop("source", SOURCE)
        return self.frame((PRIVATE_MAC, NODE_MACS[node]), (source, node), segment, **{"ttl": 63, **more})

    def from_node(
        self,
        flags: str = "A",
        *,
        node: str = NODE_A,
        sport: int = WEB_ON_NODES,
        to: str = SOURCE,
        dport: int = SPORT,
        **more: Any,
    ) -> Packet:
        """Return a node's frame as it arrives on the private side."""
        segment = self.transport(flags, sport, dport, more.pop("ack", 1), more.pop("seq", 0))
        return self.frame((NODE_MACS[node], PRIVATE_MAC), (node, to), segment, **{"ttl": 64, **more})

    def to_client(
        self,
        flags: str = "A",
        *,
        client: str = CLIENT,
        source: str = VIP,
        sport: int = WEB,
        dport: int = SPORT,
        **more: Any,
    ) -> Packet:
        """Return a node's frame as it should leave on the public side."""
        segment = self.transport(flags, sport, dport, more.pop("ack", 1), more.pop("seq", 0))
        return self.frame((PUBLIC_MAC, ROUTER_MAC), (source, client), segment, **{"ttl": 63, **more})

    def fragments(self, packet: Packet, cut: int = 24, identity: int = 9) -> tuple[Packet, Packet]:
        """Split a packet into two fragments. The first has `cut` bytes, including the transport header."""
        layer = packet[IP if self.version == 4 else IPv6]
        data = bytes(layer.payload)
        start = packet.copy()
        start[type(layer)].remove_payload()
        first, last = start.copy(), start.copy()
        if self.version == 4:
            number = IP(bytes(layer)).proto
            first[IP].id = last[IP].id = identity
            first[IP].setfieldval("flags", "MF")
            last[IP].setfieldval("frag", cut // 8)
            first[IP].setfieldval("proto", number)
            last[IP].setfieldval("proto", number)
        else:
            number = IPv6(bytes(layer)).nh
            first = first / IPv6ExtHdrFragment(nh=number, m=1, offset=0, id=identity)
            last = last / IPv6ExtHdrFragment(nh=number, m=0, offset=cut // 8, id=identity)
        return first / Raw(data[:cut]), last / Raw(data[cut:])

    def error(
        self,
        macs: tuple[str, str],
        ends: tuple[str, str],
        quoted: Packet | bytes,
        kind: tuple[int, int] = (3, 4),
        rest: int = 1400,
        **fields: Any,
    ) -> Packet:
        """Return an ICMP or ICMPv6 error that quotes a packet. `kind` is its type and code, and `rest` its next
        word."""
        code = {"type": kind[0], "code": kind[1]}
        if self.version == 4:
            header = ICMP(**code, unused=rest) if kind[0] != 3 else ICMP(**code, reserved=0, length=0, nexthopmtu=rest)
            return self.frame(macs, ends, header / Raw(bytes(quoted)), **fields)
        body = Raw(bytes(quoted))
        return self.frame(macs, ends, ICMPv6Unknown(**code, msgbody=rest.to_bytes(4, "big") + bytes(body)), **fields)

    def error_from_router(self, quoted: Packet | bytes, **more: Any) -> Packet:
        """Return an error about a reply, as it arrives on the public side."""
        return self.error((ROUTER_MAC, PUBLIC_MAC), (ROUTER, VIP), quoted, ttl=64, **more)

    def error_to_node(self, quoted: Packet | bytes, **more: Any) -> Packet:
        return self.error((PRIVATE_MAC, NODE_MACS[NODE_A]), (SOURCE, NODE_A), quoted, ttl=63, **more)

    def error_from_node(self, quoted: Packet | bytes, **more: Any) -> Packet:
        """Return an error about a client's packet, as it arrives on the private side."""
        return self.error((NODE_MACS[NODE_A], PRIVATE_MAC), (NODE_A, SOURCE), quoted, ttl=64, **more)

    def error_to_client(self, quoted: Packet | bytes, **more: Any) -> Packet:
        return self.error((PUBLIC_MAC, ROUTER_MAC), (VIP, CLIENT), quoted, ttl=63, **more)


BUILDER = FrameBuilder()
from_client, to_node, from_node, to_client = BUILDER.from_client, BUILDER.to_node, BUILDER.from_node, BUILDER.to_client

BUILDERS = tuple(FrameBuilder(version, protocol) for version in (4, 6) for protocol in ("tcp", "udp"))


def builder_id(builder: FrameBuilder) -> str:
    return f"{builder.protocol}{builder.version}"


def packet_of(frame: Packet) -> Packet:
    """Return the IP packet inside a frame."""
    return frame[IP] if IP in frame and not frame.haslayer(IPv6) else frame[IPv6]


def without_checksum(packet: Packet) -> Packet:
    packet[UDP].chksum = 0
    return packet


def difference(got: bytes, expected: bytes) -> str:
    """Return a field-by-field diff of two frames, or an empty string if they are equal."""
    if got == expected:
        return ""
    return "\n".join(["- expected, + got", *difflib.ndiff(_layers(expected), _layers(got))])


def _layers(frame: bytes) -> list[str]:
    return [*Ether(frame).show(dump=True).splitlines(), f"{len(frame)} bytes"]
