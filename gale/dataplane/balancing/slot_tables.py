"""Writes the slot table of each service, which tells the packet path the node for each hash value (bpf/lookup/slots.c).

A table is never changed in place. The new version is written to free pages (slot_pages.py), and a single write to the
map `active` then switches the service over to it. In modes l2 and l3, slots that get another owner are flagged as moved
(slot_moves.py), so that their open connections can stay on the previous owner.
"""

import ctypes
from collections.abc import Container, Iterable, Mapping
from itertools import compress

from gale.core.forwarding.view import NO_NODE, ipv6_table, service_of_table
from gale.dataplane.balancing import slot_moves
from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_pages import SlotPages
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.encoding.mirrored_array import MirroredArray
from gale.dataplane.listening.directory import Directory
from gale.dataplane.settings import IPV6_TABLES, DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap


class SlotTables:
    """SlotTables are the slot tables of all services in one set of maps. Methods that write raise DataplaneError.

    `inherited` has the tables that the previous programs used. The first table that is written for a service is
    compared with its inherited one, so that slots that move during a restart are flagged too.
    """

    def __init__(
        self,
        maps: Mapping[str, BpfMap],
        active: MirroredArray,
        settings: DataplaneSettings,
        directory: Directory,
        inherited: Mapping[str, FlaggedSlotTable],
    ) -> None:
        self._pages = SlotPages(maps)
        self._active = active
        self._globals = maps["globals"]
        self._directory = directory
        self._empty: dict[int, bool] = {}  # by location, whether no slot has an owner
        self._locations: dict[str, int] = {}  # service -> where its table is, as a value of `active`
        self._rounds: dict[str, bytes] = {}
        self._cleared = set[str]()  # services whose tables are freed as soon as their listeners are gone
        self._inherited = {service: table for service, table in inherited.items() if table.slots <= settings.slots}
        self._created_at = jiffies.now()
        self.tables: dict[str, FlaggedSlotTable] = {}
        self.writes = 0
        """This increases with every new version of a table."""
        self.size_max = settings.slots
        self.learning = jiffies.ticks(settings.learning_s)
        """For this many jiffies after a slot has moved, unknown TCP connections go to its previous owner."""

    def assign(self, service: str, owners: bytes, turns: bytes = b"") -> None:
        """Give the slots of a service or its `ipv6_table` to these owners. Each owner is a node's number in two bytes.

        For a service with round robin, `turns` has the members of one round in the same form.
        """
        size = len(owners) // 2
        if len(owners).bit_count() != 1 or not 1 <= size <= self.size_max:
            raise DataplaneError(f"{size} slots of {service}: must be a power of two, at most {self.size_max}")
        previous = None
        if service in self._directory.dsr_services:
            previous = self.tables.get(service) or self._inherited.get(service)
        self._write(service, self._successor(previous, owners), turns)
        self._inherited.pop(service, None)
        self._cleared.discard(service)

    def clear(self, service: str) -> None:
        """Free the table of a service, as soon as no listener leads to it."""
        if service in self._directory.numbers:
            self._cleared.add(service)
        elif service in self.tables:
            if (name := service_of_table(service)) in self._directory.numbers:  # IPv6 clients share its table again.
                self._point(IPV6_TABLES + self._directory.numbers[name], self._locations.get(name, 0))
            del self.tables[service]
            self._cleared.discard(service)
            self._pages.free(self._locations.pop(service))
            del self._rounds[service]

    def copy_cleared(self, previous: "SlotTables") -> None:
        """Copy the tables of removed services from the running programs, whose listeners still lead to them."""
        for service in (previous._cleared & previous.tables.keys()) - self.tables.keys():
            self.assign(service, previous.tables[service].owners, previous._rounds[service])
            self.clear(service)

    def activate(self, service: str, number: int, former_name: str) -> None:
        """Connect a service's table to its number, before the directory that introduces the service is written.

        `former_name` is the service that has had the number until now, if it is being renamed. The connections of that
        service then keep their nodes.
        """
        if former_name in self._directory.dsr_services and {former_name, service} <= self.tables.keys():
            self._write(service, self._successor(self.tables[former_name], self.tables[service].owners))
        location = self._locations.get(service, 0)
        self._empty_since[number] = self._empty_since[IPV6_TABLES + number] = 0
        self._point(number, location)
        self._point(IPV6_TABLES + number, self._locations.get(ipv6_table(service), location))

    @property
    def _empty_since(self) -> memoryview:
        """Return the times from which the packet path counts until it refuses clients (bpf/entry/reset.c)."""
        return self._globals.field("empty_since").cast("I")

    def _point(self, index: int, location: int) -> None:
        self._active.write(index, ctypes.c_uint32(location))
        times = self._empty_since
        times[index] = (times[index] or jiffies.now() or 1) if self._empty.get(location) else 0

    def use_directory(self, directory: Directory) -> None:
        """Follow a directory that has just been written, and free the cleared tables that it no longer leads to."""
        self._directory = directory
        for service in tuple(self._cleared):
            self.clear(service)

    def settle(self, service: str, slots: Iterable[int]) -> None:
        """Remove the flags of these slots, so that the packet path stops looking for pinned connections in them."""
        self._write(service, slot_moves.without_flags(self.tables[service], slots))

    def renew(self, service: str, slots: Iterable[int], since: int) -> None:
        """Let these flagged slots count as having moved at the time `since`, in jiffies."""
        self._write(service, slot_moves.with_flag_time(self.tables[service], slots, since))

    def restart_learning(self) -> None:
        """Restart the learning time of the slots that have moved in these maps, before the maps get their first packet.

        The programs of the previous gale-lb did not know of these moves, so they have pinned no connections. The wait
        before clients are refused restarts too, unless those programs had begun it.
        """
        times, now = self._empty_since, jiffies.now()
        for index in compress(range(len(times)), times):
            if age(times[index], now) <= age(self._created_at, now):
                times[index] = now or 1
        for service, table in self.tables.items():
            if table.has_moved:
                self._write(service, slot_moves.with_learning_restarted(table, self._created_at, jiffies.now()))

    def end_learning(self, service: str, nodes: Container[int]) -> None:
        """Send unknown connections to the owners in the slots that these nodes have lost."""
        table, now = self.tables[service], jiffies.now()
        is_over = dict(table.past_learning(now, self.learning))
        if slots := [slot for slot in table.lost_by(nodes) if slot not in is_over]:
            self._write(service, slot_moves.with_learning_ended(table, slots, now - self.learning))

    def flag(self, service: str, slots: Mapping[int, int]) -> None:
        """Make the packet path look for pinned connections in these slots, each from the given time in jiffies."""
        learning_began = jiffies.now() - self.learning
        self._write(service, slot_moves.with_flags(self.tables[service], slots, learning_began))

    @property
    def has_moved(self) -> bool:
        """Tell whether any slot of any service is flagged as moved."""
        return any(table.has_moved for table in self.tables.values())

    def moved_counts(self) -> dict[str, int]:
        """Return the number of flagged slots of each service in mode l2 or l3."""
        direct = self._directory.dsr_services
        return {service: len(table.moved) for service, table in self.tables.items() if service in direct}

    def repair(self) -> list[str]:
        """Compare the kernel's tables with what was written, restore them, and return a line for each difference."""
        lines = []
        in_kernel = self._pages.read_many(self._locations[service] for service in self.tables)
        for (service, expected), actual in zip(self.tables.items(), in_kernel, strict=True):
            location = self._locations[service]
            if differences := _differences(actual, expected):
                self._pages.write(location, expected)
                lines += [f"service {service}: {difference}" for difference in differences]
            if self._rounds[service] and not self._pages.has_round(location, self._rounds[service]):
                self._pages.write_round(location, self._rounds[service])
                lines.append(f"service {service}: the order of round_robin differs from the one written")
        return lines

    def _successor(self, previous: FlaggedSlotTable | None, owners: bytes) -> FlaggedSlotTable:
        if previous and self.learning:
            return slot_moves.with_new_owners(previous, owners, jiffies.now(), self.learning)
        return FlaggedSlotTable.of(owners)

    def _write(self, service: str, table: FlaggedSlotTable, turns: bytes | None = None) -> None:
        """Replace a service's table. Without `turns`, it keeps its round."""
        turns = self._rounds[service] if turns is None else turns
        location = self._pages.add(table, turns)
        self._empty[location] = {NO_NODE, slot_moves.MOVED}.issuperset(memoryview(table.owners).cast("H"))
        if (number := self._directory.numbers.get(service_of_table(service))) is not None:
            if service in self._directory.numbers:
                self._point(number, location)
            if ipv6_table(service) not in self.tables:
                self._point(IPV6_TABLES + number, location)
        if service in self._locations:
            self._pages.free(self._locations[service])
        self.tables[service] = table
        self.writes += 1
        self._locations[service] = location
        self._rounds[service] = turns


def read_slot_tables(maps: Mapping[str, BpfMap], numbers: Mapping[str, int]) -> dict[str, FlaggedSlotTable]:
    """Read the slot tables from the maps of the previous programs. `numbers` has the services' numbers there."""
    if "slot_owners" in maps:
        locations = [maps["active"][number].value for number in numbers.values()]
        return dict(zip(numbers, SlotPages(maps).read_many(locations), strict=True))
    # Versions up to 0.3 keep each table as one value of the map `slot_tables`.
    if not {"active", "slot_tables"} <= maps.keys():
        return {}
    active, tables = maps["active"], maps["slot_tables"]
    values = {service: tables.lookup(active.lookup(number)) for service, number in numbers.items()}
    return {service: FlaggedSlotTable.of_bytes(value) for service, value in values.items() if value}


def _differences(actual: FlaggedSlotTable, expected: FlaggedSlotTable) -> list[str]:
    differences = []
    if actual.owners != expected.owners:
        pairs = zip(memoryview(actual.owners).cast("H"), memoryview(expected.owners).cast("H"), strict=True)
        wrong_bits = [owner ^ right_owner for owner, right_owner in pairs if owner != right_owner]
        wrong_flags = wrong_bits.count(slot_moves.MOVED)
        wrong_owners = len(wrong_bits) - wrong_flags
        if wrong_owners:
            differences.append(f"{wrong_owners} of {expected.slots} slots name another node than they should")
        if wrong_flags:
            differences.append(f"{wrong_flags} slots have a wrong flag for having moved")
    if actual.has_moved and actual.moves != expected.moves:
        differences.append("the records of moved slots differ from those written")
    return differences
