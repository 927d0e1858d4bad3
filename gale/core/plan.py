"""The map writes that lead from one view to the next, in an order that is safe to interrupt.

1. Write new and changed nodes. No slot names them yet.
2. Replace the slots of each service, each table in one step.
3. Write bans, new access lists, and then the services. These have their slots and lists by now.
4. Clear the slots of removed services, and then removed nodes. Nothing names them any more.

A service of l4 that changes its members and their target port or PROXY header at once needs two writes for that. It has
no member between them, so that no member is addressed wrongly. The few SYNs of that moment are dropped and sent again.

gale-lb may die between any two writes: every slot then still names a node that exists.
"""

from dataclasses import dataclass, replace

from gale.core.access.ban_table import Shard
from gale.core.access.networks import NETWORK_BATCH_SIZE, AccessList
from gale.core.shared_config import FloatingAddress, Service
from gale.core.view import Addresses, View


@dataclass(frozen=True, slots=True)
class SetNode:
    """Write the entry of a node: `number` 1..65535, `address` IPv4 in dotted form, `address6` IPv6 or empty."""

    number: int
    address: str
    address6: str = ""
    port: int = 0


@dataclass(frozen=True, slots=True)
class SetSlots:
    """Replace a service's slot table in one step. `owners`: unsigned 16-bit node numbers, host byte order."""

    service: str
    owners: bytes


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
    """Free the slot table of a removed service."""

    service: str


@dataclass(frozen=True, slots=True)
class LoadList:
    """Write an access list up to so many networks. It has no effect until a service names it."""

    access: AccessList
    upto: int


@dataclass(frozen=True, slots=True)
class SetBans:
    """Replace one shard of the banned clients."""

    number: int
    shard: Shard


Write = LoadList | SetBans | SetNode | SetSlots | SetServices | ClearSlots | ClearNode


def plan(old: View, new: View) -> list[Write]:
    """The writes that lead from `old` to `new`; empty when nothing differs."""
    appear = [SetNode(n, *addresses) for n, addresses in sorted(new.nodes.items()) if old.nodes.get(n) != addresses]
    slots = [SetSlots(name, owners) for name, owners in sorted(new.slots.items()) if old.slots.get(name) != owners]
    gone = [ClearNode(n) for n in sorted(old.nodes.keys() - new.nodes.keys())]
    same = (old.services, old.floating) == (new.services, new.floating)
    services: list[Write] = []
    if not same:
        paused = _readdressed_services(old, new)
        pauses = [SetSlots(each.service, bytes(len(each.owners))) for each in slots if each.service in paused]
        services = [*_new_lists(old, new), *pauses, SetServices(new.services, new.floating)]
        services += (each for each in slots if each.service in paused)
        slots = [each for each in slots if each.service not in paused]
    bans = [SetBans(number, shard) for number, shard in new.bans.since(old.bans)]
    return [*appear, *slots, *bans, *services, *map(ClearSlots, sorted(old.slots.keys() - new.slots.keys())), *gone]


def _readdressed_services(old: View, new: View) -> set[str]:
    """Name the services of l4 that get other members, and address them in another way."""
    before = {service.name: service.addressing for service in old.services if service.mode == "l4"}
    changed = (each for each in new.services if before.get(each.name, each.addressing) != each.addressing)
    return {each.name for each in changed if each.mode == "l4" and old.owners(each.name) != new.owners(each.name)}


def _new_lists(old: View, new: View) -> list[LoadList]:
    known = {service.access for service in old.services}
    lists = dict.fromkeys(each.access for each in new.services if each.access and each.access not in known)
    return [
        LoadList(access, begin + NETWORK_BATCH_SIZE)
        for access in lists
        for begin in range(0, access.size, NETWORK_BATCH_SIZE)
    ]


class WrittenView:
    """What the maps hold, write by write."""

    def __init__(self, view: View | None = None) -> None:
        view = view or View()
        self._nodes, self._slots = dict(view.nodes), dict(view.slots)
        self.view = replace(view, nodes=self._nodes, slots=self._slots)  # later writes change it

    def take(self, write: Write) -> None:
        match write:
            case SetNode(number, address, address6, port):
                self._nodes[number] = Addresses(address, address6, port)
            case SetSlots(service, owners):
                self._slots[service] = owners
            case SetServices(services, floating):
                self.view = replace(self.view, services=services, floating=floating)
            case SetBans(number, shard):
                self.view = replace(self.view, bans=self.view.bans.with_shards({number: shard}))
            case ClearSlots(service):
                self._slots.pop(service, None)
            case ClearNode(number):
                self._nodes.pop(number, None)
