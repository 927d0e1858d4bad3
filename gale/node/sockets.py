"""Reports this machine's open l2 and l3 connections to the load balancers (gale/core/flows/sockets.py).

Every query causes a scan of the machine's sockets, and each scan serves all load balancers. Further scans find the
connections that have ended, and those that a load balancer with older slots has sent here.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from gale.core.conditions import Condition, Severity
from gale.core.flows.sockets import (
    KEY_SIZE,
    UNKNOWN,
    SocketQuery,
    SocketReport,
    records_outside,
)
from gale.errors import RemoteError
from gale.linux.netlink.connections import Connections, accepted_connections
from gale.node.drain import POLL_S, first_of
from gale.rpc.client import NodeLink
from gale.rpc.socket_messages import query_of, report_message
from gale.rpc.v1 import node_pb2 as pb
from gale.runtime.conditions import ConditionTracker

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
        # Without any socket of a service, a BPF program or a guest may be taking its connections unseen.
        counts = tuple(
            len(own) if own or not found.listening.isdisjoint(service.listeners) else UNKNOWN
            for service, own in zip(query.services, records, strict=True)
        )
        yield from self.counts(query, counts, is_needed=bool(added))

    def counts(self, query: SocketQuery, counts: tuple[int, ...], is_needed: bool = False) -> Iterator[SocketReport]:
        """Yield the last part of a report, unless it would repeat the previous one."""
        if is_needed or (query, counts) != self.answered:
            self.answered = query, counts
            yield SocketReport(query.session, query.serial, counts=counts)


class SocketReporter:
    """A SocketReporter answers the queries of all load balancers. `leaving` is set when the agent begins to stop."""

    def __init__(self, leaving: asyncio.Event) -> None:
        self._leaving = leaving
        self._streams = set[_Stream]()
        self._asked = asyncio.Event()
        self._listeners = set[bytes]()  # These stay while no load balancer is connected.
        self._conditions = ConditionTracker()
        self.open = 0
        """The last scan found this many connections of the services that any load balancer has asked for."""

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
                    async for query in link.sockets(_messages(node, stream)):
                        stream.query = query_of(query)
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
            if asked := [stream.query for stream in self._streams if stream.query]:
                services = {service.listeners for query in asked for service in query.services}
                self._listeners = set[bytes]().union(*services)
            if queries or self._listeners:
                for stream, parts in await asyncio.to_thread(self._scan, queries, self._listeners):
                    for part in parts:
                        stream.parts.put_nowait(part)
            is_busy = was_asked or any(stream.reported for stream in self._streams)
            is_urgent = is_behind or self._leaving.is_set()
            least_s, times = WHILE_STOPPING if is_urgent else WHILE_REPORTING if is_busy else OTHERWISE
            events = (self._asked,) if self._leaving.is_set() else (self._asked, self._leaving)
            await first_of(*events, timeout_s=max(least_s, times * (time.monotonic() - began_s)))

    def _scan(
        self, queries: dict[_Stream, SocketQuery], listeners: set[bytes]
    ) -> list[tuple[_Stream, list[SocketReport]]]:
        """Return the next report for each stream. A scan that fails withdraws nothing."""
        try:
            found = accepted_connections(listeners) if listeners else Connections()
        except OSError as error:
            self._conditions.report(NOT_LISTED.because(str(error)))
            self.open = 0
            return [
                (stream, list(stream.counts(query, (UNKNOWN,) * len(query.services))))
                for stream, query in queries.items()
            ]
        self._conditions.clear(NOT_LISTED)
        self.open = len(found.keys)
        distinct = {query.services for query in queries.values()}
        records = {services: records_outside(services, found.keys) for services in distinct}
        return [
            (stream, list(stream.changes(query, found, records[query.services]))) for stream, query in queries.items()
        ]


async def _messages(node: str, stream: _Stream) -> AsyncIterator[pb.SocketReport]:
    yield pb.SocketReport(node=node)
    while True:
        yield report_message(await stream.parts.get())
