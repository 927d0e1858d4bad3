"""Counts the servers that this load balancer reaches now, so that load balancers can be compared with each other."""

from typing import NamedTuple

from gale.core.checks.tally import CHECKS_IN_TIMEOUT
from gale.core.checks.tracker import HealthTracker
from gale.core.state import ClusterState


class ServerCount(NamedTuple):
    """A ServerCount is the number of checks that passed last time, plus the agents whose heartbeats arrive."""

    reached: int | None  # It is None if nothing could be measured.
    is_complete: bool  # Every check has a result.
    skew_ms: int  # Another load balancer may see the same change this much earlier or later.


def count_servers(health: HealthTracker, state: ClusterState, now_ms: int) -> ServerCount:
    """Count from the latest results. Votes would be too slow, and partly follow those of the holder."""
    results, is_complete = [], not health.plan.lacking_command
    skew_ms = state.shared.health.checks_timeout_ms // CHECKS_IN_TIMEOUT
    errors = health.doubt.local_errors
    for target in health.plan.subjects:
        if not target.is_data_path:
            tally = health.tallies[target]
            if tally.has_result and not (errors and target in errors):
                results.append(not tally.failed)
            else:
                is_complete = False
            skew_ms = max(skew_ms, target.check.interval_ms)
    for name, node in state.nodes.items():
        if not node.info.agentless and name not in health.second_checks:
            reports_to_all = node.info.reports_to >= len(state.load_balancers)
            results.append(health.detector.is_heard(name, now_ms) if reports_to_all else node.phase.forwards)
    return ServerCount(sum(results) if results else None, is_complete, skew_ms)
