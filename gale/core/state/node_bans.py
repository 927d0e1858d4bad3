"""Decides when a node is banned for failing too often, and when such a ban ends.

A ban protects clients from a server that comes and goes. That helps only while they have another one, so a service's
last member is not banned, and a ban ends early when a service has no other member left.
"""

from dataclasses import replace

from gale.core.config.shared_config import HealthPolicy
from gale.core.forwarding.view import table_for
from gale.core.state.cluster_state import ClusterState, Node, Phase
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import LENIENT_BANS_SINCE


def fails_too_often(policy: HealthPolicy, node: Node) -> bool:
    """Return whether a node's failures call for a ban. This tells such a ban from an operator's."""
    return 0 < policy.black_list_after_fails <= node.fails


def with_failure(draft: StateBuilder, node: Node) -> Node:
    """Count a failure. Earlier ones are forgotten once `black_list_expiry` has passed without one."""
    if draft.state.why_unsupported(LENIENT_BANS_SINCE):
        return replace(node, fails=node.fails + 1)
    is_recent = draft.clock_ms - node.failed_ms < draft.policy.black_list_expiry_ms
    node = replace(node, fails=node.fails + 1 if is_recent else 1, failed_ms=draft.clock_ms)
    if fails_too_often(draft.policy, node) and _service_in_need(draft.state, node):
        return replace(node, fails=draft.policy.black_list_after_fails - 1)
    return node


def why_ban_ends(state: ClusterState, node: Node, now_ms: int) -> str:
    """Return why a node's ban has to be lifted now, or an empty string if it has none or the ban goes on."""
    if node.banned_until_ms is None:
        return ""
    if node.banned_until_ms <= now_ms:
        return "its ban has ended"
    is_automatic = node.phase is Phase.BANNED and node.failed_ms and fails_too_often(state.shared.health, node)
    service = _service_in_need(state, node) if is_automatic else ""
    return service and f"its ban ends early, because service {service} has no other member"


def _service_in_need(state: ClusterState, node: Node) -> str:
    """Return one of the node's services in which no other node gets clients of some IP version, or an empty string."""
    for service, _ in state.shared.members_on(node.info.id, node.info.address, node.info.services):
        for version in filter(node.info.address_for, service.node_versions):
            table = state.tables.get(table_for(service.name, version, state.tables))
            if table and table.numbers.issubset(node.numbers):
                return service.name
    return ""
