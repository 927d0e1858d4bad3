"""Sends announcements and probes of floating addresses, and keeps switches from forgetting this machine."""

import socket
import struct
import time
from collections.abc import Iterable
from contextlib import suppress

from gale.core.floating.announcing import Notice
from gale.dataplane.address import version
from gale.dataplane.packets import announcements, keepalive, probe, solicited_node

KEEPALIVE_S = 1.5
_MAC_SIZE = 6


class Outlet:
    """One interface. Raises OSError if it is gone. Later errors lose a frame: `Upkeep` reports what stays down.

    It joins the groups that solicitations for `addresses` go to, because cards and switches filter others (RFC 4541).
    """

    def __init__(self, interface: str, addresses: Iterable[str] = ()) -> None:
        self.index = socket.if_nametoindex(interface)
        self._out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._out.bind((interface, 0))
        groups = {solicited_node(address) for address in addresses if version(address) == 6}
        self._member = _joined(self.index, groups) if groups else None
        self._kept_s = time.monotonic()

    def close(self) -> None:
        self._out.close()
        if self._member:
            self._member.close()

    def send(self, message: Notice, address: str) -> None:
        with suppress(OSError):
            if mac := self._mac():
                frames = (probe if message is Notice.PROBE else announcements)(mac, address)
                self._out.send(frames[-1 if message is Notice.REPLY else 0])

    def keep_alive(self) -> None:
        """To be called once a second. A switch floods or drops frames for a MAC address that has sent nothing."""
        if time.monotonic() - self._kept_s >= KEEPALIVE_S:
            self._kept_s = time.monotonic()
            with suppress(OSError):
                if mac := self._mac():
                    self._out.send(keepalive(mac))

    def _mac(self) -> bytes:
        """Empty for a tunnel, which has no neighbours to tell."""
        mac: bytes = self._out.getsockname()[4]
        return mac if len(mac) == _MAC_SIZE else b""


def _joined(index: int, groups: Iterable[bytes]) -> socket.socket:
    member = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    for group in groups:
        with suppress(OSError):  # the interface has no IPv6, or no groups
            member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, struct.pack("=16sI", group, index))
    return member
