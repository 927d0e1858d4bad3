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
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import cache
from typing import Any, NamedTuple

from gale.dataplane.address import packed, unpacked
from gale.dataplane.flows.client_resets import ClientResets, Destination, stale_acks
from gale.dataplane.flows.entry_state import flags, flags_of, same_version
from gale.dataplane.flows.live_tables import GRACE_NS, FlowTables
from gale.dataplane.flows.probe_numbers import numbers_of
from gale.dataplane.flows.segment_socket import SegmentSocket, Server
from gale.dataplane.flows.table import TableSlice, idle_seconds, state_of, table_slices
from gale.dataplane.packets import ACK, PROTOCOL_TCP, SYN, segment
from gale.linux.bpf import jiffies
from gale.runner import Job, WaitingSteps

FIRST_ROUND_S = 0.01  # By then the neighbours have had the announcements.
FIRST_PAUSE_S = 0.6  # Linux answers one such probe in half a second.
SETTLED_S = GRACE_NS / 1e9 + 0.5
"""By then the former holder opens no more flows, and the handshakes that the move has interrupted are complete."""
PAUSE_MAX_S = 20.0  # The pause between two rounds doubles up to this.
SILENT_S = 1.0  # A flow is probed only after this long without a packet.
TIME_WAIT_S = 68.0  # Linux waits for 60 seconds, but such a long timer may fire up to an eighth late.
FIRST_ROUNDS_S = 1.5 * PAUSE_MAX_S
CLOSED_WITHIN_S = FIRST_ROUNDS_S + TIME_WAIT_S + PAUSE_MAX_S
"""A flow whose ends both answer from TIME-WAIT has had its last probe this long after its address has arrived."""
_STAMP = 0xFFFFFFFF
_MAYBE_IN_FLIGHT = 65_000
"""A keepalive for a node leaves this many bytes unacknowledged. Connection tracking and RESET_WINDOW allow no more."""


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


class InheritedFlows:
    """InheritedFlows probes flows in rounds, from the arrival of an address until all flows that came with it are over.

    `clients` returns the object that sends frames to clients.
    """

    def __init__(self, tables: FlowTables, clients: Callable[[], ClientResets]) -> None:
        self._tables = tables
        self._clients = clients
        self._watched: dict[int, int] = {}  # This has the state word at the first round, by the index in `returns`.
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
        listeners = {
            number
            for number, entry in tables.maps.directory.entries.items()
            if entry.floating and entry.protocol == "tcp"
        }
        is_own, is_routed = cache(tables.is_own), "sources" in tables.program.maps
        held_since_s = cache(lambda *flow: time.monotonic() - tables.held_s(*flow))
        is_new = cache(lambda *flow: arrived_s and held_since_s(*flow) >= arrived_s - 1)
        since_s = time.monotonic() - self._last_arrival_s
        is_settled = since_s >= SETTLED_S
        # A flow that is silent from now on gets a probe. The rounds in between would only repeat that for idle ones.
        starts_anew = is_settled or self._pause_s == FIRST_PAUSE_S
        if is_settled:
            self._arrived_s = None
        patience = patience_after(since_s, is_routed)
        with ExitStack() as stack:
            node_socket = cache(lambda server: stack.enter_context(closing(SegmentSocket(server))))
            for part in table_slices(tables.program.maps["returns"]):
                now, now_s = jiffies.now(), time.monotonic()
                for index, flow in self._open_flows(part, listeners, now):
                    word, first = part.words[index], self._watched.get(part.first + index)
                    if not is_own(*flow):
                        continue
                    if is_new(*flow) and (starts_anew or first is None or not same_version(first, word)):
                        first = word
                    if first is not None and same_version(first, word):
                        watched[part.first + index] = first
                    elif not is_routed:
                        continue
                    idle_s = idle_seconds(word, now)
                    if self._is_in_doubt(word, idle_s, watched.get(part.first + index), flow[0], patience):
                        was_active_here = now_s - idle_s > held_since_s(*flow)
                        self._probe(part.entry(index), part.first + index, node_socket, since_s, was_active_here)
                        yield None
                yield None
        self._watched = watched
        if watched or is_routed or self._arrived_s:
            self.rounds.request(after_s=self._pause_s)
            self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)

    def _open_flows(self, part: TableSlice, listeners: set[int], now: int) -> list[tuple[int, tuple[int, int]]]:
        """Return the index of each flow of these listeners that has not ended, with its listener and its source.

        A half-open flow expires while it is left alone for TIME-WAIT, so a watched one counts until it is closed.
        """
        indexes = part.of_listeners(listeners)
        if not indexes:
            return []
        numbers = part.column("listener")
        sources = part.column("source") if "sources" in self._tables.program.maps else [0] * len(numbers)
        timeouts_s = self._tables.maps.directory.idle_timeouts_s

        def is_open(index: int) -> bool:
            word, first = part.words[index], self._watched.get(part.first + index)
            if first is not None and same_version(first, word) and idle_seconds(word, now) < 2 * TIME_WAIT_S:
                return not flags_of(word) & flags()["ended"]
            return state_of(word, PROTOCOL_TCP, now, timeouts_s.get(numbers[index], 0)) != "ended"

        return [(index, (numbers[index], sources[index])) for index in indexes if is_open(index)]

    def _is_in_doubt(self, word: int, idle_s: float, first: int | None, listener: int, patience: Patience) -> bool:
        """Return whether a flow has been silent for too long.

        `first` is its state word at the first round, or None if it was opened here.
        """
        bits, flag = flags_of(word), flags()
        if not bits & flag["answered"]:
            return False
        if patience.probes_unproven and bits & flag["unproven"]:
            return True
        if idle_s < SILENT_S:
            return False
        # Repeated answers would keep a connection from reaching its `idle_timeout`, which ends it anyway.
        may_repeat = listener not in self._tables.maps.directory.idle_timeouts_s
        if first is not None and not (word ^ first) & _STAMP:
            return True
        if may_repeat and bits & (flag["client_fin"] | flag["node_fin"]):
            return idle_s >= patience.unsettled_s
        if first is None:
            return False
        if not bits & flag["established"]:
            return idle_s >= patience.unsettled_s
        return may_repeat and idle_s >= patience.open_s

    def _probe(
        self,
        path: Any,
        index: int,
        node_socket: Callable[[Server], SegmentSocket],
        since_s: float,
        was_active_here: bool,
    ) -> None:
        """Probe a flow in the round that began `since_s` after an arrival. If that fails, the next one tries again."""
        tables = self._tables
        listener, node = tables.maps.directory.entries.get(path.listener), tables.maps.node(path.number)
        if listener is None or node is None:
            return
        bits, flag, is_routed = flags_of(path.word), flags(), "sources" in tables.program.maps
        of_client, of_node = numbers_of(path, index, tables.program.maps)
        is_proven = was_active_here and of_client.sends and not bits & flag["unproven"]

        def ask_client(numbers: tuple[int, int], tcp_flags: int = ACK) -> None:
            to = Destination(packed(listener.address), listener.port)
            with suppress(OSError):
                for frame in stale_acks(path, to, numbers, flags=tcp_flags):
                    self._clients().send(frame)

        def ask_node(numbers: tuple[int, int]) -> None:
            address = unpacked(node.address6 if ":" in listener.address else node.address)
            server = Server(address, tables.source(listener, getattr(path, "source", 0)))
            ports = socket.ntohs(path.source_port), socket.ntohs(path.node_port)
            with suppress(OSError):
                node_socket(server).send(segment(ports, *numbers, ACK))

        # A half-open copy is so young that it still has the numbers of its handshake.
        if is_proven or (of_client.sends and not bits & (flag["established"] | flag["claimed"])):
            ask_client(of_client.keepalive())
        elif since_s >= (FIRST_ROUNDS_S if bits & flag["claimed"] else SETTLED_S):
            sequence, acknowledged = of_client.guess()
            ask_client((sequence, acknowledged + 1), SYN | ACK)  # This removes the mark of a guess.
        elif since_s >= (SETTLED_S if bits & flag["claimed"] else FIRST_PAUSE_S):
            ask_client(of_client.guess())
        if since_s < SETTLED_S and not bits & flag["established"]:
            return  # A node that still waits for the end of the handshake could answer with a reset.
        if not is_proven:
            ask_node(of_node.guess())
        elif bits & (flag["client_fin"] | flag["node_fin"]) or (is_routed and bits & flag["established"]):
            # The client's reset may pass another load balancer, or its firewall may have forgotten the connection.
            ask_node((of_node.receives - 1, of_node.sends - _MAYBE_IN_FLIGHT))
