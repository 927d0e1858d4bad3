"""Probes members that seem to accept no connections, and keeps them ejected in the kernel until they do.

The packet path finds the suspects (bpf/nat/retry.c), and gale/core/health/checks/outliers.py decides what the results
mean.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import islice

import structlog

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.config.service import ip_version
from gale.core.health.checks.data_paths import OwnSources, nat_sources, tcp_check
from gale.core.health.checks.outliers import Outliers
from gale.core.health.checks.tally import CheckTarget
from gale.core.text.listing import join_some
from gale.dataplane.balancing.ejections import MemberPort
from gale.dataplane.dataplane import BpfDataplane
from gale.errors import DataplaneError
from gale.lb.checks.prober import Probe
from gale.lb.loop.feature import Feature
from gale.net.probe import Result
from gale.runtime.log import LogRateLimiter
from gale.runtime.pacing import until_multiple_s
from gale.types import LocalStatus

log = structlog.get_logger()

POLL_MS, IDLE_POLL_MS = 50, 1_000
AFTER_FLOW_MS = 3_000  # The polls stay frequent for this long after a new flow. Without flows, no node is suspected.
WATCHED_MAX = 64  # Further suspects are left to the packet path alone.
PORTS_MAX = 8  # At most this many ports are probed when a node falls silent.
PROBE_DELAYS_S = 0.0, 0.03, 0.06  # A round has several probes, so that one lost packet ejects nobody.
TIMEOUT_S = 1.5
ROUND_PAUSE_S = 0.2
REPORT_AFTER_MS = 5_000  # By then, a restart is usually over, or the member's health check has failed.
EJECTIONS = Condition("ejections")


class OutlierDetection(Feature):
    """OutlierDetection polls the kernel for suspects, and runs one task for each that probes it until it recovers."""

    name = "retries"

    def __init__(
        self,
        dataplane: Callable[[], BpfDataplane],
        outliers: Outliers,
        clock: Clock,
        sources: Callable[[], OwnSources],
        probe: Probe,
    ) -> None:
        super().__init__(clock)
        self._dataplane = dataplane
        self._outliers = outliers
        self._now_ms = clock.monotonic_ms
        self._sources = sources
        self._probe = probe
        self._new_flows = 0
        self._frequent_until_ms = 0
        self._polls = self.add_job(self._poll, None)
        self._polls.request()
        self._watches: dict[MemberPort, asyncio.Task[None]] = {}
        self._lasting: dict[MemberPort, str] = {}  # These ejections are reported, so that every status shows them.
        self._lines = LogRateLimiter("more members were marked than this")

    def idle_ms(self, now_ms: int) -> float:
        """Ask for no steps. The event loop runs the polls, each of which costs a small part of a step."""
        return math.inf

    def _poll(self) -> None:
        plane, now_ms = self._dataplane(), self._now_ms()
        self._polls.start()
        self._polls.request(until_multiple_s(IDLE_POLL_MS / 1_000, now_ms / 1_000))
        if not plane.directory.retry_listeners:
            return
        self._lines.settle(now_ms)
        suspects = plane.ejections.read()
        silent = self._outliers.next_silent_node(plane.ejections.silent_nodes(plane.view.nodes), now_ms)
        if suspects or plane.ejections.new_flows != self._new_flows:
            self._new_flows = plane.ejections.new_flows
            self._frequent_until_ms = now_ms + AFTER_FLOW_MS
        if now_ms < self._frequent_until_ms:
            self._polls.request(until_multiple_s(POLL_MS / 1_000, now_ms / 1_000))
        if silent is not None:
            suspects |= self._ports_of(silent)
        for member, listener in suspects.items():
            if member not in self._watches and len(self._watches) < WATCHED_MAX:
                self._watches[member] = asyncio.create_task(self._watch(member, listener))

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, refusing=self._outliers.reasons())

    def conditions(self) -> Iterable[Condition]:
        if self._lasting:
            yield EJECTIONS.because(f"new connections avoid {join_some(sorted(self._lasting.values()), 3)}")

    def close(self) -> None:
        super().close()
        for watch in self._watches.values():
            watch.cancel()

    def _ports_of(self, node: int) -> dict[MemberPort, int]:
        """Return the node's ports in the services that retry, each with the number of its listener."""
        plane = self._dataplane()
        addresses, generation = plane.view.nodes.get(node), plane.nodes.generation(node)
        if addresses is None or generation is None:
            return {}
        ports = (
            (MemberPort(node, addresses.port or port, generation, version), listener)
            for (service, port, version), listener in plane.directory.retry_listeners.items()
            if node in self._state.slot_owners(service)
        )
        return dict(islice(ports, PORTS_MAX))

    def _target(self, member: MemberPort, listener: int) -> CheckTarget | None:
        """Return a probe that takes the path of clients' packets, or None if the member gets no new flows anyway."""
        plane, shared = self._dataplane(), self._state.shared
        entry, node = plane.directory.entries.get(listener), plane.view.nodes.get(member.node)
        service = shared.by_name.get(plane.directory.service_of(entry)) if entry and entry.served else None
        if not entry or not service or not node or member.node not in self._state.slot_owners(service.name):
            return None
        if (plane.nodes.generation(member.node), node.port or entry.target_port) != (member.generation, member.port):
            return None
        all_sources = nat_sources(shared, service, self._sources())
        sources = [source for source in all_sources if ip_version(source) == member.version]
        address = node.address if member.version == 4 else node.address6
        is_reachable = sources and address and ip_version(address) == member.version
        return CheckTarget(address, tcp_check(member.port), min(sources)) if is_reachable else None

    async def _watch(self, member: MemberPort, listener: int) -> None:
        """Keep a suspect ejected for as long as its probes fail."""
        ejected, since_ms = False, self._now_ms()
        try:
            with suppress(DataplaneError):  # The map of ejections is full.
                while (target := self._target(member, listener)) and await self._fails(member, listener, target):
                    self._dataplane().ejections.eject(member, listener)
                    if not ejected and self._lines.allows(self._now_ms()):
                        log.info("new connections avoid a member", reason=self._outliers.reason(member))
                    ejected = True
                    if self._now_ms() - since_ms >= REPORT_AFTER_MS:
                        self._lasting[member] = self._outliers.reason(member)
                    await asyncio.sleep(ROUND_PAUSE_S)
                self._dataplane().ejections.restore(member)
                if target and ejected and self._lines.allows(self._now_ms()):
                    log.info("a member accepts connections again", address=target.address, port=member.port)
        finally:
            self._outliers.restore(member)
            self._lasting.pop(member, None)
            del self._watches[member]

    async def _fails(self, member: MemberPort, listener: int, target: CheckTarget) -> bool:
        """Send one round of probes, and return whether the member must be ejected. A late response ejects it early."""

        async def probe_after(delay_s: float) -> Result:
            await asyncio.sleep(delay_s)
            return await self._probe(target, TIMEOUT_S)

        started_ms = self._now_ms()
        late_s = self._outliers.eject_after_s(member, bool(self._dataplane().directory.entries[listener].affinity))
        probes = [asyncio.create_task(probe_after(delay_s)) for delay_s in PROBE_DELAYS_S]
        try:
            done, _ = await asyncio.wait(probes, timeout=late_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                self._dataplane().ejections.eject(member, listener)
                done, _ = await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for probe in probes:
                probe.cancel()
        best = min((probe.result() for probe in done), key=lambda result: result.problem)  # A pass has no problem.
        took_s = (self._now_ms() - started_ms) / 1_000
        return self._outliers.record(member, target, best.problem, best.error_number, took_s)
