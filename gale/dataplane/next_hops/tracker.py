"""Keeps the next hops of all nodes current.

Kernel events (gale/linux/netlink/events.py) show which addresses may have another next hop now. The tracker marks these
as stale, resolves them again, and writes a node if the result differs. A slow sweep over all addresses finds the
changes that cause no event, and has the kernel confirm its neighbours. It pauses while the kernel reports nothing.
"""

import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice

from gale.core.steps import Steps
from gale.dataplane.encoding.address import plain
from gale.dataplane.next_hops.path_mtu import PATH_MTU_VALID_S
from gale.dataplane.next_hops.resolver import NextHop, Resolver
from gale.linux.netlink.events import (
    Event,
    EverythingChanged,
    Freshness,
    LinkChanged,
    Monitor,
    NeighbourLearned,
    RouteChanged,
)
from gale.linux.netlink.interfaces import EgressInterface
from gale.linux.netlink.messages import Neighbour

SWEEP_MAX = 500
"""One sweep marks at most this many addresses as stale. Up to half of them are unreachable ones."""
_CHUNK = 32  # This many addresses are resolved in one step.
_PREFIXES_MAX = 8  # If routes of more prefix lengths than this have changed, every address is resolved again.


@dataclass(frozen=True, slots=True)
class NextHopChange:
    """A NextHopChange records that an address of a node has got another next hop."""

    number: int
    address: str
    before: NextHop
    after: NextHop

    def __str__(self) -> str:
        return f"node {self.number}, {self.address}: {self.after} (before: {self.before})"


Write = Callable[[int, str, str, NextHop, NextHop], None]
"""This function writes a node. It takes the number, the IPv4 address, the IPv6 address or "", and their next hops. If
it raises DataplaneError, nothing has changed.
"""

_NO_ADDRESS = NextHop(error="it has no such address")


class NextHopTracker:
    """A NextHopTracker knows the next hop of each node's addresses, and calls `write` when a node must be written."""

    def __init__(self, write: Write, monitor: Monitor | None = None, resolver: Resolver | None = None) -> None:
        self._write = write
        self._resolver = resolver or Resolver()
        self.monitor = monitor or Monitor()
        self._freshness = Freshness()
        self._unswept = 0  # The sweep pauses after this many more addresses.
        self._nodes: dict[int, tuple[str, str]] = {}
        self._numbers: dict[str, set[int]] = {}  # address -> nodes that have it
        self._next_hops: dict[str, NextHop] = {}  # by address
        self._values: dict[int, dict[str, int]] = {4: {}, 16: {}}  # addresses as numbers, by their length
        self._neighbours: dict[Neighbour, set[str]] = {}  # next hop -> addresses that are reached through it
        self._stale: dict[str, None] = {}  # addresses to resolve again, in order
        # the prefixes of changed routes, by address length and prefix length
        self._prefixes: dict[tuple[int, int], set[int]] = {}
        self._cursors = {"all": "", "unreachable": ""}  # the address at which each of the two sweeps has stopped
        self._path_mtus: dict[str, tuple[int, float]] = {}  # address -> path MTU, and until when it holds
        self._changes: list[NextHopChange] = []

    def close(self) -> None:
        self._resolver.close()
        self.monitor.close()
        self._freshness.close()

    @property
    def neighbours_full(self) -> bool:
        """Tell whether the kernel's neighbour table is too small for all next hops."""
        return self._resolver.full

    def put(self, number: int, address: str, address6: str) -> None:
        """Add a node, or change its addresses. If it raises DataplaneError, nothing has changed."""
        addresses = [node_address for node_address in (address, address6) if node_address]
        next_hops = {
            node_address: self._next_hops[node_address] for node_address in addresses if node_address in self._next_hops
        }
        resolved = self._resolver.resolve([node_address for node_address in addresses if node_address not in next_hops])
        next_hops |= {
            node_address: self._with_path_mtu(node_address, next_hop) for node_address, next_hop in resolved.items()
        }
        self._write(
            number, address, address6, next_hops.get(address, _NO_ADDRESS), next_hops.get(address6, _NO_ADDRESS)
        )
        self.clear(number)
        self._nodes[number] = address, address6
        for node_address in addresses:
            self._numbers.setdefault(node_address, set()).add(number)
            self._remember(node_address, next_hops[node_address])

    def write_again(self, address: str) -> None:
        """Write the nodes that have this address again, with the same next hops."""
        for number in self._numbers.get(address, ()):
            addresses = self._nodes[number]
            self._write(number, *addresses, *(self._next_hops.get(own, _NO_ADDRESS) for own in addresses))

    def lower_mtu(self, address: str, mtu: int) -> None:
        """Use a smaller path MTU that a router has reported, if the address is a node's (path_mtu.py)."""
        if address in self._next_hops and mtu < self._next_hops[address].mtu:
            self._path_mtus[address] = mtu, time.monotonic() + PATH_MTU_VALID_S
            self._mark_stale([address])

    def clear(self, number: int) -> None:
        """Remove a node."""
        for address in self._nodes.pop(number, ()):
            holders = self._numbers.get(address, set())
            holders.discard(number)
            if address and not holders:
                self._numbers.pop(address, None)
                self._forget(address)

    @property
    def no_route_reason(self) -> str:
        """Return why no node can be reached, or an empty string if one can or if there are no nodes.

        A missing MAC address does not count as a reason.
        """
        if any(not next_hop.error for next_hop in self._next_hops.values()):
            return ""
        return next((next_hop.error for next_hop in self._next_hops.values()), "")

    def interface_to(self, address: str) -> str:
        """Return the interface by which frames to a node's address leave, or an empty string if no node has the
        address.
        """
        next_hop = self._next_hops.get(address)
        return next_hop.interface if next_hop else ""

    def link(self, index: int) -> EgressInterface | None:
        """Return the interface with this index, or None if it is gone."""
        return self._resolver.link(index)

    def reread_link(self, index: int) -> EgressInterface | None:
        """Read an interface from the kernel again, and return it."""
        self._resolver.forget_links()
        return self._resolver.link(index)

    def addresses(self, number: int) -> tuple[str, ...]:
        """Return the addresses of a node."""
        return tuple(address for address in self._nodes.get(number, ()) if address)

    def next_hops(self, number: int) -> tuple[NextHop, ...]:
        """Return the next hop of each address of a node."""
        return tuple(self._next_hops[address] for address in self.addresses(number))

    @property
    def unreachable(self) -> Mapping[int, str]:
        """Return the nodes that have an address that cannot be reached, each with the reasons."""
        reasons = {}
        for number in sorted(self._nodes):
            if texts := [str(next_hop) for next_hop in self.next_hops(number) if not next_hop.is_reachable]:
                reasons[number] = "; ".join(dict.fromkeys(texts))
        return reasons

    def interfaces(self) -> Mapping[str, str]:
        """Return each interface that leads to nodes, with the reason why it needs TC. That is empty where XDP
        redirects.
        """
        return {next_hop.interface: next_hop.handover for next_hop in self._next_hops.values() if next_hop.is_reachable}

    def other_interfaces(self) -> set[str]:
        """Return the interfaces other than the private one that lead to nodes."""
        return {next_hop.other_interface for next_hop in self._next_hops.values() if next_hop.other_interface}

    def set_native(self, native: bool) -> None:
        """Set whether XDP runs in the driver. Only then do interfaces need drivers that accept redirected frames."""
        self._resolver.targets.native = native
        self._resolver.forget_links()
        self._mark_stale(self._next_hops)

    def read_events(self) -> tuple[Event, ...]:
        """Read the kernel's events, mark the addresses that they concern as stale, and return the events."""
        events = tuple(self.monitor.read())
        for event in events:
            self._on_event(event)
        return events

    def sweep(self) -> None:
        """Mark the next few addresses in turn as stale, and also those whose learned path MTU has expired."""
        if self._freshness.has_expired or self._resolver.have_features_changed():
            with self._freshness.renewing():
                self._resolver.forget_links()
                self._unswept = len(self._next_hops)
        now = time.monotonic()
        expired = [address for address, (_, until) in self._path_mtus.items() if until <= now]
        for address in expired:
            del self._path_mtus[address]
        self._mark_stale(address for address in expired if address in self._next_hops)
        unreachable = sorted(address for address, next_hop in self._next_hops.items() if not next_hop.is_reachable)
        self._mark_stale(self._next_batch("unreachable", unreachable, SWEEP_MAX // 2))
        if self._unswept > 0:
            self._unswept -= SWEEP_MAX // 2
            self._mark_stale(self._next_batch("all", sorted(self._next_hops), SWEEP_MAX // 2))

    def resolve_stale(self) -> Steps[None]:
        """Resolve the addresses that are marked as stale, and write the nodes whose next hop has changed.

        It raises DataplaneError. The remaining addresses then stay marked for the next call.
        """
        self._compare_prefixes()
        while self._stale:
            outdated = set[Neighbour]()
            for address, next_hop in self._resolver.resolve(islice(self._stale, _CHUNK)).items():
                outdated |= self._update(address, self._with_path_mtu(address, next_hop))
                self._stale.pop(address, None)
            self._resolver.rediscover(outdated)
            yield
            self._compare_prefixes()

    def changes(self) -> tuple[NextHopChange, ...]:
        """Return the changes since the last call."""
        changes, self._changes = tuple(self._changes), []
        return changes

    def _on_event(self, event: Event) -> None:
        """Mark the addresses that an event concerns. Changed routes are collected, and compared later all at once."""
        match event:
            case NeighbourLearned(neighbour, mac):
                self._mark_stale(
                    address for address in self._neighbours.get(neighbour, ()) if self._next_hops[address].mac != mac
                )
            case LinkChanged(index):
                self._resolver.forget_links()
                self._mark_stale(
                    address
                    for address, next_hop in self._next_hops.items()
                    if index in (next_hop.out, next_hop.neighbour[0]) or next_hop.error
                )
            case RouteChanged(prefix, bits):
                value = int.from_bytes(prefix) >> (8 * len(prefix) - bits)
                self._prefixes.setdefault((len(prefix), bits), set()).add(value)
            case EverythingChanged():
                self._resolver.forget_links()
                self._mark_stale(self._next_hops)

    def _compare_prefixes(self) -> None:
        """Mark the addresses inside the prefixes of changed routes as stale."""
        prefixes, self._prefixes = self._prefixes, {}
        if len(prefixes) > _PREFIXES_MAX:
            self._mark_stale(self._next_hops)
            return
        for (length, bits), values in prefixes.items():
            shift = 8 * length - bits
            self._mark_stale([address for address, value in self._values[length].items() if value >> shift in values])

    def _mark_stale(self, addresses: Iterable[str]) -> None:
        self._stale.update(dict.fromkeys(addresses))

    def _update(self, address: str, next_hop: NextHop) -> set[Neighbour]:
        """Write the nodes that have this address, if its next hop has changed.

        It returns the neighbours of their other addresses that still have the old MAC address, which has probably
        changed too.
        """
        before = self._next_hops.get(address)
        outdated = set[Neighbour]()
        if before is None:
            return outdated
        after = _keep_mac(before, next_hop)
        if after == before:
            return outdated
        for number in sorted(self._numbers[address]):
            pair = self._nodes[number]
            hop4, hop6 = (after if own == address else self._next_hops.get(own, _NO_ADDRESS) for own in pair)
            self._write(number, *pair, hop4, hop6)
            self._changes.append(NextHopChange(number, address, before, after))
            if before.mac and before.mac != after.mac:
                others = (hop for hop in (hop4, hop6) if hop is not after and hop.out == before.out)
                outdated.update(other.neighbour for other in others if other.mac == before.mac)
        self._remember(address, after)
        return outdated

    def _with_path_mtu(self, address: str, next_hop: NextHop) -> NextHop:
        mtu, _ = self._path_mtus.get(address, (next_hop.mtu, 0.0))
        return replace(next_hop, mtu=mtu) if mtu < next_hop.mtu else next_hop

    def _remember(self, address: str, next_hop: NextHop) -> None:
        self._forget(address)
        self._next_hops[address] = next_hop
        own = plain(address)
        self._values[len(own)][address] = int.from_bytes(own)
        self._neighbours.setdefault(next_hop.neighbour, set()).add(address)

    def _forget(self, address: str) -> None:
        self._values[len(plain(address))].pop(address, None)
        next_hop = self._next_hops.pop(address, None)
        if next_hop and next_hop.neighbour in self._neighbours:
            users = self._neighbours[next_hop.neighbour]
            users.discard(address)
            if not users:
                del self._neighbours[next_hop.neighbour]

    def _next_batch(self, name: str, addresses: list[str], most: int) -> list[str]:
        """Return the addresses that follow those of the last call with this name. At the end it starts again."""
        start = bisect_right(addresses, self._cursors[name])
        selected = (addresses[start:] + addresses[:start])[:most]
        self._cursors[name] = selected[-1] if selected else self._cursors[name]
        return selected


def _keep_mac(before: NextHop, after: NextHop) -> NextHop:
    """Keep the MAC address of an unchanged next hop, because the kernel forgets neighbours that it does not use."""
    forgotten = before.mac and after.mac is None and before.neighbour == after.neighbour
    return replace(after, mac=before.mac) if forgotten else after
