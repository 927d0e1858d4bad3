"""Reads and maintains the counters of the packet path.

There are four kinds: traffic and verdicts for the metrics, the outcome of handshakes for the search for unanswered
flows, the half-open connections that reveal a SYN flood, and the numbers of open connections that
`balance = "least_connections"` compares. The kernel keeps most of them for each processor, and this module adds them
up.
"""

import struct
import sys
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import islice

from gale.core.flows.syn_floods import SHARED_PORTS
from gale.core.flows.unanswered import HandshakeCounts
from gale.core.steps import Steps
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.listening.directory import Directory
from gale.dataplane.programs.program import COUNT_FLOWS_PROGRAM, Program
from gale.dataplane.settings import IPV6_TABLES
from gale.errors import DataplaneError
from gale.linux.bpf import headers, jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.test_run import run_program
from gale.runtime.runner import in_slices
from gale.types import Counters, Traffic

STEP = 128
"""This many nodes are read at once. There may be thousands, so other tasks can run after each batch."""

KINDS = ("TCP over IPv4", "TCP over IPv6", "UDP over IPv4", "UDP over IPv6")
"""Each service has a set of handshake counters for each of these, in this order."""

ENTRIES_PER_RUN = 256
"""One run of the counting program goes through this many entries of the flow table (bpf/nat/member_selection.c)."""
RUNS_PER_STEP = 64
_ETHERNET_HEADER = bytes(14)


def verdicts(maps: Mapping[str, BpfMap]) -> dict[str, int]:
    """Return the number of packets that have had each verdict."""
    totals = maps["verdicts"].totals()
    return {verdict.name: totals[index][0] for index, verdict in enumerate(headers.verdicts())}


class ForwardedPackets:
    """ForwardedPackets shows cheaply whether the packet path has sent any packet, by not adding up the counters."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._verdicts = maps["verdicts"]
        actions = (verdict.action for verdict in headers.verdicts())
        self._indexes = [index for index, action in enumerate(actions) if action is headers.Action.REDIRECT]

    def read(self) -> object:
        """Return a value that changes with each such packet. After an error, it equals no other value."""
        count = self._indexes[-1] + 1
        try:
            counters = self._verdicts.read(0, count)
        except DataplaneError:
            return object()
        size = len(counters) // count
        return [counters[index * size : (index + 1) * size] for index in self._indexes]


async def counters(maps: Mapping[str, BpfMap], services: Sequence[str], nodes: Collection[int]) -> Counters:
    """Read the verdicts and the traffic of services and nodes. Those without any traffic are left out.

    `services` has the names in the order of their numbers, and `nodes` has the numbers of the nodes.
    """
    numbers = sorted(nodes)
    by_node: dict[int, Traffic] = {}
    async for start in in_slices(range(0, len(numbers), STEP)):
        by_node |= _read_traffic(maps["node_traffic"], numbers[start : start + STEP])
    by_service = _read_traffic(maps["service_traffic"], range(len(services)))
    return Counters(
        verdicts=verdicts(maps),
        services={services[number]: traffic for number, traffic in by_service.items() if services[number]},
        nodes=by_node,
    )


def service_bytes(maps: Mapping[str, BpfMap], services: Sequence[str]) -> Steps[dict[str, tuple[int, int]]]:
    """Read the bytes in and out of every service. `services` has the names in the order of their numbers."""
    counts: dict[str, tuple[int, int]] = {}
    for start in range(0, len(services), STEP):
        totals = maps["service_traffic"].totals(range(start, min(start + STEP, len(services))))
        counts |= {services[n]: (inbound, out) for n, (_, inbound, _, out, _) in totals.items() if services[n]}
        yield
    return counts


def _read_traffic(table: BpfMap, numbers: Collection[int]) -> dict[int, Traffic]:
    """Return the entries that are not zero. `Traffic` has the same field names as `struct traffic` in bpf/abi.h."""
    names = [name for name, *_ in table.Leaf._fields_]
    totals = table.totals(numbers)
    return {number: Traffic(**dict(zip(names, words, strict=True))) for number, words in totals.items() if any(words)}


class HandshakeCounters:
    """HandshakeCounters tell what has become of the new flows of each service (bpf/nat/handshake_counters.c)."""

    def __init__(self, maps: Mapping[str, BpfMap], directory: Callable[[], Directory]) -> None:
        self._directory = directory
        self._maps = maps
        self._previous: dict[int, Counter[str]] = {}
        self._fingerprints: dict[int, tuple[int, ...]] = {}  # hashes of each service's counters at the last two calls

    def take(self, name: str) -> dict[str, HandshakeCounts]:
        """Return the counts since the last call for each of KINDS. An idle service has none, and is cheap to read."""
        service, table = self._directory().numbers.get(name), self._maps["handshake_counters"]
        if service is None or service * len(KINDS) >= table.max_entries:
            return {}
        first = service * len(KINDS)
        fingerprint = hash(table.read(first, len(KINDS)))
        previous_fingerprints = self._fingerprints.get(service, ())
        # The counters must be unchanged twice, because the packets that follow a SYN may come in the next second.
        if previous_fingerprints == (fingerprint, fingerprint):
            return {}
        self._fingerprints[service] = (*previous_fingerprints[-1:], fingerprint)
        names = [field for field, *_ in table.Leaf._fields_]
        packets, _, replies, _, flows = self._maps["service_traffic"].totals([service])[service]
        counts: dict[str, HandshakeCounts] = {}
        for index, words in table.totals(range(first, first + len(KINDS))).items():
            if any(words):
                current = Counter(dict(zip(names, words, strict=True), later=packets - flows, replies=replies))
                counts[KINDS[index - first]] = current - self._previous.get(index, Counter())
                self._previous[index] = current
        return counts

    def take_clients(self) -> list[int]:
        """Return a hash of each address that has sent a SYN since the last call. It is only recorded with BGP."""
        flags = self._maps["globals"].field("seen_clients")
        seen, flags[:] = bytes(flags), bytes(len(flags))
        return [index for index, flag in enumerate(seen) if flag]

    def take_members(self) -> dict[tuple[str, str], dict[int, HandshakeCounts]]:
        """Return the counts since the last call for all members with new flows, by service, kind and node number."""
        table, services = self._maps["member_counters"], self._directory().services
        names = [field for field, *_ in table.Leaf._fields_]
        counts: dict[tuple[str, str], dict[int, HandshakeCounts]] = {}
        for keys, values in table.batches(STEP, delete=True):
            rows = zip(struct.iter_unpack("=HH", keys), struct.iter_unpack(f"={len(names)}H", values), strict=True)
            for (index, node), words in rows:
                service, kind = divmod(index, len(KINDS))
                if service < len(services):
                    counts.setdefault((services[service], KINDS[kind]), {})[node] = dict(zip(names, words, strict=True))
        return counts


class FloodCounters:
    """FloodCounters tell which services the packet path considers to be under a SYN flood (bpf/splice/syn_flood.c)."""

    _FLOOD = struct.Struct("=Qi4xI12x")  # This reads `decayed`, `half_open` and `limit` of a `struct flood`.
    _CURRENT_FOR_S = 2  # Only SYNs decay the counters. In this time, the highest count would have fallen to the limit.

    def __init__(self, maps: Mapping[str, BpfMap], directory: Callable[[], Directory]) -> None:
        self._directory = directory
        self._memory = maps["floods"].mapped().memory

    def over_limit(self) -> set[str]:
        """Return the services that have too many half-open connections now."""
        services, size = self._directory().services, self._FLOOD.size
        floods = self._FLOOD.iter_unpack(bytes(self._memory[: len(services) * size]) + self._memory[-size:])
        decayed_at = {
            name: decayed
            for name, (decayed, half_open, limit) in zip((*services, SHARED_PORTS), floods, strict=True)
            if half_open > limit and name
        }
        now = jiffies.now() if decayed_at else 0
        return {name for name, decayed in decayed_at.items() if age(decayed, now) < jiffies.ticks(self._CURRENT_FOR_S)}


def run_on_flows(program: Program, name: str = COUNT_FLOWS_PROGRAM, for_affinity: bool = False) -> Steps[None]:
    """Let a program go through the flows: to count them, to offer them as anchors (affinity.py), or for limits.py."""
    for first in range(0, program.maps["returns"].max_entries, ENTRIES_PER_RUN * RUNS_PER_STEP):
        request = _ETHERNET_HEADER + struct.pack("=2I", first, for_affinity)
        run_program(program.fds[name], request, RUNS_PER_STEP)
        yield


class ConnectionCounts:
    """ConnectionCounts keeps the number of open flows of each member right (bpf/nat/member_selection.c).

    The packet path only counts upward. A recount goes through the flow table and replaces each number, so that none of
    them can drift.
    """

    def __init__(self, program: Program) -> None:
        self._program = program
        self._slots_by_table: dict[bytes, Counter[int]] = {}  # a cache: slot table -> node -> number of its slots
        self.left_out = 0
        """The map had no capacity for this many members at the last recount."""

    def recount(self, tables: Mapping[int, bytes]) -> Steps[None]:
        """Count the open flows again. `tables` has the slot tables of such services, by their index in `active`."""
        counts = self._program.maps["connection_counts"]
        members = yield from self._list_members(tables)
        present = {int.from_bytes(key, sys.byteorder) for key, _ in counts.items()}
        sticky = {key for key in present if key >> 32}  # These belong to affinity.py.
        self.left_out = max(0, len(members) + len(sticky) - counts.max_entries)
        members = dict(islice(members.items(), len(members) - self.left_out))
        for key in present - sticky - members.keys():
            counts.delete(key)
        if not members:
            return
        open_before = {}
        for key, slots in members.items():
            open_before[key] = counts[key].open if counts.lookup(key) else 0
            counts[key] = counts.Leaf(open=open_before[key], slots=slots)
            yield
        yield from run_on_flows(self._program)
        for key, slots in members.items():
            # A flow that opened during the recount may be counted twice, until the next recount.
            count = counts[key]
            counts[key] = counts.Leaf(open=count.counted + count.open - open_before[key], slots=slots)
            yield

    def _list_members(self, tables: Mapping[int, bytes]) -> Steps[dict[int, int]]:
        """Return the number of slots of each member, by the member's key in the map."""
        cached, self._slots_by_table = self._slots_by_table, {}
        members: dict[int, int] = {}
        for index, table in sorted(tables.items()):
            if table not in cached:
                cached[table] = Counter(memoryview(table).cast("H"))
            self._slots_by_table[table] = cached[table]
            own = {index % IPV6_TABLES << 16 | node: slots for node, slots in cached[table].items() if node}
            if common := own.keys() & members.keys():
                # A member with both IP versions has one weight, so it sets the scale for the service's second table.
                scale = sum(members[key] for key in common) / sum(own[key] for key in common)
                own = {key: max(1, round(scale * slots)) for key, slots in own.items()}
            members |= own
            yield
        return members
