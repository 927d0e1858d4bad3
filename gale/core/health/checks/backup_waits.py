"""Decides when healthy members have waited long enough for those that go before them (balancing/priorities.py).

The log cannot tell a dead server from one whose first check is still running, so the leader asks its own checks.
"""

from itertools import islice

from gale.core.balancing.priorities import choose
from gale.core.config.service import Service, split_port
from gale.core.health.checks.tally import MACHINE, usual_interval_s
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import UP, ClusterState, MemberState
from gale.core.state.commands import StopWaiting

CONNECT_MS = 6_000  # A running gale-node connects within this time.
SERVICES_MAX = 100  # in one command


class BackupWaits:
    """BackupWaits times the waits. Followers do so too, so that an election does not prolong one."""

    def __init__(self, health: HealthTracker) -> None:
        self._health = health
        self._shared: object = None
        self._configured: dict[str, tuple[object, int]] = {}  # each service's members, and since when it has them
        self._since_ms: dict[str, int] = {}  # when each waiting service began to wait

    def due(self, state: ClusterState, wall_ms: int, now_ms: int) -> StopWaiting | None:
        """Return the command that ends the waits which are over, if there are any."""
        if state.shared is not self._shared:
            before, self._configured, self._shared = self._configured, {}, state.shared
            for name, service in state.shared.by_name.items():
                members = service.check, service.by_node.keys(), len(state.shared.nodes)
                is_same = name in before and before[name][0] == members
                self._configured[name] = before[name] if is_same else (members, now_ms)
        waiting = {name: choice.waiting for name, choice in state.choices.items() if choice.waiting is not None}
        self._since_ms = {name: self._since_ms.get(name, now_ms) for name in waiting}
        over = (item for item in waiting.items() if self._is_over(state, state.shared.by_name[item[0]], now_ms))
        return StopWaiting(wall_ms, priorities) if (priorities := dict(islice(over, SERVICES_MAX))) else None

    def _is_over(self, state: ClusterState, service: Service, now_ms: int) -> bool:
        choice, awaited = choose(state, service)
        if choice.member and now_ms - self._since_ms[service.name] < state.shared.health.checks_timeout_ms:
            # This move is for good. The backup may be back at once, or the next member may be about to fail as well.
            successors = (member for member in state.members_of(service) if member.priority == choice.waiting)
            is_failback = (choice.waiting or 0) < choice.priority
            if is_failback or not any(self._needs_ms(state, member, now_ms) for member in successors):
                return False
        return all(now_ms >= self._deadline_ms(state, service, member, now_ms) for member in awaited)

    def _deadline_ms(self, state: ClusterState, service: Service, member: MemberState, now_ms: int) -> float:
        timeout_ms = state.shared.health.checks_timeout_ms
        configured_ms = min(self._configured[service.name][1], self._since_ms[service.name])  # No edit prolongs a wait.
        needs_ms = self._needs_ms(state, member, now_ms)
        if needs_ms is None:
            return configured_ms + max(timeout_ms, CONNECT_MS)
        if needs_ms:
            return self._since_ms[service.name] + timeout_ms + (0 if member.state == "failed" else needs_ms)
        return 0 if member.state == "failed" else configured_ms + timeout_ms  # One failed probe is no verdict.

    def _needs_ms(self, state: ClusterState, member: MemberState, now_ms: int) -> float | None:
        """Return how long a member may need to pass its checks here, 0 if it fails them, or None if nothing tells."""
        health, policy, name = self._health, state.shared.health, split_port(member.name)[0]
        listed = (node.name for node in state.shared.nodes if node.address == name)
        name = member.node.info.id if member.node else next(listed, name)
        planned = health.plan.nodes.get(name)
        checks = planned.checks if planned else {}
        keys = checks.keys() & {MACHINE, member.key} if member.node or MACHINE in checks else checks
        failed = [any(health.tallies[target].failed for target in checks[key]) for key in keys]
        if any(failed) and (member.node or all(failed)):
            return 0
        is_heard = health.detector.is_heard(name, now_ms) and health.detector.status(name, now_ms) == UP
        if not (is_heard or (planned and planned.info.agentless)):
            return None
        gaps_ms = (max(target.check.interval_ms, target.check.timeout_ms) for key in keys for target in checks[key])
        return policy.checks_before_routing * max((1_000 * usual_interval_s(policy), *gaps_ms))
