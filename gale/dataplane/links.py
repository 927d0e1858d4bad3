"""The way to a node as the maps describe it: the next hop, and the interface that frames leave by (map `links`)."""

from collections.abc import Callable
from dataclasses import dataclass

NO_LINK = 0
PUBLIC_LINK = 1
LINKS = 64
"""The map's size. Place 0 stays empty."""
VIA_TC = LINKS
"""In the place of a link: the frame is handed over to TC (bpf/handover.c)."""

MACS = 12


def hairpin_mac(number: int) -> bytes:
    """As in bpf/hairpin.h. 0 stands for this machine."""
    return b"\x06gal" + number.to_bytes(2)


@dataclass(frozen=True, slots=True)
class Hop:
    """The default is a node that cannot be reached yet."""

    macs: bytes = bytes(MACS)
    """The start of the frame: the next hop's MAC address, then the interface's own."""
    link: int = NO_LINK
    """The interface's place in `links`, or HANDED."""
    vlan: int = 0
    """Tag control information; 0: no VLAN."""
    mtu: int = 0
    """Size of the largest IP packet that fits."""
    on_link: bool = False
    """The next hop is the node itself, not a router."""
    ifindex: int = 0
    """Of the interface, where the link is HANDED or packets may need fragments."""


NO_HOP = Hop()


class LinkSlots:
    """Assigns interfaces their places in the map `links`.

    A place is only reused once its interface is gone, because frames may be on their way with the number.
    """

    def __init__(self, public: int, write: Callable[[int, int], None], exists: Callable[[int], bool]) -> None:
        """`write(place, index)` puts an interface into the map. `exists(index)`: the interface is still there."""
        self._write = write
        self._exists = exists
        self._places = {public: PUBLIC_LINK}

    def place(self, index: int) -> int:
        """NO_LINK if none is left."""
        if index not in self._places:
            place = self._free()
            if place == NO_LINK:
                return NO_LINK
            self._write(place, index)
            self._places[index] = place
        return self._places[index]

    def _free(self) -> int:
        if len(self._places) < LINKS - 1:
            return max(self._places.values()) + 1
        for index, place in self._places.items():
            if place != PUBLIC_LINK and not self._exists(index):
                del self._places[index]
                return place
        return NO_LINK
