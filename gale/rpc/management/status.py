"""Builds the cluster's status from the replicated state and from what each load balancer reports about itself.

This needs no quorum. Load balancers that do not answer are listed as unreachable.
"""

from collections.abc import Mapping
from datetime import UTC, datetime

from gale.core.listed_nodes import list_name, nodes_to_show
from gale.core.roster import VOTER
from gale.core.services.edits import join_some
from gale.core.services.failed_members import Reasons, failed_on
from gale.core.state import ClusterState, Node, Phase
from gale.rpc.v1 import api_pb2 as pb
from gale.runner import in_slices
from gale.types import LocalStatus

FAILED_IN_MAX = 20
REASONS_MAX, REASON_MAX = 1_000, 200
"""A load balancer reports why nodes do not serve for at most this many nodes, in this many characters each."""


def local_status(local: LocalStatus) -> pb.LocalStatus:
    """Convert this load balancer's own status to a message. A lost quorum is not a problem here, but a field."""
    consensus = local.consensus
    return pb.LocalStatus(
        address=local.address,
        leader=consensus.leader,
        term=consensus.term,
        quorum=consensus.quorum,
        applied_index=consensus.applied_index,
        generation=local.generation,
        config_hash=local.config_hash,
        version=local.version,
        verdicts=local.verdicts,
        problems={part: reason for part, reason in local.problems.items() if part != "consensus"},
        attachments=local.attachments,
        hook_reason=local.hook_reason,
        node_interfaces=local.node_interfaces,
        learner=consensus.learner,
        ignored=consensus.ignored,
        differs=consensus.differs,
        refused=min(consensus.refused, 0xFFFF_FFFF),
        degraded=local.degraded,
        not_serving={name: local.not_serving[name][:REASON_MAX] for name in sorted(local.not_serving)[:REASONS_MAX]},
        leases=local.leases,
        conflicts=local.conflicts,
        behind=local.sharing.behind,
        doubted=local.doubted,
        warnings=local.warnings,
    )


async def cluster_status(
    state: ClusterState,
    asked: pb.LocalStatus,
    others: Mapping[str, pb.LocalStatus | str],
) -> pb.ClusterStatus:
    """Combine the local status `asked` with those of the other load balancers.

    `others` maps each Raft address to that load balancer's status, or to the reason why it did not answer.
    """
    not_serving = dict[str, str]()
    answers = [asked, *(answer for answer in others.values() if isinstance(answer, pb.LocalStatus))]
    for answer in sorted(answers, key=lambda answer: answer.address):
        # Because of the sorting, the result is the same whichever load balancer is asked.
        not_serving.update(answer.not_serving)
    load_balancers = [_own(state, asked, others), *(_other(state, asked, *other) for other in others.items())]
    status = pb.ClusterStatus(
        leader=asked.leader if asked.HasField("leader") else None,
        term=asked.term,
        quorum=asked.quorum,
        generation=state.generation,
        load_balancers=sorted(load_balancers, key=lambda load_balancer: load_balancer.address),
        applied_index=asked.applied_index,
        degraded=asked.degraded,
        voters=state.roster.voters,
    )
    for load_balancer in status.load_balancers:
        entry = state.roster.entry(load_balancer.address)
        if entry and entry.role != VOTER and load_balancer.role in ("follower", "learner"):
            load_balancer.role = entry.role
        load_balancer.drained = load_balancer.address in state.drained
        load_balancer.addresses.extend(held_by(state, load_balancer.address))
    also_probed = frozenset(asked.doubted)
    nodes = nodes_to_show(state)
    async for name in in_slices(sorted(nodes)):
        status.nodes.append(node_status(nodes[name], state, not_serving.get(name, ""), name in also_probed))
    return status


def _own(
    state: ClusterState, asked: pb.LocalStatus, others: Mapping[str, pb.LocalStatus | str]
) -> pb.LoadBalancerStatus:
    """Describe the load balancer that was asked.

    It counts as ignored if a majority of the cluster says so. The reason is given from its own point of view, if it has
    one.
    """
    ignored_by = {
        address: asked.ignored.get(address) or answer.ignored[asked.address]
        for address, answer in sorted(others.items())
        if isinstance(answer, pb.LocalStatus) and asked.address in answer.ignored
    }
    if 2 * len(ignored_by) > 1 + len(others):
        return _answering(asked, "ignored", f"{', '.join(ignored_by)} ignore it: {next(iter(ignored_by.values()))}")
    return _agreeing(state, asked, asked)


def _other(
    state: ClusterState, asked: pb.LocalStatus, address: str, answer: pb.LocalStatus | str
) -> pb.LoadBalancerStatus:
    """Describe another load balancer.

    Load balancers compare configurations when they connect, so a mismatch is known at once, even if there is no answer.
    """
    why = asked.ignored.get(address)
    if isinstance(answer, pb.LocalStatus):
        if why:
            return _answering(answer, "ignored", why)
        return _agreeing(state, asked, answer)
    status = pb.LoadBalancerStatus(address=address, role="ignored" if why else "unreachable", reason=why or answer)
    if known := state.load_balancers.get(address):
        status.config_hash, status.version = known.shared.hash, known.version
    return status


def _agreeing(state: ClusterState, asked: pb.LocalStatus, answer: pb.LocalStatus) -> pb.LoadBalancerStatus:
    """Describe a load balancer that was not rejected on connecting.

    The state may still mark it as ignored, because of the configuration that it has announced.
    """
    if state.ignored(answer.address):
        role = "ignored"
    elif asked.HasField("leader") and asked.leader == answer.address:
        role = "leader"
    else:
        role = "learner" if answer.learner else "follower"
    reason = ""
    if difference := asked.differs.get(answer.address):
        reason = f"its configuration differs: {difference}"
    elif difference := state.differs(answer.address):
        reason = f"its configuration differs from the reference: {difference}"
    return _answering(answer, role, reason)


def _answering(answer: pb.LocalStatus, role: str, reason: str) -> pb.LoadBalancerStatus:
    """Build the status of a load balancer that has answered."""
    return pb.LoadBalancerStatus(
        address=answer.address,
        role=role,
        applied_index=answer.applied_index,
        generation=answer.generation,
        config_hash=answer.config_hash,
        version=answer.version,
        reason=reason,
        degraded=answer.degraded,
        refused=answer.refused,
        problems=answer.problems,
        warnings=answer.warnings,
        attachments=answer.attachments,
        hook_reason=answer.hook_reason,
        node_interfaces=answer.node_interfaces,
    )


def held_by(state: ClusterState, load_balancer: str) -> list[str]:
    """Return the floating addresses that the state assigns to a load balancer."""
    return [name for name, floating in sorted(state.floating.items()) if floating.holder == load_balancer]


def node_status(node: Node, state: ClusterState, not_serving: str = "", also_probed: bool = False) -> pb.NodeStatus:
    """Build the status of a node.

    `not_serving` is why its check fails. `also_probed` says that load balancers check it although it runs gale-node.
    """
    until_ms = node.banned_until_ms
    agentless = node.info.agentless
    failed = list(failed_on(state, node, Reasons({node.info.id: not_serving} if not_serving else {}, {})))
    services = list(dict.fromkeys(member.service for member in failed))
    health = failed[0].reason if failed else ""
    if not_serving:
        health = f"does not pass its check: {not_serving}" if agentless else f"does not serve: {not_serving}"
    checked_by = "both" if also_probed else "gale-node"
    reasons = (
        health,
        "open connections go on" if node.keeps_flows else "",
        node.stop_reason.replace("lb.toml", list_name(state.shared)),
        _origin(node, state),
        node.info.why_not_in_all_services(state.shared.services),
        *(_service_exceptions(node, state, how) for how in ("drained in", "left out of")),
    )
    return pb.NodeStatus(
        id=node.info.id,
        address=node.info.address,
        phase=node.phase.value,
        checks=node.checks,
        fails=node.fails,
        banned_until=rfc3339(until_ms) if until_ms else None,
        weight=node.weight,
        drained=node.drained,
        reason="; ".join(filter(None, reasons)),
        address6=node.info.address6,
        services=node.info.services,
        since=rfc3339(node.since_ms),
        checked_by="load balancers" if agentless else checked_by,
        backup=node.info.backup,
        failed_in=services[:FAILED_IN_MAX],
    )


def _origin(node: Node, state: ClusterState) -> str:
    """Name the host names that have this node's address."""
    hostnames = state.shared.hostnames_by_address.get(node.info.address)
    return f"an address of {join_some(hostnames)}" if hostnames and node.phase is not Phase.LEFT else ""


def _service_exceptions(node: Node, state: ClusterState, how: str) -> str:
    """Name the services that a node is "drained in" or "left out of", since its phase does not show that."""
    names = (node.info.id, node.info.address)
    services = sorted({service for name in names for service in state.shared.exceptions.get((name, how), ())})
    return f"{how} {join_some(services)}" if services else ""


def rfc3339(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
