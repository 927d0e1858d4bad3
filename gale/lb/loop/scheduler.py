"""Decides when the control loop takes its steps, and lets other tasks ask for a step or wait for one."""

import asyncio
from collections.abc import Callable

from gale.contracts import Clock
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState
from gale.runtime.pacing import ACTIVE_MS, Pacer

STEP_S = 0.05


class StepScheduler:
    """The StepScheduler causes a step after each event, and one every 50 ms unless all parts can wait longer."""

    def __init__(self, clock: Clock) -> None:
        self._pacer = Pacer(STEP_S, clock.monotonic_ms)
        self._stepped = asyncio.Event()
        self.rest_ms = 0
        """The pause after the last step was planned to be this much longer than STEP_S."""

    def wake(self) -> None:
        """Take the next step now, because something has changed."""
        self._pacer.wake()

    def hurry(self, for_ms: int = ACTIVE_MS) -> None:
        """Take the next step within 50 ms, because something may have changed, and keep that pace for this long."""
        self._pacer.hurry(for_ms)

    def wake_if_health_changed(self, health: HealthTracker, state: ClusterState) -> None:
        """Take a step if the health tracker needs one. Call it after giving the tracker a heartbeat or a result."""
        if health.report_is_urgent:
            health.report_is_urgent = False
            self.wake()
        elif self._pacer.is_resting and health.needs_attention(state):
            self.hurry()

    async def stepped(self) -> None:
        """Return after the next step."""
        await self._stepped.wait()

    async def stepped_or_resting(self) -> None:
        """Return as soon as the loop is known to work: at once if it rests, and otherwise after the next step."""
        if not self._pacer.is_resting:
            await self.stepped()

    async def pause(self, pause_s: float) -> None:
        """Sleep for `pause_s`, or until the next step if the control loop rests. Loops that poll thus rest with it."""
        await (self.stepped() if self._pacer.is_resting else asyncio.sleep(pause_s))

    async def run(
        self, step: Callable[[], None], idle_ms: Callable[[int], float], shorten: Callable[[float], float]
    ) -> None:
        """Call `step` until cancelled.

        `idle_ms` takes the time, and returns how long all parts can wait. `shorten` takes a pause in seconds just
        before it begins, and may return a shorter one.
        """
        while True:
            self._pacer.start_round()
            step()
            pause_s = self._pacer.plan_pause_s(idle_ms)
            self.rest_ms = round(1_000 * (pause_s - STEP_S))
            self._stepped.set()
            self._stepped = asyncio.Event()
            await asyncio.sleep(0)  # A task that wakes the loop at every step must not starve the other tasks.
            await self._pacer.pause(shorten(pause_s))
