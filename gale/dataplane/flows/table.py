"""Finds flows in the table of return paths while the packet path writes to it.

The table may have millions of entries. It is read slice by slice, and each slice column by column.
"""

import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Network, IPv6Network
from typing import Any

from gale.dataplane.address import packed, unpacked, version
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, emptied, flags, flags_of, generation_of, quiet_s, same_version
from gale.dataplane.listeners import Directory, ListenerEntry
from gale.dataplane.settings import PROTOCOLS
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.struct_array import StructArray
from gale.types import Flow, FlowChoice

_SLICE_ENTRIES = 1_024
_ADDRESS = 16  # bytes
_STAMP = 0xFFFFFFFF
_LEAD = 1 << 16  # jiffies, a minute or more
_ALL_FLAGS = range(0x100)
PORT_REUSE_S = 120
"""The longer one of the REST times in bpf/flow_timeout.h."""

NodeGenerations = Callable[[int], int | None]
"""Number of a node -> its birth; None if no node has the number."""


@dataclass(frozen=True, slots=True)
class FlowFilter:
    """An operator's choice, in the terms of the table."""

    choice: FlowChoice
    listeners: Set[int]
    """The numbers of the listeners that are chosen."""
    generations: Mapping[int, int | None]
    """Of the chosen node, by its numbers."""
    prefix: int
    """What the first bits of a client's address must be."""
    shift: int
    """How many bits follow the prefix."""
    sources: Set[int] | None = None
    """Numbers of what nodes see as the client (sources.py), if only some are chosen."""


def flow_filter(choice: FlowChoice, directory: Directory, generations: NodeGenerations) -> FlowFilter:
    listeners = {
        number
        for number, listener in directory.entries.items()
        if listener.mode == "l4"
        and choice.service in ("", directory.service_of(listener))
        and (choice.clients is None or choice.clients.version == version(listener.address))
    }
    numbers = () if choice.node is None else (choice.node, *choice.members)
    return FlowFilter(choice, listeners, {number: generations(number) for number in numbers}, *_prefix(choice.clients))


class TableSlice:
    """A run of entries of the table, as they were when it was read; `is_unchanged` compares with the live table."""

    def __init__(self, table: BpfMap, first: int) -> None:
        live = table.mapped(first, min(_SLICE_ENTRIES, table.max_entries - first))
        self._live_words = live.column("word")
        self.first = first
        self.words: list[int] = self._live_words.tolist()
        used, locked = flags()["used"] << FLAGS_SHIFT, flags()["locked"] << FLAGS_SHIFT
        self.used = [index for index, word in enumerate(self.words) if word & used and not word & locked]
        # The words come first: an entry that changes while the rest is copied has another version afterwards.
        self._entries = StructArray(bytes(live.memory) if self.used else b"", table.Leaf)

    def column(self, field: str) -> list[int]:
        """A numeric field of every entry."""
        return self._entries.column(field).tolist()

    def of_listeners(self, numbers: Collection[int]) -> list[int]:
        """Return the indexes of the flows that belong to these listeners."""
        listeners = self.column("listener") if self.used else []
        return [index for index in self.used if listeners[index] in numbers]

    def client(self, index: int) -> int:
        """The client's address, as a number."""
        start = self._entries.leaf.client.offset
        return int.from_bytes(self._entries.raw(index)[start : start + _ADDRESS])

    def entry(self, index: int) -> Any:
        """A `Leaf`, with the word that was read first."""
        leaf = self._entries.entry(index)
        leaf.word = self.words[index]
        return leaf

    def is_unchanged(self, index: int) -> bool:
        """The entry is still the flow that it was when its word was read."""
        return same_version(self.words[index], self._live_words[index])

    def empty(self, index: int) -> None:
        """Free an entry of the live table without its lock. No packet may be able to find the entry any more."""
        self._live_words[index] = emptied(self._live_words[index])


def slices(table: BpfMap) -> Iterator[TableSlice]:
    yield from (TableSlice(table, first) for first in range(0, table.max_entries, _SLICE_ENTRIES))


def matching_flows(part: TableSlice, wanted: FlowFilter, now: int) -> list[tuple[int, str]]:
    """The index and the state of each entry in the slice that passes the filter. `now`: jiffies."""
    if not part.used:
        return []
    choice, indexes = wanted.choice, part.of_listeners(wanted.listeners)
    if choice.node is not None:
        nodes = part.column("number")
        indexes = [
            i
            for i in indexes
            if nodes[i] in wanted.generations and generation_of(part.words[i]) == wanted.generations[nodes[i]]
        ]
    if wanted.sources is not None:
        sources = part.column("source")
        indexes = [index for index in indexes if sources[index] in wanted.sources]
    if choice.port:
        ports, port = part.column("client_port"), socket.htons(choice.port)
        indexes = [index for index in indexes if ports[index] == port]
    if choice.clients:
        indexes = [index for index in indexes if part.client(index) >> wanted.shift == wanted.prefix]
    if not indexes:
        return []
    protocols, states = part.column("protocol"), _states()
    flows = []
    for index in indexes:
        word = part.words[index]
        state, timeout = states[protocols[index]][flags_of(word)]
        if _idle_jiffies(word, now) >= timeout:
            state = "ended"
        if choice.state in ("", state):
            flows.append((index, state))
    return flows


def forget(tables: Iterable[BpfMap], listeners: Collection[int]) -> Iterator[int]:
    """Empty every entry of these listeners. Yields how many there were in each slice of the tables.

    The listeners must not be served any more. Then the packet path writes to such an entry only to reuse its place.
    """
    for table in tables:
        for part in slices(table):
            indexes = part.of_listeners(listeners)
            for index in indexes:
                part.empty(index)
            yield len(indexes)


def state_of(word: int, protocol: int, now: int) -> str:
    """Name the state of a flow by the word of its return path. `now`: jiffies."""
    state, timeout = _states()[protocol][flags_of(word)]
    return "ended" if _idle_jiffies(word, now) >= timeout else state


def describe_flow(entry: Any, state: str, listener: ListenerEntry, service: str, node: int | None, now: int) -> Flow:
    """Describe a return path for operators."""
    return Flow(
        client=unpacked(bytes(entry.client)),
        client_port=socket.ntohs(entry.client_port),
        protocol=listener.protocol,
        service=service,
        address=listener.address,
        port=listener.port,
        node=node,
        source_port=socket.ntohs(entry.source_port),
        state=state,
        quiet_s=idle_seconds(entry.word, now),
    )


def idle_seconds(word: int, now: int) -> float:
    """Seconds since the flow's last packet. `word`: of its entry, or the last-seen time alone. `now`: jiffies."""
    return _idle_jiffies(word, now) / jiffies.per_second()


def _idle_jiffies(word: int, now: int) -> int:
    """Jiffies since the last packet. That may be a little later than `now`, which was read first."""
    ticks = (now - word) & _STAMP
    return 0 if ticks > _STAMP - _LEAD else ticks


def is_port_reusable(word: int, protocol: int, now: int) -> bool:
    """The flow has ended, and for so long that another one may have its port."""
    _, timeout = _states()[protocol][flags_of(word)]
    return _idle_jiffies(word, now) >= max(timeout, PORT_REUSE_S * jiffies.per_second())


@cache
def _states() -> Mapping[int, list[tuple[str, int]]]:
    """Protocol -> for each combination of flags: the flow's state, and the jiffies without a packet that end it.

    The same rule as life_over in bpf/flow_timeout.h.
    """
    flag, timeouts_s, ticks_per_s = flags(), quiet_s(), jiffies.per_second()

    def state(protocol: str, bits: int) -> tuple[str, int]:
        if bits & flag["ended"]:
            return "ended", 0
        name = "established" if bits & flag["established"] else "opening"
        timeout = name
        if protocol == "udp":
            timeout = "answered" if bits & (flag["established"] | flag["answered"]) else "unanswered"
        return name, timeouts_s[timeout] * ticks_per_s

    return {number: [state(protocol, bits) for bits in _ALL_FLAGS] for protocol, number in PROTOCOLS.items()}


def _prefix(clients: IPv4Network | IPv6Network | None) -> tuple[int, int]:
    """The first bits of the network's addresses in the map, and how many bits follow."""
    if clients is None:
        return 0, 8 * _ADDRESS
    shift = clients.max_prefixlen - clients.prefixlen
    return int.from_bytes(packed(str(clients.network_address))) >> shift, shift
