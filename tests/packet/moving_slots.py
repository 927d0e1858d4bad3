"""Provide an l2 and l3 load balancer whose slots move, and TCP clients for it.

The maps are written by the same code as in gale-lb. A frame's destination MAC address shows which node gets it.
"""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from scapy.packet import Packet

from gale.core.flows.sockets import records_outside
from gale.core.steps import at_once
from gale.dataplane.balancing.slot_moves import FlaggedSlotTable, without_flags
from gale.dataplane.balancing.slot_tables import read_slot_tables
from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.cleanup import PinnedConnectionSweeper
from gale.dataplane.flows.pinned_connections import PinnedConnections
from gale.dataplane.listening import listeners
from gale.dataplane.maps import Maps, read_nodes
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from tests.packet.balancer import clear_globals
from tests.packet.dsr import (
    CLIENT6,
    NODE,
    OTHER,
    PRIVATE_LINK,
    SLOTS,
    VIP6,
    DsrBalancer,
    Method,
    Node,
    a_node,
    from_client,
    ip,
    tcp,
)
from tests.packet.packets import CLIENT, VIP

THIRD = a_node(21)
NODES = (NODE, OTHER, THIRD)
BY_MAC = {bytes.fromhex(node.mac.replace(":", "")): node for node in NODES}
SENT = {"bridged", "tunnelled", "stayed"}
LO = 1
SESSION = 7
STAMP = 0xFFFFFFFF
MOVE = struct.Struct("=IIHxx")
"""This is `struct move` from bpf/abi.h."""


@dataclass
class Client:
    """A Client is the client's end of a TCP connection. `number` is the sequence number of its next byte."""

    method: Method
    version: int
    port: int
    number: int = 1000

    def packet(self, flags: str = "A", ahead: int = 0) -> Packet:
        """Return the client's next segment. With `ahead`, that many bytes before it have been lost."""
        return from_client(
            ip(self.version) / tcp(self.method, flags, sport=self.port, seq=(self.number + ahead) & STAMP) / b"data"
        )

    def syn(self, number: int) -> Packet:
        """Return a SYN with this sequence number, and continue the connection after it."""
        syn = ip(self.version) / tcp(self.method, "S", sport=self.port, seq=number & STAMP)
        self.number = (number + 1) & STAMP
        return from_client(syn)


class MovingSlots:
    """A MovingSlots is a DSR load balancer whose slots, nodes and clock a test controls."""

    def __init__(self, dsr: DsrBalancer) -> None:
        self.dsr, self.program, self.settings = dsr, dsr.program, dsr.settings
        self.reset()

    def reset(self) -> None:
        for name in ("strays", "reported", "slot_moves", "active", "nodes"):
            self.program.maps[name].clear()
        clear_globals(self.program.maps, "remembered", "last_senders")
        indexes = self.settings.floating_numbers
        self.directory = listeners.assign_numbers(self.settings.listeners, self.settings.services, floating=indexes)
        self.begin({})

    def begin(self, tables: Mapping[str, FlaggedSlotTable], nodes: Sequence[Node] = NODES) -> None:
        """Write the maps as a start of gale-lb does, except that the existing maps are reused."""
        self.program.maps["handovers"].clear()
        self.maps = Maps(self.program, self.settings, self.directory, read_nodes(self.program.maps["nodes"]), tables)
        self.maps.set_link(PRIVATE_LINK, LO)
        for node in nodes:
            self.set_node(node)
        self.pinned = PinnedConnections(self.program.maps, self.maps, self.generation)

    def restart(self, owners: Sequence[Node | None], nodes: Sequence[Node] = NODES) -> None:
        """Simulate a restart of gale-lb, after which these owners and nodes are in the committed state."""
        numbers = {service: number for number, service in enumerate(self.settings.services)}
        self.begin(read_slot_tables(self.program.maps, numbers), nodes)
        self.assign_slots(owners)

    def assign_slots(self, owners: Sequence[Node | None]) -> None:
        """Assign the slots of every service to these owners in turn."""
        numbers = [owner.number if owner else 0 for owner in owners]
        table = struct.pack(f"={SLOTS}H", *(numbers[slot % len(numbers)] for slot in range(SLOTS)))
        for service in self.settings.services:
            self.maps.slots.assign(service, table)

    def move_slots(self, old: Node, new: Node | None, *clients: Client) -> None:
        """Give all slots to one node, let these clients connect to it, and move the slots to another one."""
        self.assign_slots([old])
        for client in clients:
            self.connect(client)
        self.assign_slots([new])

    def connect(self, client: Client) -> None:
        self.node_for(client.syn(999))
        self.node_for(client.packet())

    def set_node(self, node: Node) -> None:
        self.maps.set_node(node.number, node.address, node.address6, node.hop4, node.hop6)

    def generation(self, number: int) -> int | None:
        entry = self.program.maps["nodes"][number]
        return int(entry.birth) if entry.address else None

    def node_for(self, packet: Packet) -> Node | None:
        """Forward a packet, and return the node that gets it."""
        outcome = self.dsr.public(packet)
        return BY_MAC[outcome.packet[:6]] if outcome.verdict in SENT else None

    def advance_time(self, seconds: float) -> None:
        """Let time pass without any traffic."""
        pass_time(self.maps, self.program.maps["strays"], seconds)
        ticks = jiffies.ticks(seconds)
        _age(self.program.maps["reported"], ticks)
        self.pinned.copies = {key: seen - ticks & STAMP for key, seen in self.pinned.copies.items()}

    def sweep(self) -> None:
        """Run gale-lb's cleanup of pinned connections and moved slots to its end."""
        at_once(PinnedConnectionSweeper(self.pinned, self.maps).sweep())

    def moved(self) -> int:
        """Return how many slots are flagged as moved."""
        return sum(len(table.moved) for table in self.maps.slots.tables.values())


def key_of(client: Client) -> bytes:
    source, address = (CLIENT, VIP) if client.version == 4 else (CLIENT6, VIP6)
    return packed(source) + packed(address) + struct.pack("!HH", client.port, client.method.dport)


def report(moving: MovingSlots, node: Node, *clients: Client, session: int = SESSION) -> bytes:
    """Report these connections as the node's agent would, and return the records that it has sent."""
    table = moving.pinned.reported
    services = [replace(service, own=runs.get(node.number, ())) for service, runs in table.services()]
    records = b"".join(set().union(*records_outside(services, map(key_of, clients))))
    table.add(node.number, session, records)
    at_once(table.flag())
    table.sessions[node.number] = session
    for service in services:
        moving.maps.slots.end_learning(service.name, {node.number})
    return records


def pass_time(maps: Maps, pinned: BpfMap, seconds: float) -> None:
    """Move the timestamps of moved slots, pinned connections and changed listeners into the past."""
    ticks = round(seconds * jiffies.per_second())
    for service, table in maps.slots.tables.items():
        moves = bytearray(table.moves)
        for slot in table.moved:
            since, began, previous = MOVE.unpack_from(moves, MOVE.size * slot)
            MOVE.pack_into(moves, MOVE.size * slot, since - ticks & STAMP, began - ticks & STAMP, previous)
        write_table(maps, service, FlaggedSlotTable(table.owners, bytes(moves)))
    _age(pinned, ticks)
    if previous_dsr_numbers := maps.directory.previous_dsr_numbers():
        entries = maps.directory.entries
        aged = {
            index: replace(entries[index], changed=entries[index].changed - ticks & STAMP)
            for index in previous_dsr_numbers
        }
        maps.write_directory(replace(maps.directory, entries={**entries, **aged}))


def _age(table: BpfMap, ticks: int) -> None:
    for key, value in table.items():
        leaf = table.Leaf.from_buffer_copy(value)
        leaf.seen = leaf.seen - ticks & STAMP
        table.update(key, leaf)


def forget_moves(maps: Maps) -> None:
    """Clear all flags for moved slots, as if the current owners had always had them."""
    for service, table in maps.slots.tables.items():
        if table.moved:
            write_table(maps, service, without_flags(table, table.moved))


def write_table(maps: Maps, service: str, table: FlaggedSlotTable) -> None:
    maps.slots._write(service, table)
