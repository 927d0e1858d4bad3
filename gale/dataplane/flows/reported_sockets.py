"""Writes the connections that agents have reported into the map `reported` (bpf/dsr/pinned_connections.h).

The map is the only copy on this machine, so a reported connection costs gale-lb no memory.
gale/lb/balancing/socket_reports.py asks the agents, and cleanup.py deletes the entries that no agent will withdraw.
The packet path adds the connections of nodes without reports, which are called remembered and have the session 0.
"""

import struct
from array import array
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from gale.core.flows.sockets import RECORD, ServiceSlots, listener_of, runs_by_owner
from gale.core.steps import Steps
from gale.dataplane.balancing.slot_moves import MOVED, FlaggedSlotTable
from gale.dataplane.encoding.jiffies import JIFFIES_MODULUS
from gale.dataplane.maps import Maps
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

KEY_END = bytes(4)
"""This completes the key of a connection that is pinned to a node (PIN_KIND in the packet path)."""
UNSEEN_S = 60
"""A new entry looks idle for this long, so that only a load balancer that gets its packets counts it."""
_ENTRY = struct.Struct("=IIIHBx")  # struct reported_socket: seen, slot, session, node, birth

Runs = Mapping[int, tuple[int, ...]]


class ReportedSockets:
    """ReportedSockets gives access to the reported connections in one set of maps. It raises DataplaneError."""

    def __init__(self, kernel: Mapping[str, BpfMap], maps: Maps) -> None:
        self.table = kernel["reported"]
        self.maps = maps
        self._pinned = kernel["strays"]
        self._runs: dict[str, tuple[FlaggedSlotTable, int, Runs]] = {}
        self._unflagged = defaultdict[str, set[int]](set)
        self.failed: Mapping[str, Collection[int]] = {}
        """For each service, these are the members whose connections must end."""
        self.sessions: dict[int, int] = {}
        """This has the session in which each connected agent has reported everything, by the node's number."""
        self.added_slots = defaultdict[str, set[int]](set)
        """These slots have got entries since the last sweep began, which that sweep may have missed."""

    def services(self) -> Iterator[tuple[ServiceSlots, Runs]]:
        """Yield each TCP service of l2 and l3, with each node's own slots. The maps may change between two of them.

        The slots that are still learning are listed apart, under their owner's number with the flag MOVED, because
        unknown connections do not go to that owner yet.
        """
        directory, slots = self.maps.directory, self.maps.slots
        listeners = defaultdict[str, list[bytes]](list)
        for listener, (service, _) in directory.dsr_tcp_listeners.items():
            listeners[service].append(listener)
        # After a change of `affinity`, the connections that are already pinned use the previous listener's hash.
        entries = sorted(directory.entries.values(), key=lambda entry: not entry.served)
        affinity = {directory.service_of(entry): entry.affinity for entry in entries if entry.mode != "l4"}
        self._runs = {service: runs for service, runs in self._runs.items() if service in listeners}
        for service, addresses in listeners.items():
            if (table := slots.tables.get(service)) and slots.learning:
                learning = table.moved - dict(table.past_learning(jiffies.now(), slots.learning)).keys()
                if self._runs.get(service, ())[:2] != (table, len(learning)):
                    owners = array("H", table.owners)
                    for slot in table.moved - learning:
                        owners[slot] &= ~MOVED
                    self._runs[service] = table, len(learning), runs_by_owner(owners)
                described = ServiceSlots(service, tuple(addresses), affinity[service], table.slots)
                yield described, self._runs[service][2]

    def add(self, number: int, session: int, records: bytes) -> None:
        """Pin these connections to a node. Call `flag` afterwards, because their slots may not be flagged yet.

        A server that was cut off can have a dead socket for a client that has since connected elsewhere from the same
        port. That server gets its slots back, so the owner's entry yields to another node's, and no other entry does.
        """
        listeners, slots = self.maps.directory.dsr_tcp_listeners, self.maps.slots
        seen, generation = (jiffies.now() - jiffies.ticks(UNSEEN_S)) % JIFFIES_MODULUS, self.maps.generation(number)
        entries = {}
        for key, hashed in RECORD.iter_unpack(records):
            service, _ = listeners.get(listener_of(key), ("", 0))
            if (table := slots.tables.get(service)) is None:
                continue
            owner = table.owner(slot := hashed % table.slots)
            known = _lookup(self.table, key + KEY_END)
            is_rival = known and known.session and known.node not in (number, owner)
            if is_rival and self.maps.has_node(known.node, known.birth):
                continue
            entries[key + KEY_END] = _ENTRY.pack(seen, hashed, session, number, generation)
            self.added_slots[service].add(slot)
            if slot not in table.moved and owner != number:
                self._unflagged[service].add(slot)
        self.table.update_many(entries)

    def remove(self, number: int, records: bytes) -> None:
        """Forget these connections of a node, and the pins that the packet path has made for them."""
        for start, hashed in RECORD.iter_unpack(records):
            key = start + KEY_END
            if (entry := _lookup(self.table, key)) and (entry.node, entry.slot) == (number, hashed):
                self.table.delete(key)
                if (pin := _lookup(self._pinned, key)) and pin.node == number:
                    self._pinned.delete(key)

    def is_remembered(self, key: Any) -> bool:
        return bool(self.maps.unreported and (entry := _lookup(self.table, key)) and not entry.session)

    @property
    def lacks_flags(self) -> bool:
        return bool(self._unflagged)

    def flag(self) -> Steps[None]:
        """Make the packet path look for the added connections in slots that this machine has not seen moving."""
        while self._unflagged:
            service, slots = self._unflagged.popitem()
            table = self.maps.slots.tables.get(service)
            if table and (missing := [slot for slot in slots - table.moved if slot < table.slots]):
                self.maps.slots.flag(service, dict.fromkeys(missing, jiffies.now()))
                yield


def _lookup(table: BpfMap, key: bytes) -> Any:
    return table.Leaf.from_buffer_copy(value) if (value := table.lookup(key)) else None
