"""Keeps gale from taking a live site's clients before it can serve them. core/bypass.py has the rules for ports."""

import math

from gale.core.bypass import has_never_served, has_rival, is_ready, shares_port, with_bypasses
from gale.core.conditions import Condition
from gale.core.first_verdict import awaits_first_verdict, expected_members
from gale.core.listing import join_some
from gale.core.services.service import split_port
from gale.core.shared_config import Service, SharedConfig
from gale.core.state import ClusterState
from gale.dataplane.listeners import service_tag
from gale.dataplane.manager import DataplaneManager
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.lb.machine.unassigned_addresses import describe_host

POLL_MS = 500
BYPASSED = Condition("bypass", event="new connections bypass gale", cleared_event="the bypass has ended")
NO_LISTENER = Condition("bypass without listener")


class Bypasses(Feature):
    """This feature tells the reconciler which services are bypassed, and what a first start has to wait for."""

    name = "local programs"

    def __init__(self, controller: Controller, dataplane: DataplaneManager) -> None:
        super().__init__(controller.clock)
        self._controller, self._dataplane = controller, dataplane
        self._is_first_start = False
        self._shared: SharedConfig | None = None
        self._services: tuple[Service, ...] = ()  # These have the value of `bypass` that applies.
        self._waiting: list[Service] = []  # These have not taken their ports yet, and another program listens there.
        self._bypassed: list[Service] = []
        controller.reconciler.services_for, controller.reconciler.awaited = self._services_for, self._awaited
        self.add_job(self._poll, POLL_MS)

    def _services_for(self, state: ClusterState, shared: SharedConfig) -> tuple[Service, ...]:
        """Return the services to write. The result stays the same object while nothing changes."""
        if shared is not self._shared:
            self._follow(state, shared, self._not_taken(state, shared))
        return self._services

    def _not_taken(self, state: ClusterState, shared: SharedConfig) -> list[Service]:
        """Return the services whose ports gale has not served on this machine so far."""
        if self._shared is None:
            self._is_first_start = self._controller.address not in state.load_balancers
        if self._controller.reconciler.attached:
            taken = {service.name for service in self._services if not service.bypass}
            return [service for service in shared.services if service.name not in taken]
        before = self._dataplane.inspection.bypassed_before
        return [
            service
            for service in shared.services
            if before.get(service_tag(service.name), self._is_first_start or has_never_served(state, service))
        ]

    def _follow(self, state: ClusterState, shared: SharedConfig, not_taken: list[Service]) -> None:
        """Find out which of these services must wait, and report all that are bypassed."""
        asked = [service for service in shared.services if service.bypass]
        rivalled = set[str]()
        if asked or not_taken:
            host = describe_host(self._dataplane.settings.public_addresses, sockets=True)
            rivalled = {service.name for service in (*asked, *not_taken) if has_rival(service, shared, state, host)}
        serving = [old for old in self._services if not old.bypass and self._controller.reconciler.attached]
        new = [s for s in not_taken if s.mode == "l4" and s.name in rivalled and not shares_port(s, serving)]
        unready = [service for service in new if not is_ready(state, service, self._controller.health.awaits_check)]
        self._waiting = [service for service in new if not service.bypass and shares_port(service, unready)]
        waiting = {service.name for service in self._waiting}
        if (services := with_bypasses(shared.services, waiting)) != self._services:
            self._services = services
            self._controller.wake()
        self._shared, self._bypassed = shared, [service for service in services if service.bypass]
        by_key = {service.name for service in self._bypassed} - waiting
        for kind, names, text in (
            (BYPASSED, waiting, "leaves its port to another program on this machine until a member is healthy"),
            (BYPASSED, by_key & rivalled, "has bypass = true, so another program on this machine gets its clients"),
            (NO_LISTENER, by_key - rivalled, "has bypass = true, but no other program listens for its clients"),
        ):
            message = f"service {join_some(sorted(names))} {text}" if names else ""
            self._conditions.report(kind.because(message, subject=text))

    def _poll(self) -> None:
        if self._shared and self._bypassed:
            self._follow(self._state, self._shared, self._waiting)

    def _awaited(self, state: ClusterState) -> str:
        """Name the first checks that are still running. Their services may now be served by IPVS or another machine."""
        if not self._is_first_start or not self._shared:
            return ""
        failing = self._controller.health.reasons_by_node(state, self._clock.monotonic_ms())
        pending = {*self._shared.listed, *self._shared.written.listed} - failing.keys()
        for service in self._services if pending else ():
            members = expected_members(state, service) if awaits_first_verdict(state, service) else ()
            if not state.reference or any(split_port(member.name)[0] in pending for member in members):
                return f"the first checks of service {service.name} have not ended"
        return ""

    def idle_ms(self, now_ms: int) -> float:
        return super().idle_ms(now_ms) if self._waiting else math.inf
