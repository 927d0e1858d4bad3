"""Describes a node: its state in a few words, and the reason for that state."""

from functools import cached_property
from typing import NamedTuple

from gale.core.health.checks.failed_members import Reasons, failed_on
from gale.core.state.cluster_state import ClusterState, Node, Phase
from gale.core.state.listed_nodes import list_name
from gale.core.status.events import operators_reasons
from gale.core.status.terms import node_state
from gale.core.text.listing import join_some
from gale.core.text.redaction import redact_record

FAILED_IN_MAX = 20


class NodeRow(NamedTuple):
    """A NodeRow has the fields of the message NodeStatus that are computed."""

    state: str
    reason: str
    failed_in: list[str]


class NodeRows:
    """NodeRows describes the nodes of one state, with the reasons that a load balancer has for failing checks."""

    def __init__(self, state: ClusterState, reasons: Reasons) -> None:
        self._state = state
        self._reasons = reasons

    def row(self, node: Node) -> NodeRow:
        state, name = self._state, node.info.id
        failed = list(failed_on(state, node, self._reasons))
        services = list(dict.fromkeys(member.service for member in failed))[:FAILED_IN_MAX]
        health = failed[0].reason if failed else ""
        if not_serving := self._reasons.nodes.get(name):
            health = f"{'does not pass its check' if node.info.agentless else 'does not serve'}: {not_serving}"
        elif not (health or node.info.agentless) and node.phase in (Phase.FAILED, Phase.LEFT):
            health = "no heartbeats arrive: the log of gale-node on that machine says why"
        reasons = (
            health,
            "open connections go on" if node.keeps_flows else "",
            self.why_taken_out(node, has_failed=bool(failed)),
            self._origin(node),
            node.info.why_not_in_all_services(state.shared.services),
            *(self._service_exceptions(node, how) for how in ("drained in", "left out of")),
        )
        words = node_state(node.phase.value, services, node.drained)
        return NodeRow(words, "; ".join(filter(None, reasons)), services)

    def why_taken_out(self, node: Node, has_failed: bool = False) -> str:
        """Say who has drained or banned a node, and why. The text is empty if nobody has."""
        is_banned = node.phase is Phase.BANNED and not has_failed
        if not (is_banned or node.drained):
            return node.stop_reason.replace("lb.toml", list_name(self._state.shared))
        return by_operator("banned" if is_banned else "drained", self._operators_reasons.get(node.info.id, ""))

    @cached_property
    def _operators_reasons(self) -> dict[str, str]:
        return operators_reasons(self._state.transitions)

    def _origin(self, node: Node) -> str:
        """Name the host names that have this node's address."""
        hostnames = self._state.shared.hostnames_by_address.get(node.info.address)
        return f"an address of {join_some(hostnames)}" if hostnames and node.phase is not Phase.LEFT else ""

    def _service_exceptions(self, node: Node, how: str) -> str:
        """Name the services that a node is "drained in" or "left out of", since its phase does not show that."""
        exceptions, names = self._state.shared.exceptions, (node.info.id, node.info.address)
        services = sorted({service for name in names for service in exceptions.get((name, how), ())})
        return f"{how} {join_some(services)}" if services else ""


def by_operator(done: str, why: str) -> str:
    return f"{done} by an operator: {redact_record(why)}" if why else f"{done} by an operator"


def checked_by(node: Node, also_probed: bool) -> str:
    """Say who checks a node. `also_probed` means that load balancers check it although it runs gale-node."""
    if node.info.agentless:
        return "load balancers"
    return "both" if also_probed else "gale-node"
