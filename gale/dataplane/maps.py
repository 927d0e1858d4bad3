"""Writes the BPF maps that tell the packet path its listeners, nodes and outgoing interfaces (bpf/maps.h).

Each write changes one entry, completely or not at all. `Maps` keeps a copy of everything that it has written, so that
`verify` can compare the kernel's maps with it and repair them. It also owns the slot tables (slot_tables.py), the
access rules (access.py) and the server names (server_names.py), which must change in step with the listeners.
"""

import socket
import struct
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

from gale.core.forwarding.view import NO_NODE
from gale.dataplane.balancing.limits import LimitTables
from gale.dataplane.balancing.slot_moves import FlaggedSlotTable
from gale.dataplane.balancing.slot_tables import SlotTables
from gale.dataplane.encoding.address import node_key, packed
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.encoding.links import PUBLIC_LINK, VIA_TC, Hop
from gale.dataplane.encoding.mirrored_array import MirroredArray, describe_value
from gale.dataplane.listening import directory_map, listeners
from gale.dataplane.listening.access import AccessRules
from gale.dataplane.listening.directory import Directory
from gale.dataplane.listening.offers import Offers
from gale.dataplane.listening.server_names import ServerNames
from gale.dataplane.programs.program import Program
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import fields
from gale.linux.bpf.struct_array import StructArray
from gale.linux.netlink.interfaces import interface_index

_GENERATIONS = 256
_NO_ADDRESS = bytes(16)
_UNREPORTED = 2  # This is IS_UNREPORTED() in bpf/abi.h.
_ARRAYS = ("directory", "nodes", "active", "handovers")
"""These maps are mirrored entry by entry. Slot tables and `links` are compared in their own ways."""


@dataclass(frozen=True, slots=True)
class NodeIncarnation:
    """A NodeIncarnation is the node that a number stands for.

    Numbers are reused, so the generation tells a node from the one that had the number before it. The BPF structs call
    the generation `birth`.
    """

    generation: int = 0
    """Each flow of the node carries this number."""
    address: bytes = _NO_ADDRESS
    """This is the node's `node_key`. If it is all zeroes, it is unknown which node had the number."""
    address6: bytes = _NO_ADDRESS
    port: int = 0
    was_unreported: bool = field(default=False, compare=False)  # This is set only for nodes of the previous programs.

    def followed_by(self, address: bytes, address6: bytes, port: int = 0) -> "NodeIncarnation":
        """Return the incarnation after the number was written with these addresses.

        It is the same node, with the same generation, if it keeps its IPv4 address and port. It may gain or lose an
        IPv6 address.
        """
        same_address6 = self.address6 == address6 or _NO_ADDRESS in (self.address6, address6)
        same = (self.address, self.port) == (address, port) and same_address6
        return NodeIncarnation(
            self.generation if same else (self.generation + 1) % _GENERATIONS,
            address,
            address6 if any(address6) or not same else self.address6,
            port,
        )


_NO_NODES: Mapping[int, NodeIncarnation] = MappingProxyType({})
_NO_TABLES: Mapping[str, FlaggedSlotTable] = MappingProxyType({})


class Maps:
    """Maps writes the maps of one set of programs. Its methods raise DataplaneError."""

    def __init__(
        self,
        program: Program,
        settings: DataplaneSettings,
        directory: Directory | None = None,
        previous_nodes: Mapping[int, NodeIncarnation] = _NO_NODES,
        tables: Mapping[str, FlaggedSlotTable] = _NO_TABLES,
    ) -> None:
        """Write the directory and the access lists. `previous_nodes` and `tables` come from the maps of the previous
        programs.
        """
        self.directory = directory or listeners.assign_numbers(
            settings.listeners, settings.services, floating=settings.floating_numbers
        )
        self._own = {4: settings.source_address, 6: settings.source_address6 or ""}
        self._maps = program.maps
        self._mark = struct.pack("=Q", program.load_constants["HANDOVER_MARK"])
        self._nodes = dict(previous_nodes)
        self.unreported = frozenset(number for number, node in previous_nodes.items() if node.was_unreported)
        self._arrays = {name: MirroredArray(self._maps[name]) for name in _ARRAYS if name in self._maps}
        self._links: dict[int, bytes] = {}
        self.offers = Offers(self._maps["splice_control"])
        self.slots = SlotTables(self._maps, self._arrays["active"], settings, self.directory, tables)
        self.access = AccessRules(self._maps)
        self.load_lists(settings)
        self.limits = LimitTables(program)
        self.limits.set_services(settings.limits, self.directory.numbers)
        self.access.tightened = bool(self.directory.access_digests)
        leaf = self._maps["directory"].Leaf()
        directory_map.write(self.directory, leaf, self._own)
        self._arrays["directory"].write(0, leaf)
        self.names = ServerNames(self._maps)
        self.names.add(self.directory)
        for number, node in self._nodes.items():
            self._arrays["nodes"].write(number, self._maps["nodes"].Leaf(birth=node.generation))
        self.set_link(PUBLIC_LINK, interface_index(settings.public_interface))

    def release(self) -> None:
        """Free the large copies now, because a full garbage collection may be days away."""
        self._arrays.pop("directory", None)
        self.access.release()

    def load_lists(self, settings: DataplaneSettings) -> None:
        """Write what is missing of the services' access lists. That must happen before listeners refer to them."""
        # In the middle of a large change, the listeners of one service may have different lists.
        for access in {
            listener.access.digest: listener.access for listener in settings.listeners if listener.access
        }.values():
            self.access.load(access)
        for limits in settings.limits.values():
            if limits.exempt:
                self.access.load(limits.exempt)

    def date_changes_to_now(self, numbered_at: int) -> None:
        """Restart the learning time of the listeners that have changed since `numbered_at`, when loading began."""
        now = jiffies.now()
        changed = {
            number: replace(entry, changed=now)
            for number, entry in self.directory.entries.items()
            if entry.previous and age(entry.changed, now) <= age(numbered_at, now)
        }
        if changed:
            self.write_directory(replace(self.directory, entries={**self.directory.entries, **changed}))

    @property
    def has_previous_listeners(self) -> bool:
        """Tell whether a service has changed recently, and may still have l2 or l3 connections from before that."""
        return bool(self.directory.previous_dsr_numbers())

    def settle_listeners(self, needed: Collection[int], since: int) -> None:
        """Remove the previous l2 and l3 listeners that no connection uses any more.

        `needed` has the numbers of those that connections still used at the time `since`, in jiffies.
        """
        now = jiffies.now()  # Ages count from now, because a listener may have changed after `since`.
        kept_for = self.slots.learning + age(since, now)
        if without_unused_previous := self.directory.without_unused_previous(needed, now, kept_for):
            self.write_directory(without_unused_previous)

    def write_directory(self, directory: Directory) -> None:
        """Change listeners and services while packets are being forwarded. If it raises, they are handled as before."""
        old, copy = self.directory, self._arrays["directory"]
        # The change is tried on a copy first, so that an error cannot leave the live directory half written.
        leaf = copy.expected.entry(0)
        directory_map.write(directory, leaf, self._own, old)
        live = type(leaf).from_buffer(self._maps["directory"].mmap())
        for service in directory.numbers.keys() - old.numbers.keys():
            number = directory.numbers[service]
            former_name = old.services[number] if number < len(old.services) else ""
            if not former_name:
                self.zero_service(number)
            self.slots.activate(service, number, former_name)
        directory_map.write_named(directory, live, self._own, old)
        try:
            self.names.add(directory)
        except DataplaneError:
            with suppress(DataplaneError):  # `verify` repairs what is left.
                self.names.add(old)
            self.names.remove_outdated()
            raise
        directory_map.write(directory, live, self._own, old)
        copy.remember(0, leaf)
        self.directory = directory
        self.access.tightened |= not directory.access_digests.items() <= old.access_digests.items()
        self.slots.use_directory(directory)
        self.names.remove_outdated()

    def zero_service(self, number: int) -> None:
        """Reset the traffic counters of a number that goes to a new service."""
        self._zero("service_traffic", number)

    def _zero(self, name: str, number: int) -> None:
        if number < self._maps[name].max_entries:  # Higher numbers get their counters with the next programs.
            self._maps[name].update(number, bytes(self._maps[name].value_size))

    def set_link(self, index: int, ifindex: int) -> None:
        """Put an interface into the map `links` at this index."""
        value = struct.pack("=i", ifindex)
        self._maps["links"].update(index, value)
        self._maps["link_indexes"].update(index, value)
        self._links[index] = value

    def send_replies_through_tc(self, through_tc: bool) -> None:
        """Choose between TC and XDP_TX for the frames that gale sends back, such as ARP replies and SYN cookies."""
        self._maps["globals"].field("replies_through_tc").cast("Q")[0] = through_tc

    def set_node(
        self,
        number: int,
        address: str,
        address6: str,
        hop4: Hop,
        hop6: Hop,
        port: int = 0,
        accepts_prefix: bool = False,
    ) -> None:
        """Write a node's entry. A hop without a link tells the packet path that the node exists but cannot be reached
        yet.
        """
        entry = self._maps["nodes"].Leaf()
        ipv4 = node_key(address)
        ipv6 = packed(address6) if address6 else _NO_ADDRESS
        previous = self._nodes.get(number)
        node = previous.followed_by(ipv4, ipv6, port) if previous else NodeIncarnation(0, ipv4, ipv6, port)
        _fill(entry, "address", ipv4)
        _fill(entry, "address6", ipv6)
        entry.birth = node.generation
        entry.port = socket.htons(port)
        entry.zero = accepts_prefix | _UNREPORTED * (number in self.unreported)  # ACCEPTS_PREFIX() is the lowest bit.
        hops = {2 * number: hop4, 2 * number + 1: hop6}
        for stored, (index, hop) in zip((entry.hop4, entry.hop6), hops.items(), strict=True):
            stored.macs[:] = self._hand_over(index, hop) if hop.link == VIA_TC else hop.macs
            stored.link = hop.link
            stored.vlan = socket.htons(hop.vlan)
            stored.mtu = hop.mtu
            stored.on_link = hop.on_link
        if previous is None or previous.generation != node.generation:
            self._zero("node_traffic", number)
        self._arrays["nodes"].write(number, entry)
        self._nodes[number] = node
        self.offers.set_node(number, hop4.mtu, hop6.mtu)
        # Until the node was written, its previous hops may have marked frames that need the previous entries.
        for index, hop in hops.items():
            if hop.link != VIA_TC:
                self._hand_over(index, hop)

    def set_unreported(self, numbers: frozenset[int]) -> None:
        """Let the packet path remember the l2 and l3 connections of exactly these nodes, now and when they return."""
        for number in filter(self.node, numbers ^ self.unreported):
            entry = self._arrays["nodes"].expected.entry(number)
            entry.zero = entry.zero & ~_UNREPORTED | _UNREPORTED * (number in numbers)
            self._arrays["nodes"].write(number, entry)
        self.unreported = numbers

    def _hand_over(self, index: int, hop: Hop) -> bytes:
        """Write the entry by which handover.c sends a frame, and return the mark that refers to it from the frame.

        The entry stays when its node is removed, because frames may still be in flight.
        """
        entry = self._maps["handovers"].Leaf(ifindex=hop.ifindex)
        entry.macs[:] = hop.macs
        self._arrays["handovers"].write(index, entry)
        return self._mark + struct.pack("=I", index)

    def clear_node(self, number: int) -> None:
        """Remove a node. Its generation stays, so that its flows are not taken for those of the number's next node."""
        self._arrays["nodes"].write(number, self._maps["nodes"].Leaf(birth=self.generation(number)))
        self.offers.set_node(number)

    def generation(self, number: int) -> int:
        """Return the generation of the node that has this number, or had it last."""
        return self._nodes[number].generation if number in self._nodes else 0

    def address(self, number: int) -> bytes:
        """Return the IPv4 address of the node that has this number, or had it last, in 16 bytes."""
        return self._nodes[number].address if number in self._nodes else _NO_ADDRESS

    def generation_of(self, number: int, address: bytes) -> int:
        """Return the generation of the node with this number and IPv4 address, even if it has yet to be written."""
        node = self._nodes.get(number, NodeIncarnation(0, address))
        return node.generation if node.address == address else node.followed_by(address, _NO_ADDRESS).generation

    def is_in_range(self, number: int, slot: int) -> bool:
        """Tell whether the maps could hold a node with this number, and a slot with this index."""
        return NO_NODE < number < len(self._arrays["nodes"].expected) and slot < self.slots.size_max

    def node(self, number: int) -> NodeIncarnation | None:
        """Return the node that has this number now. Its `address6` is the last one that it had."""
        is_present = number in self._nodes and self._arrays["nodes"].expected.entry(number).address
        return self._nodes[number] if is_present else None

    def has_address6(self, number: int) -> bool:
        return any(_field(self._arrays["nodes"].expected.entry(number), "address6"))

    def has_node(self, number: int, generation: int) -> bool:
        """Tell whether the node with this number and generation still exists."""
        node = self._arrays["nodes"].expected.entry(number)
        return bool(node.address) and node.birth == generation

    def verify(self) -> tuple[str, ...]:
        """Compare the kernel's maps with what was written, repair them, and return a line for each difference."""
        differences = [line for array in self._arrays.values() for line in array.repair()]
        links = self._maps["links"]
        for index in range(links.max_entries):
            actual, expected = links.lookup(index), self._links.get(index)
            if actual != expected and self._repair_link(index, expected):
                difference = f"{describe_value(actual)} instead of {describe_value(expected)}"
                differences.append(f"map links, entry {index}: {difference}")
        return (*differences, *self.slots.repair(), *self.access.verify(), *self.names.verify())

    def _repair_link(self, index: int, expected: bytes | None) -> bool:
        """Restore one entry of `links`. Return False if there is nothing to repair.

        That is the case when the interface is gone, because the kernel then empties its entry.
        """
        links = self._maps["links"]
        if expected is None:
            return links.delete(index)
        with suppress(DataplaneError):
            links.update(index, expected)
            return True
        return False


def read_nodes(nodes: BpfMap) -> dict[int, NodeIncarnation]:
    """Return the nodes in the map of the previous programs, by number."""
    entries, empty = StructArray(nodes.read(), nodes.Leaf), bytes(nodes.value_size)
    previous_nodes = {}
    for number in range(len(entries)):
        if entries.raw(number) != empty:
            node = entries.entry(number)
            address, address6 = _field(node, "address"), _field(node, "address6")
            ipv4 = packed(socket.inet_ntoa(address)) if any(address) else _NO_ADDRESS
            port, flags = socket.ntohs(getattr(node, "port", 0)), _field(node, "zero")[0]
            previous_nodes[number] = NodeIncarnation(node.birth, ipv4, address6, port, bool(flags & _UNREPORTED))
    return previous_nodes


def _fill(leaf: Any, name: str, value: bytes) -> None:
    """Write the last bytes of a value to a field, as many as fit. In `nodes`, an IPv4 address has four bytes."""
    start, size = fields(type(leaf))[name]
    memoryview(leaf).cast("B")[start : start + size] = value[-size:]


def _field(leaf: Any, name: str) -> bytes:
    start, size = fields(type(leaf))[name]
    return bytes(leaf)[start : start + size]
