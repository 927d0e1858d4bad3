"""Clears MOVED flags, deletes pinned connections and frees listener numbers once no open connection needs them.

Two things outlive a change of a service for the sake of open connections: the flags of slots that have moved to another
node (modes l2 and l3), and the numbers of listeners that are no longer served. A flag costs a lookup for each TCP
packet in its slot, and listener numbers are scarce, so gale/dataplane/maintenance.py runs the sweeps in this module to
remove them. Ordinary l4 flows do not expire here, but in the packet path (bpf/flows/flow_timeout.h).
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from gale.core.forwarding.view import NO_NODE
from gale.core.steps import Steps
from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.flows.pinned_connections import FORGOTTEN_S, PinnedConnections, is_needed, pins_listener
from gale.dataplane.flows.table import flow_filter, forget, idle_seconds, matching_flows, table_slices
from gale.dataplane.listening.directory import NO_SERVICE, ListenerEntry
from gale.dataplane.maps import Maps
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.types import FlowChoice

FLAGGED_MAX = 1 << 30
"""A slot that has been flagged for more jiffies than this gets a newer timestamp, because only timestamps that are less
than 1 << 31 apart can be compared."""


@dataclass
class _Sweep:
    """A _Sweep holds the situation at the start of one sweep over the pinned connections, and what it has found."""

    now: int
    tables: Mapping[str, FlaggedSlotTable]
    has_previous_listeners: bool = False
    remembered: int = 0  # This counts the remembered connections that stay.
    is_crowded: bool = False  # They have taken more than half of their room.
    past_learning: dict[str, dict[int, int]] = field(default_factory=dict)
    """For each service, these are the flagged slots whose learning time is over, with the time when it began."""
    needed_slots: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    needed_listeners: set[int] = field(default_factory=set)


class PinnedConnectionSweeper:
    """A PinnedConnectionSweeper deletes useless pinned connections, and unflags the slots that none of the rest needs.

    A slot that is still in its learning time keeps its flag, because its connections may not have been seen yet.
    """

    def __init__(self, pinned: PinnedConnections, maps: Maps) -> None:
        self._pinned = pinned
        self._maps = maps
        self._may_have_entries = True  # The previous gale-lb may have left some.

    @property
    def has_work(self) -> bool:
        """Tell whether a sweep could find anything to unflag or to delete."""
        return self._may_have_entries or self._pins_connections()

    def sweep(self) -> Steps[None]:
        """Go through all pinned connections once. The maps may change between two steps."""
        self._may_have_entries = self._pins_connections()
        sweep = _Sweep(jiffies.now(), dict(self._maps.slots.tables))
        self._pinned.reported.added_slots.clear()
        for service, table in sweep.tables.items():
            sweep.past_learning[service] = dict(table.past_learning(sweep.now, self._maps.slots.learning))
            if table.has_moved:
                yield
        sweep.has_previous_listeners = self._maps.has_previous_listeners
        for batch in self._pinned.all_batches():
            for service, key, connection in batch:
                self._examine(sweep, service, key, connection)
            yield
        counted = self._pinned.globals.field("remembered").cast("q")[0]
        sweep.is_crowded = counted > self._pinned.reported.table.max_entries // 4
        for batch in self._pinned.reported_batches():
            for service, key, connection in batch:
                self._examine_reported(sweep, service, key, connection)
            yield
        self._pinned.globals.field("remembered").cast("q")[0] += sweep.remembered - counted
        self._may_have_entries |= bool(sweep.remembered)
        if sweep.has_previous_listeners:
            self._maps.settle_listeners(sweep.needed_listeners, sweep.now)
        for service, slots in sweep.past_learning.items():
            if slots and self._has_same_size(sweep, service):
                self._unflag_slots(sweep, service)
                yield

    def _pins_connections(self) -> bool:
        return self._maps.has_previous_listeners or self._maps.slots.has_moved or bool(self._maps.unreported)

    def _has_same_size(self, sweep: _Sweep, service: str) -> bool:
        """Tell whether the service had slots when the sweep began, and has as many now."""
        current = self._maps.slots.tables.get(service)
        return service in sweep.tables and current is not None and current.slots == sweep.tables[service].slots

    def _examine(self, sweep: _Sweep, service: str, key: Any, connection: Any) -> None:
        """Delete one entry, or record the slot or the listener that it still needs."""
        idle_s = idle_seconds(connection.seen, sweep.now)
        if pins_listener(key):  # The field `node` then holds the number of a listener.
            if sweep.has_previous_listeners and is_needed(connection, idle_s):
                sweep.needed_listeners.add(connection.node)
            else:
                self._pinned.forget(key)
            return
        if not self._has_same_size(sweep, service):
            return
        table = self._maps.slots.tables[service]
        slot = connection.slot % table.slots
        if slot not in table.moved or idle_s >= FORGOTTEN_S:
            self._pinned.forget(key)
        elif slot in sweep.past_learning[service]:
            is_on_other_node = connection.node not in (NO_NODE, table.owner(slot))
            if is_on_other_node and is_needed(connection, idle_s):
                sweep.needed_slots[service].add(slot)

    def _examine_reported(self, sweep: _Sweep, service: str, key: Any, connection: Any) -> None:
        """Delete a reported connection that no agent will withdraw, or record the slot that it needs."""
        reported, table = self._pinned.reported, self._maps.slots.tables.get(service)
        idle_s = idle_seconds(connection.seen, sweep.now)
        if not connection.session:
            has_failed = connection.node in reported.failed.get(service, ())
            if is_outdated := has_failed or not is_needed(connection, idle_s, sweep.is_crowded):
                self._pinned.forget(key)
        elif connection.node in reported.sessions:
            is_outdated = connection.session != reported.sessions[connection.node]
        else:
            is_outdated = idle_s >= FORGOTTEN_S
        if is_outdated or table is None or not self._maps.has_node(connection.node, connection.birth):
            reported.table.delete(key)
            return
        sweep.remembered += not connection.session
        if connection.node != table.owner(slot := connection.slot % table.slots):
            sweep.needed_slots[service].add(slot)

    def _unflag_slots(self, sweep: _Sweep, service: str) -> None:
        """Unflag the slots that no connection needs, unless they have moved again during the sweep."""
        tables = self._maps.slots
        learned_now = dict(tables.tables[service].past_learning(sweep.now, tables.learning))
        needed = sweep.needed_slots[service] | self._pinned.reported.added_slots[service]
        unneeded = [
            slot
            for slot, began in sweep.past_learning[service].items()
            if slot not in needed and learned_now.get(slot) == began
        ]
        if unneeded:
            tables.settle(service, unneeded)
        table = tables.tables[service]
        if old := [slot for slot in table.moved if table.flagged_for(slot, sweep.now) > FLAGGED_MAX]:
            tables.renew(service, old, sweep.now - jiffies.ticks(2 * FORGOTTEN_S))


class RetiredListeners:
    """RetiredListeners frees the numbers of listeners that are no longer served, once their l4 flows are over.

    A listener is removed by the second sweep that sees it, at the earliest. By then ending.py has reset its
    connections.
    """

    def __init__(self, maps: Maps, tables: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._flows = tables["flows"]
        self._returns = tables["returns"]
        self._seen: dict[int, ListenerEntry] = {}  # the retired listeners as of the last sweep

    def sweep(self) -> Steps[None]:
        """Remove the listeners of removed services, and detach idle previous listeners from their services."""
        directory, seen_before = self._maps.directory, self._seen
        self._seen = {
            number: entry
            for number, entry in directory.entries.items()
            if not entry.served and (entry.service == NO_SERVICE or entry.mode == "l4")
        }
        due = {number for number, entry in self._seen.items() if seen_before.get(number) is entry}
        removed = {number for number in due if seen_before[number].service == NO_SERVICE}
        idle = due - removed  # These are previous listeners of services that still exist.
        if idle:
            wanted = replace(flow_filter(FlowChoice(), directory, self._maps.generation), listeners=idle)
            for part in table_slices(self._returns):
                flows = matching_flows(part, wanted, jiffies.now())
                idle -= {part.entry(index).listener for index, state in flows if state != "ended"}
                yield
        if removed:
            for _ in forget((self._flows, self._returns), removed):
                yield
        # An idle listener leaves its service now, so that no change can bring it back while its flows are removed.
        directory = self._maps.directory
        detached = {
            number: replace(seen_before[number], service=NO_SERVICE)
            for number in idle
            if directory.entries.get(number) is seen_before[number]
        }
        if removed or detached:
            directory = directory.without(removed | detached.keys())
            self._maps.write_directory(replace(directory, entries={**directory.entries, **detached}).with_dispatchers())
