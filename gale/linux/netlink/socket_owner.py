"""Finds out whether a TCP connection exists, whether it comes from this machine, and which user has opened it."""

import socket
import struct
from contextlib import closing, suppress
from itertools import islice, product, takewhile

from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import RTMSG
from gale.linux.netlink.routes import route_request

Endpoint = tuple[str, int]
"""An Endpoint is an IPv4 address and a port."""

# linux/netlink.h, sock_diag.h, inet_diag.h and net/tcp_states.h
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY = 4, 20
_ESTABLISHED, _LISTEN = 1, 10
_NO_COOKIE = b"\xff" * 8
DIAG_REQUEST = struct.Struct("=BBxxI")  # the start of struct inet_diag_req_v2: family, protocol, states
_SOCKET_ID = struct.Struct("!HH16s16s4x8s")  # struct inet_diag_sockid: both ports, both addresses, cookie
_REPLY = struct.Struct("=xB62xII")  # struct inet_diag_msg: state, user, inode
IPV4_MAPPED = bytes(10) + b"\xff\xff"


def is_local(address: str) -> bool:
    """Return whether a program on this machine can send from this IPv4 address. Raises OSError."""
    packed = socket.inet_aton(address)
    with closing(NetlinkSocket()) as kernel:
        # The second question also finds the addresses of interfaces in a VRF.
        to_it, from_it = kernel.ask(route_request(packed), route_request(packed, source=packed))
    return not from_it.error or (not to_it.error and RTMSG.unpack(to_it.head)[3] == nl.RTN_LOCAL)


def versions_connected_on(port: int) -> set[int]:
    """Return the IP versions that have a TCP connection from or to this port. Without the module tcp_diag, none has."""
    versions = set[int]()
    with suppress(OSError), closing(NetlinkSocket(NETLINK_SOCK_DIAG)) as kernel:
        for family, ports in product((socket.AF_INET, socket.AF_INET6), ((0, port), (port, 0))):
            head = DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _ESTABLISHED)
            head += _SOCKET_ID.pack(*ports, b"", b"", _NO_COOKIE)
            if kernel.read_list(NetlinkRequest(SOCK_DIAG_BY_FAMILY, head, {}), _REPLY.size, most=0)[0]:
                versions.add(4 if family == socket.AF_INET else 6)
    return versions


def tcp_owner(source: Endpoint, destination: Endpoint) -> int | None:
    """Return the user whose socket on this machine is connected from `source` to `destination`.

    The result is None if there is no such socket, or if its program has closed it: the kernel reports a closed socket
    as root's. This can take long on a kernel without the module tcp_diag.
    """
    with suppress(OSError):
        return _owner_by_netlink(source, destination)
    return _owner_by_proc(source, destination)


def listening_users(port: int) -> set[int]:
    """Return the users who listen on this TCP port, at any address. The kernel lists listening sockets first."""
    users = set[int]()
    for version in ("", "6"):
        with suppress(OSError), open(f"/proc/thread-self/net/tcp{version}") as table:
            rows = takewhile(lambda row: int(row[3], 16) == _LISTEN, map(str.split, islice(table, 1, None)))
            users.update(int(row[7]) for row in rows if row[1].endswith(f":{port:04X}"))
    return users


def _owner_by_netlink(source: Endpoint, destination: Endpoint) -> int | None:
    """Ask sock_diag, which also finds IPv6 sockets that use IPv4. Raises OSError if it does not find the socket."""
    addresses = socket.inet_aton(source[0]), socket.inet_aton(destination[0])
    head = DIAG_REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, 1 << _ESTABLISHED)
    head += _SOCKET_ID.pack(source[1], destination[1], *addresses, _NO_COOKIE)
    with closing(NetlinkSocket(NETLINK_SOCK_DIAG)) as kernel:
        (reply,) = kernel.ask(NetlinkRequest(SOCK_DIAG_BY_FAMILY, head, {}, reply_size=_REPLY.size))
    if reply.error:
        raise OSError(reply.error, "no such socket")
    state, user, inode = _REPLY.unpack(reply.head)
    return int(user) if state == _ESTABLISHED and inode else None


def _owner_by_proc(source: Endpoint, destination: Endpoint) -> int | None:
    """Search the lists of all sockets. Sockets that are bound to different interfaces can have the same ends."""
    users = set[int]()
    for version, prefix in (("", b""), ("6", IPV4_MAPPED)):
        ends = f" {_as_in_proc(source, prefix)} {_as_in_proc(destination, prefix)} {_ESTABLISHED:02X} "
        with suppress(OSError), open(f"/proc/thread-self/net/tcp{version}") as table:
            rows = (line.split() for line in table if ends in line)
            users.update(int(row[7]) for row in rows if int(row[9]))
    return users.pop() if len(users) == 1 else None


def _as_in_proc(endpoint: Endpoint, prefix: bytes) -> str:
    """Format an endpoint as /proc/net/tcp does, with the address as 32-bit words in the machine's byte order."""
    words = struct.iter_unpack("=I", prefix + socket.inet_aton(endpoint[0]))
    return "".join(f"{word:08X}" for (word,) in words) + f":{endpoint[1]:04X}"
