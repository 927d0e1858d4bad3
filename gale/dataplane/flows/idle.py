"""Finds the TCP connections that have been idle for their service's `idle_timeout`. ending.py then resets them.

The packet path cannot do this, because an idle connection has no packet that would run it. UDP flows need no reset, so
they simply expire there (bpf/flows/flow_timeout.h).
"""

import time
from collections.abc import Mapping
from functools import cache

from gale.core.config.keys import duration_text
from gale.core.flows.flow_rules import COPY_AGE_MAX_S, EndCause, Reason, idle_limit_s
from gale.dataplane.flows.entry_state import flags, flags_of
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.table import TableSlice, idle_seconds
from gale.dataplane.listening.directory import NO_SERVICE, STAMP_LAG_S, Directory
from gale.linux.bpf import jiffies

PAUSE_MIN_S, PAUSE_MAX_S = 1.0, 60.0
"""Even if connections time out all the time, scans are a tenth of the shortest timeout apart, within these limits."""
PAUSE_PER_SCAN = 5  # A pause is also at least this many times as long as the scan before it.


def tcp_timeouts_s(directory: Directory) -> Mapping[int, int]:
    """Return the `idle_timeout` of each TCP listener that has one, by number."""
    return {
        number: timeout_s
        for number, timeout_s in directory.idle_timeouts_s.items()
        if directory.entries[number].protocol == "tcp" and directory.entries[number].service != NO_SERVICE
    }


class IdleSearch:
    """An IdleSearch is one pass through the table. It also works out when the next one is needed."""

    def __init__(self, tables: FlowTables, timeouts_s: Mapping[int, int]) -> None:
        self._tables = tables
        self._timeouts_s = timeouts_s
        self._began_s = time.monotonic()
        self._shortest_s = min(timeouts_s.values())
        # No connection times out sooner than this after the start, not even one that is opened during the pass.
        self._next_s = float(min(self._shortest_s + STAMP_LAG_S, COPY_AGE_MAX_S))

    def endings(self, part: TableSlice) -> dict[int, EndCause]:
        """Return the index of each connection in the slice that has timed out, with the cause."""
        indexes = part.of_listeners(self._timeouts_s)
        if not indexes:
            return {}
        listeners, now = part.column("listener"), jiffies.now()
        sources = part.column("source") if "sources" in self._tables.program.maps else None
        established, ended = flags()["established"], flags()["ended"]
        limit_s = cache(self._limit_s)
        endings = {}
        for index in indexes:
            word, listener = part.words[index], listeners[index]
            if flags_of(word) & (established | ended) != established:
                continue
            left_s = limit_s(listener, sources[index] if sources else 0) - idle_seconds(word, now)
            # The process may have stalled after it read the slice, which makes active connections look idle.
            if left_s <= 0 and part.has_had_no_packet(index):
                endings[index] = _cause(self._timeouts_s[listener])
            elif left_s < self._next_s:
                self._next_s = left_s
        return endings

    def pause_s(self) -> float:
        """Return how long to wait before the next pass, once this one is complete."""
        took_s = time.monotonic() - self._began_s
        least_s = min(max(self._shortest_s / 10, PAUSE_MIN_S), PAUSE_MAX_S)
        return max(self._next_s - took_s, least_s, PAUSE_PER_SCAN * took_s)

    def _limit_s(self, listener: int, source: int) -> float:
        """Return the age of the timestamp at which the connections with this listener and source time out."""
        timeout_s, held_s = self._timeouts_s[listener] + STAMP_LAG_S, self._tables.held_s(listener, source)
        if held_s < timeout_s:  # The limit falls when the address has been here for long enough.
            self._next_s = min(self._next_s, timeout_s - held_s)
        return idle_limit_s(timeout_s, held_s)


@cache
def _cause(timeout_s: int) -> EndCause:
    return EndCause(Reason.IDLE_TIMEOUT, f"no packet for {duration_text(timeout_s * 1_000)}")
