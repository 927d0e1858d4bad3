"""Whether routers lead clients to this load balancer: announce = "route".

A routing daemon on this machine announces the public addresses while gale keeps them on the loopback interface.
"""

from dataclasses import replace

import structlog

from gale.core.state import ClusterState
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.lb.floating.floating import STOPPING, FloatingAddresses
from gale.types import LocalStatus

log = structlog.get_logger()

RENEW_MS = 400
NO_SOURCE = "it holds no floating source address for new connections: configure one for each load balancer"


class RouteAnnouncements(Feature):
    name = "routes"

    def __init__(self, controller: Controller, floating: FloatingAddresses) -> None:
        self._dataplane, self._floating = controller.dataplane, floating
        self._clock, self._local_status = controller.clock, controller.local_status
        self._renewed_ms: int | None = None
        self._holders: dict[str, int] = {}
        self.refusal: str | None = None
        """Why the addresses are not announced; empty while they are. None: gale does not announce them."""

    def step(self, state: ClusterState) -> None:
        routed = [address for each in self._dataplane.view.floating if each.routed for address in each.public]
        if not routed:
            self.refusal = None
            return
        if (holders := {name: each.index for name, each in state.floating.items()}) != self._holders:
            self._holders = holders
            self._dataplane.expect_flow_updates()
        now_ms, stops = self._clock.monotonic_ms(), self._floating.stopping and self.refusal != STOPPING.message
        if self._renewed_ms is not None and now_ms - self._renewed_ms < RENEW_MS and not stops:
            return
        refusal = self._refusal(state)
        self._dataplane.announce_routes(not refusal)
        self._renewed_ms = now_ms
        if refusal != self.refusal:
            addresses = ", ".join(routed)
            if refusal:
                log.warning("public addresses are not announced", addresses=addresses, reason=refusal)
            else:
                log.info("public addresses are announced", addresses=addresses)
            self.refusal = refusal

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, unannounced=self.refusal)

    def _refusal(self, state: ClusterState) -> str:
        local = self._local_status()
        if self._floating.stopping:
            return STOPPING.message
        if local.address in state.drained:
            return "it is drained"
        if reasons := local.not_ready_reasons:
            return reasons[0]
        if flows_missing := self._floating.exchange.flows_missing(state):
            return flows_missing.text
        needs_source = any(service.mode == "l4" for service in self._dataplane.view.services)
        return NO_SOURCE if needs_source and not local.leases else ""
