"""Asks a node of l2 or l3 for a connection to the service's own address, as clients' packets do.

The kernel cannot do that: the address is this machine's too. So the SYN is made here, and its answer read off the wire.
"""

import asyncio
import ctypes
import secrets
import socket
import struct
from ipaddress import ip_address

from gale.core.checks.tally import CheckTarget
from gale.dataplane import packets
from gale.net.probe import Result
from gale.net.source_ports import LOWEST
from gale.types import Reached

PORT = LOWEST - 1
_RST, _SO_ATTACH_FILTER = 0x04, 26


class DirectProbe:
    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}  # by IP version; they stay, as closing one blocks
        self._waiting: dict[int, asyncio.Future[int]] = {}  # acknowledged number -> the answer's flags

    def close(self) -> None:
        for each in self._sockets.values():
            asyncio.get_running_loop().remove_reader(each)
            each.close()

    async def ask(self, way: CheckTarget, hop: Reached, timeout_s: float) -> Result:
        sequence = secrets.randbits(31)
        self._waiting[sequence + 1] = answer = asyncio.get_running_loop().create_future()
        try:
            self._send(way, hop, sequence, packets.SYN)
            try:
                async with asyncio.timeout(timeout_s):
                    return Result("" if await answer & packets.SYN else "Connection refused")
            finally:
                self._send(way, hop, sequence + 1, _RST)
        except OSError as error:
            return Result(error.strerror or f"no answer within {timeout_s:.3g} s")
        finally:
            self._waiting.pop(sequence + 1, None)

    def _send(self, way: CheckTarget, hop: Reached, sequence: int, flags: int) -> None:
        source, asked = ip_address(way.source), ip_address(way.service_address)
        segment = packets.segment((PORT, way.check.tcp), sequence, 0, flags)
        tag = packets.VLAN.pack(packets.TYPE_VLAN, hop.vlan) if hop.vlan and way.mode == "l2" else b""
        frame = packets.frame(tag, source.packed, asked.packed, packets.PROTOCOL_TCP, segment)
        wire = self._sockets.get(asked.version) or self._listen(asked.version)
        if way.mode == "l2":
            mac = bytes.fromhex(hop.mac.replace(":", ""))
            wire.sendto(frame[2:], (hop.interface, int.from_bytes(frame[:2]), 0, 0, mac))
            return
        family = socket.AF_INET6 if ":" in way.address else socket.AF_INET
        inner = packets.PROTOCOL_IPV6 if asked.version == 6 else packets.PROTOCOL_IPIP
        with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, inner) as tunnel:
            tunnel.sendto(frame[2:], (way.address, 0))

    def _listen(self, version: int) -> socket.socket:
        kind, at = (packets.TYPE_IPV6, packets.IPV6.size) if version == 6 else (packets.TYPE_IPV4, packets.IPV4.size)
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, socket.htons(kind))
        # Classic BPF: load the destination port, and take the packet if that is PORT.
        steps = ((0x28, 0, 0, at + 2), (0x15, 0, 1, PORT), (0x06, 0, 0, 128), (0x06, 0, 0, 0))
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
        wire.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(steps), ctypes.addressof(code)))
        asyncio.get_running_loop().add_reader(wire, self._read, wire, at)
        self._sockets[version] = wire
        return wire

    def _read(self, wire: socket.socket, at: int) -> None:
        try:
            _, _, _, acknowledged, _, flags, *_ = packets.TCP.unpack_from(wire.recv(128), at)
        except (OSError, struct.error):
            return
        if (answer := self._waiting.get(acknowledged)) and not answer.done():
            answer.set_result(flags)
