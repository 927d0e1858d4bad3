"""Defines the base class of gale-lb's optional parts. `Controller.features` lists the ones in use."""

import math
from collections.abc import Callable, Iterable

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.state.cluster_state import ClusterState
from gale.runtime.clock import SystemClock
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import EXPECTED_ERRORS, Interval, Job, Run, describe_error
from gale.types import LocalStatus


class Feature:
    """A Feature is a part of gale-lb that the controller steps. A subclass overrides only the methods that it needs.

    Work that must follow every commit belongs in `step`. Periodic work, and work that has to wait for something, is
    declared with `add_job`. If a step or a job fails, that is a problem until the same step or job succeeds.
    """

    name: str
    """This is the code of the problem that is reported if a step or a job fails. Every subclass must set it."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._state = ClusterState()  # as of the last step
        self._conditions = ConditionTracker()  # the feature's own findings
        self._jobs: list[Job] = []
        self._early_jobs: list[Job] = []
        self._failure = Condition(self.name)
        self.failures = ConditionTracker()
        """These are the errors of the last step, and of the last run of each job."""

    def add_job(
        self,
        work: Callable[[], Run],
        every_ms: Interval | None,
        *,
        early: bool = False,
        kind: Condition | None = None,
        retry_s: float | None = None,
    ) -> Job:
        """Declare work that is run at the first step, and then `every_ms` after each run. The Job has the details.

        With 0, it is run at every step unless its last run is unfinished. With None, it is run only on request. An
        `early` job also runs before the log has been read. A failure is reported as `kind`, if that is given.
        """
        failure, subject = self._failure if kind is None else kind, f"job {len(self._jobs)}"

        def report(error: str) -> None:
            if not error:
                self.failures.clear(failure, subject)
            elif failure.message:
                self.failures.report(failure.because(failure.message, error, subject=subject))
            else:
                self.failures.report(failure.because(error, subject=subject))

        job = Job(
            work, every_ms=every_ms, retry_s=retry_s, ended=report, clock=lambda: self._clock.monotonic_ms() / 1_000
        )
        self._jobs.append(job)
        if early:
            self._early_jobs.append(job)
        return job

    def advance(self, state: ClusterState, has_log: bool = True) -> None:
        """Take a step, and run the jobs that are due. Until the log has been read, only the early jobs run."""
        self._state = state
        if has_log:
            try:
                self.step(state)
            except EXPECTED_ERRORS as error:
                self.failures.report(self._failure.because(describe_error(error)))
            else:
                self.failures.clear(self._failure)
        for job in self._jobs if has_log else self._early_jobs:
            try:
                job.advance()
            except EXPECTED_ERRORS:
                continue  # The job has reported it.

    def step(self, state: ClusterState) -> None:
        """Follow the state. This is called after each commit, and every 50 ms or as `idle_ms` allows."""

    def idle_ms(self, now_ms: int) -> float:
        """Return how long this feature can wait for its next step. With 0, it gets one every 50 ms.

        Commits cause a step anyway, and there is one at each whole second (gale/runtime/pacing.py).
        """
        return min((job.idle_ms for job in self._jobs), default=math.inf)

    def status(self, status: LocalStatus) -> LocalStatus:
        """Return the status with this feature's fields filled in."""
        return status

    def conditions(self) -> Iterable[Condition]:
        """Return this feature's findings for the status. It is also called before the first step.

        A subclass may add conditions that are not in its tracker. Those are not logged.
        """
        return self._conditions

    async def leave(self) -> None:
        """Hand work over to other load balancers before a planned stop. Steps continue meanwhile."""

    def close(self) -> None:
        """Stop the jobs after the last step. A subclass extends this to release what it holds."""
        for job in self._jobs:
            job.stop()
