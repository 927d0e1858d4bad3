"""Ends flows of mode l4. This is the only routine that does so, whatever the cause.

Anything that may end flows asks for a scan of the flow table. The scan classifies each flow by everything that is known
at that moment, so one scan serves all requests that have come since the last one. For a flow that must end, it

1. removes its entries from both tables (bpf/flows/kill.c),
2. resets the client (client_resets.py) and the server (server_resets.py), if it is a TCP connection,
3. records the reason for the log, the metrics and `gale-ctl flows resets`.

Every load balancer does this by itself, so the copies of a floating address's flows are removed too. The holder of the
address resets and records them. The others also send the client a late reset, because the address may have no holder at
that moment. Only the holder can see that a connection is idle (idle.py), so it tells the others about those.
"""

import asyncio
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import structlog

from gale.core.flows.flow_rules import EndCause, EndedFlow, FlowRules, Reason
from gale.dataplane.encoding.address import packed, unpacked
from gale.dataplane.encoding.packets import PROTOCOL_TCP
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.flows.client_resets import ClientResets, Destination
from gale.dataplane.flows.entry_state import SPLICED, flags, flags_of, generation_of
from gale.dataplane.flows.idle import IdleSearch, tcp_timeouts_s
from gale.dataplane.flows.live_tables import KILLED_AT_ONCE, FlowTables
from gale.dataplane.flows.probe_numbers import Numbers, numbers_of
from gale.dataplane.flows.segment_socket import Server
from gale.dataplane.flows.server_resets import ServerResets
from gale.dataplane.flows.table import FlowFilter, TableSlice, flow_filter, matching_flows, state_of, table_slices
from gale.dataplane.listening.directory import Directory
from gale.dataplane.maps import NodeIncarnation
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.runtime.log import LogRateLimiter
from gale.runtime.runner import Job, WaitingSteps
from gale.types import FlowChoice

log = structlog.get_logger()

HISTORY_MAX = 10_000
BAN_SCAN_PAUSE_S = 1.0  # Scans for bans are at least this far apart, however many bans arrive.
RETRY_S = 2.0
LATE_COPIES_S = 2.0  # The holder of a floating address may have sent a flow just before it ended it.
PROBED_WITHIN_S = 2.0  # An operator's command waits this long for the servers' first replies.


@dataclass
class _Kill:
    """A _Kill is an operator's request to end flows."""

    choice: FlowChoice
    cause: str
    done: asyncio.Future[int]
    count: int = 0


@dataclass
class _Scan:
    """A _Scan is one pass through the table."""

    kills: list[tuple[_Kill, FlowFilter]]
    checks_clients: bool  # whether to look up each client in the bans and access lists, which is slow
    ended: Counter[tuple[EndCause, str, str]] = field(default_factory=Counter)  # by reason, service and node


class FlowEnder:
    """A FlowEnder collects requests to end flows, and serves them by scans in the background.

    It outlives a set of programs: `start` gives it the tables of the next ones.
    """

    def __init__(self, tables: FlowTables) -> None:
        self._tables = tables
        self._classifier = FlowClassifier(tables)
        self._is_started = False
        self.clients = ClientResets(lambda: self._tables.settings.public_interface)
        self.servers = ServerResets(self._holds_source, self._has_flow)
        self._kills: list[_Kill] = []
        self.scans = Job(self._scan, retry_s=RETRY_S)
        self.idle_scans = Job(self._scan_idle, retry_s=RETRY_S)
        self._idle_directory: Directory | None = None  # The idle scans are planned for these listeners.
        self._idle_timeouts_s: Mapping[int, int] = {}
        self._is_swapping = False
        self._late_scan_s: float | None = None  # when the extra scan for late copies is due
        self._clients_until_s: float | None = None  # Scans look up clients until one of them has begun after this time.
        self._log_limiter = LogRateLimiter("further ended flows were not logged: see gale-ctl flows resets")
        self.history: deque[EndedFlow] = deque(maxlen=HISTORY_MAX)
        self.counts: Counter[str] = Counter()
        self.killed = 0

    def start(self, tables: FlowTables, left_behind: Mapping[int, NodeIncarnation]) -> None:
        """Start to classify the flows of these tables, whose programs are attached now.

        `left_behind` has the nodes that were removed while no gale-lb was running, by number.
        """
        before, self._tables = self._tables.maps.directory, tables
        self._classifier.use(tables)
        self._classifier.listeners_changed(before)
        self._is_started = True
        for number, node in left_behind.items():
            self._classifier.node_changed(number, node)

    @property
    def classifier(self) -> FlowClassifier:
        return self._classifier

    def close(self) -> None:
        self.scans.stop()
        self.idle_scans.stop()
        self.clients.close()
        self.servers.close()

    # Requests

    def node_changed(self, number: int, before: NodeIncarnation | None) -> None:
        """Record a write to a node's entry. Like changes of slots and listeners, it takes effect with `follow`."""
        if self._is_started:
            self._classifier.node_changed(number, before)

    def slots_changed(self) -> None:
        self._classifier.slots_changed()

    def listeners_changed(self, before: Directory) -> None:
        self._classifier.listeners_changed(before)

    def follow(self, rules: FlowRules) -> None:
        """End the flows that these rules end. The maps must hold their view by now."""
        if self._classifier.follow(rules):
            self._request()
        self.poll()

    def poll(self) -> None:
        """Ask for a scan if there is a new ban or a stricter access list, and let the event loop run the scans."""
        access = self._tables.maps.access
        if self._is_started and access.tightened:
            now_s = time.monotonic()
            access.tightened = False
            self._clients_until_s = now_s + LATE_COPIES_S if self._has_copies else now_s
            self._request(after_s=max(0.0, self.scans.ended_s + BAN_SCAN_PAUSE_S - now_s))
        self._log_limiter.settle(int(time.monotonic() * 1_000))
        self.scans.start()
        self._plan_idle_scans()

    def _plan_idle_scans(self) -> None:
        """Ask for a scan if an `idle_timeout` has changed. Each scan then asks for the next one."""
        directory = self._tables.maps.directory
        if self._is_started and directory is not self._idle_directory:
            self._idle_directory = directory
            before, self._idle_timeouts_s = self._idle_timeouts_s, tcp_timeouts_s(directory)
            if self._idle_timeouts_s != before:
                self.idle_scans.request()
        self.idle_scans.start()

    @contextmanager
    def swapping(self) -> Iterator[None]:
        """End no idle connections while new programs take over, because their packets may not update these tables."""
        self._is_swapping = True
        try:
            yield
        finally:
            self._is_swapping = False
            self.idle_scans.request()

    async def kill(self, choice: FlowChoice, cause: str) -> int:
        """End the flows that an operator has chosen, and return their number. Raises DataplaneError."""
        request = _Kill(choice, cause, asyncio.get_running_loop().create_future())
        self._kills.append(request)
        self.scans.request()
        self.scans.start()
        count = await request.done
        await self.servers.wait_for_first_probes(PROBED_WITHIN_S)
        return count

    def _holds_source(self, address: str) -> bool:
        return self._tables.holds_source(address)

    def _has_flow(self, index: int, *ports: int) -> bool:
        returns = self._tables.program.maps["returns"]
        path = returns[index % returns.max_entries]  # The table may have been replaced by a smaller one.
        is_open = flags_of(path.word) & (flags()["used"] | flags()["ended"]) == flags()["used"]
        return is_open and (socket.ntohs(path.source_port), socket.ntohs(path.node_port)) == ports

    @property
    def _has_copies(self) -> bool:
        return bool(self._tables.settings.floating)

    def _request(self, after_s: float = 0.0) -> None:
        """Ask for a scan, and for a second one later if other load balancers may still send copies of the flows."""
        self.scans.request(after_s)
        if self._has_copies:
            self._late_scan_s = time.monotonic() + LATE_COPIES_S

    # The work

    def _scan(self) -> WaitingSteps[None]:
        """Go through the table once, and serve all requests. Raises DataplaneError or OSError."""
        tables = self._tables
        began_s = time.monotonic()
        clients_until_s = self._clients_until_s
        kills, self._kills = self._kills, []
        if self._late_scan_s is not None and self._late_scan_s > began_s:
            self.scans.request(after_s=self._late_scan_s - began_s)
        else:
            self._late_scan_s = None
        filters = [(kill, flow_filter(kill.choice, tables.maps.directory, tables.generation)) for kill in kills]
        scan = _Scan(filters, clients_until_s is not None)
        try:
            for part in table_slices(tables.program.maps["returns"]) if tables.has_l4 else ():
                # New programs have taken over, so the scan starts again with their tables.
                if tables is not self._tables:
                    self._kills += kills
                    self._request()
                    return
                if part.used:
                    yield from self._end_slice(part, scan)
                yield None
        except (DataplaneError, OSError) as error:
            for kill in kills:
                if not kill.done.done():
                    kill.done.set_exception(DataplaneError(f"flows cannot be ended: {error}"))
            raise
        finally:
            self._log(scan)
        for kill in kills:
            if not kill.done.done():
                kill.done.set_result(kill.count)
        # The clients have been checked late enough, unless another ban has arrived during the scan.
        if clients_until_s is not None and clients_until_s == self._clients_until_s and clients_until_s <= began_s:
            self._clients_until_s = None
        self._classifier.scanned(began_s)

    def _scan_idle(self) -> WaitingSteps[None]:
        """Go through the table once, and end the TCP connections whose `idle_timeout` has passed."""
        tables, timeouts_s = self._tables, self._idle_timeouts_s
        if not timeouts_s or not tables.has_l4:
            return
        search, scan = IdleSearch(tables, timeouts_s), _Scan([], checks_clients=False)
        try:
            for part in table_slices(tables.program.maps["returns"]):
                self._plan_idle_scans()
                if self._is_swapping:
                    return
                if tables is not self._tables or timeouts_s != self._idle_timeouts_s:
                    self.idle_scans.request()
                    return
                if endings := search.endings(part):
                    yield from self._end(tables, part, endings, {}, scan)
                yield None
        finally:
            self._log(scan)
        self.idle_scans.request(after_s=search.pause_s())

    def _end_slice(self, part: TableSlice, scan: _Scan) -> WaitingSteps[None]:
        """End the flows in one slice that the classifier or an operator has chosen."""
        tables, now = self._tables, jiffies.now()
        endings = self._classifier.endings(part, now, scan.checks_clients) if self._is_started else {}
        requests: dict[int, _Kill] = {}
        for kill, wanted in scan.kills:
            for index, _ in matching_flows(part, wanted, now):
                endings[index] = EndCause(Reason.OPERATOR, kill.cause)
                requests[index] = kill
        if endings:
            yield from self._end(tables, part, endings, requests, scan)

    def _end(
        self,
        tables: FlowTables,
        part: TableSlice,
        endings: Mapping[int, EndCause],
        requests: Mapping[int, _Kill],
        scan: _Scan,
    ) -> WaitingSteps[None]:
        """End these flows of a slice. `requests` has the operator's request for those that one has chosen."""
        indexes, now = list(endings), jiffies.now()
        is_own, maps = cache(tables.is_own), tables.program.maps
        for first in range(0, len(indexes), KILLED_AT_ONCE):
            reasons = {index: endings[index].reason for index in indexes[first : first + KILLED_AT_ONCE]}
            entries = {index: part.entry(index) for index in reasons}
            paths = {part.first + index: entry for index, entry in entries.items()}
            numbers = dict(zip(entries, numbers_of(paths, maps), strict=True))
            for index in tables.kill(part, reasons):
                own = self._finish(
                    entries[index], part.first + index, numbers[index], endings[index], is_own, now, scan
                )
                if own and index in requests:
                    requests[index].count += 1
                    self.killed += 1
            yield from self.clients.flush()
            yield None

    def _finish(
        self,
        entry: Any,
        index: int,
        numbers: tuple[Numbers, Numbers],
        ending: EndCause,
        is_own: Callable[[int, int], bool],
        now: int,
        scan: _Scan,
    ) -> bool:
        """Reset and record a flow whose entries are removed. Return whether it was this load balancer's own."""
        tables, classifier = self._tables, self._classifier
        listener = tables.maps.directory.entries.get(entry.listener)
        if listener is None:
            return False
        source_number = getattr(entry, "source", 0)
        own = is_own(entry.listener, source_number)
        node = classifier.node(entry.number, generation_of(entry.word))
        state = state_of(entry.word, entry.protocol, now, listener.idle_timeout_s)
        is_connected = _is_connected(entry, state)
        # The holder does not know which of this machine's guests a flow belongs to.
        is_refused_here = not own and ending.reason in (Reason.CLIENT_BANNED, Reason.CLIENT_DENIED)
        is_local = unpacked(bytes(entry.client)) in (tables.settings.source_address, tables.settings.source_address6)
        is_unseen = ending.reason is Reason.IDLE_TIMEOUT or (is_refused_here and is_local)
        if is_unseen and tables.share_kill and listener.floating and node.address:
            tables.share_kill(entry, node.address)
        if is_connected:
            of_client, of_node = numbers
            address = node.address6 if ":" in listener.address else node.address
            if address and (source := tables.source(listener, source_number)):
                ports = socket.ntohs(entry.source_port), socket.ntohs(entry.node_port)
                self.servers.add(Server(address, source), *ports, index, of_node)
            add = self.clients.add if own else self.clients.add_later
            add(entry, Destination(packed(listener.address), listener.port), of_client)
        if own and (is_connected or state != "ended"):
            record = EndedFlow(
                time_ms=time.time_ns() // 1_000_000,
                client=unpacked(bytes(entry.client)),
                client_port=socket.ntohs(entry.client_port),
                protocol=listener.protocol,
                service=classifier.service(entry.listener),
                address=listener.address,
                port=listener.port,
                node=node.name or node.address,
                source_port=socket.ntohs(entry.source_port),
                ending=ending,
            )
            self.history.append(record)
            self.counts[ending.reason] += 1
            scan.ended[ending, record.service, record.node] += 1
        return own

    def _log(self, scan: _Scan) -> None:
        for ((reason, cause), service, node), count in scan.ended.items():
            if self._log_limiter.allows(int(time.monotonic() * 1_000)):
                log.info("flows ended", reason=str(reason), service=service, node=node, flows=count, cause=cause)


def _is_connected(entry: Any, state: str) -> bool:
    """Decide whether either end may still have a TCP connection for this flow.

    That includes an established flow that has timed out, because it continues with its next packet. The client of a
    spliced flow has its connection before the node has answered.
    """
    bits, flag = flags_of(entry.word), flags()
    if entry.protocol != PROTOCOL_TCP or bits & flag["ended"]:
        return False
    is_answered = (bits & flag["answered"] or entry.word & SPLICED) and state == "opening"
    return bool(bits & flag["established"] or is_answered)
