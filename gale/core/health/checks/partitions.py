"""Keeps a load balancer that was cut off from blaming the servers for their silence.

With a quorum, the others outvote it (health/electorate.py). Without one, nobody does. So while no server at all answers
it, it takes none out for being silent, which would only reset connections. The servers then get `checks_timeout` to be
heard again. They get that too when it returns to a cluster whose verdicts have replaced its own.
"""

from collections.abc import Iterable
from math import inf

from gale.core.health.checks.tally import CheckTarget, Tallies
from gale.core.state.cluster_state import DOWN


class PartitionGrace:
    """PartitionGrace decides which failures may be due to a partition, and are not reported yet."""

    def __init__(self) -> None:
        self.applies = False
        self._cut_off_ms = -inf
        self._unanswered: set[CheckTarget] = set()  # These checks got no answer during the grace, and are not up yet.

    def update(
        self, is_cut_off: bool, unanswered: set[CheckTarget], tallies: Tallies, timeout_ms: int, now_ms: int
    ) -> None:
        if is_cut_off:
            self._cut_off_ms = now_ms
        self.applies = now_ms - self._cut_off_ms < timeout_ms
        # A server that answers again stays excused while it collects the passes that `rise` asks for.
        rising = (target for target in self._unanswered if (tally := tallies.get(target)) and tally.passed)
        self._unanswered = {target for target in rising if tallies[target].verdict == DOWN}
        if self.applies:  # A command may have failed because of an answer, such as that of a demoted primary.
            self._unanswered.update(target for target in unanswered if not target.check.command)

    @property
    def is_over(self) -> bool:
        return not (self.applies or self._unanswered)

    def excuses(self, checks: Iterable[CheckTarget]) -> bool:
        return not self._unanswered.isdisjoint(checks)
