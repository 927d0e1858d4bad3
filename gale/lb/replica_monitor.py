"""Reports faults of this load balancer's copy of the replicated state in the status, the metrics and /readyz."""

from collections.abc import Iterator
from pathlib import Path

from gale.core.conditions import Condition, Severity
from gale.core.state import ClusterState
from gale.lb.controller import Controller
from gale.lb.feature import Feature

DISK_FAULT = Condition("disk")
DIVERGED = Condition("diverged")
OUTDATED = Condition("outdated", severity=Severity.STATE, blocks_readiness=True)
STATE_REPLACED = Condition("replaced_state")
POLL_MS = 2_000


class ReplicaMonitor(Feature):
    """The ReplicaMonitor reports a failing disk, a diverged state, and a state that had to be replaced.

    `directory` is the state directory, where the replica saves each state before replacing it. That problem lasts until
    an operator moves the saved file away.
    """

    def __init__(self, controller: Controller, directory: Path) -> None:
        self._controller = controller
        self._consensus = controller.consensus
        self._directory = directory
        self._replacements = 0
        self._poll_at_ms = 0

    def step(self, state: ClusterState) -> None:
        """Replan the maps after the state was replaced, and look for saved states every two seconds."""
        now_ms = self._controller.clock.monotonic_ms()
        replacements = self._consensus.status().replacements
        if replacements != self._replacements:
            self._replacements = replacements
            self._poll_at_ms = now_ms
            # The new state may have the same generation as the old one, so the reconciler would not notice it.
            self._controller.reconciler.plan_again()
        if now_ms < self._poll_at_ms:
            return
        self._poll_at_ms = now_ms + POLL_MS
        if kept := max(self._directory.glob("replaced-*.backup"), default=None):
            message = (
                f"its state differed from the majority's and was replaced. {kept} has the former state: compare them"
                " with gale-ctl restore --force --dry-run, and then move that file elsewhere"
            )
            self._controller.conditions.report(STATE_REPLACED.because(message))
        else:
            self._controller.conditions.clear(STATE_REPLACED)

    def conditions(self) -> Iterator[Condition]:
        """Yield the faults that the replica has found and logged itself.

        They are not reported in `step`, because no step runs while the replica has not caught up.
        """
        status = self._consensus.status()
        yield DISK_FAULT.because(status.disk)
        yield DIVERGED.because(status.diverged)
        yield OUTDATED.because(status.outdated)
