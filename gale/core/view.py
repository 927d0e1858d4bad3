"""The forwarding view: the part of a committed state that the kernel's maps must hold.

Two load balancers at the same applied index have equal views, whatever their interfaces and their
neighbours' MAC addresses are: those belong to the adapter that writes the maps (gale/dataplane/).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from gale.core.access.ban_table import BanTable
from gale.core.shared_config import FloatingAddress, Service

NO_NODE = 0
"""The owner of a slot while no node routes. Node numbers start at 1."""


class Addresses(NamedTuple):
    """Where a node is reached: its IPv4 address in dotted form, and its IPv6 address, empty when it has none."""

    address: str
    address6: str = ""
    port: int = 0  # of a member with its own, which has a number of its own too; 0: the service's target port


@dataclass(frozen=True, slots=True)
class View:
    """What the maps should hold.

    generation  number of this view; grows by one with every committed change to it
    nodes       node number (1..65535) -> addresses of each node that may receive packets: routing, draining, or
                failed with flows that go on (services/on_failure.py)
    slots       service name -> owner of every slot: unsigned 16-bit node numbers in host byte order; a power of two
    services    what clients connect to; each load balancer makes listeners of them
    floating    addresses that move between load balancers
    failed      service name -> numbers of failed members that stay in `nodes`, and whose flows of this service end
    bans        clients that no service serves
    """

    generation: int = 0
    nodes: Mapping[int, Addresses] = field(default_factory=lambda: MappingProxyType({}))
    slots: Mapping[str, bytes] = field(default_factory=lambda: MappingProxyType({}))
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    failed: Mapping[str, frozenset[int]] = field(default_factory=lambda: MappingProxyType({}))
    bans: BanTable = field(default_factory=BanTable)

    def owners(self, service: str) -> frozenset[int]:
        """The node numbers that own at least one slot of the service."""
        return frozenset(memoryview(self.slots.get(service, b"")).cast("H")) - {NO_NODE}
