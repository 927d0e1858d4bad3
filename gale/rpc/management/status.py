"""Builds the cluster's status from the replicated state and from what each load balancer reports about itself.

This needs no quorum. Load balancers that do not answer are listed as unreachable.
"""

import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from datetime import UTC, datetime

from gale.core.cluster.lost_majority import LogStatus, where_to_recover
from gale.core.health.checks.failed_members import Reasons
from gale.core.state.cluster_state import ClusterState, Node
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.status.load_balancers import load_balancer_row
from gale.core.status.nodes import NodeRows
from gale.core.status.routing import BGP_SESSION, NO_CLIENTS, without_clients
from gale.core.status.terms import IGNORED, UNREACHABLE
from gale.errors import RemoteError
from gale.rpc.management.limits import merged_usage, usage_messages
from gale.rpc.to_dict import message_from
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import in_slices
from gale.types import LocalStatus

REASONS_MAX, REASON_MAX = 1_000, 200
"""A load balancer reports why nodes do not serve for at most this many nodes, in this many characters each."""

Answers = Mapping[str, pb.LocalStatus | RemoteError]
"""Answers map the Raft address of each load balancer to its status, or to the reason why it did not answer."""


def local_status(local: LocalStatus) -> pb.LocalStatus:
    """Convert this load balancer's own status to a message. A lost quorum is not a problem here, but a field."""
    consensus = local.consensus
    raft = ("leader", "term", "quorum", "applied_index", "learner", "ignored", "differs", "host_names")
    return message_from(
        pb.LocalStatus,
        local,
        **{name: getattr(consensus, name) for name in raft},
        problems={part: reason for part, reason in local.problems.items() if part != "consensus"},
        connected=sorted(consensus.connected),
        birth=consensus.birth,
        last_term=consensus.last_entry[0],
        last_index=consensus.last_entry[1],
        refused=min(consensus.refused, 0xFFFF_FFFF),
        not_serving={name: local.not_serving[name][:REASON_MAX] for name in sorted(local.not_serving)[:REASONS_MAX]},
        member_faults={" ".join(key): why for key, why in sorted(local.member_faults.items())[:REASONS_MAX]},
        ejected={f"{number} {port}": why[:REASON_MAX] for (number, port), why in local.refusing[:REASONS_MAX]},
        limits=usage_messages(local.limits),
        behind=local.sharing.behind,
        replication=replication_messages(local),
    )


def with_findings_of_all(own: LocalStatus, others: Answers) -> LocalStatus:
    """Add what the others have learned from clients, so that a standby describes members as the holder does."""
    faults, ejected, unanswered = dict[tuple[str, str], str](), dict[tuple[int, int], str](), dict[str, str]()
    answers = _answered(local_status(own), others)
    for answer in answers:
        unanswered.update(answer.unanswered)
        for key, why in answer.member_faults.items():
            service, _, member = key.partition(" ")
            faults[service, member] = why
        for key, why in answer.ejected.items():
            number, port = map(int, key.split())
            ejected[number, port] = why
    limits = merged_usage(answers)
    return replace(own, member_faults=faults, refusing=tuple(ejected.items()), unanswered=unanswered, limits=limits)


async def cluster_status(state: ClusterState, asked: pb.LocalStatus, others: Answers) -> pb.ClusterStatus:
    """Combine the local status `asked` with those of the other load balancers, and add the nodes."""
    status = status_without_nodes(state, asked, others)
    not_serving = {name: why for answer in _answered(asked, others) for name, why in answer.not_serving.items()}
    also_probed = frozenset(asked.doubted)
    nodes, rows = nodes_to_show(state), NodeRows(state, Reasons(not_serving, {}))
    async for name in in_slices(sorted(nodes)):
        status.nodes.append(node_status(nodes[name], state, rows, name in also_probed))
    return status


def status_without_nodes(state: ClusterState, asked: pb.LocalStatus, others: Answers) -> pb.ClusterStatus:
    answers = {asked.address: asked, **others}
    names = {lb: name for answer in _answered(asked, others) for lb, name in answer.host_names.items() if name}
    recover_on, obstacle = ("", "") if asked.quorum else _recovery(state, asked, others)
    status = pb.ClusterStatus(
        asked=asked.address,
        recover_on="" if obstacle else recover_on,
        not_recoverable=obstacle,
        leader=asked.leader if asked.HasField("leader") else None,
        term=asked.term,
        quorum=asked.quorum,
        generation=state.generation,
        load_balancers=[_load_balancer(state, lb, asked, answers, names.get(lb, "")) for lb in sorted(answers)],
        applied_index=asked.applied_index,
        degraded=asked.degraded,
        voters=state.roster.voters,
    )
    announcing = [lb for lb in status.load_balancers if lb.HasField("unannounced") and not lb.unannounced]
    idle = without_clients({lb.address: lb.routed_clients for lb in announcing if lb.HasField("routed_clients")})
    for lb in announcing:
        if lb.address in idle and BGP_SESSION not in lb.problems:
            lb.warnings.append(NO_CLIENTS)
    return status


def _recovery(state: ClusterState, asked: pb.LocalStatus, others: Answers) -> tuple[str, str]:
    """Return the best load balancer for `gale-ctl cluster recover`, and why it would refuse, if it would."""
    mine = LogStatus(asked.birth, asked.last_term, asked.last_index, asked.quorum, asked.learner)
    logs = {answer.address: log_status(answer, mine) for answer in _answered(asked, others)}
    best, obstacle = where_to_recover(asked.address, logs, state.roster.voters or (asked.address, *others))
    if not obstacle and best == asked.address and not state.reference:
        obstacle = "this load balancer has no log"
    if not obstacle and (silent := sorted(set(asked.connected) - logs.keys())):
        obstacle = f"{silent[0]} is still connected"
    return best, obstacle


def log_status(status: pb.LocalStatus, mine: LogStatus) -> LogStatus:
    if not status.last_index:  # A version before 0.6 reports only what it has applied.
        return LogStatus(mine.birth, mine.last_term, status.applied_index, status.quorum, status.learner)
    return LogStatus(status.birth, status.last_term, status.last_index, status.quorum, status.learner)


def answering_for(name: str, answers: Answers) -> dict[str, pb.LocalStatus]:
    """Return the reports of the load balancers that answer for a floating address."""
    found = {
        lb: answer for lb, answer in answers.items() if isinstance(answer, pb.LocalStatus) and name in answer.leases
    }
    # One leader's leases never overlap, so the address has moved between these reports.
    if all(report.quorum for report in found.values()) and len({report.leader for report in found.values()}) == 1:
        newest = max(found, key=lambda lb: found[lb].applied_index)
        return {newest: found[newest]}
    return dict(sorted(found.items()))


def _answered(asked: pb.LocalStatus, others: Answers) -> list[pb.LocalStatus]:
    """Sort the answers, so that merging them gives the same result whichever load balancer is asked."""
    answers = [asked, *(answer for answer in others.values() if isinstance(answer, pb.LocalStatus))]
    return sorted(answers, key=lambda answer: answer.address)


def _load_balancer(
    state: ClusterState, address: str, asked: pb.LocalStatus, answers: Answers, host_name: str
) -> pb.LoadBalancerStatus:
    """Describe one load balancer. Every field that the two messages share is copied from its own answer."""
    answer = answers[address]
    is_learner = isinstance(answer, pb.LocalStatus) and answer.learner
    row = load_balancer_row(state, address, asked, round(1_000 * time.time()), is_learner)
    if isinstance(answer, RemoteError):
        # Load balancers compare configurations when they connect, so a mismatch is known even if there is no answer.
        row = row if address in asked.ignored else row._replace(role=UNREACHABLE, reason=str(answer))
        known = state.load_balancers.get(address)
        answer = pb.LocalStatus(config_hash=known.shared.hash, version=known.version) if known else pb.LocalStatus()
    elif answer is asked and (reason := _why_ignored(asked, answers)):
        row = row._replace(role=IGNORED, reason=reason)
    leased = (name for name in answer.leases if address in answering_for(name, answers))
    holds = sorted({*leased, *(name for name in row.addresses if asked.quorum and not answering_for(name, answers))})
    unset = {name: None for name in ("unannounced", "routed_clients") if not answer.HasField(name)}
    return message_from(pb.LoadBalancerStatus, answer, **row._asdict(), **unset, host_name=host_name, holds=holds)


def _why_ignored(asked: pb.LocalStatus, answers: Answers) -> str:
    """Say why a majority ignores the load balancer that was asked, from its own point of view if it has one."""
    ignored_by = {
        address: asked.ignored.get(address) or answer.ignored[asked.address]
        for address, answer in sorted(answers.items())
        if isinstance(answer, pb.LocalStatus) and asked.address in answer.ignored
    }
    if 2 * len(ignored_by) <= len(answers):
        return ""
    return f"{', '.join(ignored_by)} ignore it: {next(iter(ignored_by.values()))}"


def replication_messages(local: LocalStatus) -> dict[str, pb.Replication]:
    """Return how current a load balancer's copies of each peer's flows are."""
    return {peer: pb.Replication(**asdict(replication)) for peer, replication in local.sharing.replication.items()}


def node_status(
    node: Node, state: ClusterState, rows: NodeRows | None = None, also_probed: bool = False
) -> pb.NodeStatus:
    """Build the status of a node. `also_probed` says that load balancers check it although it runs gale-node."""
    until_ms = node.banned_until_ms
    checked_by = "both" if also_probed else "gale-node"
    return message_from(
        pb.NodeStatus,
        node.info,
        **(rows or NodeRows(state, Reasons({}, {}))).row(node)._asdict(),
        phase=node.phase.value,
        checks=node.checks,
        fails=node.fails,
        banned_until=rfc3339(until_ms) if until_ms else None,
        weight=node.weight,
        drained=node.drained,
        since=rfc3339(node.since_ms),
        checked_by="load balancers" if node.info.agentless else checked_by,
    )


def rfc3339(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
