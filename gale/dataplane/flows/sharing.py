"""Flows of floating addresses, for the other load balancers: reads what is new in the flow tables, and enters what
others tell.

The packet path does nothing for this. bpf/flow_sync.c has the programs for flows of l4, which run on frames made here.
pinned_sharing.py has the connections of l2 and l3.
"""

import itertools
import struct
import time
import zlib
from array import array
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache

from gale.dataplane.flows.cookie_sharing import CookieTransfer
from gale.dataplane.flows.pinned_connections import PinnedConnections
from gale.dataplane.flows.pinned_sharing import PinnedConnectionTransfer
from gale.dataplane.flows.sources import numbered_sources
from gale.dataplane.listeners import Directory, Key, ListenerEntry
from gale.dataplane.maps import Maps
from gale.dataplane.programs.program import EXPIRE_PROGRAM, EXPORT_PROGRAM, IMPORT_PROGRAM, Program
from gale.dataplane.settings import DataplaneSettings, ListenerOption
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from gale.types import SHARED_FLOW_SIZE, SHARED_ROUTE_SIZE, SharedFlows

_HEAD = struct.Struct("=14x4I")
"""A frame's Ethernet header, and struct sharing of bpf/flow_sync.c."""
_RECORD_SIZE = SHARED_FLOW_SIZE + SHARED_ROUTE_SIZE
"""Of struct shared_flow."""
_FLOWS_PER_FRAME = 64
"""In a frame, at most: it must fit on a page."""
_RUNS_PER_STEP = 256
"""One after the other in the kernel, which takes well below a millisecond."""
FLOATING_NUMBERS = 128
"""FLOATING of bpf/abi.h."""
_LISTENER_AT, _SOURCE_AT, _VARIANT_AT = 18, 29, 30
"""Offsets of the numbers of the listener and of the source, and of the variant, in struct shared_flow."""

Listeners = Mapping[int, tuple[str, int, str]]


class FlowTransfer:
    """Implements gale.contracts.FlowSharing for flows of l4. `addresses`: the names of the floating addresses."""

    def __init__(self, program: Program, directory: Callable[[], Directory], addresses: Sequence[str]) -> None:
        self._program, self._directory, self._addresses = program, directory, addresses
        self._known: tuple[Directory, Listeners] = Directory({}), {}
        """The last directory, and its listeners at floating addresses."""
        self._variants: Mapping[int, int] = {}  # by the listener's number
        self._by_variant: Mapping[tuple[Key, int], int] = {}
        self._destinations = frozenset[tuple[str, int, str]]()
        self._sources = numbered_sources(program.maps.get("sources"))
        self._cookies = CookieTransfer(program)

    def changes(self) -> Iterator[SharedFlows]:
        for part in self._read(everything=False):
            yield from self._cookies.changes()  # A flow must not arrive before the cookie of its handshake.
            yield part

    def everything(self) -> Iterator[SharedFlows]:
        yield from self._cookies.everything()
        yield from self._read(everything=True)

    def adopt(self, flows: SharedFlows) -> int:
        self._cookies.adopt(flows.cookies)
        numbers = translation(flows.listeners, self._listeners())
        sources = None
        if flows.sources:
            own = {addresses: number for number, addresses in self._sources.items()}
            sources = {number: own[addresses] for number, addresses in flows.sources.items() if addresses in own}

        @cache
        def number_here(number: int, variant: int) -> int:
            """Flows from before a change of the target port or the PROXY header belong to the earlier listener."""
            if number not in numbers:
                return 0
            return self._by_variant.get((flows.listeners[number], variant), numbers[number])

        entries, refused = renumbered(_join_routes(flows), number_here, sources), 0
        for begin in range(0, len(entries), _FLOWS_PER_FRAME * _RECORD_SIZE):
            part = entries[begin : begin + _FLOWS_PER_FRAME * _RECORD_SIZE]
            count = len(part) // _RECORD_SIZE
            _, missed, _ = self._run(IMPORT_PROGRAM, (0, 0, 0, 0), part, repeat=count)
            refused += missed
        return refused

    def destinations(self) -> frozenset[tuple[str, int, str]]:
        self._listeners()
        return self._destinations

    def expire(self, addresses: Collection[str], quiet_s: float) -> Iterator[int]:
        """One pass through the table serves all addresses. Flows that grow old while it pauses do not expire."""
        chosen = bytes([0, *(address in addresses for address in self._addresses)]).ljust(FLOATING_NUMBERS, b"\0")
        place, places, began_s = 0, self._program.maps["returns"].max_entries, time.monotonic()
        while any(chosen) and place < places:
            quiet = jiffies.ticks(quiet_s + time.monotonic() - began_s)
            place, count, _ = self._run(EXPIRE_PROGRAM, (place, 0, 0, quiet), chosen, repeat=_RUNS_PER_STEP)
            yield count

    def _read(self, everything: bool) -> Iterator[SharedFlows]:
        """A part may be empty: it tells the caller that time has passed."""
        place, places = 0, self._program.maps["flows"].max_entries
        room = bytes(_FLOWS_PER_FRAME * _RECORD_SIZE)
        while place < places:
            place, count, told = self._run(EXPORT_PROGRAM, (place, 0, int(everything), 0), room, repeat=_RUNS_PER_STEP)
            flows, ways = _split_routes(told[: count * _RECORD_SIZE])
            numbers = set(memoryview(flows).cast("H")[_LISTENER_AT // 2 :: SHARED_FLOW_SIZE // 2])
            listeners = self._listeners() if count else {}
            yield SharedFlows(
                {number: listeners[number] for number in numbers if number in listeners},
                _with_variants(flows, self._variants),
                self._sources,
                ways=ways,
            )

    def _listeners(self) -> Listeners:
        directory, listeners = self._directory(), self._known[1]
        if directory is not self._known[0]:
            # Of listeners with one destination, `translation` takes the last.
            entries = sorted(directory.entries.items(), key=lambda item: item[1].served)
            listeners = {number: entry.key for number, entry in entries if entry.floating}
            self._known, self._destinations = (directory, listeners), frozenset(listeners.values())
            self._variants = {number: _variant(entry) for number, entry in entries if entry.floating}
            self._by_variant = {(listeners[number], variant): number for number, variant in self._variants.items()}
        return listeners

    def _run(self, name: str, head: tuple[int, int, int, int], flows: bytes, repeat: int) -> tuple[int, int, bytes]:
        """Run a program on a frame. Returns where it has ended, its count, and the flows in the frame."""
        try:
            frame = run_program(self._program.fds[name], _HEAD.pack(*head) + flows, repeat).packet
        except OSError as error:
            raise DataplaneError(f"{name} cannot be run: {error.strerror}") from error
        following, count, _, _ = _HEAD.unpack_from(frame)
        return following, count, frame[_HEAD.size :]


class CombinedTransfer:
    """Implements gale.contracts.FlowSharing for all modes. Either part may be None."""

    def __init__(self, flows: FlowTransfer | None, strays: PinnedConnectionTransfer | None) -> None:
        self._flows, self._pinned = flows, strays

    def changes(self) -> Iterator[SharedFlows]:
        for each in (self._pinned, self._flows):
            yield from each.changes() if each else ()

    def everything(self) -> Iterator[SharedFlows]:
        for each in (self._pinned, self._flows):
            yield from each.everything() if each else ()

    def adopt(self, flows: SharedFlows) -> int:
        strays = self._pinned.adopt(flows.strays) if self._pinned and flows.strays else 0
        return strays + (self._flows.adopt(flows) if self._flows and (flows.entries or flows.cookies) else 0)

    def destinations(self) -> frozenset[tuple[str, int, str]]:
        return self._flows.destinations() if self._flows else frozenset()

    def expire(self, addresses: Collection[str], quiet_s: float) -> Iterator[int]:
        """Connections of l2 and l3 need none of it: a new one from the same port takes their place."""
        return self._flows.expire(addresses, quiet_s) if self._flows else iter(())


def flow_sharing(
    program: Program, maps: Maps, strays: PinnedConnections, settings: DataplaneSettings
) -> CombinedTransfer | None:
    """None without floating addresses."""
    if "leases" not in program.maps:
        return None
    addresses = [each.name for each in settings.floating]
    flows = FlowTransfer(program, lambda: maps.directory, addresses) if EXPORT_PROGRAM in program.fds else None
    return CombinedTransfer(
        flows, PinnedConnectionTransfer(strays, program.maps["strays"], maps, program.maps["leases"])
    )


def translation(theirs: Listeners, ours: Listeners) -> dict[int, int]:
    """Number of a listener at another load balancer -> its number here, where both have it."""
    numbers = {key: number for number, key in ours.items()}
    return {number: numbers[key] for number, key in theirs.items() if key in numbers}


def _variant(entry: ListenerEntry) -> int:
    """Return a number, never 0, that tells a listener from the earlier ones at its address and port."""
    settings = (entry.mode, entry.target_port, entry.source, ListenerOption.PROXY_PROTOCOL in entry.options)
    return zlib.crc32(repr(settings).encode()) % 0xFFFF + 1


def _with_variants(flows: bytes, variants: Mapping[int, int]) -> bytes:
    """Note in each flow the variant of its listener. Versions before 0.5.0 ignore it."""
    words, step = array("H", flows), SHARED_FLOW_SIZE // 2
    words[_VARIANT_AT // 2 :: step] = array(
        "H", map(variants.get, words[_LISTENER_AT // 2 :: step], itertools.repeat(0))
    )
    return words.tobytes()


def _split_routes(flows: bytes) -> tuple[bytes, bytes]:
    """Entries and ways, as messages carry them."""
    begins = range(0, len(flows), _RECORD_SIZE)
    return (
        b"".join([flows[at : at + SHARED_FLOW_SIZE] for at in begins]),
        b"".join([flows[at + SHARED_FLOW_SIZE : at + _RECORD_SIZE] for at in begins]),
    )


def _join_routes(flows: SharedFlows) -> bytes:
    """Each entry with its way. Raises DataplaneError for what are no flows."""
    if len(flows.entries) % SHARED_FLOW_SIZE:
        raise DataplaneError(f"{len(flows.entries)} bytes are no flows of {SHARED_FLOW_SIZE} bytes each")
    entries = struct.iter_unpack(f"{SHARED_FLOW_SIZE}s", flows.entries)
    return b"".join(
        (entry + flows.ways[place * SHARED_ROUTE_SIZE : (place + 1) * SHARED_ROUTE_SIZE]).ljust(_RECORD_SIZE, b"\0")
        for place, (entry,) in enumerate(entries)
    )


def renumbered(
    entries: bytes, number_here: Callable[[int, int], int], sources: Mapping[int, int] | None = None
) -> bytes:
    """The flows whose listener and source have a number here, with those. `number_here` takes a listener's number at
    the other load balancer and its variant."""
    changed = bytearray(entries)
    column = memoryview(changed).cast("H")[_LISTENER_AT // 2 :: _RECORD_SIZE // 2]
    found = list(map(number_here, column, memoryview(entries).cast("H")[_VARIANT_AT // 2 :: _RECORD_SIZE // 2]))
    if sources is not None:
        theirs = entries[_SOURCE_AT::_RECORD_SIZE]
        found = [number if source in sources else 0 for number, source in zip(found, theirs, strict=True)]
        for place, source in enumerate(theirs):
            changed[place * _RECORD_SIZE + _SOURCE_AT] = sources.get(source, 0)
    for place, number in enumerate(found):
        column[place] = number
    column.release()
    if all(found):
        return bytes(changed)
    return b"".join(
        changed[place * _RECORD_SIZE : (place + 1) * _RECORD_SIZE] for place, number in enumerate(found) if number
    )
