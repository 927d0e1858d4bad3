"""Makes the load balancers load and swap their programs one after another (core/floating/swap_turns.py)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog

from gale.core.floating.swap_turns import IDLE, PREPARING, SETTLE_MS, SWAPPING, TURN_MS, SwapReport, awaited
from gale.core.state.cluster_state import ClusterState
from gale.core.state.floating_tables import continued
from gale.dataplane.manager import DataplaneManager
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.conditions import ConditionTracker

log = structlog.get_logger()


class SwapTurns(Feature):
    """SwapTurns reports this load balancer's stage to the others, and ends its turn once it could take over again."""

    name = "swap turns"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        programmed: ProgrammedState,
        loop_conditions: ConditionTracker,
        floating: FloatingAddresses,
        manager: DataplaneManager,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._programmed = programmed
        self._loop_conditions = loop_conditions
        self._floating = floating
        self._manager = manager
        self._leases = lb.consensus.leases
        self._is_loading = False
        self._swapped_ms = -TURN_MS  # when it last swapped programs in native XDP
        self._was_unavailable = False  # It has lost its link or its quorum since the swap.

    def step(self, state: ClusterState) -> None:
        manager, now_ms = self._manager, self._clock.monotonic_ms()
        is_current = manager.settled and not manager.awaits_secret and self._programmed.written is state
        has_turn = self._is_loading or self._has_turn(now_ms)
        stage = SWAPPING if has_turn else PREPARING if not is_current and self._takes_turns(state) else IDLE
        self._leases.report_swap(SwapReport(now_ms, stage, self._lb.consensus.status().applied_index))
        if stage != IDLE:
            self._scheduler.hurry()

    def _has_turn(self, now_ms: int) -> bool:
        """Return whether the last swap may still keep this load balancer from taking over for another one."""
        if now_ms - self._swapped_ms >= TURN_MS:
            return False
        is_ineligible = any(condition.blocks_addresses for condition in self._loop_conditions)
        if is_ineligible or not self._lb.consensus.status().quorum:
            self._was_unavailable = True
            return True
        if self._was_unavailable and (self._floating.situation().is_cut_off or self._floating.exchange.lacking()):
            return True
        return now_ms - self._swapped_ms < SETTLE_MS

    def _takes_turns(self, state: ClusterState) -> bool:
        """Return whether the programs serve clients whom a wait would protect. Those of a new cluster do not yet."""
        programs, own, wanted = self._manager.inspection, self._manager.loaded_floating, state.shared.floating
        serves = not (own and wanted) or any(state.floating[name].holder for name in continued(own, wanted))
        return serves and programs.attachment is not None and not programs.interface_recreated

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for the peers that go first. In native XDP, the turn outlasts the block."""
        me, reports, now_ms = self._lb.address, self._leases.swap_reports, self._clock.monotonic_ms
        self.step(self._state)
        own, running, logged = reports[me], self._manager.inspection, ""
        while self._takes_turns(state := self._state):
            served = continued(self._manager.loaded_floating, state.shared.floating)
            if not (peer := awaited(state, served, me, own, reports, now_ms())):
                break
            if peer != logged:
                log.info("the new programs wait for another load balancer", load_balancer=peer)
                logged = peer
            await self._scheduler.stepped()
        self._is_loading = True
        try:
            self.step(self._state)
            yield
        finally:
            self._is_loading, programs = False, self._manager.inspection
            if programs is not running and programs.attachment and programs.attachment.public_mode == "native":
                self._swapped_ms, self._was_unavailable = now_ms(), False
