"""Makes the kernel fragment datagrams to the machine's own IPv4 addresses, which the hairpin may send on by a wire.

For addresses on lo the kernel learns the MTU from ICMP. For those on a card it does not, so their local routes get one.
Such a route stays the kernel's own, and goes with its address.
"""

import errno
import os
import socket
import struct
from contextlib import closing

import structlog

from gale.dataplane.hairpin.pair import MTU
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import DataplaneSettings
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import NLM_F_ACK, NLM_F_REPLACE, RTM_GETROUTE, attribute

log = structlog.get_logger()

_NOTE = "local_mtu_"
# linux/rtnetlink.h
_RTMSG = struct.Struct("=BBxxBBBBI")  # family, bits, table, protocol, scope, type, flags
_NEWROUTE, _DELROUTE, _FIB_MATCH = 24, 25, 0x2000
_DST, _OIF, _PREFSRC, _METRICS, _RTAX_MTU = 1, 4, 7, 8, 2
_TABLE_LOCAL, _OF_KERNEL = 255, (2, 254, 2)  # proto kernel, scope host, local


def limit(settings: DataplaneSettings | None, pins: Pins) -> None:
    """Where there is a service of UDP. None: restore the routes."""
    wanted, mtu = set[str](), MTU
    with closing(NetlinkSocket()) as kernel:
        if settings and any(each.protocol == "udp" and each.mode == "l4" for each in settings.listeners):
            wanted = {socket.inet_aton(ip).hex() for ip in (settings.source_address, *settings.public_addresses[:1])}
            links = (dumps.interface(name, kernel) for name in (settings.public_interface, settings.private_interface))
            mtu = min([MTU, *(link.mtu for link in links if link)])
        for address in wanted:
            pins.note(_NOTE + address, "gale")
            _set_metrics(kernel, bytes.fromhex(address), attribute(_RTAX_MTU, struct.pack("=I", mtu)))
        for address in set(pins.notes(_NOTE)) - wanted:
            _set_metrics(kernel, bytes.fromhex(address), b"")
            pins.forget(_NOTE + address)


def _set_metrics(kernel: NetlinkSocket, address: bytes, metrics: bytes) -> None:
    question = _RTMSG.pack(socket.AF_INET, 32, 0, 0, 0, 0, _FIB_MATCH)
    (found,) = kernel.ask(NetlinkRequest(RTM_GETROUTE, question, {_DST: address}))
    if found.error or _RTMSG.unpack(found.head)[3:6] != _OF_KERNEL or found.attributes.get(_METRICS, b"") == metrics:
        return
    head = _RTMSG.pack(socket.AF_INET, 32, _TABLE_LOCAL, *_OF_KERNEL, 0)
    route = {kind: value for kind, value in found.attributes.items() if kind in (_DST, _OIF, _PREFSRC, _METRICS)}
    (reply,) = kernel.ask(NetlinkRequest(_NEWROUTE, head, {**route, _METRICS: metrics}, NLM_F_ACK | NLM_F_REPLACE))
    if reply.error == errno.EEXIST:  # the kernel has added its route again when the link came up
        (reply,) = kernel.ask(NetlinkRequest(_DELROUTE, head, route, NLM_F_ACK))
    if reply.error:  # only large datagrams of local programs suffer
        log.warning(
            "cannot set the MTU of a local route", address=socket.inet_ntoa(address), reason=os.strerror(reply.error)
        )
