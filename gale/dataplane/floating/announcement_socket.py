"""Sends announcements and probes of floating addresses, and keeps switches from forgetting this machine."""

import socket
import struct
import time
from collections.abc import Iterable
from contextlib import suppress

from gale.core.floating.announcements import FrameKind
from gale.dataplane.address import version
from gale.dataplane.packets import announcements, keepalive, probe, solicited_node

KEEPALIVE_S = 1.5
_MAC_SIZE = 6
_GROUPS_EACH = 128  # of a socket; net.core.optmem_max allows about 360 on Linux 6.1


class AnnouncementSocket:
    """One interface. Raises OSError if it is gone. Later errors lose a frame: `AttachmentMonitor` reports what stays
    down."""

    def __init__(self, interface: str) -> None:
        self.index = socket.if_nametoindex(interface)
        self._out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._out.bind((interface, 0))
        self.groups = SolicitedGroups(self.index)
        self._kept_s, self._last_mac = time.monotonic(), self._mac()

    def close(self) -> None:
        self._out.close()
        self.groups.close()

    def send(self, message: FrameKind, address: str) -> None:
        with suppress(OSError):
            if mac := self._mac():
                frames = (probe if message is FrameKind.PROBE else announcements)(mac, address)
                self._out.send(frames[-1 if message is FrameKind.REPLY else 0])

    def has_new_mac(self) -> bool:
        """Return whether the interface's MAC address has changed since the last call."""
        before, self._last_mac = self._last_mac, self._mac()
        return before != self._last_mac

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


class SolicitedGroups:
    """Joins the groups that solicitations for addresses go to, because cards and switches filter others (RFC 4541)."""

    def __init__(self, index: int) -> None:
        self._index = index
        self._members: dict[socket.socket, set[bytes]] = {}
        self._changes = set[bytes]()  # groups to join or to leave

    def close(self) -> None:
        for member in self._members:
            member.close()

    def want(self, addresses: Iterable[str]) -> None:
        wanted = {solicited_node(address) for address in addresses if version(address) == 6}
        self._changes = wanted ^ set().union(*self._members.values())

    def change_one(self) -> bool:
        """Join or leave one group. False if there was none."""
        if not self._changes:
            return False
        group = self._changes.pop()
        with suppress(OSError):  # the interface has no IPv6, or no groups; the next `want` tries again
            joined = next((member for member, groups in self._members.items() if group in groups), None)
            member = joined or self._with_room()
            option = socket.IPV6_LEAVE_GROUP if joined else socket.IPV6_JOIN_GROUP
            member.setsockopt(socket.IPPROTO_IPV6, option, struct.pack("=16sI", group, self._index))
            self._members[member] ^= {group}
        return True

    def _with_room(self) -> socket.socket:
        if all(len(groups) >= _GROUPS_EACH for groups in self._members.values()):
            self._members[socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)] = set()
        return min(self._members, key=lambda member: len(self._members[member]))
