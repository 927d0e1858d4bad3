"""Decides the health of members, from the load balancers' votes on their checks.

A member is a node's part in one service, and can fail while the node keeps serving others. Each load balancer runs the
members' checks and reports the results that have changed, and the majority decides.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain

from gale.core.config.check import Check
from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import SharedConfig
from gale.core.health.electorate import counted_voters, record_doubt, tie_breakers
from gale.core.state.cluster_state import BLOCKED, DOWN, DRAIN, UP, ClusterState, Node, Phase, Refusing, Votes
from gale.core.state.commands import REASON_MAX, REPORT_BYTES_MAX, CheckResult, RefusingPorts, ReportMembers
from gale.core.state.legacy import whole_node_checks
from gale.core.state.on_failure import ALL_PORTS, surviving_flows
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.core.steps import Steps
from gale.core.text.listing import join_some
from gale.core.versions import ON_FAILURE_SINCE

_STATE_NAMES = {"": "joining", UP: "routing", DRAIN: "draining", DOWN: "failed"}


@dataclass(frozen=True, slots=True)
class NodeCheckPlan:
    """A NodeCheckPlan lists the checks that a load balancer runs against one node."""

    listed: ListedNode | None  # This is None if the node runs gale-node and has no [[node]] entry.
    address: str  # This is empty until its gale-node has checked in.
    # All of these must pass. Without any, a listed node is healthy while one of `members` is not down.
    machine: tuple[Check, ...]
    members: Mapping[str, Check]  # by key


def checks_to_run(state: ClusterState, file: SharedConfig) -> Mapping[str, NodeCheckPlan]:
    """Return the check plan of each node that has one, by name."""
    names = dict.fromkeys((*state.in_force(file).listed, *state.nodes))
    return {name: plan for name in names if (plan := node_check_plan(state, file, name))}


def node_check_plan(state: ClusterState, file: SharedConfig, name: str) -> NodeCheckPlan | None:
    """Return the checks that a load balancer with this file runs against a node, or None if there are none.

    A command runs only if the local file has it too, because access to the log must not allow running programs.
    """
    shared = state.in_force(file)
    listed = shared.listed.get(name)
    node = state.nodes.get(name)
    plan = None

    def allowed(check: Check) -> bool:
        return not check.command or check.command in file.commands

    if listed and ":" in listed.address and not state.config_in_log:
        listed = None  # Older versions must not learn of a node without IPv4.
    if listed and listed.named_only:
        there = state.node_at(listed.address)
        if (there and not there.info.agentless) or not state.config_in_log:
            # Either its gale-node reports for it, or older versions would take it for a node of all services.
            listed = None
    if listed:
        requirements = shared.requirements(name, listed.address)
        if state.config_in_log:
            machine = requirements.machine
            members = {key: required.check for key, required in requirements.checks.items() if listed.address}
        else:
            machine, members = whole_node_checks(listed, requirements), {}
        plan = NodeCheckPlan(
            listed, listed.address, machine, {key: check for key, check in members.items() if allowed(check)}
        )
        if not all(map(allowed, machine)):  # No other check may decide on the node in its place.
            plan = NodeCheckPlan(listed, listed.address, (), {})
    checked = node and not node.info.agentless and state.config_in_log and shared.checks_members
    if checked and node and (checks := node.info.requirements(shared).checks):
        plan = plan or NodeCheckPlan(None, "", (), {})
        members = {key: required.check for key, required in checks.items() if allowed(required.check)}
        plan = replace(plan, address=plan.address or node.info.address, members=members)
    return plan


def next_report(
    state: ClusterState,
    me: str,
    seen: Mapping[tuple[str, str], str],
    time_ms: int,
    reasons: Mapping[tuple[str, str], str] | None = None,
    refusing: Iterable[RefusingPorts] = (),
) -> ReportMembers | None:
    """Return a report of the results that the log does not have yet, or None if there is nothing to report.

    `seen` maps a node's name and a check's key to the result, and `reasons` maps them to why it is not up. `refusing`
    goes into the report first, because the log must have it before the results that it explains.
    """

    def is_new(name: str, key: str, result: str) -> bool:
        node = state.nodes.get(name)
        if node is None or ((votes := node.results.get(key)) and votes.by.get(me) == result):
            return False
        wanted = node.info.requirements(state.shared).checks.get(key)
        return wanted is not None and (votes is not None or result != UP or not wanted.presumed)

    if not state.config_in_log or me not in state.load_balancers or state.ignored(me):
        return None
    supported_reasons = reasons if reasons and not state.why_unsupported(ON_FAILURE_SINCE) else {}
    updates = (
        CheckResult(*subject, result, "" if result == UP else supported_reasons.get(subject, "")[:REASON_MAX])
        for subject, result in seen.items()
        if is_new(*subject, result)
    )
    ports: list[RefusingPorts] = []
    results: list[CheckResult] = []
    capacity = REPORT_BYTES_MAX
    for item in chain[RefusingPorts | CheckResult](refusing, updates):
        payload = 3 * len(item.ports) if isinstance(item, RefusingPorts) else len(item.reason.encode())
        capacity -= 20 + len(item.node) + len(item.check) + payload
        if capacity < 0:
            break
        if isinstance(item, RefusingPorts):
            ports.append(item)
        else:
            results.append(item)
    return ReportMembers(time_ms, me, tuple(results), tuple(ports)) if results or ports else None


# These functions apply committed commands to the state.


def apply_member_report(draft: StateBuilder, report: ReportMembers) -> Outcome:
    """Record one load balancer's results as its votes, and count the votes again."""
    reporter = report.load_balancer
    if not draft.state.config_in_log or reporter not in draft.load_balancers or draft.state.ignored(reporter):
        return Rejected(f"the results of load balancer {reporter} do not count")
    record_doubt(draft, reporter, report.doubt)
    votes_by_node: dict[str, dict[str, Votes]] = {}
    supported = not draft.state.why_unsupported(ON_FAILURE_SINCE)  # Older versions skip ports and reasons.
    _apply_refusing_ports(draft, reporter, report.refusing if supported else ())
    for reported in report.results:
        node = draft.nodes.get(reported.node)
        if (
            node
            and reported.result in (UP, DRAIN, DOWN, BLOCKED)
            and reported.check in node.info.requirements(draft.shared).checks
        ):
            votes = node.results.get(reported.check, Votes())
            by = {**votes.by, reporter: reported.result}
            if set(by.values()) == {UP}:
                reason = ""
            elif supported and reported.reason:
                reason = reported.reason[:REASON_MAX]
            else:
                reason = votes.reason
            votes_by_node.setdefault(reported.node, {})[reported.check] = Votes(by, votes.result, reason)
    for name, results in votes_by_node.items():
        evaluate_members(draft, draft.nodes[name], results)
    return Applied(draft.new_events())


def _apply_refusing_ports(draft: StateBuilder, reporter: str, updates: Iterable[RefusingPorts]) -> None:
    by_node: dict[str, dict[str, tuple[int, ...]]] = {}
    for update in updates:
        by_node.setdefault(update.node, {})[update.check] = update.ports
    for name, checks in by_node.items():
        if node := draft.nodes.get(name):
            others = [known for known in node.refusing if known.load_balancer != reporter or known.check not in checks]
            own = [Refusing(reporter, key, ports) for key, ports in checks.items() if ports]
            set_refusing_ports(draft, node, others + own)


def set_refusing_ports(draft: StateBuilder, node: Node, refusing: Iterable[Refusing]) -> Node:
    """Set who vouches for a node. One that has failed or left may thereby lose the flows that it had kept."""
    changed = replace(node, refusing=tuple(sorted(refusing)))
    if node.phase is Phase.FAILED and any(entry.ports == ALL_PORTS for entry in changed.refusing):
        changed = replace(changed, keeps_flows=bool(surviving_flows(draft.shared, changed).numbers))  # after a silence
    elif changed.keeps_flows and not surviving_flows(draft.shared, changed).numbers:
        changed = replace(changed, keeps_flows=False)
    if node.keeps_flows and not changed.keeps_flows:
        phase = node.phase.value
        cause = "its connections have ended, its machine no longer answers, or it has lost its role"
        draft.record(f"node {node.info.id}", f"{phase}, keeps its connections", phase, cause)
    return draft.put(changed)


def evaluate_members(draft: StateBuilder, node: Node, results: Mapping[str, Votes]) -> None:
    """Store these votes of a node, count them, and record an event for the members whose state changes.

    A member that becomes healthy and has no slots starts its service's slow start.
    """
    checks = node.info.requirements(draft.shared).checks
    counted = dict(node.results)
    changes: dict[tuple[str, str, str], list[str]] = {}  # the services for each result before, after, and reason
    for key, votes in sorted(results.items()):
        result = _majority(draft, votes, checks[key].services if key in checks else ())
        counted[key] = Votes(votes.by, result, votes.reason)
        if result != votes.result and key in checks:
            draft.mark_for_rebalance(checks[key].services)
            before = votes.result or (UP if checks[key].presumed else "")
            if before != result:
                reason = "" if result == UP else votes.reason
                changes.setdefault((before, result, reason), []).extend(checks[key].services)
    starting = []
    for (before, after, reason), names in changes.items():
        cause = f"its check for {join_some(names, 3)} says {after}"
        if reason:
            cause += f": {reason}"
        draft.record(f"member {node.info.id}", _STATE_NAMES[before], _STATE_NAMES[after], cause)
        if after == UP and node.phase is Phase.ROUTING:
            starts = [name for name in names if draft.shared.by_name[name].slow_start_ms]
            starting += [name for name in starts if not draft.state.slot_owners(name) & set(node.numbers)]
    steps = {**node.slow_start, **dict.fromkeys(starting, 1)}
    since = dict.fromkeys(starting, draft.clock_ms)
    draft.put(replace(node, results=counted, slow_start=steps, slow_since_ms={**node.slow_since_ms, **since}))


def _majority(draft: StateBuilder, votes: Votes, services: Collection[str]) -> str:
    """Count the votes on one check of these services. As with nodes, the forwarding load balancers decide a tie."""
    voters = counted_voters(draft, [voter for voter, result in votes.by.items() if result != DOWN], draft.voters)
    counts = Counter(result for voter, result in votes.by.items() if voter in voters)
    if counts[BLOCKED]:
        return DOWN

    def wins(result: str, *supporting: str) -> bool:
        """Return whether a result is elected. Votes for the `supporting` results count for it too."""
        if not counts[result]:
            return False
        in_favour = result, *supporting
        if lead := 2 * sum(counts[vote] for vote in in_favour) - len(voters):
            return lead > 0
        deciding = tie_breakers(draft, (draft.shared.by_name[name] for name in services), voters)
        return all(votes.by.get(voter) in in_favour for voter in deciding) if deciding else result != UP

    return UP if wins(UP) else DOWN if wins(DOWN) else DRAIN if wins(DRAIN, DOWN) else votes.result


def update_member_ports(draft: StateBuilder, names: list[str]) -> Steps[None]:
    """Give the members' own ports on these nodes a number each, and forget the results of checks that are gone."""
    for name in names:
        node = draft.nodes.get(name)
        if node is None or (node.info.agentless and name not in draft.shared.listed):
            continue
        requirements = node.info.requirements(draft.shared)
        ports = {
            port: number for port in requirements.ports if port not in node.ports and (number := draft.free_number())
        }
        if ports or node.results.keys() - requirements.checks.keys():
            results = {key: votes for key, votes in node.results.items() if key in requirements.checks}
            draft.put(replace(node, ports={**draft.nodes[name].ports, **ports}, results=results))
        yield
