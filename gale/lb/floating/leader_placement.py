"""Hands leadership over while the leader holds a floating address. core/floating/leader_placement.py has the rules."""

import structlog

from gale.core.floating.leader_placement import better_leaders, ruled_out_by_operator
from gale.errors import ConsensusError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.runtime.pacing import REST_MAX_MS
from gale.runtime.runner import Run

log = structlog.get_logger()

FIRST_PAUSE_MS, LONGEST_PAUSE_MS = 30_000, 3_600_000
"""The pause after an attempt doubles from one to the other, because a successor may keep losing the leadership."""


class LeaderPlacement(Feature):
    """LeaderPlacement keeps the leadership on a load balancer without floating addresses, if there is one."""

    name = "leader placement"

    def __init__(self, lb: LocalLoadBalancer) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._checked = 0, 0  # the term and the newest event at the last check
        self._ruled_out = frozenset[str]()  # This is remembered, because the state keeps only the newest events.
        self._retry_ms = self._pause_ms = 0
        self.add_job(self._check, REST_MAX_MS)

    def _check(self) -> Run:
        state = self._state
        if not state.floating or state.leader != self._lb.address or not self._lb.leads:
            return None
        me, term = self._lb.address, self._lb.consensus.status().term
        checked = term, state.last_event
        if checked != self._checked:
            remembered = self._ruled_out if term == self._checked[0] else frozenset()
            self._checked, self._ruled_out = checked, remembered | ruled_out_by_operator(state, me)
        if self._clock.monotonic_ms() < self._retry_ms or not better_leaders(state, me):
            return None
        to = next((name for name in self._lb.consensus.leases.successors() if name not in self._ruled_out), None)
        return self._hand_over(to) if to else None

    async def _hand_over(self, to: str) -> None:
        log.info("handing leadership over, so that a failover of this machine's addresses needs no election", to=to)
        now_ms = self._clock.monotonic_ms()
        is_repeated = self._pause_ms and now_ms - self._retry_ms < LONGEST_PAUSE_MS
        self._pause_ms = min(2 * self._pause_ms, LONGEST_PAUSE_MS) if is_repeated else FIRST_PAUSE_MS
        self._retry_ms = now_ms + self._pause_ms
        try:
            await self._lb.consensus.hand_over(to)
        except ConsensusError as error:
            log.warning("leadership was not handed over", reason=str(error), next_attempt_s=self._pause_ms // 1_000)
