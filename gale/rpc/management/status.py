"""Converts the status of the cluster, of its load balancers and of its nodes to the messages of the API.

gale/core/status/ makes the decisions, and needs no quorum for them.
"""

import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from datetime import UTC, datetime

from gale.core.health.checks.failed_members import Reasons
from gale.core.state.cluster_state import ClusterState, Node
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.status.load_balancers import LoadBalancerRow
from gale.core.status.nodes import NodeRows, checked_by
from gale.core.status.reports import (
    held_addresses,
    host_names,
    reasons_by_node,
    recovery_advice,
    reported_row,
    sorted_reports,
)
from gale.core.status.routing import NO_CLIENTS, RouteReport, needs_clients_warning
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
    answers = sorted_reports(local_status(own), others)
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
    also_probed = frozenset(asked.doubted)
    nodes, rows = nodes_to_show(state), NodeRows(state, Reasons(reasons_by_node(asked, others), {}))
    async for name in in_slices(sorted(nodes)):
        status.nodes.append(node_status(nodes[name], state, rows, name in also_probed))
    return status


def status_without_nodes(state: ClusterState, asked: pb.LocalStatus, others: Answers) -> pb.ClusterStatus:
    answers = {asked.address: asked, **others}
    names, now_ms = host_names(asked, others), round(1_000 * time.time())
    recover_on, obstacle = recovery_advice(state, asked, others)
    rows = (reported_row(state, lb, asked, answers, now_ms) for lb in sorted(answers))
    status = pb.ClusterStatus(
        asked=asked.address,
        recover_on=recover_on,
        not_recoverable=obstacle,
        leader=asked.leader if asked.HasField("leader") else None,
        term=asked.term,
        quorum=asked.quorum,
        generation=state.generation,
        load_balancers=[_load_balancer(state, row, asked, answers, names.get(row.address, "")) for row in rows],
        applied_index=asked.applied_index,
        degraded=asked.degraded,
        voters=state.roster.voters,
    )
    idle = needs_clients_warning({lb.address: _route_report(lb) for lb in status.load_balancers})
    for lb in status.load_balancers:
        if lb.address in idle:
            lb.warnings.append(NO_CLIENTS)
    return status


def _route_report(lb: pb.LoadBalancerStatus) -> RouteReport:
    unannounced = lb.unannounced if lb.HasField("unannounced") else None
    return RouteReport(unannounced, lb.routed_clients if lb.HasField("routed_clients") else None, lb.problems)


def _load_balancer(
    state: ClusterState, row: LoadBalancerRow, asked: pb.LocalStatus, answers: Answers, host_name: str
) -> pb.LoadBalancerStatus:
    """Describe one load balancer. Every field that the two messages share is copied from its own answer."""
    answer, holds = answers[row.address], held_addresses(row, asked, answers)
    if isinstance(answer, RemoteError):
        known = state.load_balancers.get(row.address)
        answer = pb.LocalStatus(config_hash=known.shared.hash, version=known.version) if known else pb.LocalStatus()
    unset = {name: None for name in ("unannounced", "routed_clients") if not answer.HasField(name)}
    return message_from(pb.LoadBalancerStatus, answer, **row._asdict(), **unset, host_name=host_name, holds=holds)


def replication_messages(local: LocalStatus) -> dict[str, pb.Replication]:
    """Return how current a load balancer's copies of each peer's flows are."""
    return {peer: pb.Replication(**asdict(replication)) for peer, replication in local.sharing.replication.items()}


def node_status(
    node: Node, state: ClusterState, rows: NodeRows | None = None, also_probed: bool = False
) -> pb.NodeStatus:
    """Build the status of a node. `also_probed` says that load balancers check it although it runs gale-node."""
    until_ms = node.banned_until_ms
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
        checked_by=checked_by(node, also_probed),
    )


def rfc3339(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
