"""Reports faults of this load balancer's copy of the replicated state in the status, the metrics and /readyz."""

from collections.abc import Iterator
from pathlib import Path
from shlex import quote

from gale.contracts import Clock, Consensus
from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import ClusterState
from gale.lb.loop.feature import Feature
from gale.lb.loop.reconciler import Reconciler
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import on_disk

DISK_FAULT = Condition("disk")
SLOW_DISK = Condition("slow_disk")
RAFT_FAILS = Condition("raft")
DIVERGED = Condition("diverged")
TWO_LEADERS = Condition("two_leaders")
OUTDATED = Condition("outdated", severity=Severity.STATE, blocks_readiness=True)
STATE_REPLACED = Condition("replaced_state")
POLL_MS = 2_000


class ReplicaMonitor(Feature):
    """The ReplicaMonitor reports a failing disk or Raft tick, a diverged or replaced state, and a second leader.

    `directory` is the state directory, where the replica saves each state before replacing it. That problem lasts until
    an operator moves the saved file away.
    """

    name = "replica"

    def __init__(
        self,
        consensus: Consensus,
        clock: Clock,
        reconciler: Reconciler,
        loop_conditions: ConditionTracker,
        directory: Path,
    ) -> None:
        super().__init__(clock)
        self._reconciler = reconciler
        self._loop_conditions = loop_conditions
        self._consensus = consensus
        self._directory = directory
        self._replacements = 0
        self._scanning = self.add_job(self._scan_saved_states, POLL_MS)

    def step(self, state: ClusterState) -> None:
        """Replan the maps after the state was replaced."""
        replacements = self._consensus.status().replacements
        if replacements != self._replacements:
            self._replacements = replacements
            self._scanning.request()
            # The new state may have the same generation as the old one, so the reconciler would not notice it.
            self._reconciler.plan_again()

    async def _scan_saved_states(self) -> None:
        if kept := await on_disk(lambda: max(self._directory.glob("replaced-*.backup"), default=None)):
            message = (
                f"its state differed from the cluster's and was replaced. {kept} has the former state: compare them"
                f" with gale-ctl restore --force --dry-run {quote(str(kept))}, and then move that file elsewhere"
            )
            self._loop_conditions.report(STATE_REPLACED.because(message))
        else:
            self._loop_conditions.clear(STATE_REPLACED)

    def conditions(self) -> Iterator[Condition]:
        """Yield the faults that the replica has found and logged itself.

        They are not reported in `step`, because no step runs while the replica has not caught up.
        """
        status = self._consensus.status()
        yield DISK_FAULT.because(status.disk)
        yield SLOW_DISK.because(status.slow_disk)
        yield RAFT_FAILS.because(
            status.error and "Raft fails, so this load balancer may follow no changes", status.error
        )
        yield DIVERGED.because(status.diverged)
        yield TWO_LEADERS.because(status.two_leaders)
        yield OUTDATED.because(status.outdated)
