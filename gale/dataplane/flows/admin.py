"""Lists, counts and kills flows for operators.

Flows of l4 are in the table of return paths (table.py). It also has flows of floating addresses that another load
balancer holds (sharing.py). Those are killed like the others, but listed and counted only there. Of l2 and l3 only the
connections in moved slots are known, and they are only counted (affinity.py).
"""

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import replace
from functools import cache
from typing import Any

from gale.dataplane.address import packed, plain, unpacked, version
from gale.dataplane.floating.floating import comes_here
from gale.dataplane.floating.sources import numbered_sources
from gale.dataplane.flows.affinity import ConnectionAffinity, Row
from gale.dataplane.flows.connection_reset import ConnectionResetter, Destination, old_sequences
from gale.dataplane.flows.entry_state import birth_of
from gale.dataplane.flows.table import Births, TableSlice, chosen, flow_filter, quiet_for_s, slices
from gale.dataplane.listeners import Directory, ListenerEntry
from gale.dataplane.packets import ACK, PROTOCOL_TCP, frame, segment
from gale.dataplane.programs.program import Program, load_source
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.compiler import source
from gale.linux.bpf.test_run import run_program
from gale.slices import Slices
from gale.types import Flow, FlowChoice, FlowCounts

PAUSE_S = 0.003
BUSY_S, BUSY_TRIES = 0.01, 100

_CHOICE = struct.Struct("=QII")
"""struct choice of bpf/kill.c."""
_CHOICES = 16  # in a frame, at most
_FRAME_HEAD = bytes(14)
_TYPE = 2  # bytes of the EtherType, which begins a frame without MAC addresses
_OLD_BY = 1 << 30
"""How many bytes before the connection's first one the old acknowledgement claims to be."""
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_NO_L4 = "no service is of mode l4: flows of l2 and l3 are not listed, for nodes answer clients directly"

Pick = Callable[[TableSlice, list[int]], list[int]]
"""Chooses among the flows at these indexes."""


class FlowAdmin:
    """Implements gale.contracts.FlowTable. One request at a time reads the table, with pauses for the event loop."""

    def __init__(
        self,
        program: Program,
        settings: DataplaneSettings,
        directory: Callable[[], Directory],
        births: Births,
        addresses: Callable[[int], tuple[str, str]],
        resetter: ConnectionResetter | None,
        affinity: ConnectionAffinity,
    ) -> None:
        """`addresses`: IPv4 and IPv6, of the node with a number. `resetter`: None if no service is of mode l4."""
        self._program, self._settings = program, settings
        self._directory, self._births, self._addresses = directory, births, addresses
        self._resetter, self._affinity = resetter, affinity
        self._turn = asyncio.Lock()
        self._killer: Program | None = None
        self.killed = 0

    def release(self) -> None:
        """The program that kills flows keeps all maps open."""
        self._killer = None

    async def some(self, choice: FlowChoice, most: int) -> tuple[list[Flow], bool]:
        flows, now, current_node = list[Flow](), jiffies.now(), self._current_node()
        async with self._turn:
            directory = self._directory()
            async for part, states in self._walk(choice, now):
                for index, state in states:
                    if len(flows) == most:
                        return flows, True
                    entry = part.entry(index)
                    if part.is_unchanged(index):
                        listener = directory.entries[entry.listener]
                        flows.append(_flow(entry, state, listener, directory.service_of(listener), current_node, now))
        return flows, False

    async def count(self, choice: FlowChoice) -> FlowCounts:
        counts = Counter[Row]()
        async with self._turn:
            pauses = Slices(PAUSE_S)
            for batch in self._affinity.count(choice, jiffies.now()):
                counts += batch
                await pauses.rest()
            if self._resetter is not None:
                counts += await self._count_l4(choice)
        return counts

    def settled(self, node: int) -> bool:
        return self._affinity.settled(node)

    async def _count_l4(self, choice: FlowChoice) -> Counter[Row]:
        """Counts raw numbers first, because there may be millions of flows, and names them afterwards."""
        by_number: Counter[tuple[int, int, int, str]] = Counter()
        directory = self._directory()
        async for part, states in self._walk(choice, jiffies.now()):
            if states:
                listener_of, node_of, words = part.column("listener"), part.column("number"), part.words
                by_number.update((listener_of[i], node_of[i], birth_of(words[i]), state) for i, state in states)
        current_node, counts = self._current_node(), Counter[Row]()
        for (number, node, birth, state), count in by_number.items():
            listener = directory.entries[number]
            row = directory.service_of(listener), listener.protocol, current_node(node, birth), state
            counts[row] += count
        return counts

    async def kill(self, choice: FlowChoice) -> int:
        killed = await self._end(choice)
        self.killed += killed
        return killed

    async def cut_off(self, members: Collection[tuple[str, int]]) -> int:
        pauses = Slices(PAUSE_S)
        for service, node in tuple(members):
            self._affinity.cut_off(service, node)
            await pauses.rest()
        directory = self._directory()
        services = {number: directory.service_of(entry) for number, entry in directory.entries.items()}

        def of_members(part: TableSlice, indexes: list[int]) -> list[int]:
            listeners, nodes = part.column("listener"), part.column("number")
            return [at for at in indexes if (services.get(listeners[at]), nodes[at]) in members]

        return await self.end_where(of_members)

    async def end_where(self, pick: Pick) -> int:
        return await self._end(FlowChoice(), pick) if self._resetter else 0

    async def _end(self, choice: FlowChoice, pick: Pick | None = None) -> int:
        killed = 0
        async with self._turn:
            if self._killer is None:
                self._killer = await asyncio.to_thread(load_killer, self._program)
            pauses, own, sources = Slices(PAUSE_S), self._own_listeners(), self._own_sources()
            async for part, states in self._walk(choice, jiffies.now(), others=True):
                if states and pick:
                    picked = set(pick(part, [at for at, _ in states]))
                    states[:] = [(at, state) for at, state in states if at in picked]
                for begin in range(0, len(states), _CHOICES):
                    state_of = dict(states[begin : begin + _CHOICES])
                    for index in _kill(self._killer, part, list(state_of)):
                        entry = part.entry(index)
                        if entry.listener not in own or (sources is not None and entry.source not in sources):
                            continue
                        killed += 1
                        if state_of[index] == "established":
                            await self._notify_ends(entry)
                    await pauses.rest()
        return killed

    async def _walk(
        self, choice: FlowChoice, now: int, others: bool = False
    ) -> AsyncIterator[tuple[TableSlice, list[tuple[int, str]]]]:
        """Each slice of the table, with index and state of the chosen flows in it. `others`: also flows of addresses
        that another load balancer holds."""
        if self._resetter is None:
            raise DataplaneError(_NO_L4)
        wanted = flow_filter(choice, self._directory(), self._births)
        if not others:
            wanted = replace(wanted, listeners=wanted.listeners & self._own_listeners(), sources=self._own_sources())
        pauses = Slices(PAUSE_S)
        for part in slices(self._program.maps["returns"]):
            yield part, chosen(part, wanted, now)
            await pauses.rest()

    def _own_listeners(self) -> frozenset[int]:
        """Listeners whose clients come here."""
        leases, entries = self._program.maps.get("leases"), self._directory().entries
        return frozenset(number for number, entry in entries.items() if comes_here(entry.floating, leases))

    def _own_sources(self) -> frozenset[int] | None:
        """Where routers lead clients to every load balancer: the sources that nodes answer to here."""
        sources, leases = self._program.maps.get("sources"), self._program.maps.get("leases")
        if sources is None:
            return None
        numbers = 0, *numbered_sources(sources)
        return frozenset(number for number in numbers if comes_here(sources[number].floating, leases))

    def _current_node(self) -> Callable[[int, int], int | None]:
        """A function of a node's number and birth. It returns the number, or None if that node was removed."""
        births = cache(self._births)
        return lambda number, birth: number if births(number) == birth else None

    async def _notify_ends(self, entry: Any) -> None:
        """Send both ends of a killed TCP connection an old acknowledgement, so that an end that only waits notices.

        Each end answers, and the kernel replies with a reset. Raises DataplaneError when nothing can be sent.
        """
        resetter = self._resetter
        listener = self._directory().entries.get(entry.listener)
        if entry.protocol != PROTOCOL_TCP or resetter is None or listener is None:
            return
        service = Destination(packed(listener.address), listener.port)
        await _sent(self._settings.public_interface, lambda: resetter.send_stale_acks(entry, service))
        if self._births(entry.number) == birth_of(entry.word):
            source = listener.source
            await _sent(self._settings.private_interface, lambda: self._send_stale_acks_to_node(entry, source))

    def _send_stale_acks_to_node(self, entry: Any, source: str) -> None:
        """From the address that the node sees as the client's: `source`, or the load balancer's own."""
        is_ipv6 = version(unpacked(bytes(entry.client))) == 6
        own = source or (self._settings.source_address6 if is_ipv6 else self._settings.source_address)
        node = self._addresses(entry.number)[is_ipv6]
        if not own or not node:
            return
        ports = socket.ntohs(entry.source_port), socket.ntohs(entry.node_port)
        with socket.socket(_FAMILIES[version(node)], socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as out:
            for sequence in old_sequences(entry, _OLD_BY):
                ack = segment(ports, sequence, sequence, ACK)
                out.sendto(frame(b"", plain(own), plain(node), PROTOCOL_TCP, ack)[_TYPE:], (node, 0))


async def _sent(interface: str, send: Callable[[], None]) -> None:
    """Send, and try again for a while if the interface is busy. Raises DataplaneError."""
    for _ in range(BUSY_TRIES):
        try:
            return send()
        except BlockingIOError:
            await asyncio.sleep(BUSY_S)
        except OSError as error:
            raise DataplaneError(
                f"{interface}: the ends of a killed flow cannot be notified: {error.strerror}"
            ) from error
    raise DataplaneError(f"{interface}: the ends of a killed flow cannot be notified: it is busy")


def _flow(
    entry: Any,
    state: str,
    listener: ListenerEntry,
    service: str,
    current_node: Callable[[int, int], int | None],
    now: int,
) -> Flow:
    return Flow(
        client=unpacked(bytes(entry.client)),
        client_port=socket.ntohs(entry.client_port),
        protocol=listener.protocol,
        service=service,
        address=listener.address,
        port=listener.port,
        node=current_node(entry.number, birth_of(entry.word)),
        source_port=socket.ntohs(entry.source_port),
        state=state,
        quiet_s=quiet_for_s(entry.word, now),
    )


def load_killer(program: Program) -> Program:
    """The program that removes flows from the live tables, under the lock of each entry (bpf/kill.c).

    Afterwards the packet path passes the flow's packets to the kernel, which answers them with a reset. To compile it
    takes a second.
    """
    text = source("common.c", "local_addresses.c", "openings.c", "client_routes.c", "flows.c", "kill.c")
    cflags = [*program.cflags, f"-DCHOICES={_CHOICES}"]
    return load_source(text, cflags, {"gale_kill": "xdp"}, program.maps, program.late)


def _kill(killer: Program, part: TableSlice, indexes: list[int]) -> list[int]:
    """Kill these flows of a slice, and return the indexes of those that were still there."""
    request = b"".join(_CHOICE.pack(part.words[index], part.first + index, 0) for index in indexes)
    try:
        answer = run_program(killer.fds["gale_kill"], _FRAME_HEAD + request).packet[len(_FRAME_HEAD) :]
    except OSError as error:
        raise DataplaneError(f"gale_kill cannot be run: {error.strerror}") from error
    return [index for index, (*_, killed) in zip(indexes, _CHOICE.iter_unpack(answer), strict=True) if killed]
