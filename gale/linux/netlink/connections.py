"""Lists the TCP connections that this machine has accepted, including those that it passes on to a container."""

import errno
import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import attributes
from gale.linux.netlink.socket_owner import DIAG_REQUEST, IPV4_MAPPED, NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY

# linux/inet_diag.h and net/tcp_states.h
_FIN_WAIT2, _TIME_WAIT, _CLOSE, _LISTEN = 5, 6, 7, 10
_STATES = (1 << 12) - 1 & ~(1 << _TIME_WAIT | 1 << _CLOSE)
_SOCKET = struct.Struct("=xB2x2s2s16s16s28xI")  # struct inet_diag_msg: state, both ports, both addresses, inode
_SOCKET_ID_SIZE = 48
_WILDCARDS = bytes(16), IPV4_MAPPED + bytes(4)

# linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_tcp.h
_NETLINK_NETFILTER, _GET_ENTRIES, _NFGENMSG_SIZE = 12, 0x101, 4
_ORIGINAL, _STATUS, _PROTOCOL_INFO, _STATUS_MASK = 1, 3, 4, 26
_DESTINATION_NAT = 1 << 5
_TRACKED_TIME_WAIT, _TRACKED_CLOSE = b"\7", b"\10"
_NO_TRACKING = errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT  # It can never be read.
_TRACKED_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")


@dataclass
class Connections:
    """Connections is the result of one scan. Addresses have 16 bytes, with IPv4 as ::ffff:a.b.c.d."""

    keys: set[bytes] = field(default_factory=set)
    """Each has the client's address, this machine's address, the client's port and this machine's port."""
    listening: set[bytes] = field(default_factory=set)
    """These are the destinations with a listening socket. There are none if connections may be missing from `keys`."""


def accepted_connections(destinations: Collection[bytes]) -> Connections:
    """Return the connections to these destinations, each of which is an address and a port. Raises OSError.

    A connection has ended once its program has closed it and the client has acknowledged everything.
    It takes some tenths of a second for 100,000 sockets, so call it in a thread.
    """
    found, bound = Connections(), set[bytes]()
    with closing(NetlinkSocket(NETLINK_SOCK_DIAG)) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            head = DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, _STATES) + bytes(_SOCKET_ID_SIZE)
            for datagram, message in kernel.dumped(NetlinkRequest(SOCK_DIAG_BY_FAMILY, head, {})):
                state, port, client_port, address, client, inode = _SOCKET.unpack_from(datagram, message.begin)
                if family == socket.AF_INET:
                    address, client = IPV4_MAPPED + address[:4], IPV4_MAPPED + client[:4]
                if state == _LISTEN:
                    bound.add((b"" if address in _WILDCARDS else address) + port)
                elif address + port in destinations and (inode or state != _FIN_WAIT2):
                    found.keys.add(client + address + client_port + port)
    try:
        found.keys.update(key for destination, key in _translated() if destination in destinations)
        found.listening = {each for each in destinations if each in bound or each[16:] in bound}
    except OSError as error:
        if error.errno not in _NO_TRACKING:
            raise
    return found


def _translated() -> Iterator[tuple[bytes, bytes]]:
    """Yield the destination and the key of each TCP connection whose destination netfilter translates.

    Such a connection has no socket here. A machine that tracks nothing is not asked, because that would load modules.
    """
    tracked = 0
    with suppress(FileNotFoundError):
        tracked = int(_TRACKED_COUNT.read_text())
    if not tracked:
        return
    wanted = _DESTINATION_NAT.to_bytes(4)
    request = NetlinkRequest(_GET_ENTRIES, bytes(_NFGENMSG_SIZE), {_STATUS: wanted, _STATUS_MASK: wanted})
    with closing(NetlinkSocket(_NETLINK_NETFILTER)) as kernel:
        for datagram, message in kernel.dumped(request):
            entry = attributes(datagram, message.begin + _NFGENMSG_SIZE, message.end)
            state = attributes(attributes(entry.get(_PROTOCOL_INFO, b"")).get(1, b"")).get(1)
            is_open = state not in (
                _TRACKED_TIME_WAIT,
                _TRACKED_CLOSE,
            )  # An entry in a flowtable is listed without one.
            if is_open and int.from_bytes(entry[_STATUS]) & _DESTINATION_NAT:  # Old kernels ignore the filter.
                original = attributes(entry[_ORIGINAL])
                client, address = ((IPV4_MAPPED + value)[-16:] for value in attributes(original[1]).values())
                protocol, *ports = attributes(original[2]).values()
                if protocol[0] == socket.IPPROTO_TCP:
                    yield address + ports[1], client + address + b"".join(ports)
