"""Lets containers on macvlans of this machine find its addresses (bpf/hairpin/macvlan.c).

They hear nothing that the parent interface sends, so each of them gets its own copy of an announcement through the
host's macvlan. A broadcast there would also reach the wire, with a second MAC address for the same IP address.
"""

import socket
from collections.abc import Iterable
from contextlib import closing, suppress

from gale.dataplane.encoding.packets import announcements
from gale.dataplane.floating.announcement_socket import SolicitedGroups
from gale.dataplane.hairpin.local_networks import LocalNetworks
from gale.dataplane.listening.local_addresses import macs_of
from gale.linux.netlink.client import NetlinkSocket


class Macvlans:
    """Macvlans keeps the host's macvlans in the multicast groups of its addresses, and announces addresses there."""

    def __init__(self) -> None:
        self._local = LocalNetworks()
        self._groups: dict[int, SolicitedGroups] = {}

    def close(self) -> None:
        self.follow(LocalNetworks(), ())

    def follow(self, local: LocalNetworks, floating: Iterable[str]) -> None:
        """Receive neighbour solicitations for the parents' addresses and for these floating ones."""
        self._local = local
        indexes = {link.index for link in local.macvlans.values()}
        for index in self._groups.keys() - indexes:
            self._groups.pop(index).close()
        addresses = [*local.parent_addresses, *floating] if indexes else []
        for index in indexes:
            groups = self._groups.setdefault(index, SolicitedGroups(index))
            groups.want(addresses)
            while groups.change_one():
                pass

    def announce(self, parent: str, address: str) -> None:
        """Announce an address to the containers on an interface. A failure only loses these frames."""
        if not (own := self._local.macvlans.get(parent)):
            return
        frame = announcements(own.mac, address)[0]
        with (
            suppress(OSError),
            closing(NetlinkSocket()) as kernel,
            socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0) as out,
        ):
            for mac in set(macs_of(kernel, own.below)[1:]) - {own.mac}:
                out.sendto(mac + frame[len(mac) :], (own.name, 0))
