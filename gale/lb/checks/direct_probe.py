"""Probes an l2 or l3 node at the service's own address, which is where the packets of clients go.

The kernel cannot make such a connection, because the address belongs to this machine too. So the SYN is built here, and
its reply is read from a packet socket.
"""

import asyncio
import secrets
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from ipaddress import ip_address

from gale.core.config.service import ip_version
from gale.core.health.checks.tally import CheckTarget
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding import packets
from gale.dataplane.next_hops.resolver import Resolver, describe_next_hop
from gale.dataplane.settings import DataplaneSettings
from gale.errors import GaleError
from gale.linux.netlink.socket_filter import JUMP_IF_EQUAL, LOAD_HALF, RETURN, attach_filter
from gale.net.probe import Result
from gale.net.source_ports import LOWEST
from gale.types import NextHopStatus

PORT = LOWEST - 1
_RST = 0x04

NodePath = tuple[NextHopStatus, Sequence[str]]
"""A NodePath is the next hop to a node, and the sources of its tunnels if they come from `forwarding.tunnel_source`."""


class DirectPaths:
    """DirectPaths finds out how clients' packets get to a node, or how they would if it were not out."""

    def __init__(self, programs: Callable[[], BpfDataplane], settings: Callable[[], DataplaneSettings]) -> None:
        self._programs, self._settings = programs, settings
        self._tunnel_sources: dict[tuple[int, int], Sequence[str]] = {}  # These outlast a node's entry in the maps.

    def find(self, number: int, address: str, is_out: bool) -> NodePath | None:
        """Return the path to a node. If it is not in the maps, there is one only if these probes have taken it out."""
        nodes, key = self._programs().nodes, (number, ip_version(address))
        hop = next((hop for hop in nodes.reached(number) if hop.address == address), None)
        if hop:
            self._tunnel_sources[key] = nodes.tunnel_sources(*key)
        elif is_out:
            own = self._settings()
            sources = filter(None, (own.source_address, own.source_address6))
            with suppress(OSError, GaleError), closing(Resolver(None, own.private_interface, sources)) as resolver:
                hop = describe_next_hop(address, resolver.resolve([address])[address])
        return (hop, self._tunnel_sources.get(key, ())) if hop and not hop.trouble else None


class DirectProbe:
    """A DirectProbe sends TCP SYNs by raw sockets, and matches the replies by their acknowledgement number."""

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}  # by IP version; they stay open, because closing one blocks
        self._waiting: dict[int, asyncio.Future[int]] = {}  # for the flags of each reply, by acknowledgement number

    def close(self) -> None:
        for packet_socket in self._sockets.values():
            asyncio.get_running_loop().remove_reader(packet_socket)
            packet_socket.close()

    async def ask(self, target: CheckTarget, hop: NextHopStatus, tunnel_source: str, timeout_s: float) -> Result:
        """Send a SYN through this next hop, wait for the reply, and reset the connection."""
        sequence = secrets.randbits(31)
        self._waiting[sequence + 1] = reply = asyncio.get_running_loop().create_future()
        try:
            self._send(target, hop, tunnel_source, sequence, packets.SYN)
            try:
                async with asyncio.timeout(timeout_s):
                    return Result("" if await reply & packets.SYN else "Connection refused")
            finally:
                self._send(target, hop, tunnel_source, sequence + 1, _RST)
        except OSError as error:
            return Result(error.strerror or f"no answer within {timeout_s:.3g} s", error_number=error.errno or 0)
        finally:
            self._waiting.pop(sequence + 1, None)

    def _send(self, target: CheckTarget, hop: NextHopStatus, tunnel_source: str, sequence: int, flags: int) -> None:
        """Send one segment to the next hop, in l3 inside a tunnel. Like clients' packets, it bypasses netfilter."""
        source, destination = ip_address(target.source), ip_address(target.service_address)
        segment = packets.segment((PORT, target.check.tcp), sequence, 0, flags)
        tag = packets.VLAN.pack(packets.TYPE_VLAN, hop.vlan) if hop.vlan else b""
        frame = packets.frame(tag, source.packed, destination.packed, packets.PROTOCOL_TCP, segment)
        if target.mode == "l3":
            inner = packets.PROTOCOL_IPV6 if destination.version == 6 else packets.PROTOCOL_IPIP
            ends = ip_address(tunnel_source).packed, ip_address(target.address).packed
            frame = packets.ip_frame(tag, *ends, inner, frame[len(tag) + 2 :])
        packet_socket = self._sockets.get(destination.version) or self._listen(destination.version)
        mac = bytes.fromhex(hop.mac.replace(":", ""))
        packet_socket.sendto(frame[2:], (hop.interface, int.from_bytes(frame[:2]), 0, 0, mac))

    def _listen(self, version: int) -> socket.socket:
        """Open the packet socket that receives the replies of one IP version."""
        ether_type, tcp_offset = (
            (packets.TYPE_IPV6, packets.IPV6.size) if version == 6 else (packets.TYPE_IPV4, packets.IPV4.size)
        )
        packet_socket = socket.socket(
            socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, socket.htons(ether_type)
        )
        is_for_port = (LOAD_HALF, 0, 0, tcp_offset + 2), (JUMP_IF_EQUAL, 0, 1, PORT)
        attach_filter(packet_socket, (*is_for_port, (RETURN, 0, 0, 128), (RETURN, 0, 0, 0)))
        asyncio.get_running_loop().add_reader(packet_socket, self._read, packet_socket, tcp_offset)
        self._sockets[version] = packet_socket
        return packet_socket

    def _read(self, packet_socket: socket.socket, tcp_offset: int) -> None:
        try:
            _, _, _, acknowledged, _, flags, *_ = packets.TCP.unpack_from(packet_socket.recv(128), tcp_offset)
        except (OSError, struct.error):
            return
        if (reply := self._waiting.get(acknowledged)) and not reply.done():
            reply.set_result(flags)
