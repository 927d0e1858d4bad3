"""Makes the load balancers replace their programs one after another (core/floating/swap_turns.py)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog

from gale.core.floating.swap_turns import IDLE, PREPARING, SETTLE_MS, SWAPPING, TURN_MS, SwapReport, awaited
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.manager import DataplaneManager
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.lb.floating.floating import FloatingAddresses

log = structlog.get_logger()


class SwapTurns(Feature):
    """SwapTurns reports this load balancer's stage to the others, and ends its turn once it could take over again."""

    name = "swap turns"

    def __init__(self, controller: Controller, floating: FloatingAddresses, manager: DataplaneManager) -> None:
        super().__init__(controller.clock)
        self._controller, self._floating, self._manager = controller, floating, manager
        self._leases, self._swapped_ms, self._was_out = controller.consensus.leases, -TURN_MS, False

    def step(self, state: ClusterState) -> None:
        controller, status, now_ms = self._controller, self._controller.consensus.status(), self._clock.monotonic_ms()
        is_done = self._manager.settled and not self._manager.awaits_secret and controller.reconciler.written is state
        stage = PREPARING if not is_done and self._takes_turns() else IDLE
        self._swapped_ms = now_ms if self._manager.is_swapping else self._swapped_ms
        if now_ms - self._swapped_ms < TURN_MS:
            is_out = not status.quorum or any(condition.blocks_addresses for condition in controller.conditions)
            self._was_out |= is_out
            recovers = self._was_out and (self._floating.situation().is_cut_off or self._floating.exchange.lacking())
            stage = SWAPPING if is_out or recovers or now_ms - self._swapped_ms < SETTLE_MS else stage
        self._leases.report_swap(SwapReport(now_ms, stage, status.applied_index))
        if stage != IDLE:
            controller.hurry()

    def _takes_turns(self) -> bool:
        """Return whether a swap may reset a link, and the programs still serve clients whom a wait would protect."""
        programs, own, wanted = self._manager.inspection, self._manager.settings.floating, self._state.shared.floating
        is_dead = programs.interface_recreated or (own and wanted and not any(a.same(b) for a in own for b in wanted))
        return programs.attachment is not None and programs.attachment.public_mode == "native" and not is_dead

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for the peers that go first. The turn outlasts the block."""
        me, reports, now_ms = self._controller.address, self._leases.swap_reports, self._clock.monotonic_ms
        began, served, logged = reports[me], {address.name for address in self._manager.settings.floating}, ""
        while self._takes_turns() and (peer := awaited(self._state, served, me, began, reports, now_ms())):
            if peer != logged:
                log.info("the new programs wait for another load balancer", load_balancer=(logged := peer))
            await self._controller.stepped()
        self._swapped_ms, self._was_out = now_ms(), False
        self.step(self._state)  # The report has to leave before the link goes down.
        yield
