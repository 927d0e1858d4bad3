"""Records what the status page shows of the past: an hour of traffic, and the outages of members.

Both stay in this process. The work is done in steps that the controller takes anyway, so it causes no wake-up.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from gale.contracts import Clock, Dataplane
from gale.core.health.checks.failed_members import failed_members
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState, MemberState
from gale.core.status.member_statistics import MemberStatistics, Outages, last_check
from gale.core.status.traffic import STEP_MS, History, TrafficRecord
from gale.core.steps import Steps
from gale.errors import DataplaneError
from gale.lb.loop.feature import Feature
from gale.lb.loop.reconciler import ProgrammedState
from gale.types import LocalStatus


class Statistics(Feature):
    """This feature implements gale.contracts.PastStatistics."""

    name = "statistics"

    def __init__(
        self,
        clock: Clock,
        dataplane: Dataplane,
        health: HealthTracker,
        programmed: ProgrammedState,
        local_status: Callable[[], LocalStatus],
    ) -> None:
        super().__init__(clock)
        self._dataplane = dataplane
        self._health = health
        self._programmed = programmed
        self._local_status = local_status
        self._started_ms = self._clock.monotonic_ms()
        self.traffic = TrafficRecord()
        self._outages = Outages()
        self._followed_state, self._followed_failing = self._state, 0  # as of the last update of the outages
        self.add_job(self._sample, self._until_sample_ms)
        self._following = self.add_job(self._follow_outages, None)

    def step(self, state: ClusterState) -> None:
        if state is not self._followed_state or self._count_failing() != self._followed_failing:
            self._following.repeat(1.0)

    def _count_failing(self) -> int:
        """Count the failing checks. A member that has never passed one fails without any change of the state."""
        return len(self._health.check_reasons) + len(self._health.detector.unhealthy)

    def _follow_outages(self) -> Steps[None]:
        self._followed_state, self._followed_failing = self._state, self._count_failing()
        failed = failed_members(self._state, self._local_status().reasons)
        return self._outages.follow(failed, self._clock.monotonic_ms())

    def _until_sample_ms(self, took_ms: int) -> int:
        """Return the whole seconds until the wall clock's next step, so that all machines sample together."""
        if self.traffic.counted_ms is None:
            return 1_000
        return (STEP_MS - self._clock.wall_ms() % STEP_MS + self._clock.monotonic_ms() % 1_000 + 999) // 1_000 * 1_000

    def _sample(self) -> Steps[None]:
        if self._programmed.attached:
            with suppress(DataplaneError):  # The charts have a gap then.
                counts = yield from self._dataplane.inspection.service_bytes()
                yield from self.traffic.add(counts, self._clock.monotonic_ms())

    @property
    def age_ms(self) -> int:
        return self._clock.monotonic_ms() - self._started_ms

    def history(self, names: Iterable[str]) -> History:
        return self.traffic.history(names, self._clock.monotonic_ms())

    def of_member(self, service: str, member: MemberState) -> MemberStatistics:
        now_ms = self._clock.monotonic_ms()
        outages = self._outages.of(service, member.name, now_ms)
        return MemberStatistics(last_check(self._health, member, now_ms), *outages)
