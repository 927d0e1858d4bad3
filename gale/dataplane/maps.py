"""Writes the BPF maps that tell the packet path its listeners, nodes and slots (bpf/maps.h).

Each method writes one entry, whole or not at all. `Maps` keeps a copy of everything written, so that `verify` can
compare the kernel's maps with it and repair them.
"""

import socket
import struct
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from gale.core.view import NO_NODE
from gale.dataplane import directory_map, listeners
from gale.dataplane.access import AccessRules
from gale.dataplane.address import packed
from gale.dataplane.links import PUBLIC_LINK, VIA_TC, Hop
from gale.dataplane.listeners import Directory
from gale.dataplane.mirrored_array import MirroredArray, describe_value
from gale.dataplane.programs.program import Program
from gale.dataplane.settings import DataplaneSettings
from gale.dataplane.slot_moves import MovedSlots
from gale.dataplane.slot_tables import SlotTables
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import fields
from gale.linux.bpf.struct_array import StructArray
from gale.linux.netlink.interfaces import interface_index

_GENERATIONS = 256
_NO_ADDRESS = bytes(16)
_ARRAYS = ("directory", "nodes", "active", "handovers")
"""Maps whose content is kept as a copy. Slot tables and `links` are compared in their own way."""


@dataclass(frozen=True, slots=True)
class NodeIncarnation:
    """The node that a number stands for. Numbers are reused; the birth tells a node from the one before it."""

    generation: int = 0
    """The mark of the node's flows."""
    address: bytes = _NO_ADDRESS
    """16 bytes, as in the map. Without one, the earlier owner of the number is unknown."""
    address6: bytes = _NO_ADDRESS
    port: int = 0

    def followed_by(self, address: bytes, address6: bytes, port: int = 0) -> "NodeIncarnation":
        """The same node keeps its IPv4 address and port. It may gain an IPv6 address, or lose it."""
        same_address6 = self.address6 == address6 or _NO_ADDRESS in (self.address6, address6)
        same = (self.address, self.port) == (address, port) and same_address6
        return NodeIncarnation(
            self.generation if same else (self.generation + 1) % _GENERATIONS,
            address,
            address6 if any(address6) or not same else self.address6,
            port,
        )


_NO_NODES: Mapping[int, NodeIncarnation] = MappingProxyType({})
_NO_TABLES: Mapping[str, MovedSlots] = MappingProxyType({})


class Maps:
    """The maps of one start of gale-lb."""

    def __init__(
        self,
        program: Program,
        settings: DataplaneSettings,
        directory: Directory | None = None,
        previous_nodes: Mapping[int, NodeIncarnation] = _NO_NODES,
        tables: Mapping[str, MovedSlots] = _NO_TABLES,
    ) -> None:
        """`previous_nodes` and `tables`: the node numbers and slot tables that an earlier start has left."""
        self.directory = directory or listeners.assign_numbers(
            settings.listeners, settings.services, floating=settings.floating_numbers
        )
        self._own = {4: settings.source_address, 6: settings.source_address6 or ""}
        self._maps = program.maps
        self._mark = struct.pack("=Q", program.load_constants["HANDOVER_MARK"])
        self._nodes = dict(previous_nodes)
        self._arrays = {name: MirroredArray(self._maps[name]) for name in _ARRAYS if name in self._maps}
        self._links: dict[int, bytes] = {}
        self.slots = SlotTables(self._maps, self._arrays["active"], settings, self.directory, tables)
        self.access = AccessRules(self._maps)
        self.load_lists(settings)
        self.access.tightened = bool(self.directory.lists)
        leaf = self._maps["directory"].Leaf()
        directory_map.write(self.directory, leaf, self._own)
        self._arrays["directory"].write(0, leaf)
        self._live_directory = type(leaf).from_buffer(self._maps["directory"].mmap())
        for number, node in self._nodes.items():
            self._arrays["nodes"].write(number, self._maps["nodes"].Leaf(birth=node.generation))
        self.set_link(PUBLIC_LINK, interface_index(settings.public_interface))

    def release(self) -> None:
        """Free the large copies now: a full garbage collection may be days away."""
        self._live_directory = None
        self._arrays.pop("directory", None)
        self.access.release()

    def load_lists(self, settings: DataplaneSettings) -> None:
        """Write what is missing of the access lists, before listeners name them."""
        for first, *_ in settings.by_service.values():
            if first.access:
                self.access.load(first.access)

    def date_changes_to_now(self, numbered_at: int) -> None:
        """Date the changes of services that come with this start to now, not to when their listeners were numbered."""
        now = jiffies.now()
        changed = {
            number: replace(entry, changed=now)
            for number, entry in self.directory.entries.items()
            if entry.previous and entry.changed == numbered_at
        }
        if changed:
            self.write_directory(replace(self.directory, entries={**self.directory.entries, **changed}))

    @property
    def has_previous_listeners(self) -> bool:
        """Some service has changed lately, and may have connections that began in l2 or l3 before."""
        return bool(self.directory.changing())

    def settle_listeners(self, needed: Collection[int], since: int) -> None:
        """Remove earlier listeners of services that no connection uses any more. `needed`: the numbers of those that
        some connection has used `since`, in jiffies."""
        if settled := self.directory.settled(needed, since, self.slots.learning):
            self.write_directory(settled)

    def write_directory(self, directory: Directory) -> None:
        """Change listeners and services under traffic. Raises DataplaneError; then packets go as before."""
        old, copy = self.directory, self._arrays["directory"].expected
        leaf = copy.entry(0)
        directory_map.write(directory, leaf, self._own, old)
        for service in directory.numbers.keys() - old.numbers.keys():
            number = directory.numbers[service]
            former_name = old.services[number] if number < len(old.services) else ""
            if not former_name:
                self.zero_service(number)
            self.slots.activate(service, number, former_name)
        directory_map.write(directory, self._live_directory, self._own, old)
        copy.raw(0)[:] = memoryview(leaf).cast("B")
        self.directory = directory
        self.access.tightened |= not directory.lists.items() <= old.lists.items()
        self.slots.use_directory(directory)

    def zero_service(self, number: int) -> None:
        """The number goes to a new service."""
        self._zero("service_traffic", number)

    def _zero(self, name: str, number: int) -> None:
        self._maps[name].update(number, bytes(self._maps[name].value_size))

    def set_link(self, place: int, ifindex: int) -> None:
        """Put an interface into the map `links`."""
        value = struct.pack("=i", ifindex)
        self._maps["links"].update(place, value)
        self._maps["link_indexes"].update(place, value)
        self._links[place] = value

    def set_node(self, number: int, address: str, address6: str, hop4: Hop, hop6: Hop, port: int = 0) -> None:
        """A hop without a link tells the packet path that the node exists, and cannot be reached yet."""
        entry = self._maps["nodes"].Leaf()
        ipv4, ipv6 = packed(address), packed(address6) if address6 else _NO_ADDRESS
        previous = self._nodes.get(number)
        node = previous.followed_by(ipv4, ipv6, port) if previous else NodeIncarnation(0, ipv4, ipv6, port)
        _fill(entry, "address", ipv4)
        _fill(entry, "address6", ipv6)
        entry.birth, entry.port = node.generation, socket.htons(port)
        for by6, (place, hop) in enumerate(((entry.hop4, hop4), (entry.hop6, hop6))):
            mark = self._hand_over(2 * number + by6, hop)
            place.macs[:] = mark if hop.link == VIA_TC else hop.macs
            place.link, place.vlan, place.mtu, place.on_link = hop.link, socket.htons(hop.vlan), hop.mtu, hop.on_link
        if previous is None or previous.generation != node.generation:
            self._zero("node_traffic", number)
        self._arrays["nodes"].write(number, entry)
        self._nodes[number] = node

    def _hand_over(self, place: int, hop: Hop) -> bytes:
        """Write the entry that bpf/handover.c sends a frame by, and return the mark that stands for it in the frame.

        The entry stays when its node is removed, because frames may be on their way.
        """
        entry = self._maps["handovers"].Leaf(ifindex=hop.ifindex)
        entry.macs[:] = hop.macs
        self._arrays["handovers"].write(place, entry)
        return self._mark + struct.pack("=I", place)

    def clear_node(self, number: int) -> None:
        """Remove a node. Its birth stays, so that its flows are not taken for those of the number's next node."""
        self._arrays["nodes"].write(number, self._maps["nodes"].Leaf(birth=self.generation(number)))

    def generation(self, number: int) -> int:
        """The mark of flows of the node that has this number, or had it last."""
        return self._nodes[number].generation if number in self._nodes else 0

    def address(self, number: int) -> bytes:
        """The IPv4 address of that node, as 16 bytes."""
        return self._nodes[number].address if number in self._nodes else _NO_ADDRESS

    def generation_of(self, number: int, address: bytes) -> int:
        """The mark of flows of the node with this number and IPv4 address, even if it has yet to be written."""
        node = self._nodes.get(number, NodeIncarnation(0, address))
        return node.generation if node.address == address else node.followed_by(address, _NO_ADDRESS).generation

    def is_in_range(self, number: int, slot: int) -> bool:
        """Whether there can be a node with this number, and such a slot."""
        return NO_NODE < number < len(self._arrays["nodes"].expected) and slot < self.slots.size_max

    def node(self, number: int) -> NodeIncarnation | None:
        """Return the node that has this number now. Its `address6` is the last one that it had."""
        return (
            self._nodes[number]
            if number in self._nodes and self._arrays["nodes"].expected.entry(number).address
            else None
        )

    def has_address6(self, number: int) -> bool:
        return any(_field(self._arrays["nodes"].expected.entry(number), "address6"))

    def has_node(self, number: int, generation: int) -> bool:
        """Whether the node of the flows with this mark still exists."""
        node = self._arrays["nodes"].expected.entry(number)
        return bool(node.address) and node.birth == generation

    def verify(self) -> tuple[str, ...]:
        """Compare the kernel's maps with what was written, and repair them. Returns a line for each difference."""
        differences = [line for array in self._arrays.values() for line in array.repair()]
        links = self._maps["links"]
        for place in range(links.max_entries):
            actual, expected = links.lookup(place), self._links.get(place)
            if actual != expected and self._repair_link(place, expected):
                difference = f"{describe_value(actual)} instead of {describe_value(expected)}"
                differences.append(f"map links, entry {place}: {difference}")
        return (*differences, *self.slots.repair(), *self.access.verify())

    def _repair_link(self, place: int, expected: bytes | None) -> bool:
        """False if there is nothing to repair: the kernel empties the place of an interface that is gone."""
        links = self._maps["links"]
        if expected is None:
            return links.delete(place)
        with suppress(DataplaneError):
            links.update(place, expected)
            return True
        return False


def read_nodes(nodes: BpfMap) -> dict[int, NodeIncarnation]:
    """The nodes that an earlier start's map holds, by number."""
    entries, empty = StructArray(nodes.read(), nodes.Leaf), bytes(nodes.value_size)
    previous_nodes = {}
    for number in range(len(entries)):
        if entries.raw(number) != empty:
            node = entries.entry(number)
            address, address6 = _field(node, "address"), _field(node, "address6")
            ipv4 = packed(socket.inet_ntoa(address)) if any(address) else _NO_ADDRESS
            previous_nodes[number] = NodeIncarnation(node.birth, ipv4, address6, socket.ntohs(getattr(node, "port", 0)))
    return previous_nodes


def _fill(leaf: Any, name: str, value: bytes) -> None:
    """Write a field that has room for the last bytes of the value: IPv4 addresses have four in `nodes`."""
    start, size = fields(type(leaf))[name]
    memoryview(leaf).cast("B")[start : start + size] = value[-size:]


def _field(leaf: Any, name: str) -> bytes:
    start, size = fields(type(leaf))[name]
    return bytes(leaf)[start : start + size]
