"""Finds the members of a service that the log has no verdict on yet.

The log learns of a server only when it passes a check, so one that has been dead from the start stays undecided here.
Whoever waits for a verdict must therefore also ask its own checks, or have a time limit.
"""

from gale.core.config.shared_config import Service
from gale.core.state.cluster_state import ClusterState, MemberState
from gale.core.state.listed_nodes import info_of


def expected_members(state: ClusterState, service: Service) -> list[MemberState]:
    """Return the members of a service, including the [[node]] entries that have never passed a check."""
    members, unanswered = state.members_of(service), state.unanswered_hostnames
    unresolved = (node for node in state.shared.written.by_hostname.values() if node.hostname in unanswered)
    for node in () if service.nodes else (*state.shared.nodes, *unresolved):
        if node.name not in state.nodes and info_of(node, 0).takes_implicitly(service):
            members.append(MemberState(node.name, None, 0, service.target_port, 1, int(node.backup), None, "unknown"))
    return members


def is_undecided(state: ClusterState, member: MemberState) -> bool:
    """Return whether a member has neither passed nor failed. A restored node has "left" until it passes."""
    if member.node and member.state == "left":
        return member.node.is_awaited or (member.node.info.agentless and member.node.info.id in state.shared.listed)
    return member.state in ("unknown", "joining")


def awaits_first_verdict(state: ClusterState, service: Service) -> bool:
    """Return whether a service has no member to give clients to, while some member is undecided."""
    if state.slot_owners(service.name):
        return False
    return any(is_undecided(state, member) for member in expected_members(state, service))
