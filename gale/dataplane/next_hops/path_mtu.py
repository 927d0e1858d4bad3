"""Reads ICMP messages of routers about tunnels that exceed a path MTU (l3; RFC 2003 4.1, RFC 2473 7.1).

Tunnels to nodes have this machine's address as their source, so the messages come here, not to the client. gale uses
the smaller MTU for a while, and the packet path then tells the clients (bpf/pmtu.h).
"""

import socket
import struct
from collections.abc import Callable, Collection, Iterator

from gale.dataplane.address import unpacked
from gale.dataplane.packets import checksum
from gale.dataplane.settings import Listener

PATH_MTU_VALID_S = 600.0
"""How long a path MTU holds (RFC 1191 6.3, RFC 8201 4)."""
MIN_MTU = {4: 576, 6: 1280}
"""IP version -> the smallest path MTU that gale accepts. Anybody can forge such messages."""

_IP4, _IP6 = struct.Struct("!BxHHHBBH4s4s"), struct.Struct("!IHBB16s16s")
_ICMP = struct.Struct("!BBxxI")
_TOO_BIG = {4: (3, 4), 6: (2, 0)}
"""Type and code: fragmentation needed, packet too big."""
_ENCAPSULATED = {4: 4, 41: 6}
"""Protocol of the tunnel -> IP version inside."""
_MAPPED = bytes(10) + b"\xff\xff"
_QUOTED = 8  # bytes after the IP header that routers quote at least (RFC 792)
_VALID_CHECKSUM = 0xFFFF  # the checksum of data that contains its right checksum

_ICMP_FILTER, _ICMPV6_FILTER, _SOL_RAW = 1, 1, 255  # linux/icmp.h, linux/icmpv6.h, linux/socket.h
_MESSAGE_MAX, _MESSAGES = 2048, 64
_BUFFER = 1 << 18

Serves = Callable[[str], bool]
"""Whether an address is that of a service of l3."""


def parse_too_big(message: bytes, version: int, serves: Serves) -> tuple[str, str, int] | None:
    """Source and destination of the tunnel that an ICMP message quotes, and the path MTU.

    None unless it quotes a tunnel packet larger than that MTU, with a packet for a service of l3 inside.
    """
    header = {4: _IP4, 6: _IP6}[version]
    if len(message) < _ICMP.size + header.size:
        return None
    kind, code, mtu = _ICMP.unpack_from(message)
    inside = message[_ICMP.size :]
    if version == 4:
        first, length, _, fragment, _, protocol, _, source, destination = _IP4.unpack_from(inside)
        sound, mtu = first == 0x45 and not fragment & 0x1FFF and checksum(message) == _VALID_CHECKSUM, mtu & 0xFFFF
    else:
        start, payload, protocol, _, source, destination = _IP6.unpack_from(inside)
        sound, length = start >> 28 == 6, payload + _IP6.size
    if not sound or (kind, code) != _TOO_BIG[version] or protocol not in _ENCAPSULATED or length <= mtu:
        return None
    if not _is_for_a_service(inside[header.size :], _ENCAPSULATED[protocol], serves):
        return None
    return unpacked(_to_16_bytes(source)), unpacked(_to_16_bytes(destination)), max(mtu, MIN_MTU[version])


def required_mtus(listeners: Collection[Listener]) -> tuple[int, int]:
    """Bytes that the ways to a node's IPv4 and IPv6 address must carry, or clients of IPv6 lose packets; 0: any."""
    six = [each for each in listeners if ":" in each.address]
    tunnels = {each.tunnel for each in six if each.mode == "l3"}
    by4 = [MIN_MTU[6] for each in six if each.mode == "l2"] + [MIN_MTU[6] + _IP4.size for each in tunnels if each == 4]
    by6 = [MIN_MTU[6] for each in six if each.mode == "l4"] + [MIN_MTU[6] + _IP6.size for each in tunnels if each == 6]
    return max(by4, default=0), max(by6, default=0)


def _is_for_a_service(packet: bytes, version: int, serves: Serves) -> bool:
    """Whether the packet inside the tunnel is for a service. Old routers quote too little to tell: then it is."""
    header = {4: _IP4, 6: _IP6}[version]
    if len(packet) < _QUOTED or packet[0] >> 4 != version:
        return False
    return len(packet) < header.size or serves(unpacked(_to_16_bytes(header.unpack_from(packet)[-1])))


def _to_16_bytes(address: bytes) -> bytes:
    return address if len(address) == 16 else _MAPPED + address


class PathMtuListener:
    """Raw sockets that receive the messages. `own`: the addresses that tunnels are sent from."""

    def __init__(self, own: tuple[str, ...], serves: Serves) -> None:
        self._own, self._serves = own, serves
        self._sockets = {6 if ":" in address else 4: _open_icmp_socket(6 if ":" in address else 4) for address in own}

    def close(self) -> None:
        for each in self._sockets.values():
            each.close()

    def filenos(self) -> tuple[int, ...]:
        return tuple(each.fileno() for each in self._sockets.values())

    def read(self) -> Iterator[tuple[str, int]]:
        """Address of a node and its path MTU, from the messages since the last call. Reads some at a time."""
        for version, each in self._sockets.items():
            for _ in range(_MESSAGES):
                try:
                    message = each.recv(_MESSAGE_MAX)
                except OSError:
                    break
                if version == 4:  # with its IP header; the kernel strips that of IPv6
                    message = message[(message[0] & 15) * 4 :]
                report = parse_too_big(message, version, self._serves)
                if report and report[0] in self._own:
                    yield report[1:]


def _open_icmp_socket(version: int) -> socket.socket:
    family, protocol = {4: (socket.AF_INET, socket.IPPROTO_ICMP), 6: (socket.AF_INET6, socket.IPPROTO_ICMPV6)}[version]
    icmp = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, protocol)
    icmp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
    kind, _ = _TOO_BIG[version]
    blocked = ~(1 << kind)  # one bit for each type
    if version == 4:
        icmp.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", blocked & 0xFFFFFFFF))
    else:
        icmp.setsockopt(protocol, _ICMPV6_FILTER, struct.pack("=8I", blocked & 0xFFFFFFFF, *[0xFFFFFFFF] * 7))
    return icmp
