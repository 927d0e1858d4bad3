"""Asks the servers whether they still have the silent connections that count against a limit.

A server that gives up on a vanished client often sends nothing, and the flow would keep its place for two hours. So it
gets a keepalive in the client's name. If it has lost the connection, its reset ends the flow on all load balancers.
Otherwise its acknowledgement refreshes the flow. That would defeat an `idle_timeout`, which ends such flows anyway.
The probes stop after a while, so that a flow still expires if its client has gone and its server never notices.
"""

import socket
from array import array
from contextlib import ExitStack, closing, suppress
from functools import cache

from gale.core.steps import Steps
from gale.dataplane.encoding.packets import ACK, segment
from gale.dataplane.flows.entry_state import flags, flags_of
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.probe_numbers import Numbers, numbers_of
from gale.dataplane.flows.segment_socket import SegmentSocket
from gale.dataplane.flows.table import idle_seconds, table_slices
from gale.linux.bpf import jiffies

SILENT_S = 90  # This is longer than TIME-WAIT, which each probe starts again.
ROUND_PAUSE_S = 30
PROBES = 12  # They take 18 minutes or more, and Linux retransmits for about 15.


class ProbeCounts:
    """ProbeCounts remembers how often each flow was probed since its server's numbers last changed."""

    def __init__(self) -> None:
        self._entries = array("I")  # By the index in `returns`, each has a hash of the numbers, and then the count.

    def take(self, index: int, numbers: Numbers) -> bool:
        """Count a probe, and return False if the flow has had enough."""
        self._entries.frombytes(bytes(4 * max(0, index + 1 - len(self._entries))))
        first = (hash(numbers) & 0xFFFFFF) << 8
        count = self._entries[index] - first if 0 <= self._entries[index] - first <= PROBES else 0
        self._entries[index] = first + min(count + 1, PROBES)
        return count < PROBES


def probe_silent_flows(tables: FlowTables, counts: ProbeCounts) -> Steps[None]:
    """Go through the table once. A probe that cannot be sent is repeated in the next round."""
    counted = {number for number, limits in tables.maps.limits.services.values() if limits.counts_open}
    listeners = {
        number
        for number, entry in tables.maps.directory.entries.items()
        if entry.service in counted and (entry.mode, entry.protocol, entry.idle_timeout_s) == ("l4", "tcp", 0)
    }
    established, wanted = flags()["established"], sum(flags()[name] for name in ("established", "ended", "unproven"))
    is_own, server_of = cache(tables.is_own), cache(tables.server)
    with ExitStack() as sockets:
        socket_to = cache(lambda server: sockets.enter_context(closing(SegmentSocket(server))))
        for part in table_slices(tables.program.maps["returns"]) if listeners else ():
            now, words = jiffies.now(), part.words
            paths = {
                part.first + index: part.entry(index)
                for index in part.of_listeners(listeners)
                if flags_of(words[index]) & wanted == established and idle_seconds(words[index], now) >= SILENT_S
            }
            for (index, path), (_, of_node) in zip(
                paths.items(), list(numbers_of(paths, tables.program.maps)), strict=True
            ):
                source = getattr(path, "source", 0)
                server = is_own(path.listener, source) and server_of(path.listener, path.number, source)
                if server and counts.take(index, of_node):
                    ports = socket.ntohs(path.source_port), socket.ntohs(path.node_port)
                    with suppress(OSError):
                        socket_to(server).send(segment(ports, *of_node.cautious_keepalive(), ACK))
                    yield
            yield
