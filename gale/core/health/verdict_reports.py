"""Brings the log up to date with the verdicts that a load balancer has reached without a quorum (private_state.py).

Ordinary votes cannot do that. The votes of machines that were off would outvote them until those machines had checked
every server again, and a new node could get another number than the one by which its open connections know it.
The slots could go to other members too, and with them the clients that have an affinity.

A report has only what the log lacks. Operators' bans, drains and weights stay as the log has them.
"""

import zlib
from collections.abc import Iterator
from dataclasses import replace

from gale.core.admin.bans import lift_expired_bans
from gale.core.dns.answers import apply_resolve
from gale.core.forwarding.slots import SlotTable
from gale.core.state import commands as c
from gale.core.state.cluster_state import MAX_NODES, ClusterState, Node, Phase
from gale.core.state.listed_nodes import rename_listed_nodes
from gale.core.state.node_bans import fails_too_often
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.core.steps import Steps
from gale.core.versions import ADDRESS_CONFLICTS_SINCE

QUORUM = "quorum"  # This is the subject of the events with which a time without a quorum begins and ends.


def verdict_report(private: ClusterState, base: ClusterState, log: ClusterState, me: str) -> Steps[c.ReportVerdicts]:
    """Return what the committed state `log` lacks of a private state, which was made from the committed `base`."""
    nodes, gone = [], base.nodes.keys() & log.nodes.keys()
    for name, node in private.nodes.items():
        known = log.nodes.get(name)
        # A listed node is identified by its address, and either side may have renamed it.
        if node.info.agentless and (same := log.node_at(node.info.address)) and same.info.agentless:
            known = known if known and known.info.address == node.info.address else same
            node = replace(node, info=replace(known.info, leaving=node.info.leaving))
        gone.discard(node.info.id)
        is_banned_for_fails = fails_too_often(log.shared.health, node)
        if _is_news(node, base.nodes.get(name), known, me) and (node.phase is not Phase.BANNED or is_banned_for_fails):
            nodes.append(_with_votes_of(node, me))
        yield
    # A ban also blocks the verdicts on other nodes at its address, so those must be applied first.
    nodes.sort(key=lambda node: node.phase is Phase.BANNED)
    tables = {}
    for name, table in private.tables.items():
        if table != log.tables.get(name):
            tables[name] = table.packed
            yield
    answers = {name: answer for name, answer in private.answers.items() if answer != base.answers.get(name)}
    choices = {name: choice for name, choice in private.choices.items() if choice != log.choices.get(name)}
    if len(log.floating) != 1 or log.shared.routed:  # Others have had clients too, so their failovers must stand.
        choices = {name: choice for name, choice in choices.items() if choice != base.choices.get(name)}
    events = tuple(event for event in private.transitions if event.sequence > base.last_event)
    return c.ReportVerdicts(private.clock_ms, me, tuple(nodes), tuple(sorted(gone)), answers, events, tables, choices)


def _is_news(node: Node, in_base: Node | None, in_log: Node | None, me: str) -> bool:
    """Return whether a private verdict should replace the log's. It does wherever this load balancer has a vote."""
    if in_log is None:
        return in_base is None or node.has_flows
    if in_base:
        has_moved = node.info.address == in_base.info.address != in_log.info.address
        if has_moved or (me not in node.checks and _verdict(node) == _verdict(in_base)):
            return False
    return _verdict(node) != _verdict(in_log)


def _verdict(node: Node) -> object:
    """Return what the votes on a node have led to, without the votes themselves."""
    results = {key: votes.result for key, votes in node.results.items() if votes.result}
    closed = {(entry.check, port) for entry in node.refusing for port in entry.ports}
    health = node.phase, node.fails, node.keeps_flows, node.slow_start, results, closed
    return node.info, node.number, node.ports, health


def _with_votes_of(node: Node, me: str) -> Node:
    results = {key: replace(v, by={me: v.by[me]} if me in v.by else {}) for key, v in node.results.items()}
    return replace(node, checks={me: node.checks[me]} if me in node.checks else {}, results=results)


def last_report(state: ClusterState) -> int:
    """Return the index of the entry that completed the latest report, or 0 if the events show none."""
    return next((event.index for event in reversed(state.transitions) if event.subject == QUORUM), 0)


def as_votes(report: c.ReportVerdicts) -> Iterator[c.Command]:
    """Yield as much of a report as versions before 0.8.0 understand."""
    time_ms, me = report.time_ms, report.load_balancer
    yield from (c.Resolve(time_ms, {name: answer}) for name, answer in report.answers.items())
    for node in sorted(report.nodes, key=lambda node: node.number):
        name, count = node.info.id, node.checks.get(me)
        closed = tuple(c.RefusingPorts(name, entry.check, entry.ports) for entry in node.refusing)
        results = tuple(c.CheckResult(name, key, v.by[me], v.reason) for key, v in node.results.items() if v.by)
        failure = c.Goodbye(name) if node.phase is Phase.LEFT else c.NotServing(name) if count is None else None
        yield c.ReportMembers(time_ms, me, results, closed)
        yield c.Report(time_ms, me, (c.Passed(node.info, count) if count else failure or c.Missed(name),))


def apply_verdicts(draft: StateBuilder, report: c.ReportVerdicts) -> Steps[Outcome]:
    """Take over the reported verdicts. The other load balancers' votes on these nodes are dropped, and cast anew."""
    numbers = [number for node in report.nodes for number in node.numbers]
    taken = {number for number in numbers if 0 < number <= MAX_NODES}
    if len(taken) < len(numbers):
        return Rejected("the numbers of the reported nodes are not valid")
    try:
        draft.tables = {**draft.tables, **{name: SlotTable.unpacked(packed) for name, packed in report.tables.items()}}
    except (ValueError, zlib.error) as error:
        return Rejected(f"a reported slot table is not valid: {error}")
    for name in report.gone:
        if (known := draft.nodes.get(name)) and not _stays_banned(draft, known):
            draft.forget(draft.set_phase(known, Phase.LEFT, ""), "")
    adopted = set()
    for node in report.nodes:
        names = {node.info.id, *draft.addresses.get(node.info.address, ())}
        if any(name in draft.nodes and _stays_banned(draft, draft.nodes[name]) for name in names):
            continue
        if known := draft.nodes.get(node.info.id):
            ports = {port: number for port, number in known.ports.items() if number not in taken} | dict(node.ports)
            node = replace(node, ports=ports, drained=known.drained, ordered_weight=known.ordered_weight)
            if not node.has_flows and node.info.address == known.info.address:
                node = replace(node, info=known.info)  # Another load balancer may have heard from it since.
        if node.phase.forwards:
            node = replace(node, phase=Phase.DRAINING if node.wants_drain else Phase.ROUTING)
        adopted.add(draft.put(node).info.id)
        yield
    _release_addresses(draft, adopted)
    _release_numbers(draft, adopted)
    if report.answers:
        apply_resolve(draft, c.Resolve(report.time_ms, report.answers))
        rename_listed_nodes(draft)
    lift_expired_bans(draft)
    draft.choices = {**draft.choices, **report.choices}
    if report.nodes or report.tables or report.choices:
        draft.mark_for_rebalance(draft.shared.by_name)
    draft.replace_events(report.events)
    return Applied(draft.new_events())


def _stays_banned(draft: StateBuilder, node: Node) -> bool:
    return node.phase is Phase.BANNED and (node.banned_until_ms is None or node.banned_until_ms > draft.clock_ms)


def _release_addresses(draft: StateBuilder, adopted: set[str]) -> None:
    """Take out the nodes that the log has meanwhile admitted at an address which one of these nodes is using."""
    in_use = (
        node for node in map(draft.nodes.__getitem__, adopted) if node.phase.forwards or any(node.checks.values())
    )
    rivals = {name for node in in_use for address in node.info.addresses for name in draft.addresses[address]} - adopted
    for name in () if draft.state.why_unsupported(ADDRESS_CONFLICTS_SINCE) else sorted(rivals):
        node = draft.nodes[name]
        draft.set_phase(node, Phase.FAILED if node.phase.forwards else node.phase, "", checks={})


def _release_numbers(draft: StateBuilder, adopted: set[str]) -> None:
    """Renumber the nodes to which the log has meanwhile given a number of these nodes."""
    taken = {number for name in adopted for number in draft.nodes[name].numbers}
    for name in sorted(name for name, node in draft.nodes.items() if not taken.isdisjoint(node.numbers)):
        if name not in adopted:
            node = draft.nodes[name]
            ports = {port: number for port, number in node.ports.items() if number not in taken}
            node = replace(node, ports=ports, number=draft.free_number() if node.number in taken else node.number)
            if not draft.put(node).number:
                draft.forget(node, "")
