"""Defines the forwarding view, which is the part of a committed state that the kernel's maps must hold.

Two load balancers at the same applied index have equal views. Their interfaces and their neighbours' MAC addresses are
not part of the view: gale/dataplane/ adds those when it writes the maps.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from gale.core.access.ban_table import BanTable
from gale.core.shared_config import FloatingAddress, Service

NO_NODE = 0
"""This owns a slot while no node receives traffic. Node numbers start at 1."""


class Addresses(NamedTuple):
    """Addresses say where a node is reached. `address6` is empty if the node has no IPv6 address."""

    address: str
    address6: str = ""
    port: int = 0  # This is a member's own port, which has a number of its own, or 0 for the service's target port.


@dataclass(frozen=True, slots=True)
class View:
    """A View is what the kernel's maps should hold.

    generation  the number of this view, which increases by one with every committed change to it
    nodes       by node number (1 to 65535), the addresses of each node that may receive packets: one that routes,
                drains, or has failed but keeps some flows (services/on_failure.py)
    slots       by service, the owner of every slot, as unsigned 16-bit node numbers in host byte order; the number
                of slots is a power of two
    services    the services, from which each load balancer makes its listeners
    floating    the addresses that move between load balancers
    failed      by service, the numbers of failed members that stay in `nodes`, but whose flows of this service end
    bans        the clients that are banned from all services
    weights     by service with round robin, the weights of its members as slots.py packs them
    """

    generation: int = 0
    nodes: Mapping[int, Addresses] = field(default_factory=lambda: MappingProxyType({}))
    slots: Mapping[str, bytes] = field(default_factory=lambda: MappingProxyType({}))
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    failed: Mapping[str, frozenset[int]] = field(default_factory=lambda: MappingProxyType({}))
    bans: BanTable = field(default_factory=BanTable)
    weights: Mapping[str, bytes] = field(default_factory=lambda: MappingProxyType({}))

    def owners(self, service: str) -> frozenset[int]:
        """Return the node numbers that own at least one slot of the service."""
        return frozenset(memoryview(self.slots.get(service, b"")).cast("H")) - {NO_NODE}
