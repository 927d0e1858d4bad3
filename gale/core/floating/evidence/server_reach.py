"""Counts the servers that this load balancer reaches now, so that load balancers can be compared with each other."""

from typing import NamedTuple

from gale.core.floating.reach import Span
from gale.core.health.checks.tally import CHECKS_IN_TIMEOUT
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import DOWN, ClusterState


class ServerCount(NamedTuple):
    """A ServerCount is the number of checks that passed last time, plus the agents whose heartbeats arrive."""

    reached: Span | None  # Only its `most` has the uncertain checks. It is None if nothing could be measured.
    any_server: Span | None  # This is 1 if some server answers, and otherwise 0.
    skews_ms: tuple[int, int] = 0, 0  # Another load balancer may see a change of each this much earlier or later.


def count_servers(health: HealthTracker, state: ClusterState, now_ms: int) -> ServerCount:
    """Count from the latest results. Votes would be too slow, and partly follow those of the holder.

    A slow check's new result is uncertain until the other load balancers have had the time to get it too.
    """
    results, uncertain, doubt = [], 0, health.doubt
    usual_ms = state.shared.health.checks_timeout_ms // CHECKS_IN_TIMEOUT
    hears = doubt.reaches_server(now_ms, remote=True)
    for target in health.plan.subjects:
        if not target.is_data_path:
            tally, check = health.tallies[target], target.check
            skew_ms = check.interval_ms + (0 if tally.failed else check.timeout_ms or check.interval_ms) - usual_ms
            if tally.has_result and not (doubt.local_errors and target in doubt.local_errors):
                may_be_chance = check.interval_ms > usual_ms and tally.failed and tally.verdict != DOWN
                is_certain = now_ms - tally.changed_ms >= skew_ms and not may_be_chance
                results.append(is_certain and not tally.failed)
                uncertain += not is_certain
            else:
                uncertain += 1
    for name, node in state.nodes.items():
        if not node.info.agentless and name not in health.second_checks:
            reports_to_all = node.info.reports_to >= len(state.load_balancers)
            results.append(health.detector.is_heard(name, now_ms) if reports_to_all else node.phase.forwards)
            hears = (node.phase.forwards and not reports_to_all) or hears
    if not results:
        return ServerCount(None, None)
    least, most = sum(results), sum(results) + uncertain
    any_server = Span(min(least, 1) if hears else 0, 0 if hears is False else min(most, 1))
    return ServerCount(
        None if health.plan.lacking_command else Span(least, most), any_server, (usual_ms, doubt.pace_ms)
    )
