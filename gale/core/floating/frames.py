"""Where a floating address is announced, and by which frames."""

from enum import Enum, auto
from typing import NamedTuple


class FrameKind(Enum):
    """Some neighbours heed gratuitous ARP requests only, and some replies. IPv6 has one advertisement for both."""

    REQUEST = auto()
    REPLY = auto()
    PROBE = auto()


class AddressOnInterface(NamedTuple):
    """One IP address of a floating address, on one interface."""

    number: int
    address: str
    interface: str
    port: str  # the interface itself, or the one that carries this VLAN
    identifies_holder: bool  # claims here tell who holds the floating address
    ranged: bool = False  # it is one of many (range_announcements.py)
