"""Finds flows in the table of return paths while the packet path is writing to it.

The table may have millions of entries. It is read slice by slice through shared memory, and each slice column by
column, which is much faster in Python than reading entry by entry. No lock is taken: the version in an entry's state
word shows whether it has changed since it was read. Every `now` in this module is a time in jiffies.
"""

import socket
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cache, lru_cache
from ipaddress import IPv4Network, IPv6Network
from itertools import compress
from typing import Any

from gale.dataplane.encoding.address import packed, unpacked, version
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.flows.entry_state import (
    FLAGS_SHIFT,
    WORD,
    emptied,
    flags,
    flags_of,
    generation_of,
    idle_timeouts_s,
    same_version,
)
from gale.dataplane.listening.directory import Directory, ListenerEntry, idle_jiffies
from gale.dataplane.settings import PROTOCOLS
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.struct_array import StructArray
from gale.types import Flow, FlowChoice

_SLICE_ENTRIES = 1_024
_INDEXES = tuple(range(_SLICE_ENTRIES))
_FLAGS_BYTE = (1 << FLAGS_SHIFT).to_bytes(WORD, sys.byteorder).index(1)  # This byte of a word has its first flags.
_ADDRESS = 16  # bytes
STAMP = 0xFFFFFFFF
_ALL_FLAGS = range(0x400)
PORT_REUSE_S = 120
"""This is the longer one of the two PORT_REUSE_DELAY times in bpf/flows/flow_timeout.h."""

NodeGenerations = Callable[[int], int | None]
"""This function returns the generation of the node with a given number, or None if no node has the number."""


@dataclass(frozen=True, slots=True)
class FlowFilter:
    """A FlowFilter is an operator's choice of flows, translated into the numbers that the table uses."""

    choice: FlowChoice
    listeners: Set[int]
    """These are the numbers of the chosen listeners."""
    generations: Mapping[int, int | None]
    """This has the current generation for each number of the chosen node."""
    prefix: int
    """A client's address must begin with these bits."""
    shift: int
    """This many bits follow the prefix."""
    idle_timeouts_s: Mapping[int, int]
    """This has the `idle_timeout` of each listener that has one."""
    sources: Set[int] | None = None
    """If only flows with certain source addresses are chosen, these are their numbers (sources.py)."""


def flow_filter(choice: FlowChoice, directory: Directory, generations: NodeGenerations) -> FlowFilter:
    """Translate an operator's choice for the table, by the current listeners and nodes."""
    listeners = {
        number
        for number, listener in directory.entries.items()
        if listener.mode == "l4"
        and choice.service in ("", directory.service_of(listener))
        and (choice.clients is None or choice.clients.version == version(listener.address))
    }
    numbers = () if choice.node is None else (choice.node, *choice.members)
    current = {number: generations(number) for number in numbers}
    return FlowFilter(choice, listeners, current, *_prefix(choice.clients), directory.idle_timeouts_s)


class TableSlice:
    """A TableSlice is a copy of consecutive entries of the table. `is_unchanged` compares one with the live table."""

    def __init__(self, table: BpfMap, first: int) -> None:
        live = table.mapped(first, min(_SLICE_ENTRIES, table.max_entries - first))
        self._live_words = live.column("word")
        self.first = first
        words = self._live_words.tobytes()
        self.words = memoryview(words).cast("Q")
        is_used = words[_FLAGS_BYTE::WORD].translate(_is_used())
        self.used = list(compress(_INDEXES, is_used)) if 1 in is_used else []
        # The words are read first. An entry that changes while the rest is copied then has another version afterwards.
        self._entries = StructArray(bytes(live.memory) if self.used else b"", table.Leaf)

    def column(self, field: str) -> Sequence[int]:
        """Return one numeric field of every entry."""
        return self._entries.column(field)

    def of_listeners(self, numbers: Collection[int]) -> list[int]:
        """Return the indexes of the flows that belong to these listeners."""
        listeners = self.column("listener") if self.used else []
        return [index for index in self.used if listeners[index] in numbers]

    def client(self, index: int) -> int:
        """Return the client's address of an entry as a number."""
        start = self._entries.leaf.client.offset
        return int.from_bytes(self._entries.raw(index)[start : start + _ADDRESS])

    def entry(self, index: int) -> Any:
        """Return one entry as a ctypes struct, with the state word that was read first."""
        leaf = self._entries.entry(index)
        leaf.word = self.words[index]
        return leaf

    def is_unchanged(self, index: int) -> bool:
        """Tell whether an entry of the live table is still the flow that it was when its word was read."""
        return same_version(self.words[index], self._live_words[index])

    def has_had_no_packet(self, index: int) -> bool:
        """Tell whether an entry of the live table still has the word that was read, including its timestamp."""
        return self.words[index] == self._live_words[index]

    def empty(self, index: int) -> None:
        """Free an entry of the live table without its lock. This is only safe if no packet can find it any more."""
        self._live_words[index] = emptied(self._live_words[index])


def table_slices(table: BpfMap, firsts: Iterable[int] | None = None) -> Iterator[TableSlice]:
    """Yield all slices of the table, or those that begin at `firsts`. Each is read only when it is asked for."""
    for first in range(0, table.max_entries, _SLICE_ENTRIES) if firsts is None else firsts:
        yield TableSlice(table, first)


def matching_flows(part: TableSlice, wanted: FlowFilter, now: int) -> list[tuple[int, str]]:
    """Return the index and the state of each entry in the slice that passes the filter."""
    if not part.used:
        return []
    choice, indexes = wanted.choice, part.of_listeners(wanted.listeners)
    if choice.node is not None:
        nodes = part.column("number")
        indexes = [
            index
            for index in indexes
            if nodes[index] in wanted.generations
            and generation_of(part.words[index]) == wanted.generations[nodes[index]]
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
    protocols, listeners, timeouts_s = part.column("protocol"), part.column("listener"), wanted.idle_timeouts_s
    flows = []
    for index in indexes:
        word = part.words[index]
        state, timeout = _states(timeouts_s.get(listeners[index], 0))[protocols[index]][flags_of(word)]
        if age(word, now) >= timeout:
            state = "ended"
        if choice.state in ("", state):
            flows.append((index, state))
    return flows


def forget(tables: Iterable[BpfMap], listeners: Collection[int]) -> Iterator[int]:
    """Empty every entry of these listeners, and yield how many there were in each slice of the tables.

    The listeners must no longer be served. The packet path then writes to such an entry only to reuse it for another
    flow.
    """
    for table in tables:
        for part in table_slices(table):
            indexes = part.of_listeners(listeners)
            for index in indexes:
                part.empty(index)
            yield len(indexes)


def state_of(word: int, protocol: int, now: int, idle_timeout_s: int) -> str:
    """Return the state of a flow, by the state word of its return path and its listener's `idle_timeout`."""
    state, timeout = _states(idle_timeout_s)[protocol][flags_of(word)]
    return "ended" if age(word, now) >= timeout else state


def lifetime(bits: int, protocol: int, idle_timeout_s: int) -> int:
    """Return after how many idle jiffies a flow with these flags ends."""
    return _states(idle_timeout_s)[protocol][bits][1]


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
    """Return the seconds since a flow's last packet. `word` is its state word, or just the time of that packet."""
    return age(word, now) / jiffies.per_second()


def is_port_reusable(word: int, protocol: int, now: int, idle_timeout_s: int) -> bool:
    """Tell whether a flow has ended so long ago that another one may have its port."""
    _, timeout = _states(idle_timeout_s)[protocol][flags_of(word)]
    return age(word, now) >= max(timeout, PORT_REUSE_S * jiffies.per_second())


@cache
def _is_used() -> bytes:
    """Return a table that translates a word's first eight flags to 1 if its entry holds a flow, and otherwise to 0."""
    return bytes(bits & (flags()["used"] | flags()["locked"]) == flags()["used"] for bits in range(256))


@lru_cache(maxsize=1_024)
def _states(idle_timeout_s: int) -> Mapping[int, list[tuple[str, int]]]:
    """Return, for each protocol and combination of flags, the flow's state and the idle jiffies after which it ends.

    This is the same rule as is_expired() in bpf/flows/flow_timeout.h.
    """
    flag, timeouts_s, ticks_per_s = flags(), idle_timeouts_s(), jiffies.per_second()
    configured = idle_jiffies(idle_timeout_s)

    def state(protocol: str, bits: int) -> tuple[str, int]:
        if bits & flag["ended"]:
            return "ended", 0
        name = "established" if bits & flag["established"] else "opening"
        if protocol == "udp":
            timeout = "answered" if bits & (flag["established"] | flag["answered"]) else "unanswered"
            return name, configured or timeouts_s[timeout] * ticks_per_s
        return name, timeouts_s[name] * ticks_per_s + (configured if name == "established" else 0)

    return {number: [state(protocol, bits) for bits in _ALL_FLAGS] for protocol, number in PROTOCOLS.items()}


def _prefix(clients: IPv4Network | IPv6Network | None) -> tuple[int, int]:
    """Return the bits with which the network's addresses begin in the map, and the number of bits that follow."""
    if clients is None:
        return 0, 8 * _ADDRESS
    shift = clients.max_prefixlen - clients.prefixlen
    return int.from_bytes(packed(str(clients.network_address))) >> shift, shift
