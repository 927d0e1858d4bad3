"""Reports this machine's open l2 and l3 connections to the load balancers (gale/core/flows/sockets.py).

Every query causes a scan of the machine's sockets, and each scan serves all load balancers. Further scans find the
connections that have ended, and those that a load balancer with older slots has sent here.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from gale.conditions import ConditionTracker
from gale.core.conditions import Condition, Severity
from gale.core.flows.sockets import (
    KEY_SIZE,
    UNKNOWN,
    ServiceSlots,
    SocketQuery,
    SocketReport,
    listener_of,
    records_outside,
)
from gale.errors import RemoteError
from gale.linux.netlink.connections import Connections, accepted_connections
from gale.node.drain import POLL_S, first_of
from gale.rpc.client import NodeLink

RECORDS_PER_PART = 512  # A load balancer needs a few milliseconds for this many.
RETRY_S = 1.0
# These are the shortest pause between two scans, in seconds and as a multiple of the time that a scan takes.
WHILE_STOPPING, WHILE_REPORTING, OTHERWISE = (POLL_S, 2), (1.0, 20), (10.0, 100)

NOT_LISTED = Condition(
    "sockets",
    severity=Severity.NOTICE,
    event="the sockets cannot be listed, so idle l2 and l3 connections can break when slots move",
    cleared_event="the sockets can be listed again",
)


@dataclass(eq=False)
class _Stream:
    """A _Stream is the state of the reports to one load balancer."""

    query: SocketQuery | None = None
    answered: object = None
    session: int = -1
    reported: set[bytes] = field(default_factory=set)
    missed: set[bytes] = field(default_factory=set)  # The last scan did not find these reported connections.
    parts: asyncio.Queue[SocketReport] = field(default_factory=asyncio.Queue)

    def changes(self, query: SocketQuery, found: Connections, records: Sequence[set[bytes]]) -> Iterator[SocketReport]:
        """Yield the parts of the next report, or nothing if the load balancer knows everything.

        The kernel may skip a socket while others close, so a connection is withdrawn only after two scans without it.
        """
        if query.session != self.session:
            self.session, self.reported, self.missed = query.session, set(), set()
        current = set[bytes]().union(*records)
        added, removed = list(current - self.reported), self.reported - current
        self.missed = {record for record in removed - self.missed if record[:KEY_SIZE] not in found.keys}
        self.reported = current | self.missed
        withdrawn = list(removed - self.missed)
        for start in range(0, max(len(added), len(withdrawn)), RECORDS_PER_PART):
            part = slice(start, start + RECORDS_PER_PART)
            yield SocketReport(query.session, query.serial, b"".join(added[part]), b"".join(withdrawn[part]))
        counts = tuple(
            len(own) if own or _is_visible(service, found) else UNKNOWN
            for service, own in zip(query.services, records, strict=True)
        )
        if added or (query, counts) != self.answered:
            self.answered = query, counts
            yield SocketReport(query.session, query.serial, counts=counts)


class SocketReporter:
    """A SocketReporter answers the queries of all load balancers. `leaving` is set when the agent begins to stop."""

    def __init__(self, leaving: asyncio.Event) -> None:
        self._leaving = leaving
        self._streams = set[_Stream]()
        self._asked = asyncio.Event()
        self._latest: Sequence[ServiceSlots] = ()
        self._conditions = ConditionTracker()
        self.open = 0
        """The last scan found this many connections of the services in the latest query."""

    @asynccontextmanager
    async def reporting(self, link: NodeLink, node: str) -> AsyncIterator[None]:
        """Answer one load balancer's queries during the block. The stream of checks logs why a connection fails."""
        task = asyncio.create_task(self._report_to(link, node))
        try:
            await asyncio.sleep(0)
            yield
        finally:
            task.cancel()

    async def _report_to(self, link: NodeLink, node: str) -> None:
        while True:
            self._streams.add(stream := _Stream())
            try:
                with suppress(RemoteError):
                    async for query in link.sockets(node, _parts(stream)):
                        stream.query, self._latest = query, query.services
                        self._asked.set()
            finally:
                self._streams.remove(stream)
            await asyncio.sleep(RETRY_S)

    async def run(self) -> None:
        """Scan at each query, and after a pause that keeps the scans to a small share of a core."""
        while True:
            was_asked, began_s = self._asked.is_set(), time.monotonic()
            self._asked.clear()
            # A load balancer that has not read the last report yet gets all changes with a later one.
            queries = {stream: stream.query for stream in self._streams if stream.query and stream.parts.empty()}
            is_behind = any(stream.query and stream not in queries for stream in self._streams)
            if queries or self._latest:
                for stream, parts in await asyncio.to_thread(self._scan, queries, self._latest):
                    for part in parts:
                        stream.parts.put_nowait(part)
            is_busy = was_asked or any(stream.reported for stream in self._streams)
            is_urgent = is_behind or self._leaving.is_set()
            least_s, times = WHILE_STOPPING if is_urgent else WHILE_REPORTING if is_busy else OTHERWISE
            events = (self._asked,) if self._leaving.is_set() else (self._asked, self._leaving)
            await first_of(*events, timeout_s=max(least_s, times * (time.monotonic() - began_s)))

    def _scan(
        self, queries: dict[_Stream, SocketQuery], latest: Sequence[ServiceSlots]
    ) -> list[tuple[_Stream, list[SocketReport]]]:
        distinct = {query.services for query in queries.values()}
        counted = {listener for service in latest for listener in service.listeners}
        listeners = counted.union(*(service.listeners for services in distinct for service in services))
        found = Connections()
        try:
            found = accepted_connections(listeners) if listeners else found
            self._conditions.clear(NOT_LISTED)
        except OSError as error:
            self._conditions.report(NOT_LISTED.because(str(error)))
        self.open = len(found.keys) if listeners == counted else sum(listener_of(key) in counted for key in found.keys)
        records = {services: records_outside(services, found.keys) for services in distinct}
        return [
            (stream, list(stream.changes(query, found, records[query.services]))) for stream, query in queries.items()
        ]


async def _parts(stream: _Stream) -> AsyncIterator[SocketReport]:
    while True:
        yield await stream.parts.get()


def _is_visible(service: ServiceSlots, found: Connections) -> bool:
    """Return whether a service's connections would have been found. A BPF program or a guest may take them unseen."""
    return any(listener[16:] in found.listening for listener in service.listeners)
