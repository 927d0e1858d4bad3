"""Keeps gale from taking a live site's clients before it can serve them (gale/core/machine/bypass.py)."""

import math
from contextlib import suppress

from gale.core.balancing.first_verdict import awaits_first_verdict, expected_members
from gale.core.conditions import Condition
from gale.core.config.service import split_port
from gale.core.config.shared_config import Service, SharedConfig
from gale.core.health.checks.tracker import HealthTracker
from gale.core.machine.bypass import at_ports_of, has_never_served, is_ready, with_bypasses, with_local_listeners
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import join_some
from gale.dataplane.listening.directory import service_tag
from gale.dataplane.manager import DataplaneManager
from gale.errors import HostError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler
from gale.lb.machine.unassigned_addresses import describe_host

POLL_MS = 500
BYPASSED = Condition("bypass", event="new connections bypass gale", cleared_event="the bypass has ended")
NO_LISTENER = Condition("bypass without listener")
_NOT_READ = SharedConfig()


class Bypasses(Feature):
    """This feature tells the reconciler which services are bypassed, and what a first start has to wait for."""

    name = "local programs"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        health: HealthTracker,
        programmed: ProgrammedState,
        dataplane: DataplaneManager,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._health = health
        self._programmed = programmed
        self._dataplane = dataplane
        self._is_first_start = self._is_new_cluster = False
        self._shared, self._last_host = _NOT_READ, Host("")
        self._services: tuple[Service, ...] = ()  # These have the value of `bypass` that applies.
        self._new: list[Service] = []  # These have found another program at their ports, and have not been ready since.
        self._polled: object = None  # This is None while there is nothing to watch.
        self.add_job(lambda: self._update(self._state) if self._polled else None, POLL_MS)

    def services_for(self, state: ClusterState, shared: SharedConfig) -> tuple[Service, ...]:
        """Return the services to write. The result stays the same object while nothing changes."""
        if shared is self._shared:
            return self._services
        if self._shared is _NOT_READ:
            self._is_first_start = self._lb.address not in state.load_balancers
            self._is_new_cluster = self._is_first_start and not state.nodes
        new = {service.name for service in self._new}
        serving = [old for old in self._services if not old.bypass and self._programmed.attached]
        if never_served := self._never_served(state, shared, {service.name for service in serving}):
            host = self._host()
            found = with_local_listeners(never_served, shared, state, host)
            new |= found - at_ports_of(never_served if found else [], serving, host)
        self._new = [service for service in shared.services if service.name in new and service.mode == "l4"]
        self._shared, self._polled = shared, "due"
        self._update(state)
        return self._services

    def _never_served(self, state: ClusterState, shared: SharedConfig, serving: set[str]) -> list[Service]:
        """Return the services whose ports gale has not served on this machine so far."""
        if self._programmed.attached:
            return [service for service in shared.services if service.name not in serving]
        before = self._dataplane.inspection.bypassed_before
        return [
            service
            for service in shared.services
            if before.get(service_tag(service.name), self._is_new_cluster or has_never_served(state, service))
        ]

    def _host(self) -> Host:
        with suppress(HostError, OSError):  # A lack of file descriptors must not keep services from being written.
            self._last_host = describe_host(self._dataplane.settings.public_addresses, sockets=True)
        return self._last_host

    def _update(self, state: ClusterState) -> None:
        """Find out which services must still wait, and report all that are bypassed."""
        shared, awaits_check = self._shared, self._health.awaits_check
        requested = [service for service in shared.services if service.bypass]
        unready = [service for service in self._new if not is_ready(state, service, awaits_check)]
        host = self._host() if requested or unready else self._last_host
        if (host, unready) == self._polled:
            return
        self._polled = (host, unready) if requested or unready else None
        listened = with_local_listeners([*requested, *self._new], shared, state, host) if self._polled else set()
        waiting = at_ports_of(self._new, unready, host) & listened
        kept = waiting | {service.name for service in unready}  # The other program may only be restarting.
        self._new = [service for service in self._new if service.name in kept]
        if (services := with_bypasses(shared.services, waiting, host)) != self._services:
            self._services = services
            self._scheduler.wake()
        bypassed = {service.name for service in services if service.bypass}
        by_key = bypassed & {service.name for service in requested}
        for kind, names, text in (
            (BYPASSED, bypassed - by_key, "leaves its port to another program here until a member is healthy"),
            (BYPASSED, by_key & listened, "has bypass = true, so another program on this machine gets its clients"),
            (NO_LISTENER, by_key - listened, "has bypass = true, but no other program listens for its clients"),
        ):
            message = f"service {join_some(sorted(names))} {text}" if names else ""
            self._conditions.report(kind.because(message, subject=text))

    def missing_checks(self, state: ClusterState) -> str:
        """Name the first checks that are still running. Their services may now be served by IPVS or another machine."""
        if not self._is_first_start:
            return ""
        failing = self._health.reasons_by_node(state, self._clock.monotonic_ms())
        pending = {*self._shared.listed, *self._shared.written.listed} - failing.keys()
        for service in self._services if pending else ():
            members = expected_members(state, service) if awaits_first_verdict(state, service) else ()
            if not state.reference or any(split_port(member.name)[0] in pending for member in members):
                return f"the first checks of service {service.name} have not ended"
        return ""

    def idle_ms(self, now_ms: int) -> float:
        return super().idle_ms(now_ms) if self._new else math.inf
