"""Defines the forwarding view, which is the part of a committed state that the kernel's maps must hold.

Two load balancers at the same applied index have equal views, except that each one times the wait for silent members
itself (health/checks/silent_members.py). Their interfaces and their neighbours' MAC addresses are not part of the view:
gale/dataplane/ adds those when it writes the maps.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from gale.core.config.shared_config import FloatingAddress, Service
from gale.core.forwarding.ban_table import BanTable

NO_NODE = 0
"""This owns a slot while no node receives traffic. Node numbers start at 1."""


StickyMembers = Mapping[tuple[int, int], bool]
"""This says whether a member drains, by its number and its clients' IP version."""

_IPV6 = "/IPv6"  # No service's name has a slash.


def ipv6_table(service: str) -> str:
    """Return the name of the slot table that an l4 service has for IPv6 clients if their members differ.

    The table that has the service's own name serves all other clients.
    """
    return service + _IPV6


def service_of_table(table: str) -> str:
    return table.removesuffix(_IPV6)


def table_for(service: str, version: int, tables: Container[str]) -> str:
    """Return which of these slot tables serves a service's clients of this IP version."""
    return ipv6_table(service) if version == 6 and ipv6_table(service) in tables else service


class Addresses(NamedTuple):
    """Addresses say where a node is reached, in the same way as the fields of NodeInfo do."""

    address: str
    address6: str = ""
    port: int = 0  # This is a member's own port, which has a number of its own, or 0 for the service's target port.


@dataclass(frozen=True, slots=True)
class View:
    """A View is what the kernel's maps should hold.

    generation  the number of this view, which increases by one with every committed change to it
    nodes       by node number (1 to 65535), the addresses of each node that may receive packets: one that routes,
                drains, or has failed but keeps some flows (state/on_failure.py)
    slots       by table (see `ipv6_table`), the owner of every slot, as unsigned 16-bit node numbers in host byte
                order; the number of slots is a power of two
    services    the services, from which each load balancer makes its listeners
    floating    the addresses that move between load balancers
    failed      by service, the numbers of failed members that stay in `nodes`, but whose flows of this service end
    bans        the clients that are banned from all services
    weights     by table with round robin, the weights of its members as slots.py packs them
    sticky      by l4 service with affinity, the members that keep clients with open connections (balancing/affinity.py)
    maxima      by service with `max_connections`, the maximum of each member by its number (balancing/maxima.py)
    """

    generation: int = 0
    nodes: Mapping[int, Addresses] = field(default_factory=lambda: MappingProxyType({}))
    slots: Mapping[str, bytes] = field(default_factory=lambda: MappingProxyType({}))
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()
    failed: Mapping[str, frozenset[int]] = field(default_factory=lambda: MappingProxyType({}))
    bans: BanTable = field(default_factory=BanTable)
    weights: Mapping[str, bytes] = field(default_factory=lambda: MappingProxyType({}))
    sticky: Mapping[str, StickyMembers] = field(default_factory=lambda: MappingProxyType({}))
    maxima: Mapping[str, Mapping[int, int]] = field(default_factory=lambda: MappingProxyType({}))

    def has_flows(self, service: str, number: int) -> bool:
        """Return whether a service's open connections to the member with this number continue."""
        return number in self.nodes and number not in self.failed.get(service, ())

    def owners(self, table: str) -> frozenset[int]:
        """Return the node numbers that own at least one slot of a table."""
        return frozenset(memoryview(self.slots.get(table, b"")).cast("H")) - {NO_NODE}
