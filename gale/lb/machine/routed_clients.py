"""Collects the evidence on whether routers send clients to this machine. gale/core/status/routing.py judges it."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.config.service import ip_version
from gale.core.status.routing import RouteEvidence, has_served
from gale.dataplane.dataplane import BpfDataplane
from gale.lb.loop.feature import Feature
from gale.linux.netlink import dumps
from gale.linux.netlink.socket_owner import versions_connected_on
from gale.types import LocalStatus, Traffic

PAUSE_MS, PAUSE_FACTOR = 1_000, 20  # A round over thousands of services is followed by a pause this many times as long.
BGP_PORT = 179
SESSION_LOST = Condition("bgp session")


class RoutedClientsMonitor(Feature):
    """This feature reports the clients of routed addresses, and the loss of the machine's BGP sessions."""

    name = "routed clients"

    def __init__(self, programs: Callable[[], BpfDataplane], clock: Clock) -> None:
        super().__init__(clock)
        self._programs = programs
        self._evidence = RouteEvidence()
        self._traffic: Mapping[str, Traffic] | None = None  # The counters outlive gale-lb, so only increases count.
        self._withdrawn: tuple[str, ...] = ()
        self.add_job(
            lambda: self._round() if self._state.shared.routed else self._forget(),
            lambda round_ms: max(PAUSE_MS, PAUSE_FACTOR * min(round_ms, 250)),
        )

    def _forget(self) -> None:
        if self._traffic is not None:
            self._evidence, self._traffic = RouteEvidence(), None
            self._conditions.clear(SESSION_LOST)

    async def _round(self) -> None:
        sessions = await asyncio.to_thread(versions_connected_on, BGP_PORT)
        before, self._traffic = self._traffic, (await self._programs().counters()).services
        shared, now_ms, served = self._state.shared, self._clock.monotonic_ms(), set[str]()
        for name, new in self._traffic.items() if before is not None else ():
            old, service = (before or {}).get(name, Traffic()), shared.by_name.get(name)
            increase = new.in_packets - old.in_packets, new.out_packets - old.out_packets, new.flows - old.flows
            if service and min(increase) >= 0 and has_served(service.mode, service.protocols, *increase):
                served.update(service.addresses)
        present = {entry.address for entry in dumps.addresses()}
        self._withdrawn = tuple(address for address in shared.routed if address not in present)
        clients = self._programs().handshakes.take_clients()
        self._evidence.add(not self._withdrawn, sessions, clients, served.intersection(shared.routed), now_ms)
        lost = self._evidence.lost_sessions(now_ms, map(ip_version, shared.routed))
        versions = " and ".join(f"IPv{version}" for version in lost if self._withdrawn != shared.routed)
        self._conditions.report(
            SESSION_LOST.because(versions and f"the machine has lost its BGP session over {versions}")
        )

    def status(self, status: LocalStatus) -> LocalStatus:
        if status.unannounced is None:
            return status
        now_ms = self._clock.monotonic_ms()
        routed = (entry for entry in self._state.shared.floating if entry.routed and entry.public)
        return replace(
            status,
            evidence={**status.evidence, **{entry.name: self._evidence.of(entry.public, now_ms) for entry in routed}},
            withdrawn=self._withdrawn if status.unannounced else (),
            routed_clients=self._evidence.clients(now_ms),
        )
