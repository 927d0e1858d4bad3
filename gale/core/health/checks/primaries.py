"""Recognises a demoted database, and keeps a second primary out of a service whose check asks for `role = "master"`.

A Redis that has been replaced in a failover comes back as a primary, until Sentinel or an operator makes it a replica.
It then discards everything that clients have written to it. So the primary that is in use keeps the service for as long
as it passes its check. Each load balancer decides this before it votes, and takes the primary in use from the log.
"""

from gale.core.health.checks.causes import ROLE_UNKNOWN, WRONG_ROLE, has_wrong_role
from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.tally import CheckTarget, Subject, Tallies
from gale.core.state.cluster_state import DOWN, UP, ClusterState, NodeInfo
from gale.core.state.on_failure import MACHINE, member_endpoints


class RivalPrimaries:
    """RivalPrimaries finds the members that claim to be the primary while another member is in use as that."""

    def __init__(self) -> None:
        self.services: dict[Subject, set[str]] = {}  # the services in which each such member has a rival

    def review(self, state: ClusterState, plan: CheckPlan, tallies: Tallies, subject: Subject) -> str:
        """Look for the rivals of a member. Return why it must not be used, or an empty string if it may."""
        self.services.pop(subject, None)
        name, key = subject
        targets, node = plan.nodes[name].checks.get(key), state.nodes.get(name)
        if not (node and targets and targets[0].check.role == "master"):
            return ""
        tally = tallies[targets[0]]
        if not tally.passed and tally.verdict != UP:
            return ""
        required = node.info.requirements(state.shared).checks.get(key)
        # All services with this check share one vote, so the member stays out only if none of them needs it.
        is_needed = False
        rivals = set[str]()
        for service in (state.shared.by_name[service] for service in (required.services if required else ())):
            in_use: dict[str, NodeInfo] = {}
            for member in state.members_of(service):
                if member.node is node and member.key == key:
                    is_needed |= member.state in ("routing", "draining")
                elif member.node and member.state == "routing" and member.check and member.check.role == "master":
                    other = plan.nodes.get(member.node.info.id)
                    if other and member.key in other.checks and _is_primary(other.checks[member.key][0], tallies):
                        in_use[member.name] = member.node.info
            # The IPv4 and the IPv6 address of one server may be two members, which serve different clients.
            for version in state.client_versions(service):
                if not version or node.info.address_for(version):
                    found = {rival for rival, info in in_use.items() if not version or info.address_for(version)}
                    is_needed |= not found
                    rivals |= found
                    if found and tally.passed:
                        self.services.setdefault(subject, set()).add(service.name)
        return "" if is_needed or not rivals else f"it claims to be the primary, but {min(rivals)} already is"


def _is_primary(target: CheckTarget, tallies: Tallies) -> bool:
    """Return whether a member in use still counts as the primary. One lost probe does not change that."""
    tally = tallies[target]
    return tally.verdict != DOWN and not (tally.failed and has_wrong_role(target.check, tally.reason))


def is_demoted(state: ClusterState, plan: CheckPlan, tallies: Tallies, subject: Subject, node_reason: str) -> bool:
    """Return whether a subject fails a role check because it has another role, or another primary is in use.

    `node_reason` says why the whole node is not serving. It includes the result of an agent's role check.
    """
    name, key = subject
    targets = plan.nodes[name].checks.get(key, ()) if name in plan.nodes else ()
    reason = node_reason if key == MACHINE else ""
    has_denied = (has_wrong_role(target.check, tallies[target].reason) for target in targets if tallies[target].failing)
    if reason.startswith(WRONG_ROLE) or any(has_denied):
        return True
    is_primary = reason.startswith(ROLE_UNKNOWN) or any(target.check.selects_role == "master" for target in targets)
    if not is_primary or not (node := state.nodes.get(name)):
        return False
    services = (endpoint.service.name for endpoint in member_endpoints(state.shared, node, key))
    return any(state.slot_owners(service).difference(node.numbers) for service in services)
