"""Decides the health of nodes from the load balancers' votes, and moves nodes between their phases:

    joining ──rises──> routing ──falls──> failed ──rises──> routing
       ^                 │  ^ └─ too often ──> banned ──lifted──> joining
       │           drain │  │ undrain
     checks              v  │
       └── left <─────── draining ──falls──> failed (no fail is counted)

    any phase but banned ──goodbye──> left (no fail is counted)
    any phase ──an operator bans it──> banned

Each load balancer reports how many checks in a row it got from a node, up to `checks_before_routing` ("passed"), and 0
once it has heard nothing for `checks_timeout` ("missed"). Among the load balancers that vote:

    expected   how many the node reports to
    passed     those that have counted `checks_before_routing` checks
    missed     those at 0 after they had counted some

    rises when   2 * passed > expected          a majority has seen enough checks
    falls when   missed > passed                a majority of those with an opinion has lost it
    stays        otherwise

A load balancer that has just started and counts 1, 2, 3 has no opinion yet, so it cannot remove a node. One with a
broken link is one `missed` against two `passed`. How a load balancer arrives at its own count is in
health/checks/tracker.py.

A tie is decided by the load balancers that forward clients to the node. The node rises if all of them pass it, and
falls if none does. electorate.py says who they are, and who votes.
"""

from collections.abc import Callable, Mapping, Set
from dataclasses import replace
from enum import Enum
from itertools import islice

from gale.core.health.electorate import counted_voters, record_doubt, tie_breakers
from gale.core.health.member_health import evaluate_members, set_refusing_ports
from gale.core.state import commands as c
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Phase
from gale.core.state.listed_nodes import list_name, replaced_by
from gale.core.state.node_bans import fails_too_often, with_failure
from gale.core.state.on_failure import surviving_flows
from gale.core.state.outcome import Applied, Outcome, Refusal, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import LIVE_MACHINES_SINCE, ON_FAILURE_SINCE
from gale.core.wireguard.nodes import why_not_admitted


class HealthChange(Enum):
    """A HealthChange is what the votes mean for a node: it becomes healthy, it fails, or it stays as it is."""

    RISES = "rises"
    FALLS = "falls"
    STAYS = "stays"


def health_change(
    checks: Mapping[str, int],
    reports_to: int,
    voters: Set[str],
    needed: int,
    tie_breakers: Callable[[], Set[str]] = frozenset,
) -> HealthChange:
    """Count the votes on one node.

    checks        the consecutive checks that each load balancer has counted; one that never saw the node has no entry
    reports_to    how many load balancers the node says it reports to
    voters        the load balancers whose votes count
    needed        `checks_before_routing`
    tie_breakers  returns the voters that decide a tie; without any, the node falls
    """
    # The node says how many load balancers it reports to. Otherwise the first one to count three checks would be a
    # majority of one.
    opinions = [passed for load_balancer, passed in checks.items() if load_balancer in voters]
    without_vote = max(0, reports_to - len(checks))
    expected = len(opinions) + min(without_vote, len(voters - checks.keys()))
    passed, missed = sum(count >= needed for count in opinions), opinions.count(0)
    is_tie = passed > 0 and (2 * passed == expected or passed == missed)
    deciding = [checks.get(voter, 0) >= needed for voter in tie_breakers()] if is_tie else []
    if 2 * passed > expected or (2 * passed == expected and deciding and all(deciding)):
        return HealthChange.RISES
    if missed and missed >= passed and not any(deciding):
        return HealthChange.FALLS
    return HealthChange.STAYS


def screen_report(state: ClusterState, report: c.Report) -> tuple[c.Report, tuple[Refusal, ...]]:
    """Split a report into the observations that the state would accept now, and refusals of the others.

    Load balancers propose only the accepted part. Otherwise every heartbeat of a refused node would enter the log.
    """
    draft = StateBuilder(state, report.time_ms)
    accepted, refusals = [], []
    for observation in report.observations:
        if reason := _apply_observation(draft, report.load_balancer, observation):
            refusals.append(_refusal(observation, reason))
        else:
            accepted.append(observation)
    return replace(report, observations=tuple(accepted)), tuple(refusals)


def apply_report(draft: StateBuilder, report: c.Report) -> Outcome:
    reporter = report.load_balancer
    if reporter not in draft.load_balancers:
        return Rejected(f"load balancer {reporter} reports before it announced itself")
    if draft.state.ignored(reporter):
        return Rejected(f"load balancer {reporter} is ignored: {draft.state.differs(reporter)}")
    record_doubt(draft, reporter, report.doubt)
    results = [(observation, _apply_observation(draft, reporter, observation)) for observation in report.observations]
    refusals = tuple(_refusal(observation, reason) for observation, reason in results if reason)
    return Applied(draft.new_events(), refusals)


def _refusal(observation: c.Observation, reason: str) -> Refusal:
    return Refusal(observation.node.id if isinstance(observation, c.Passed) else observation.node, reason)


def _apply_observation(draft: StateBuilder, reporter: str, observation: c.Observation) -> str | None:
    """Apply one observation. Returns the reason if it is refused."""
    if isinstance(observation, c.Passed):
        return _apply_passed(draft, reporter, observation)
    node = draft.nodes.get(observation.node)
    if node is None:
        return "unknown node"
    if node.phase is Phase.LEFT and isinstance(observation, c.Goodbye):
        return None  # The node has said goodbye to another load balancer already.
    if node.phase in (Phase.BANNED, Phase.LEFT):
        return f"the node is {node.phase.value}"
    match observation:
        case c.Missed():
            if reporter in node.checks:
                node = draft.put(replace(node, checks={**node.checks, reporter: 0}))
                _evaluate_node(draft, node, observation.reason)
        case c.NotServing():
            node = draft.put(replace(node, checks={}))
            if node.phase.forwards:
                _fail_node(draft, node, f"says at {reporter} that it is not serving", observation.reason)
        case c.Goodbye():
            cause = f"said goodbye to {reporter}"
            if node.info.agentless:
                cause = f"is no longer in {list_name(draft.shared)} at {reporter}"
            left = draft.set_phase(node, Phase.LEFT, cause, checks={})
            may_keep = node.has_flows and not (node.info.agentless or draft.state.why_unsupported(LIVE_MACHINES_SINCE))
            if may_keep and surviving_flows(draft.shared, left).numbers:
                draft.put(replace(left, keeps_flows=True))
    return None


def _apply_passed(draft: StateBuilder, reporter: str, observation: c.Passed) -> str | None:
    """Count a node's passed checks, and add the node if it is new. Returns the reason if it is refused."""
    info, needed = observation.node, draft.policy.checks_before_routing
    if reason := identity_conflict(draft, info) or _why_no_known_service(draft, info):
        return reason
    if former := replaced_by(draft, info):
        draft.rename({former: info.id}, "gale-node runs on its machine now")
    node = draft.nodes.get(info.id)
    if node is None or node.info.address != info.address:
        if node:  # Another machine has taken over the name, so the results of the former one no longer count.
            node = replace(node, info=info, checks={}, results={}, refusing=(), keeps_flows=False)
        else:
            node = draft.admit(info)
        if node is None:
            return "the node table is full, and none of its nodes has failed or left"
    if node.phase is Phase.BANNED:
        return "the node is banned"
    if node.phase is Phase.LEFT:
        again = "answers" if info.agentless else "checks in at"
        node = draft.set_phase(node, Phase.JOINING, f"{again} {reporter} again")
    count = max(1, min(observation.count, needed))
    node = draft.put(replace(node, info=info, checks={**node.checks, reporter: count}))
    if node.phase is Phase.ROUTING and info.leaving:
        cause = f"is no longer in {list_name(draft.shared)} at {reporter}"
        if not info.agentless:
            cause = f"says at {reporter} that it is about to stop"
        node = draft.set_phase(node, Phase.DRAINING, cause)
    elif node.phase is Phase.DRAINING and not node.wants_drain:
        cause = f"is in {list_name(draft.shared)} at {reporter}"
        if not info.agentless:
            cause = f"says at {reporter} that it goes on"
        node = draft.set_phase(node, Phase.ROUTING, cause)
    _evaluate_node(draft, node)
    return None


def identity_conflict(known: ClusterState | StateBuilder, info: NodeInfo) -> str | None:
    """Return why a check must not count for the node that it names, or None if it may.

    While a name is in use or banned, it belongs to one address, and that address belongs to no other name.
    """
    if known.mesh and (reason := why_not_admitted(known.mesh, info)):
        return reason
    node = known.nodes.get(info.id)
    if node and node.info.address != info.address and (node.phase is Phase.BANNED or any(node.checks.values())):
        return (
            f"this name is taken by the node at {node.info.address}, but {info.address} uses it too: give each machine"
            " its own node.name, or set node.address if one machine connects from several addresses"
        )
    for address in info.addresses:
        for name in known.addresses.get(address, ()):
            if name != info.id:
                if known.nodes[name].phase is Phase.BANNED:
                    return f"its address {address} is banned as node {name}"
                if any(known.nodes[name].checks.values()) and name != replaced_by(known, info):
                    return f"its address {address} is taken by node {name}"
    return None


def _why_no_known_service(draft: StateBuilder, info: NodeInfo) -> str | None:
    """Return an error if a node names services of which none exists, and no service names the node."""
    services = draft.shared.by_name
    if (
        not info.services
        or not services
        or services.keys() & info.services
        or draft.shared.services_naming(info.id, info.address)
    ):
        return None
    return f"none of its services {', '.join(info.services)} exists: there are {', '.join(services)}"


def _evaluate_node(draft: StateBuilder, node: Node, reason: str = "") -> None:
    """Count the load balancers' votes on a node, and change its phase if they say so."""
    needed, info = draft.policy.checks_before_routing, node.info
    voters = counted_voters(draft, [voter for voter, count in node.checks.items() if count], node.checks)
    services = (service for service, _ in draft.shared.members_on(info.id, info.address, info.services))
    match health_change(node.checks, info.reports_to, voters, needed, lambda: tie_breakers(draft, services, voters)):
        case HealthChange.RISES if node.phase in (Phase.JOINING, Phase.FAILED):
            phase = Phase.DRAINING if node.wants_drain else Phase.ROUTING
            passing = sorted(voter for voter, count in node.checks.items() if voter in voters and count >= needed)
            draft.set_phase(node, phase, f"{needed} checks passed at {', '.join(passing)}")
        case HealthChange.FALLS if node.phase.forwards:
            missing = sorted(voter for voter, count in node.checks.items() if voter in voters and count == 0)
            _fail_node(draft, node, f"checks missed at {', '.join(missing)}", reason)


def _fail_node(draft: StateBuilder, node: Node, cause: str, reason: str) -> None:
    """Mark a node as failed, or ban it if it has failed too often. `reason` says why its check fails, if known."""
    if not draft.state.why_unsupported(ON_FAILURE_SINCE):
        if reason:
            members = draft.shared.members_on(node.info.id, node.info.address, node.info.services)
            names = list(dict.fromkeys(service.name for service, _ in islice(members, 4)))
            cause = f"{cause}: {reason[: c.REASON_MAX]}"
            if names:
                more = " and more" if len(names) > 3 else ""
                cause += f"; it is out of {', '.join(names[:3])}{more}"
        if surviving_flows(draft.shared, node).numbers:
            node = replace(node, keeps_flows=True)
            cause += "; open connections go on"
    if node.phase is not Phase.ROUTING:
        draft.set_phase(node, Phase.FAILED, cause)
        return
    node, limit = with_failure(draft, node), draft.policy.black_list_after_fails
    if fails_too_often(draft.policy, node):
        until_ms = draft.clock_ms + draft.policy.black_list_expiry_ms
        cause += f", fail {node.fails} of {limit}"
        draft.set_phase(node, Phase.BANNED, cause, checks={}, banned_until_ms=until_ms)
    else:
        draft.set_phase(node, Phase.FAILED, cause)


def forget_votes_of_others(draft: StateBuilder, members: tuple[str, ...]) -> None:
    """Drop the checks that nodes have passed at load balancers which are no longer members."""
    for _, node in sorted(draft.nodes.items()):
        if not node.checks.keys() <= set(members):
            node = draft.put(
                replace(node, checks={voter: count for voter, count in node.checks.items() if voter in members})
            )
            if node.phase.forwards and not node.checks:
                draft.set_phase(node, Phase.FAILED, "it reported to load balancers that are none any more")


def evaluate_all_nodes(draft: StateBuilder) -> None:
    """Count the votes on every node and member again, because the voters or the health policy have changed."""
    for name, node in sorted(draft.nodes.items()):
        if any(report.load_balancer not in draft.voters for report in node.refusing):
            node = set_refusing_ports(
                draft, node, (report for report in node.refusing if report.load_balancer in draft.voters)
            )
        _evaluate_node(draft, node)
        if node.results:
            evaluate_members(draft, draft.nodes[name], node.results)


def evaluate_disputed_nodes(draft: StateBuilder) -> None:
    """Count the votes again where they are not unanimous, because other load balancers may count or break ties now."""

    def is_disputed(votes: Mapping[str, object]) -> bool:
        return len(set(map(votes.get, draft.voters))) > 1

    for name in sorted(name for name, node in draft.nodes.items() if node.results or is_disputed(node.checks)):
        _evaluate_node(draft, draft.nodes[name])
        if disputed := {key: votes for key, votes in draft.nodes[name].results.items() if is_disputed(votes.by)}:
            evaluate_members(draft, draft.nodes[name], disputed)
