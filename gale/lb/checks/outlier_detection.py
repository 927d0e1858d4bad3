"""Probes members that seem to take no connections, and keeps them marked until they do (bpf/retry.c).

A mark is this load balancer's own, and changes nothing in the log.
"""

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Protocol

import structlog

from gale.contracts import Clock
from gale.core.checks.data_paths import OwnSources, nat_sources, tcp_check
from gale.core.checks.tally import CheckTarget
from gale.core.services.service import ip_version
from gale.core.state import ClusterState
from gale.core.view import View
from gale.dataplane.ejections import MemberPort
from gale.dataplane.listeners import Directory
from gale.errors import DataplaneError
from gale.lb.feature import Feature
from gale.log import LogRateLimiter
from gale.net.probe import Result
from gale.types import LocalStatus

log = structlog.get_logger()

LOOK_MS = 40
WATCHED_MAX = 64  # the packet path alone looks after further members
PORTS_MAX = 8  # that are probed when a node falls silent
REST_MS = 2_000  # until its silence counts again
DELAYS_S = 0.0, 0.03, 0.06  # of the probes of one round: a lost packet marks nobody
PATIENCE_S, TIMEOUT_S, PAUSE_S = 0.12, 1.5, 0.2
_OF_THE_MEMBER = "no answer", *map(os.strerror, (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES))


class EjectionTable(Protocol):
    """An EjectionTable holds the members that new flows avoid (gale/dataplane/ejections.py)."""

    def read(self) -> dict[MemberPort, int]: ...

    def silent_nodes(self, nodes: Iterable[int]) -> list[int]: ...

    def eject(self, member: MemberPort, listener: int) -> None: ...

    def restore(self, member: MemberPort) -> None: ...


class EjectingDataplane(Protocol):
    """An EjectingDataplane is the part of the running programs that outlier detection uses."""

    @property
    def ejections(self) -> EjectionTable: ...

    @property
    def directory(self) -> Directory: ...

    @property
    def view(self) -> View: ...

    def node_generation(self, number: int) -> int | None: ...


class OutlierDetection(Feature):
    name = "retries"

    def __init__(
        self,
        dataplane: Callable[[], EjectingDataplane],
        clock: Clock,
        sources: Callable[[], OwnSources],
        ask: Callable[[CheckTarget, float], Awaitable[Result]],
    ) -> None:
        self._dataplane, self._now_ms, self._sources, self._ask = dataplane, clock.monotonic_ms, sources, ask
        self._state = ClusterState()
        self._looked_ms = 0
        self._watches: dict[MemberPort, asyncio.Task[None]] = {}
        self._reasons: dict[MemberPort, str] = {}
        self._rests_ms: dict[int, int] = {}
        self._round_trips_s: dict[int, float] = {}
        self._lines = LogRateLimiter("more members were marked than this")

    def step(self, state: ClusterState) -> None:
        self._state, plane, now_ms = state, self._dataplane(), self._now_ms()
        if now_ms - self._looked_ms < LOOK_MS or not plane.directory.retry_listeners:
            return
        self._looked_ms = now_ms
        self._lines.settle(now_ms)
        suspects = plane.ejections.read()
        for node in plane.ejections.silent_nodes(plane.view.nodes):
            if now_ms >= self._rests_ms.get(node, 0):
                self._rests_ms[node] = now_ms + REST_MS
                suspects |= self._ports_of(node)
                break
        for member, listener in suspects.items():
            if member not in self._watches and len(self._watches) < WATCHED_MAX:
                self._watches[member] = asyncio.create_task(self._watch(member, listener))

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, refusing=tuple((member.node, why) for member, why in sorted(self._reasons.items())))

    def close(self) -> None:
        for watch in self._watches.values():
            watch.cancel()

    def _ports_of(self, node: int) -> dict[MemberPort, int]:
        plane = self._dataplane()
        addresses, generation = plane.view.nodes.get(node), plane.node_generation(node)
        if addresses is None or generation is None:
            return {}
        ports = (
            (MemberPort(node, addresses.port or port, generation, version), listener)
            for (service, port, version), listener in plane.directory.retry_listeners.items()
            if node in self._state.slot_owners(service)
        )
        return dict(islice(ports, PORTS_MAX))

    def _way(self, member: MemberPort, listener: int) -> CheckTarget | None:
        """As clients' packets go. None once this load balancer gives the member no new flows anyway."""
        plane, shared = self._dataplane(), self._state.shared
        entry, node = plane.directory.entries.get(listener), plane.view.nodes.get(member.node)
        service = shared.by_name.get(plane.directory.service_of(entry)) if entry and entry.served else None
        if not entry or not service or not node or member.node not in self._state.slot_owners(service.name):
            return None
        if (plane.node_generation(member.node), node.port or entry.target_port) != (member.generation, member.port):
            return None
        sources = [each for each in nat_sources(shared, service, self._sources()) if ip_version(each) == member.version]
        address = node.address if member.version == 4 else node.address6
        return CheckTarget(address, tcp_check(member.port), min(sources)) if sources and address else None

    async def _watch(self, member: MemberPort, listener: int) -> None:
        try:
            with suppress(DataplaneError):  # the map is full
                while (way := self._way(member, listener)) and (problem := await self._probe(member, listener, way)):
                    self._dataplane().ejections.eject(member, listener)
                    reason = f"{way.address} port {member.port}: {problem}"
                    if member not in self._reasons and self._lines.may(self._now_ms()):
                        log.info("new connections avoid a member", reason=reason)
                    self._reasons[member] = reason
                    await asyncio.sleep(PAUSE_S)
                self._dataplane().ejections.restore(member)
                if way and member in self._reasons and self._lines.may(self._now_ms()):
                    log.info("a member accepts connections again", address=way.address, port=member.port)
        finally:
            self._reasons.pop(member, None)
            del self._watches[member]

    async def _probe(self, member: MemberPort, listener: int, way: CheckTarget) -> str:
        """Why the member takes no connection. It is marked as soon as the answer is late, unless clients are bound."""

        async def ask(delay_s: float) -> Result:
            await asyncio.sleep(delay_s)
            return await self._ask(way, TIMEOUT_S)

        began_ms, bound = self._now_ms(), self._dataplane().directory.entries[listener].affinity
        patience_s = None if bound else PATIENCE_S + 2 * self._round_trips_s.get(member.node, 0)
        probes = [asyncio.create_task(ask(delay_s)) for delay_s in DELAYS_S]
        try:
            done, _ = await asyncio.wait(probes, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                self._dataplane().ejections.eject(member, listener)
                done, _ = await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in probes:
                each.cancel()
        problem = min(each.result().problem for each in done)
        if not problem and member not in self._reasons:
            self._round_trips_s[member.node] = (self._now_ms() - began_ms) / 1_000
        return problem if problem.startswith(_OF_THE_MEMBER) else ""
