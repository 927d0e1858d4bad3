"""Remembers why nodes' checks are refused, for the answers to the nodes."""

from collections.abc import Container

import structlog

from gale.contracts import Clock
from gale.core.apply import identity_conflict
from gale.core.commands import Passed, Report
from gale.core.outcome import Refusal
from gale.core.readiness import not_on_load_balancer
from gale.core.state import ClusterState, NodeInfo
from gale.log import LogRateLimiter

log = structlog.get_logger()

LISTED = (
    "lb.toml has it in [[node]], as a node without gale-node: stop gale-node there, or remove the [[node]] on all load"
    " balancers"
)
REFUSED_MAX = 1_000  # nodes whose refusal is remembered


class RefusedChecks:
    """Strangers can cause refusals, so both the lines and the memory are limited."""

    def __init__(self, clock: Clock) -> None:
        self.reasons: dict[tuple[str, str], str] = {}  # by name and address of a node
        self.lines = LogRateLimiter("more checks were refused than this")
        self.listed: Container[str] = ()  # names of nodes that load balancers check themselves (node_checks.py)
        self._clock = clock

    def reason_for(self, state: ClusterState, info: NodeInfo) -> str | None:
        """Why to refuse a node's check; None to take it."""
        beside = not info.address.startswith("127.") and any(at.startswith(f"{info.address}:") for at in state.members)
        if beside and (reason := not_on_load_balancer(state.shared, info.id, info.address, info.services)):
            return reason
        return LISTED if info.id in self.listed else identity_conflict(state, info)

    def why(self, info: NodeInfo) -> str:
        """Empty if the node's checks are taken."""
        return self.reasons.get((info.id, info.address), "")

    def note(self, refusals: tuple[Refusal, ...], report: Report) -> None:
        """Take the refusals of a report, and forget reasons that no longer hold."""
        refused = {refusal.node: refusal.reason for refusal in refusals}
        for observation in report.observations:
            if isinstance(observation, Passed):
                if reason := refused.get(observation.node.id):
                    self.refuse(observation.node, reason)
                else:
                    self.reasons.pop((observation.node.id, observation.node.address), None)

    def refuse(self, info: NodeInfo, reason: str) -> None:
        """Log each refusal once."""
        node = (info.id, info.address)
        if self.reasons.get(node) != reason:
            if len(self.reasons) >= REFUSED_MAX:
                self.reasons.pop(next(iter(self.reasons)))
            self.reasons[node] = reason
            if self.lines.may(self._clock.monotonic_ms()):
                log.warning("check refused", node=info.id, address=info.address, reason=reason)
