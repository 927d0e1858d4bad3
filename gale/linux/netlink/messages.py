"""The format of netlink messages: headers, attributes, and the kernel's structs for links, addresses, routes,
neighbours and TC. The names are those of linux/netlink.h and linux/rtnetlink.h.
"""

import struct
import sys
from collections.abc import Iterator
from typing import NamedTuple

NLM_F_REQUEST, NLM_F_ACK, NLM_F_REPLACE, NLM_F_CREATE = 0x1, 0x4, 0x100, 0x400
NLM_F_DUMP = 0x300
"""In a request: the whole list is wanted."""
NLM_F_DUMP_INTR = 0x10
"""In an answer: the list changed while it was read, and may lack entries."""
NLMSG_ERROR, NLMSG_DONE = 2, 3

RTM_GETLINK, RTM_GETADDR, RTM_GETROUTE = 18, 22, 26
RTM_NEWNEIGH, RTM_DELNEIGH, RTM_GETNEIGH = 28, 29, 30
RTM_GETQDISC, RTM_GETTFILTER = 38, 46

# linux/neighbour.h
NUD_REACHABLE = 0x02
NUD_STALE = 0x04
NUD_DELAY = 0x08
NUD_PROBE = 0x10
NUD_NOARP = 0x40
NUD_PERMANENT = 0x80
MAC_KNOWN = NUD_REACHABLE | NUD_STALE | NUD_DELAY | NUD_PROBE | NUD_PERMANENT

Neighbour = tuple[int, bytes]
"""Interface of the route and address of the next hop: the kernel's key of a neighbour."""

NLMSGHDR = struct.Struct("=IHHII")
"""The header of every message: length, type, flags, sequence, port."""
IFINFOMSG = struct.Struct("=BxHiII")
"""Of a link: family, hardware type, interface, flags, changed flags."""
IFADDRMSG = struct.Struct("=BBBBI")
"""Of an address: family, length of the prefix, flags, scope, interface."""
RTMSG = struct.Struct("=BBxxBxxB4x")
"""Of a route: family, length of the destination in bits, table, type."""
NDMSG = struct.Struct("=BxxxiHBx")
"""Of a neighbour: family, interface, state, flags."""
TCMSG = struct.Struct("=BxxxiIII")
"""Of a qdisc or a filter: family, interface, handle, parent, and priority and protocol of a filter."""

_ATTRIBUTE = struct.Struct("=HH")  # struct nlattr: length, type
_TYPE_MASK = 0x3FFF  # of an attribute's type; the other bits say how it is packed
_ALIGN = 4


class NetlinkMessage(NamedTuple):
    """One message of a datagram. Its body is `datagram[begin:end]`."""

    kind: int
    flags: int
    sequence: int
    begin: int
    end: int


def pack_message(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    return NLMSGHDR.pack(NLMSGHDR.size + len(body), kind, flags, sequence, 0) + body


def messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    offset = 0
    while offset + NLMSGHDR.size <= len(datagram):
        size, kind, flags, sequence, _ = NLMSGHDR.unpack_from(datagram, offset)
        if size < NLMSGHDR.size:
            return
        yield NetlinkMessage(kind, flags, sequence, offset + NLMSGHDR.size, min(offset + size, len(datagram)))
        offset += size + -size % _ALIGN


def attribute(kind: int, value: bytes) -> bytes:
    """An attribute as it stands in a message. `value` may be other attributes."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % _ALIGN)


def attributes(data: bytes, offset: int = 0, end: int | None = None) -> dict[int, bytes]:
    """Type -> value of the attributes between `offset` and `end`."""
    values, end = dict[int, bytes](), len(data) if end is None else end
    while offset + _ATTRIBUTE.size <= end:
        size, kind = _ATTRIBUTE.unpack_from(data, offset)
        values[kind & _TYPE_MASK] = data[offset + _ATTRIBUTE.size : offset + size]
        offset += max(_ATTRIBUTE.size, size + -size % _ALIGN)
    return values


def number(value: bytes) -> int:
    """The value of a numeric attribute; 0 for a missing one, which is empty."""
    return int.from_bytes(value, sys.byteorder)
