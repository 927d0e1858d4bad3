"""Decides which flows in a slice of the table must end, and why. ending.py then ends them.

The cluster's state decides about members (gale/core/flows/flow_rules.py). The maps show which nodes and listeners are
gone, and which clients are denied. This module also remembers the names and addresses of removed nodes and services,
because the resets and the records need them.
"""

import time
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from gale.core.flows.flow_rules import EndCause, FlowRules, Reason
from gale.core.forwarding.view import table_for
from gale.dataplane.encoding.address import is_stand_in, unpacked, version
from gale.dataplane.flows.entry_state import generation_of
from gale.dataplane.flows.guests import Guests
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.table import TableSlice, idle_seconds
from gale.dataplane.listening.directory import NO_SERVICE, Directory, ListenerEntry
from gale.dataplane.maps import NodeIncarnation
from gale.linux.bpf import jiffies

REMEMBERED_S = 10.0  # A departure is forgotten after a complete scan that began this much later.

_BANNED, _DENIED = EndCause(Reason.CLIENT_BANNED), EndCause(Reason.CLIENT_DENIED)
_OTHER_PORT = EndCause(Reason.SERVICE_CHANGED, "its target port has changed")


class NodeName(NamedTuple):
    """A NodeName has the name and the addresses of a node. Each field is empty if it is unknown."""

    name: str
    address: str
    address6: str


@dataclass
class _Departure:
    """A _Departure is a node that has left the maps, or has lost its IPv6 address."""

    node: NodeName
    ipv6_only: bool
    ending: EndCause | None = None  # This is None until the rules that explain the departure have arrived.
    explained_s: float = 0.0
    returned: int | None = None  # when the same node came back, in jiffies
    is_scanned: bool = False  # A complete scan has ended its flows.


class _Decision(NamedTuple):
    """A _Decision says that the flows from one listener to one node must end, and why."""

    ending: EndCause
    quiet_since: int | None = None  # If this time in jiffies is set, flows that have had a packet since then continue.


class FlowClassifier:
    """A FlowClassifier follows the changes of the maps and of the rules, and applies them to flows.

    All flows from one listener to one node share a decision. It is cached until something changes.
    """

    def __init__(self, tables: FlowTables) -> None:
        self._tables = tables
        self._rules: FlowRules | None = None
        self._departures: dict[tuple[int, int], _Departure] = {}  # by the node's number and generation
        self._former_services: dict[int, str] = {}  # by the number of a listener that is no longer served
        # These members, by slot table and node, own no slots but have kept UDP flows (see FlowRules.may_move_udp).
        self._staying: set[tuple[str, int]] = set()
        self._has_changes = True  # The maps have changed in a way that `follow` has not seen yet.
        self._decisions: dict[tuple[int, int, int], _Decision | None] = {}  # by listener, node and generation
        self._owners: dict[str, tuple[bytes, frozenset[int]]] = {}  # a cache: name -> the table, and its owners

    def use(self, tables: FlowTables) -> None:
        """Classify the flows of these tables from now on."""
        self._tables = tables
        self._has_changes = True
        self._decisions.clear()

    def node_changed(self, number: int, before: NodeIncarnation | None) -> None:
        """Record a write to a node's entry. `before` is the node that had the number until then."""
        maps = self._tables.maps
        current = maps.node(number)
        is_same = bool(before and current and current.generation == before.generation)
        has_lost_ipv6 = before is not None and any(before.address6) and not maps.has_address6(number)
        if before and (not is_same or has_lost_ipv6):
            known = self._rules.nodes.get(number) if self._rules else None
            node = NodeName(known.info.id if known else "", *_addresses(before))
            self._departures[number, before.generation] = _Departure(node, ipv6_only=is_same)
            self._has_changes = True
        elif current:
            departure = self._departures.get((number, current.generation))
            if departure and departure.returned is None:
                departure.returned = jiffies.now()
        self._decisions.clear()

    def slots_changed(self) -> None:
        self._decisions.clear()

    def listeners_changed(self, before: Directory) -> None:
        """Record that the directory in the maps has replaced `before`."""
        for number, entry in before.entries.items():
            if entry.service != NO_SERVICE:
                self._former_services[number] = before.service_of(entry)
        entries = self._tables.maps.directory.entries
        self._owners.clear()
        self._has_changes |= any(
            entry.served and number in entries and not entries[number].served
            for number, entry in before.entries.items()
        )
        self._decisions.clear()

    def follow(self, rules: FlowRules) -> bool:
        """Classify by these rules from now on. Return whether flows may have to end that did not have to before."""
        if rules is self._rules and not self._has_changes:
            return False
        before = self._rules or FlowRules()
        self._rules = rules
        # When the log decides again, the copies of flows end too, and a departure may have a new cause.
        has_changes = self._has_changes or (before.is_private and not rules.is_private)
        self._has_changes = False
        if has_changes:
            self._explain_departures(rules)
        self._decisions.clear()
        if (
            has_changes
            or rules.newly_failed(before)
            or rules.may_end_backups(before)
            or rules.may_move_udp(before, self._staying)
        ):
            self._staying.clear()  # The scan finds them again.
            return True
        return False

    def _explain_departures(self, rules: FlowRules) -> None:
        """Give a cause to each departure that has none yet, or whose only cause so far is the lack of a quorum."""
        for (number, _), departure in self._departures.items():
            is_local = departure.ending and departure.ending.reason is Reason.NO_QUORUM
            if departure.ending is None or (is_local and departure.returned is None):
                if not departure.node.name and (known := rules.nodes.get(number)):
                    departure.node = departure.node._replace(name=known.info.id)
                departure.ending = rules.for_departure(*departure.node)
                departure.explained_s = time.monotonic()

    def scanned(self, began_s: float) -> None:
        """Record a complete scan that began at this time, and forget the departures that are old enough."""
        for departure in self._departures.values():
            departure.is_scanned |= departure.ending is not None and departure.explained_s <= began_s
        self._decisions.clear()
        self._departures = {
            key: departure
            for key, departure in self._departures.items()
            if departure.ending is None or began_s < departure.explained_s + REMEMBERED_S
        }

    def node(self, number: int, generation: int) -> NodeName:
        """Name the node of a flow, even if it has left the maps."""
        if departure := self._departures.get((number, generation)):
            return departure.node
        maps = self._tables.maps
        known = self._rules.nodes.get(number) if self._rules else None
        if (present := maps.node(number)) and present.generation == generation:
            return NodeName(known.info.id if known else "", *_addresses(present))
        if known and maps.generation(number) == generation:  # It left the maps before gale-lb was restarted.
            return NodeName(known.info.id, known.info.address, known.info.address6)
        return NodeName("", "", "")

    def service(self, listener: int) -> str:
        """Name the service of a listener, even if it was removed."""
        directory = self._tables.maps.directory
        entry = directory.entries.get(listener)
        return (entry and directory.service_of(entry)) or self._former_services.get(listener, "")

    def endings(self, part: TableSlice, now: int, checks_clients: bool) -> dict[int, EndCause]:
        """Return the index of each flow that must end, with the cause.

        With `checks_clients`, each client is also looked up in the bans and the access lists.
        """
        listeners, numbers, words = part.column("listener"), part.column("number"), part.words
        decisions = self._decisions
        causes: dict[int, EndCause] = {}
        for index in part.used:
            key = listeners[index], numbers[index], generation_of(words[index])
            if key not in decisions:
                decisions[key] = self._decide(*key)
            if decision := decisions[key]:
                since = decision.quiet_since
                if since is None or idle_seconds(words[index], now) > idle_seconds(since, now):
                    causes[index] = decision.ending
        is_private = self._rules and self._rules.is_private
        if local := [index for index, ending in causes.items() if is_private or ending.reason is Reason.NO_QUORUM]:
            is_own = cache(self._tables.is_own)  # Another load balancer may still reach the node, so copies stay.
            for index in local:
                if not is_own(listeners[index], getattr(part.entry(index), "source", 0)):
                    del causes[index]
        if checks_clients:
            maps = self._tables.maps
            access_digests = maps.directory.access_digests
            admits = cache(maps.access.admits)
            guests = Guests(self._tables.program.maps, self._tables.settings)
            for index in part.used:
                client = guests.real_client(part, index, maps.directory)
                if client and not admits(client, access_digests.get(listeners[index], 0)):
                    causes[index] = _DENIED if admits(client, 0) else _BANNED
        return causes

    def _decide(self, listener: int, number: int, generation: int) -> _Decision | None:
        """Decide about the flows from this listener to this node. None means that they continue."""
        maps, rules = self._tables.maps, self._rules
        entry = maps.directory.entries.get(listener)
        if entry is None or rules is None:
            return None
        service = self.service(listener)
        departure = self._departures.get((number, generation))
        if entry.service == NO_SERVICE:
            return None if self._has_changes else _Decision(rules.for_listener(service))
        is_gone = not maps.has_node(number, generation) or (":" in entry.address and not maps.has_address6(number))
        if departure and departure.ending is None and (is_gone or not departure.ipv6_only):
            return None  # `follow` is about to explain the departure, and then asks for a scan.
        if is_gone:
            return _Decision((departure and departure.ending) or rules.for_departure(*self.node(number, generation)))
        table = table_for(service, version(entry.address), self._tables.view().slots)
        if number not in self._slot_owners(table):  # The rules may be older than the slots.
            if ending := rules.for_member(table, number, entry.protocol):
                return _Decision(ending)
            if entry.protocol == "udp":
                self._staying.add((table, number))
        if entry.protocol == "udp" and self._has_other_port(entry, number):
            return _Decision(_OTHER_PORT)
        if departure and departure.ending and not (departure.is_scanned or departure.ipv6_only):
            # The node was back before the scan got to its flows.
            return _Decision(departure.ending, departure.returned)
        return None

    def _has_other_port(self, entry: ListenerEntry, number: int) -> bool:
        """Decide whether the flows of a previous listener go to a port that its service no longer uses."""
        node, rules = self._tables.maps.node(number), self._rules
        service = rules.services.get(self._tables.maps.directory.service_of(entry)) if rules else None
        if entry.served or service is None or service.mode != "l4" or (node and node.port):
            return False
        return (entry.port, entry.target_port) not in service.all_ports()

    def _slot_owners(self, name: str) -> frozenset[int]:
        """Return the numbers of the nodes that own slots of a table in the maps now."""
        view = self._tables.view()
        table = view.slots.get(name, b"")
        if self._owners.get(name, (None,))[0] is not table:
            self._owners[name] = table, view.owners(name)
        return self._owners[name][1]


def _addresses(node: NodeIncarnation) -> tuple[str, str]:
    address6 = unpacked(node.address6) if any(node.address6) else ""
    return address6 if is_stand_in(node.address) else unpacked(node.address), address6
