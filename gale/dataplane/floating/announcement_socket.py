"""Sends announcements and probes for floating addresses, and keeps switches from forgetting this machine."""

import socket
import struct
import time
from collections.abc import Iterable
from contextlib import suppress

from gale.core.floating.announcements import FrameKind
from gale.dataplane.encoding.address import version
from gale.dataplane.encoding.packets import announcements, keepalive, probe, solicited_node

KEEPALIVE_S = 1.5
_MAC_SIZE = 6
_GROUPS_PER_SOCKET = 128  # On Linux 6.1, net.core.optmem_max allows about 360.


class AnnouncementSocket:
    """An AnnouncementSocket sends frames on one interface. Creating it raises OSError if the interface is gone.

    Later errors only lose a frame. The attachment monitor reports an interface that stays down.
    """

    def __init__(self, interface: str) -> None:
        self.index = socket.if_nametoindex(interface)
        self._out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._out.bind((interface, 0))
        self.groups = SolicitedGroups(self.index)
        self._kept_s = time.monotonic()
        self._last_mac = self._mac()

    def close(self) -> None:
        self._out.close()
        self.groups.close()

    def send(self, message: FrameKind, address: str) -> None:
        with suppress(OSError):
            if mac := self._mac():
                frames = probe(mac, address) if message is FrameKind.PROBE else announcements(mac, address)
                self._out.send(frames[-1] if message is FrameKind.REPLY else frames[0])

    def has_new_mac(self) -> bool:
        """Return whether the interface's MAC address has changed since the last call."""
        before, self._last_mac = self._last_mac, self._mac()
        return before != self._last_mac

    def keep_alive(self) -> None:
        """Send a frame now and then, because a switch floods or drops frames for a silent MAC. Call it every second."""
        if time.monotonic() - self._kept_s >= KEEPALIVE_S:
            self._kept_s = time.monotonic()
            with suppress(OSError):
                if mac := self._mac():
                    self._out.send(keepalive(mac))

    def _mac(self) -> bytes:
        """Return the interface's MAC address. It is empty for a tunnel, which has no neighbours to notify."""
        mac: bytes = self._out.getsockname()[4]
        return mac if len(mac) == _MAC_SIZE else b""


class SolicitedGroups:
    """SolicitedGroups joins the multicast groups that neighbour solicitations for IPv6 addresses are sent to.

    NICs and switches filter out the groups that nobody has joined (RFC 4541).
    """

    def __init__(self, index: int) -> None:
        self._index = index
        self._members: dict[socket.socket, set[bytes]] = {}
        self._changes = set[bytes]()  # These groups still have to be joined or left.

    def close(self) -> None:
        for member in self._members:
            member.close()

    def want(self, addresses: Iterable[str]) -> None:
        """Set the addresses whose groups are needed. Calls of `change_one` then make the changes."""
        wanted = {solicited_node(address) for address in addresses if version(address) == 6}
        self._changes = wanted ^ set().union(*self._members.values())

    def change_one(self) -> bool:
        """Join or leave one group. Return False if there was nothing to do."""
        if not self._changes:
            return False
        group = self._changes.pop()
        with suppress(OSError):  # The interface may lack IPv6 or multicast. The next `want` tries again.
            joined = next((member for member, groups in self._members.items() if group in groups), None)
            member = joined or self._least_used_socket()
            option = socket.IPV6_LEAVE_GROUP if joined else socket.IPV6_JOIN_GROUP
            member.setsockopt(socket.IPPROTO_IPV6, option, struct.pack("=16sI", group, self._index))
            self._members[member] ^= {group}
        return True

    def _least_used_socket(self) -> socket.socket:
        if all(len(groups) >= _GROUPS_PER_SOCKET for groups in self._members.values()):
            self._members[socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)] = set()
        return min(self._members, key=lambda member: len(self._members[member]))
