"""Sends TCP segments of gale-lb's own to a server, as if they came from the client of a flow."""

import socket
from contextlib import ExitStack, closing
from typing import NamedTuple

from gale.dataplane.encoding.address import plain
from gale.dataplane.encoding.links import hairpin_mac
from gale.dataplane.encoding.packets import PROTOCOL_TCP, frame, with_checksum
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.messages import RTMSG
from gale.linux.netlink.routes import route_request


class Server(NamedTuple):
    """A Server has the two addresses of the connections to one server."""

    address: str
    source: str  # the address that the server sees as its client's


class SegmentSocket:
    """A SegmentSocket sends to one server. It raises OSError.

    With `uses_hairpin`, segments for this machine travel like those of clients. Only that leads them into the same
    connection behind a published port (bpf/hairpin/published_ports.c).
    """

    def __init__(self, server: Server, *, uses_hairpin: bool = True) -> None:
        self._source, self._address = plain(server.source), plain(server.address)
        family = socket.AF_INET6 if ":" in server.address else socket.AF_INET
        with ExitStack() as stack:
            self.replies = stack.enter_context(
                socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
            )
            """This socket receives a copy of each segment from the server that no flow claims."""
            self.replies.bind((server.source, 0))
            self.replies.connect((server.address, 0))
            self._loopback = None
            if uses_hairpin and _is_local(server.address):
                self._loopback = stack.enter_context(
                    socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
                )
            self.close = stack.pop_all().close

    def send(self, segment: bytes) -> None:
        """Send a segment whose checksum field is zero."""
        if self._loopback:
            whole = frame(2 * hairpin_mac(0), self._source, self._address, PROTOCOL_TCP, segment)
            self._loopback.sendto(whole, ("lo", 0))
        else:
            self.replies.send(with_checksum(self._source, self._address, PROTOCOL_TCP, segment))


def _is_local(address: str) -> bool:
    with closing(NetlinkSocket()) as kernel:
        (route,) = kernel.ask(route_request(plain(address)))
    return not route.error and RTMSG.unpack(route.head)[3] == nl.RTN_LOCAL
