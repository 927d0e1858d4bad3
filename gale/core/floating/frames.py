"""Defines where a floating address is announced, and with which kinds of frames."""

from enum import Enum, auto
from typing import NamedTuple


class FrameKind(Enum):
    """A FrameKind is a gratuitous ARP request, a gratuitous ARP reply, or a probe for another holder.

    Some neighbours accept only gratuitous requests, and others only replies. IPv6 has one advertisement for both.
    """

    REQUEST = auto()
    REPLY = auto()
    PROBE = auto()


class AddressOnInterface(NamedTuple):
    """An AddressOnInterface is one IP address of a floating address, on one interface."""

    number: int  # the number of the floating address
    address: str
    interface: str
    port: str  # the interface itself, or the one that carries this VLAN
    identifies_holder: bool  # A claim for this IP address shows who holds the whole floating address.
    ranged: bool = False  # It lies inside a range (range_announcements.py).
