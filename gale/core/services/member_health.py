"""The health of members. A member is a node's part in a service, and can fail while the node serves others.

Each load balancer runs the members' checks and reports their results. The majority decides.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain

from gale.core.commands import REASON_MAX, REPORT_BYTES_MAX, CheckResult, RefusingPorts, ReportMembers
from gale.core.legacy import whole_node_checks
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.services.check import Check
from gale.core.services.listed_node import ListedNode
from gale.core.services.on_failure import surviving_flows
from gale.core.shared_config import SharedConfig
from gale.core.state import BLOCKED, DOWN, DRAIN, UP, ClusterState, Node, Phase, Refusing, Votes
from gale.core.state_builder import StateBuilder
from gale.core.steps import Steps
from gale.core.versions import ON_FAILURE_SINCE

_STATE_NAMES = {"": "joining", UP: "routing", DRAIN: "draining", DOWN: "failed"}


@dataclass(frozen=True, slots=True)
class NodeCheckPlan:
    """The checks that a load balancer runs against one machine."""

    listed: ListedNode | None  # None: the node has gale-node, and no [[node]]
    address: str  # empty: its gale-node has not checked in yet
    machine: tuple[Check, ...]  # all must pass. Without any, a listed node is well while one of `members` is not down
    members: Mapping[str, Check]  # by key


def checks_to_run(state: ClusterState, file: SharedConfig) -> Mapping[str, NodeCheckPlan]:
    """By node."""
    names = dict.fromkeys((*state.in_force(file).listed, *state.nodes))
    return {name: plan for name in names if (plan := node_check_plan(state, file, name))}


def node_check_plan(state: ClusterState, file: SharedConfig, name: str) -> NodeCheckPlan | None:
    """A command runs only if this machine's own file has it: whoever reaches the log must not run programs."""
    shared, plan = state.in_force(file), None
    listed, node = shared.listed.get(name), state.nodes.get(name)

    def allowed(check: Check) -> bool:
        return not check.command or check.command in file.commands

    if listed and listed.named_only:
        there = state.node_at(listed.address)
        if (there and not there.info.agentless) or not state.config_in_log:
            listed = None  # older versions would take it for a node of all services
    if listed:
        requirements = shared.requirements(name, listed.address)
        if state.config_in_log:
            machine = requirements.machine
            members = {key: each.check for key, each in requirements.checks.items() if listed.address}
        else:
            machine, members = whole_node_checks(listed, requirements), {}
        plan = NodeCheckPlan(
            listed, listed.address, machine, {key: each for key, each in members.items() if allowed(each)}
        )
        if not all(map(allowed, machine)):  # nothing else may vouch for the machine
            plan = NodeCheckPlan(listed, listed.address, (), {})
    checked = node and not node.info.agentless and state.config_in_log and shared.checks_members
    if checked and node and (checks := node.info.requirements(shared).checks):
        plan = plan or NodeCheckPlan(None, "", (), {})
        members = {key: each.check for key, each in checks.items() if allowed(each.check)}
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
    """The results that the log lacks. `seen`: node and key of a check -> UP, DRAIN or DOWN. `reasons`: likewise, why
    it is not up. `refusing` goes first, because the log must have it before the results that it explains."""

    def is_new(name: str, key: str, result: str) -> bool:
        node = state.nodes.get(name)
        if node is None or ((votes := node.results.get(key)) and votes.by.get(me) == result):
            return False
        wanted = node.info.requirements(state.shared).checks.get(key)
        return wanted is not None and (votes is not None or result != UP or not wanted.presumed)

    if not state.config_in_log or me not in state.load_balancers or state.ignored(me):
        return None
    told = reasons if reasons and not state.why_unsupported(ON_FAILURE_SINCE) else {}
    updates = (
        CheckResult(*subject, result, "" if result == UP else told.get(subject, "")[:REASON_MAX])
        for subject, result in seen.items()
        if is_new(*subject, result)
    )
    ports, results, room = list[RefusingPorts](), list[CheckResult](), REPORT_BYTES_MAX
    for each in chain[RefusingPorts | CheckResult](refusing, updates):
        more = 3 * len(each.ports) if isinstance(each, RefusingPorts) else len(each.reason.encode())
        if (room := room - 20 - len(each.node) - len(each.check) - more) < 0:
            break
        if isinstance(each, RefusingPorts):
            ports.append(each)
        else:
            results.append(each)
    return ReportMembers(time_ms, me, tuple(results), tuple(ports)) if results or ports else None


# Applied to the state.


def apply_member_report(draft: StateBuilder, report: ReportMembers) -> Outcome:
    reporter = report.load_balancer
    if not draft.state.config_in_log or reporter not in draft.load_balancers or draft.state.ignored(reporter):
        return Rejected(f"the results of load balancer {reporter} do not count")
    taken: dict[str, dict[str, Votes]] = {}
    understood = not draft.state.why_unsupported(ON_FAILURE_SINCE)  # older versions skip ports and reasons
    _apply_refusing_ports(draft, reporter, report.refusing if understood else ())
    for each in report.results:
        node = draft.nodes.get(each.node)
        if (
            node
            and each.result in (UP, DRAIN, DOWN, BLOCKED)
            and each.check in node.info.requirements(draft.shared).checks
        ):
            votes = node.results.get(each.check, Votes())
            by = {**votes.by, reporter: each.result}
            reason = (each.reason[:REASON_MAX] * understood or votes.reason) if set(by.values()) != {UP} else ""
            taken.setdefault(each.node, {})[each.check] = Votes(by, votes.result, reason)
    for name, results in taken.items():
        evaluate_members(draft, draft.nodes[name], results)
    return Applied(draft.new_events())


def _apply_refusing_ports(draft: StateBuilder, reporter: str, updates: Iterable[RefusingPorts]) -> None:
    by_node: dict[str, dict[str, tuple[int, ...]]] = {}
    for each in updates:
        by_node.setdefault(each.node, {})[each.check] = each.ports
    for name, checks in by_node.items():
        if node := draft.nodes.get(name):
            others = [each for each in node.refusing if each.load_balancer != reporter or each.check not in checks]
            own = [Refusing(reporter, key, ports) for key, ports in checks.items() if ports]
            set_refusing_ports(draft, node, others + own)


def set_refusing_ports(draft: StateBuilder, node: Node, refusing: Iterable[Refusing]) -> Node:
    """Set which of a node's ports refuse connections. A failed node may lose the flows that it kept by that."""
    changed = replace(node, refusing=tuple(sorted(refusing)))
    if changed.keeps_flows and not surviving_flows(draft.shared, changed).numbers:
        changed, phase = replace(changed, keeps_flows=False), node.phase.value
        cause = "no load balancer says any more that its ports merely refuse new connections"
        draft.record(f"node {node.info.id}", f"{phase}, keeps its connections", phase, cause)
    return draft.put(changed)


def evaluate_members(draft: StateBuilder, node: Node, results: Mapping[str, Votes]) -> None:
    """Put these votes in, and count them."""
    checks, judged = node.info.requirements(draft.shared).checks, dict(node.results)
    turned: dict[tuple[str, str, str], list[str]] = {}
    for key, votes in sorted(results.items()):
        result = _majority(votes, draft.voters)
        judged[key] = Votes(votes.by, result, votes.reason)
        if result != votes.result and key in checks:
            draft.mark_for_rebalance(checks[key].services)
            if (before := votes.result or (UP if checks[key].presumed else "")) != result:
                turned.setdefault((before, result, "" if result == UP else votes.reason), []).extend(
                    checks[key].services
                )
    slow = []
    for (before, after, reason), names in turned.items():
        which = ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
        cause = f"its check for {which} says {after}{reason and f': {reason}'}"
        draft.record(f"member {node.info.id}", _STATE_NAMES[before], _STATE_NAMES[after], cause)
        if after == UP and node.phase is Phase.ROUTING:
            starts = [name for name in names if draft.shared.by_name[name].slow_start_ms]
            slow += [name for name in starts if not draft.state.slot_owners(name) & set(node.numbers)]
    steps, since = {**node.slow_start, **dict.fromkeys(slow, 1)}, dict.fromkeys(slow, draft.clock_ms)
    draft.put(replace(node, results=judged, slow_start=steps, slow_since_ms={**node.slow_since_ms, **since}))


def _majority(votes: Votes, voters: frozenset[str]) -> str:
    """As for nodes, a member rises with a majority, and falls in a tie."""
    counts = Counter(result for voter, result in votes.by.items() if voter in voters)
    if counts[BLOCKED]:
        return DOWN
    if 2 * counts[UP] > len(voters):
        return UP
    if counts[DOWN] and 2 * counts[DOWN] >= len(voters):
        return DOWN
    return DRAIN if counts[DRAIN] and 2 * (counts[DRAIN] + counts[DOWN]) >= len(voters) else votes.result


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
