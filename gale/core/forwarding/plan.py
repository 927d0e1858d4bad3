"""Plans the map writes that lead from one forwarding view to the next, in an order that is safe to interrupt.

1. Write new and changed nodes. No slot refers to them yet.
2. Replace the slots of each service, each table in one step.
3. Write bans, new access lists, and then the services, whose slots and lists exist by now.
4. Clear the slots of removed services, and then removed nodes. Nothing refers to them any more.

An l4 service that changes its members together with their target port or PROXY header needs two writes for that. It has
no member between the two, so that no member is addressed wrongly. The few SYNs that arrive in that moment are dropped,
and clients retransmit them.

gale-lb may die between any two writes, and every slot then still refers to a node that exists.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from gale.core.config.networks import NETWORK_BATCH_SIZE, AccessList
from gale.core.config.shared_config import FloatingAddress, Service
from gale.core.forwarding.ban_table import Shard
from gale.core.forwarding.view import Addresses, StickyMembers, View, ipv6_table, service_of_table


@dataclass(frozen=True, slots=True)
class SetNode:
    """Write the entry of a node. `number` is 1 to 65535, and the addresses are as in NodeInfo."""

    number: int
    address: str
    address6: str = ""
    port: int = 0


@dataclass(frozen=True, slots=True)
class SetSlots:
    """Replace a slot table in one step. `owners` has unsigned 16-bit node numbers in host byte order."""

    service: str  # This may also be the name of a service's `ipv6_table`.
    owners: bytes
    weights: bytes = b""  # Only a service with round robin has these (View.weights).


@dataclass(frozen=True, slots=True)
class ClearNode:
    """Clear the entry of a node that no slot names."""

    number: int


@dataclass(frozen=True, slots=True)
class SetServices:
    """Serve these, and no others. It is one write, so that a port can go from one service to another without a gap."""

    services: tuple[Service, ...]
    floating: tuple[FloatingAddress, ...] = ()


@dataclass(frozen=True, slots=True)
class ClearSlots:
    """Free the slot table of a removed service, or an `ipv6_table` that is no longer needed."""

    service: str


@dataclass(frozen=True, slots=True)
class LoadList:
    """Write the first `upto` networks of an access list. The list has no effect until a service refers to it."""

    access: AccessList
    upto: int


@dataclass(frozen=True, slots=True)
class SetBans:
    """Replace one shard of the banned clients."""

    number: int
    shard: Shard


@dataclass(frozen=True, slots=True)
class SetSticky:
    """Replace the members with which a service's clients stay (View.sticky)."""

    service: str
    members: StickyMembers


@dataclass(frozen=True, slots=True)
class SetMaxima:
    """Replace the maximum of open connections for each member of a service (View.maxima)."""

    service: str
    maxima: Mapping[int, int]


Write = LoadList | SetBans | SetSticky | SetMaxima | SetNode | SetSlots | SetServices | ClearSlots | ClearNode


def plan(old: View, new: View) -> list[Write]:
    """Return the writes that lead from `old` to `new`. The list is empty if nothing differs."""
    nodes = [
        SetNode(number, *addresses)
        for number, addresses in sorted(new.nodes.items())
        if old.nodes.get(number) != addresses
    ]
    # IPv6 clients get their own table first, because they use the other one until then.
    tables = sorted(new.slots.items(), key=lambda item: (item[0] == service_of_table(item[0]), item[0]))
    slots = [
        SetSlots(name, owners, new.weights.get(name, b""))
        for name, owners in tables
        if old.slots.get(name) != owners or old.weights.get(name, b"") != new.weights.get(name, b"")
    ]
    nodes_to_clear = [ClearNode(number) for number in sorted(old.nodes.keys() - new.nodes.keys())]
    same = (old.services, old.floating) == (new.services, new.floating)
    services: list[Write] = []
    if not same:
        paused = _readdressed_services(old, new)
        pauses = [SetSlots(write.service, bytes(len(write.owners))) for write in slots if write.service in paused]
        services = [*_new_lists(old, new), *pauses, SetServices(new.services, new.floating)]
        services += (write for write in slots if write.service in paused)
        slots = [write for write in slots if write.service not in paused]
    bans = [SetBans(number, shard) for number, shard in new.bans.since(old.bans)]
    sticky = (SetSticky(name, new.sticky.get(name, {})) for name in sorted({*old.sticky, *new.sticky}))
    return [
        *nodes,
        *(SetMaxima(name, own) for name, own in sorted(new.maxima.items()) if own != old.maxima.get(name)),
        *(write for write in sticky if write.members != old.sticky.get(write.service, {})),
        *slots,
        *bans,
        *services,
        *(SetMaxima(name, {}) for name in sorted(old.maxima.keys() - new.maxima.keys())),
        *map(ClearSlots, sorted(old.slots.keys() - new.slots.keys())),
        *nodes_to_clear,
    ]


def _readdressed_services(old: View, new: View) -> set[str]:
    """Return the tables of l4 services that get other members, and also change how members are addressed."""
    before = {service.name: service.addressing for service in old.services if service.mode == "l4"}
    return {
        table
        for service in new.services
        if service.mode == "l4" and before.get(service.name, service.addressing) != service.addressing
        for table in (service.name, ipv6_table(service.name))
        if old.owners(table) != new.owners(table)
    }


def _new_lists(old: View, new: View) -> list[LoadList]:
    """Return the writes that load the access lists that only the new view has, in batches."""
    known = {service.access for service in old.services}
    wanted = (service.access for service in new.services)
    lists = dict.fromkeys(access for access in wanted if access and access not in known)
    return [
        LoadList(access, start + NETWORK_BATCH_SIZE)
        for access in lists
        for start in range(0, access.size, NETWORK_BATCH_SIZE)
    ]


class WrittenView:
    """A WrittenView tracks what the maps hold, write by write."""

    def __init__(self, view: View | None = None) -> None:
        view = view or View()
        self._nodes, self._slots, self._weights = dict(view.nodes), dict(view.slots), dict(view.weights)
        # Later writes change this view in place.
        self.view = replace(view, nodes=self._nodes, slots=self._slots, weights=self._weights)

    def take(self, write: Write) -> None:
        """Record that a write has been carried out."""
        match write:
            case SetNode(number, address, address6, port):
                self._nodes[number] = Addresses(address, address6, port)
            case SetSlots(service, owners, weights):
                self._slots[service] = owners
                if weights:
                    self._weights[service] = weights
                else:
                    self._weights.pop(service, None)
            case SetServices(services, floating):
                self.view = replace(self.view, services=services, floating=floating)
            case SetSticky(service, members):
                sticky = {**self.view.sticky, service: members}
                self.view = replace(self.view, sticky={name: kept for name, kept in sticky.items() if kept})
            case SetMaxima(service, own):
                maxima = {**self.view.maxima, service: own}
                self.view = replace(self.view, maxima={name: kept for name, kept in maxima.items() if kept})
            case SetBans(number, shard):
                self.view = replace(self.view, bans=self.view.bans.with_shards({number: shard}))
            case ClearSlots(service):
                self._slots.pop(service, None)
                self._weights.pop(service, None)
            case ClearNode(number):
                self._nodes.pop(number, None)
