"""Probes the TCP flows that came with a floating address, to get them going and to find out which are still open.

An unproven flow may need its client's numbers before it delivers anything (bpf/failover/tcp_proof.c), and a stateful
firewall in front of this machine lets a node's segments in only after one has gone out. So the first round starts at
once.

A connection may have closed just before the takeover, or one of its FINs may have passed the former holder. Its copy
would then count as open for two hours. A young connection has only a half-open copy, which expires unless a packet
establishes it (bpf/failover/replication.h).

So each silent flow is probed with an outdated acknowledgement. An end that has the connection answers with its current
numbers, and one that has not answers with a reset (RFC 9293, 3.10.7.4). The packet path forwards an answer as usual, so
it tests the other end too. A copy's numbers may be outdated, and a reset that answers a guess proves nothing
(probe_numbers.py). An established copy therefore gets these probes, until it is proven:

1. The node gets a guess. That is enough for nearly all flows.
2. The client gets a guess too.
3. The client gets a SYN/ACK, which Linux's connection tracking lets pass whatever its numbers are. TCP answers it like
   the other probes, and this time a reset ends the flow.

If both ends are in TIME-WAIT, they answer as if the connection were open, and each probe starts that state again. So
the flows are probed once more after they have been left alone for longer than it lasts. If both ends have gone and the
client's firewall drops the probes, the flow stays until it expires.

If routers spread clients over all load balancers, a client's FIN or reset may pass another one at any time. The first
rounds are then repeated, and the rounds never end, because they also probe the other flows that have had only one FIN.
"""

import math
import socket
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache
from typing import Any, NamedTuple

from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.encoding.packets import ACK, PROTOCOL_TCP, SYN, segment
from gale.dataplane.flows.client_resets import ClientResets, Destination, stale_acks
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, VERSION_SHIFT, WORD, flags, flags_of
from gale.dataplane.flows.live_tables import GRACE_NS, FlowTables
from gale.dataplane.flows.probe_numbers import numbers_of
from gale.dataplane.flows.segment_socket import SegmentSocket, Server
from gale.dataplane.flows.table import STAMP, TableSlice, lifetime, table_slices
from gale.linux.bpf import jiffies
from gale.runtime.runner import Job, WaitingSteps

FIRST_ROUND_S = 0.01  # By then the neighbours have had the announcements.
FIRST_PAUSE_S = 0.6  # Linux answers one such probe in half a second.
SETTLED_S = GRACE_NS / 1e9 + 0.5
"""By then the former holder opens no more flows, and the handshakes that the move has interrupted are complete."""
PAUSE_MAX_S = 20.0  # The pause between two rounds doubles up to this. It is longer only while no flow is in doubt.
SILENT_S = 1.0  # A flow is probed only after this long without a packet.
TIME_WAIT_S = 68.0  # Linux waits for 60 seconds, but such a long timer may fire up to an eighth late.
FIRST_ROUNDS_S = 1.5 * PAUSE_MAX_S
CLOSED_WITHIN_S = FIRST_ROUNDS_S + TIME_WAIT_S + PAUSE_MAX_S
"""A flow whose ends both answer from TIME-WAIT has had its last probe this long after its address has arrived."""
_PROBED_AT_ONCE = 32  # The numbers of this many flows are read together, and their probes then go out without a pause.


class Patience(NamedTuple):
    """Patience says after how much silence a flow that has answered is probed again."""

    unsettled_s: float  # This is for a flow that is half-open or half-closed.
    open_s: float
    probes_unproven: bool = False  # An unproven flow is probed even if it is not silent.


def patience_after(since_arrival_s: float, is_routed: bool) -> Patience:
    """Return the patience of a round that begins this long after an address has arrived."""
    if since_arrival_s < FIRST_ROUNDS_S:
        return Patience(SILENT_S, SILENT_S if is_routed else TIME_WAIT_S, probes_unproven=True)
    is_last_check_due = since_arrival_s < CLOSED_WITHIN_S + PAUSE_MAX_S / 2
    return Patience(SILENT_S if is_routed else TIME_WAIT_S, TIME_WAIT_S if is_last_check_due else math.inf)


def silence_before_probe_s(
    bits: int, is_watched: bool, is_unheard: bool, may_repeat: bool, patience: Patience
) -> float:
    """Return after how much silence a flow with these flags is in doubt.

    A watched flow has come with its address, and an unheard one has had no packet since. `may_repeat` is false with an
    `idle_timeout`, which ends a connection anyway. Repeated answers would keep the connection from reaching it.
    """
    flag = flags()
    if not bits & flag["answered"]:
        return math.inf
    if patience.probes_unproven and bits & flag["unproven"]:
        return -math.inf
    if is_unheard:
        return SILENT_S
    if may_repeat and bits & (flag["client_fin"] | flag["node_fin"]):
        return patience.unsettled_s
    if is_watched and not bits & flag["established"]:
        return patience.unsettled_s
    return patience.open_s if is_watched and may_repeat else math.inf


class InheritedFlows:
    """InheritedFlows probes flows in rounds, from the arrival of an address until all flows that came with it are over.

    `clients` returns the object that sends frames to clients.
    """

    def __init__(self, tables: FlowTables, clients: Callable[[], ClientResets]) -> None:
        self._tables = tables
        self._clients = clients
        self._watched: dict[int, Sequence[int]] = {}
        """For each slice of `returns` with watched flows, this has their state words at the first round, or 0."""
        self._arrived_s: float | None = None  # An address has arrived then, and its flows are not watched yet.
        self._last_arrival_s = 0.0
        self._pause_s = FIRST_PAUSE_S
        self.rounds = Job(self._round, retry_s=SETTLED_S)

    def address_arrived(self) -> None:
        self._last_arrival_s = time.monotonic()
        self._arrived_s = self._arrived_s or self._last_arrival_s
        self._pause_s = FIRST_PAUSE_S
        self.rounds.request(after_s=FIRST_ROUND_S)
        self.rounds.start()

    def _round(self) -> WaitingSteps[None]:
        """Go through the table once, and probe the watched flows whose state is in doubt."""
        tables, arrived_s, watched = self._tables, self._arrived_s, {}
        if not tables.has_l4:
            return
        since_s, is_routed = time.monotonic() - self._last_arrival_s, "sources" in tables.program.maps
        if since_s >= SETTLED_S:
            self._arrived_s = None
        with closing(_Round(tables, self._clients(), arrived_s, since_s, self._pause_s - FIRST_PAUSE_S)) as this:
            for part in table_slices(tables.program.maps["returns"], None if arrived_s or is_routed else self._watched):
                firsts, in_doubt = this.select(part, self._watched.get(part.first))
                if firsts:
                    watched[part.first] = firsts
                for begin in range(0, len(in_doubt), _PROBED_AT_ONCE):
                    this.probe(part, in_doubt[begin : begin + _PROBED_AT_ONCE])
                    yield None
                yield None
        self._watched = watched
        if watched or is_routed or self._arrived_s:
            self.rounds.request(after_s=max(self._pause_s, this.next_doubt_s - time.monotonic()))
            self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)


class _Round:
    """A _Round selects and probes flows. It works out only once what many of them have in common.

    It begins to watch the flows that have come since `arrived_s`. The last address has arrived `since_s` ago, and the
    pauses between the rounds account for `paused_s` of that time.
    """

    def __init__(
        self, tables: FlowTables, clients: ClientResets, arrived_s: float | None, since_s: float, paused_s: float
    ) -> None:
        self._tables, self._clients, self._arrived_s, self._since_s = tables, clients, arrived_s, since_s
        # A flow that is silent from now on gets a probe. The rounds in between would only repeat that for idle ones.
        self._is_fresh_start = since_s >= SETTLED_S or not paused_s
        # Many flows make the rounds long. Each kind of probe must still have its tries before the next kind is added.
        self._tried_s = min(since_s, paused_s) if since_s < FIRST_ROUNDS_S else since_s
        self._is_routed = "sources" in tables.program.maps
        self._patience = patience_after(since_s, self._is_routed)
        self.next_doubt_s = time.monotonic() + self._patience.unsettled_s
        """No flow will be in doubt before this time, whatever packets it has until then."""
        self._sockets = ExitStack()
        self._limits, self._ends, self._is_own = cache(self._find_limits), cache(self._find_ends), cache(tables.is_own)
        self._node_socket = cache(lambda server: self._sockets.enter_context(closing(SegmentSocket(server))))
        self._held_since_s = cache(lambda *flow: time.monotonic() - tables.held_s(*flow))

    def close(self) -> None:
        self._sockets.close()

    def select(self, part: TableSlice, firsts: Sequence[int] | None) -> tuple[Sequence[int] | None, list[int]]:
        """Return a slice's new value of `InheritedFlows._watched`, and the indexes of its flows that are in doubt."""
        if not part.used:
            return None, []
        words, listeners, limits, now = part.words, part.column("listener"), self._limits, jiffies.now()
        watched, in_doubt, is_any_watched, least_left = array("Q", bytes(WORD * len(words))), [], False, math.inf
        sources, firsts = part.column("source") if self._is_routed else bytes(len(words)), firsts or watched
        for index in part.used:
            word, first = words[index], firsts[index]
            changes = word ^ first
            was_watched = first != 0 and not changes >> VERSION_SHIFT
            adopts, probed_after, over_after = limits(
                listeners[index], sources[index], word >> FLAGS_SHIFT & 0x3FF, was_watched, not changes & STAMP
            )
            idle = age(word, now)
            if idle < over_after:
                if adopts or was_watched:
                    watched[index], is_any_watched = word if adopts else first, True
                if (left := probed_after - idle) <= 0:
                    in_doubt.append(index)
                if left < least_left:
                    least_left = left
        self.next_doubt_s = min(self.next_doubt_s, time.monotonic() + least_left / jiffies.per_second())
        return watched if is_any_watched else None, in_doubt

    def _find_limits(
        self, listener: int, source: int, bits: int, was_watched: bool, has_first_stamp: bool
    ) -> tuple[bool, float, float]:
        """Return whether to watch a flow from now on, and after how many idle jiffies it is in doubt, and over."""
        tables, per_s = self._tables, jiffies.per_second()
        entry, timeouts_s = tables.maps.directory.entries.get(listener), tables.maps.directory.idle_timeouts_s
        is_open_tcp = entry and entry.floating and entry.protocol == "tcp" and not bits & flags()["ended"]
        if not is_open_tcp or not self._is_own(listener, source):
            return False, math.inf, -math.inf
        is_new = self._arrived_s is not None and self._held_since_s(listener, source) >= self._arrived_s - 1
        adopts = is_new and (self._is_fresh_start or not was_watched)
        is_watched, is_unheard = adopts or was_watched, adopts or (was_watched and has_first_stamp)
        silence_s = silence_before_probe_s(bits, is_watched, is_unheard, listener not in timeouts_s, self._patience)
        # A half-open flow expires while it is left alone for TIME-WAIT, so a watched one counts until it is closed.
        over_after = max(
            lifetime(bits, PROTOCOL_TCP, timeouts_s.get(listener, 0)), was_watched * 2 * TIME_WAIT_S * per_s
        )
        return adopts, silence_s * per_s if is_watched or self._is_routed else math.inf, over_after

    def probe(self, part: TableSlice, indexes: Sequence[int]) -> None:
        """Probe these flows of a slice. If that fails, the next round tries again."""
        frames, segments = self._probes({part.first + index: part.entry(index) for index in indexes})
        for frame in frames:
            try:
                self._clients.send(frame)
            except OSError:
                continue
        for server, probe in segments:
            try:
                self._node_socket(server).send(probe)
            except OSError:
                continue

    def _probes(self, paths: Mapping[int, Any]) -> tuple[list[bytes], list[tuple[Server, bytes]]]:
        """Build the frames for the clients and the segments for the nodes of these return paths, by their indexes."""
        frames, segments = list[bytes](), list[tuple[Server, bytes]]()
        now, per_s = jiffies.now(), jiffies.per_second()
        now_s, flag, since_s = time.monotonic(), flags(), self._since_s
        for path, (of_client, of_node) in zip(
            paths.values(), numbers_of(paths, self._tables.program.maps), strict=True
        ):
            if not (ends := self._ends(path.listener, path.number, path.source if self._is_routed else 0)):
                continue
            (to, server, held_since_s), bits = ends, flags_of(path.word)
            is_proven = (
                not bits & flag["unproven"]
                and of_client.sends
                and now_s - age(path.word, now) / per_s > held_since_s  # It was active here.
            )
            # A half-open copy is so young that it still has the numbers of its handshake.
            if is_proven or (of_client.sends and not bits & (flag["established"] | flag["claimed"])):
                frames += stale_acks(path, to, of_client.keepalive())
            elif self._tried_s >= (FIRST_ROUNDS_S if bits & flag["claimed"] else SETTLED_S):
                sequence, acknowledged = of_client.guess()  # Adding 1 removes the mark of a guess.
                frames += stale_acks(path, to, (sequence, acknowledged + 1), flags=SYN | ACK)
            elif self._tried_s >= (SETTLED_S if bits & flag["claimed"] else FIRST_PAUSE_S):
                frames += stale_acks(path, to, of_client.guess())
            if since_s < SETTLED_S and not bits & flag["established"]:
                continue  # A node that still waits for the end of the handshake could answer with a reset.
            if not is_proven:
                numbers = of_node.guess()
            elif bits & (flag["client_fin"] | flag["node_fin"]) or (self._is_routed and bits & flag["established"]):
                # The client's reset may pass another load balancer, or its firewall may have forgotten the connection.
                numbers = of_node.cautious_keepalive()
            else:
                continue
            ports = socket.ntohs(path.source_port), socket.ntohs(path.node_port)
            segments.append((server, segment(ports, *numbers, ACK)))
        return frames, segments

    def _find_ends(self, listener: int, number: int, source: int) -> tuple[Destination, Server, float] | None:
        """Return a flow's addresses and the time at which it has come here, unless its listener or its node is gone."""
        if not (server := self._tables.server(listener, number, source)):
            return None
        entry = self._tables.maps.directory.entries[listener]
        return Destination(packed(entry.address), entry.port), server, self._held_since_s(listener, source)
