"""Learns the path MTU to nodes from the ICMP messages that routers send about l3 tunnels (RFC 2003 4.1, RFC 2473 7.1).

Tunnel packets have this machine's address as their source, so these messages come here and not to the client. gale uses
the smaller MTU for a while, and the packet path then reports it to the clients (bpf/output/pmtu.h). Messages to an
address of `forwarding.tunnel_source` arrive only if the kernel has a local route for that prefix.
"""

import socket
import struct
from collections.abc import Callable, Collection, Iterator

from gale.dataplane.encoding.address import unpacked
from gale.dataplane.encoding.packets import checksum
from gale.dataplane.settings import Listener

PATH_MTU_VALID_S = 600.0
"""A learned path MTU is used for this long (RFC 1191 6.3, RFC 8201 4)."""
MIN_MTU = {4: 576, 6: 1280}
"""These are the smallest path MTUs that gale accepts, by IP version, because anybody can forge such messages."""

_IP4, _IP6 = struct.Struct("!BxHHHBBH4s4s"), struct.Struct("!IHBB16s16s")
_ICMP = struct.Struct("!BBxxI")
_TOO_BIG = {4: (3, 4), 6: (2, 0)}
"""These are the ICMP type and code of "fragmentation needed" and of "packet too big", by IP version."""
_ENCAPSULATED = {4: 4, 41: 6}
"""This maps the protocol number of a tunnel to the IP version inside it."""
_MAPPED = bytes(10) + b"\xff\xff"
_QUOTED = 8  # Routers quote at least this many bytes after the IP header (RFC 792).
_VALID_CHECKSUM = 0xFFFF  # This is the checksum of data that already contains its correct checksum.

_ICMP_FILTER, _ICMPV6_FILTER, _SOL_RAW = 1, 1, 255  # These come from linux/icmp.h, icmpv6.h and socket.h.
_MESSAGE_MAX, _MESSAGES = 2048, 64
_BUFFER = 1 << 18

Serves = Callable[[str], bool]
"""This function tells whether an address belongs to an l3 service."""


def parse_too_big(message: bytes, version: int, serves: Serves) -> tuple[str, str, int] | None:
    """Return the source and destination of the tunnel that an ICMP message quotes, and the path MTU that it reports.

    The result is None unless the message quotes a tunnel packet that is larger than that MTU and carries a packet for
    an l3 service.
    """
    header = {4: _IP4, 6: _IP6}[version]
    if len(message) < _ICMP.size + header.size:
        return None
    kind, code, mtu = _ICMP.unpack_from(message)
    inside = message[_ICMP.size :]
    if version == 4:
        first, length, _, fragment, _, protocol, _, source, destination = _IP4.unpack_from(inside)
        is_valid = first == 0x45 and not fragment & 0x1FFF and checksum(message) == _VALID_CHECKSUM
        mtu &= 0xFFFF
    else:
        start, payload, protocol, _, source, destination = _IP6.unpack_from(inside)
        is_valid = start >> 28 == 6
        length = payload + _IP6.size
    if not is_valid or (kind, code) != _TOO_BIG[version] or protocol not in _ENCAPSULATED or length <= mtu:
        return None
    if not _is_for_a_service(inside[header.size :], _ENCAPSULATED[protocol], serves):
        return None
    return unpacked(_to_16_bytes(source)), unpacked(_to_16_bytes(destination)), max(mtu, MIN_MTU[version])


def required_mtus(listeners: Collection[Listener]) -> tuple[int, int]:
    """Return the MTUs that the paths to a node's IPv4 and IPv6 address need, so that IPv6 clients lose no packets.

    IPv6 senders never go below 1,280 bytes, and a tunnel adds its header to that. A result of 0 means that any MTU will
    do.
    """
    mtus = {4: 0, 6: 0}
    for listener in listeners:
        if ":" not in listener.address:
            continue
        if listener.mode == "l3":
            version = listener.tunnel
            needed = MIN_MTU[6] + (_IP4.size if version == 4 else _IP6.size)
        else:
            version = 4 if listener.mode == "l2" else 6
            needed = MIN_MTU[6]
        mtus[version] = max(mtus[version], needed)
    return mtus[4], mtus[6]


def _is_for_a_service(packet: bytes, version: int, serves: Serves) -> bool:
    """Tell whether the packet inside a tunnel is for a service. If an old router quotes too little of it, assume so."""
    header = {4: _IP4, 6: _IP6}[version]
    if len(packet) < _QUOTED or packet[0] >> 4 != version:
        return False
    return len(packet) < header.size or serves(unpacked(_to_16_bytes(header.unpack_from(packet)[-1])))


def _to_16_bytes(address: bytes) -> bytes:
    return address if len(address) == 16 else _MAPPED + address


class PathMtuListener:
    """A PathMtuListener receives the ICMP messages on raw sockets. `own` has the tunnels' source addresses."""

    def __init__(self, own: tuple[str, ...], serves: Serves) -> None:
        self._own = own
        self._serves = serves
        versions = {6 if ":" in address else 4 for address in own}
        self._sockets = {version: _open_icmp_socket(version) for version in sorted(versions)}

    def close(self) -> None:
        for icmp in self._sockets.values():
            icmp.close()

    def filenos(self) -> tuple[int, ...]:
        return tuple(icmp.fileno() for icmp in self._sockets.values())

    def read(self) -> Iterator[tuple[str, int]]:
        """Yield a node's address and its path MTU for each valid message. One call reads only a limited number."""
        for version, icmp in self._sockets.items():
            for _ in range(_MESSAGES):
                try:
                    message = icmp.recv(_MESSAGE_MAX)
                except OSError:
                    break
                if version == 4:  # An IPv4 message comes with its IP header, while the kernel strips that of IPv6.
                    message = message[(message[0] & 15) * 4 :]
                report = parse_too_big(message, version, self._serves)
                if report and report[0] in self._own:
                    yield report[1:]


def _open_icmp_socket(version: int) -> socket.socket:
    """Open a raw socket that receives only the ICMP type that reports a path MTU."""
    family, protocol = {4: (socket.AF_INET, socket.IPPROTO_ICMP), 6: (socket.AF_INET6, socket.IPPROTO_ICMPV6)}[version]
    icmp = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, protocol)
    icmp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
    kind, _ = _TOO_BIG[version]
    blocked = ~(1 << kind)  # The filter has one bit for each type.
    if version == 4:
        icmp.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", blocked & 0xFFFFFFFF))
    else:
        icmp.setsockopt(protocol, _ICMPV6_FILTER, struct.pack("=8I", blocked & 0xFFFFFFFF, *[0xFFFFFFFF] * 7))
    return icmp
