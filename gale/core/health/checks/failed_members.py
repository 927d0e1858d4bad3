"""Lists the members that are out of their services because a check fails, with the reasons, for operators."""

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from gale.core.config.service import is_address
from gale.core.health.checks.causes import cause_of
from gale.core.state.cluster_state import DOWN, ClusterState, Node, Phase
from gale.core.state.listed_nodes import info_of, nodes_to_show
from gale.core.state.node_bans import fails_too_often
from gale.core.state.on_failure import MACHINE

SILENT = "its gale-node is silent"
AWAITED = (
    "its gale-node has not reported since the backup was restored; if it runs, let it join again or"
    " correct its node.toml, and if the server is gone, use gale-ctl node remove NODE"
)
ABSENT = "no gale-node of this name has checked in"
UNRESOLVED = "its host name has no address"
ELSEWHERE = "it fails the checks of other load balancers"


class Reasons(NamedTuple):
    """Reasons say why checks are failing, as one load balancer sees it now."""

    nodes: Mapping[str, str]  # LocalStatus.not_serving
    checks: Mapping[tuple[str, str], str]  # LocalStatus.check_reasons
    ejected: Mapping[tuple[int, int], str] = MappingProxyType({})  # LocalStatus.refusing
    faults: Mapping[tuple[str, str], str] = MappingProxyType({})  # LocalStatus.member_faults


class FailedMember(NamedTuple):
    """A FailedMember is a member that gets no traffic because of a failing check, with the reason."""

    service: str
    member: str  # "NODE" or "NODE:PORT", as in MemberState
    node: str
    reason: str

    @property
    def cause(self) -> str:
        """Summarise the reason in a few fixed words."""
        fixed = {SILENT: "no heartbeat from gale-node", ABSENT: "no such node", UNRESOLVED: "no address in DNS"}
        return fixed.get(SILENT if self.reason == AWAITED else self.reason) or cause_of(self.reason)


def is_missing_since_restore(state: ClusterState, node: Node) -> bool:
    """Return whether a restored node has not reported, unless it was expelled or its machine has a new name."""
    if not node.is_awaited:
        return False
    peer, successor = state.mesh.get(node.info.id), state.node_at(node.info.address) or node
    return successor.phase is Phase.LEFT and (peer is None or bool(peer.key))


def failed_on(state: ClusterState, node: Node, reasons: Reasons) -> Iterator[FailedMember]:
    """Yield the failed members of a node from `nodes_to_show`.

    A member that has never passed counts as failed once its check fails.
    """
    info, shared, name = node.info, state.shared, node.info.id
    has_failed = node.phase is Phase.FAILED or (node.phase is Phase.BANNED and fails_too_often(shared.health, node))
    has_failed = has_failed or is_missing_since_restore(state, node)
    is_joining = node.phase is Phase.JOINING and name in reasons.nodes
    is_failing = name in reasons.nodes or any(votes.result == DOWN for votes in node.results.values())
    if not (has_failed or is_joining or (node.phase.forwards and is_failing)):
        return
    listed = shared.listed.get(name)
    if info.agentless and not listed:
        return
    default_check = listed.member_check if listed else None
    node_reason = reasons.checks.get((name, MACHINE), "") or ("" if info.agentless else reasons.nodes.get(name, ""))
    for service, member in shared.members_on(name, info.address, info.services):
        check = service.check_of(member, default_check)
        key = check.key if check else MACHINE
        member_reason, votes = reasons.checks.get((name, key), ""), node.results.get(key)
        if votes and votes.result == DOWN:
            reason = member_reason or votes.reason or ELSEWHERE
        elif has_failed:
            silence = ELSEWHERE if info.agentless else AWAITED if node.is_awaited else SILENT
            reason = node_reason or member_reason or reasons.nodes.get(name) or silence
        elif is_joining:
            reason = member_reason or node_reason or reasons.nodes[name]
        else:
            undecided = key != MACHINE and not (votes and votes.result)
            reason = member_reason if undecided and not service.is_presumed_healthy(member) else ""
        if reason:
            yield FailedMember(service.name, member.name or name, name, reason)


def absent_members(state: ClusterState) -> Iterator[FailedMember]:
    """Yield the members that name a node which nobody knows, as after a typing error, or a host name without
    address."""
    listed, written = state.shared.listed, state.shared.written
    unresolved = {name for name in written.hostnames if name not in state.answers or not state.answers[name].addresses}
    for node in (entry for entry in written.by_hostname.values() if entry.hostname in unresolved):
        served = (service for service in written.implicit_member_services if info_of(node, 0).takes_implicitly(service))
        yield from (FailedMember(service.name, node.name, node.name, UNRESOLVED) for service in served)
    for service in written.services:
        for name, members in service.by_node.items():
            if hostname := written.hostname_of(name):
                if hostname in unresolved:
                    yield from (FailedMember(service.name, member.name, name, UNRESOLVED) for member in members)
            elif name not in state.nodes and not (listed[name].address if name in listed else is_address(name)):
                yield from (FailedMember(service.name, member.name, name, ABSENT) for member in members)


def failed_members(state: ClusterState, reasons: Reasons) -> Iterator[FailedMember]:
    """Yield the failed members of all services."""
    for node in nodes_to_show(state).values():
        yield from failed_on(state, node, reasons)
    yield from absent_members(state)
