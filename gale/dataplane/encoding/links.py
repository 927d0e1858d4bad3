"""Describes a node's next hop as the maps store it, and assigns interfaces their slots in the map `links`."""

from collections.abc import Callable
from dataclasses import dataclass

NO_LINK = 0
PUBLIC_LINK = 1
LINKS = 64
"""This is the size of the map. Its slot 0 stays empty."""
VIA_TC = LINKS
"""This value replaces a slot if the frame is handed over to TC instead (bpf/output/handover.c)."""

MACS = 12  # The two MAC addresses at the start of a frame take this many bytes.


def hairpin_mac(number: int) -> bytes:
    """Return the MAC address that bpf/hairpin/hairpin.h uses for this number. Number 0 stands for this machine."""
    return b"\x06gal" + number.to_bytes(2)


@dataclass(frozen=True, slots=True)
class Hop:
    """A Hop tells the packet path how to send a frame to a node. The default stands for an unreachable node."""

    macs: bytes = bytes(MACS)
    """The frame starts with these bytes: the MAC address of the next hop, and then that of the interface."""
    link: int = NO_LINK
    """This is the interface's slot in `links`, or VIA_TC."""
    vlan: int = 0
    """This is the tag control information, or 0 if the frame gets no VLAN tag."""
    mtu: int = 0
    on_link: bool = False
    """This is set if the next hop is the node itself rather than a router."""
    ifindex: int = 0
    """The interface's index is only set if the link is VIA_TC or if packets may have to be fragmented."""


NO_HOP = Hop()


class LinkSlots:
    """LinkSlots assigns each interface a slot in the map `links`.

    A slot is only reused once its interface is gone, because frames that carry its number may still be in flight.
    """

    def __init__(self, public: int, write: Callable[[int, int], None], exists: Callable[[int], bool]) -> None:
        """Take two callbacks: `write(slot, ifindex)` fills a slot, and `exists(ifindex)` checks for an interface."""
        self._write = write
        self._exists = exists
        self._slots = {public: PUBLIC_LINK}

    def slot_of(self, index: int) -> int:
        """Return the slot of an interface, and assign one if necessary. Return NO_LINK if none is left."""
        if index not in self._slots:
            slot = self._free_slot()
            if slot == NO_LINK:
                return NO_LINK
            self._write(slot, index)
            self._slots[index] = slot
        return self._slots[index]

    def _free_slot(self) -> int:
        if len(self._slots) < LINKS - 1:
            return max(self._slots.values()) + 1
        for index, slot in self._slots.items():
            if slot != PUBLIC_LINK and not self._exists(index):
                del self._slots[index]
                return slot
        return NO_LINK
