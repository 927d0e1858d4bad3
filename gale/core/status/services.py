"""Describes a service's health, and the state of each of its members."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from gale.core.balancing.priorities import choose
from gale.core.config.shared_config import Service
from gale.core.health.checks.failed_members import FailedMember, Reasons, failed_members
from gale.core.state.cluster_state import DRAIN, Choice, ClusterState, MemberState, Node, Phase
from gale.core.status.nodes import NodeRows, by_operator
from gale.core.status.terms import EJECTED, FAILED, FAILING, FAILURES_MAX, HEALTHY, STANDBY, ServiceRow, urgency
from gale.core.steps import Steps


class MemberRow(NamedTuple):
    """A MemberRow is a member with its state for people. That is a word from terms.py, or else its phase."""

    member: MemberState
    state: str
    reason: str


class ServiceRows:
    """ServiceRows describes the services of one state, with the reasons that a load balancer has for failing checks.

    Run `find_failures` first. It is separate because it may take long in a large cluster.
    """

    def __init__(self, state: ClusterState, reasons: Reasons) -> None:
        self._state = state
        self._reasons = reasons
        self.nodes = NodeRows(state, reasons)
        self._failed: dict[str, dict[str, FailedMember]] = {}
        self._failed_in: dict[str, list[str]] = {}
        self._with_faults = {service for service, _ in reasons.faults}

    def find_failures(self) -> Steps[None]:
        for failure in failed_members(self._state, self._reasons):
            self._failed.setdefault(failure.service, {})[failure.member] = failure
            self._failed_in.setdefault(failure.node, []).append(failure.service)
            yield

    def failed(self, service: Service) -> Mapping[str, FailedMember]:
        """Return the members whose check fails, by name."""
        return self._failed.get(service.name, {})

    def failed_in(self, node: Node) -> Sequence[str]:
        """Return the services in which a member on this node has failed."""
        return self._failed_in.get(node.info.id, ())

    def summary(self, service: Service) -> tuple[ServiceRow, list[MemberRow]]:
        """Return the row of a service, and its members that are not healthy, the failed ones first."""
        state = self._state
        choice = state.choices.get(service.name, Choice())
        is_unusual = choice.withheld or service.drained_nodes or service.name in self._with_faults
        if is_unusual or service.members or service.check or state.shared.nodes:
            members = state.members_of(service)
        else:  # Each member is as healthy as its node, so there is no need to go through thousands of them.
            members = [member for node in self._unusual_nodes for member in state.members_of(service, node)]
        # A node that has left is still expected only by the services that list it.
        rows = (row for row in self.members(service, members) if row.state != Phase.LEFT or service.nodes)
        unused = sorted((row for row in rows if row.state != HEALTHY), key=lambda row: urgency(row.state))
        healthy = state.slot_owners(service.name) - {row.member.number for row in unused}
        states = {HEALTHY: len(healthy), **Counter(row.state for row in unused)}
        failures = {row.member.name: row.reason for row in unused[:FAILURES_MAX] if row.state in (FAILED, EJECTED)}
        has_better = any(row.state == STANDBY and row.member.priority < choice.priority for row in unused)
        can_return = has_better and (healthy or FAILING in states)
        chosen = (member for member in members if member.priority == choice.priority and member.state != "draining")
        stays_on = [member.name for member in chosen] if can_return else ()
        awaited = () if choice.waiting is None else [member.name for member in choose(state, service)[1][:FAILURES_MAX]]
        return ServiceRow(service.name, service.addresses, states, failures, service.mode, stays_on, awaited), unused

    def members(self, service: Service, members: Iterable[MemberState] | None = None) -> Iterator[MemberRow]:
        """Describe these members of a service, or all of them, and those that have failed without ever passing."""
        failed, serving = dict(self.failed(service)), self._state.slot_owners(service.name)
        for member in self._state.members_of(service) if members is None else members:
            yield self.member(service, member, failed.pop(member.name, None), member.number in serving)
        for name, failure in failed.items():  # The log does not know a listed node before it has passed a check.
            yield MemberRow(
                MemberState(name, None, 0, service.target_port, 1, 0, None, "unknown"), FAILED, failure.reason
            )

    def member(self, service: Service, member: MemberState, failure: FailedMember | None, serves: bool) -> MemberRow:
        """Describe one member. `serves` says that it has slots."""
        node = member.node
        if failure:
            return MemberRow(member, FAILED, failure.reason)
        if node is None:
            return MemberRow(member, Phase.JOINING.value, "")
        can_be_ejected = service.mode == "l4" and "tcp" in service.protocols
        if can_be_ejected and (reason := self._reasons.ejected.get((member.number, member.port))):
            return MemberRow(member, EJECTED, reason)
        if member.state in (Phase.DRAINING, Phase.BANNED):
            return MemberRow(member, member.state, self.nodes.why_taken_out(node) or self._why_drained(service, member))
        if serves and (reason := self._reasons.faults.get((service.name, member.name))):
            return MemberRow(member, FAILING, reason)
        if serves or member.state == Phase.ROUTING:
            choice = self._state.choices.get(service.name, Choice())
            reason = f"clients stay on {choice.member}" if member.priority < choice.priority else ""
            return MemberRow(member, HEALTHY if serves else STANDBY, reason)
        return MemberRow(member, member.state, "")

    def _why_drained(self, service: Service, member: MemberState) -> str:
        """Say why a member is drained although its node is not. The history has the operator's reason for a while."""
        votes = member.node.results.get(member.key) if member.node else None
        if votes and votes.result == DRAIN:
            return "its check asks for a drain"
        for revision in reversed(self._state.history):
            before = next((old for old in revision.undo.services if old.name == service.name), None)
            if before and not _drains(before, member):
                return by_operator("drained", revision.why)
        return "drained in the configuration"

    @cached_property
    def _unusual_nodes(self) -> list[Node]:
        """Return the nodes that may not be healthy members of every service that takes them."""
        ejected = {number for number, _ in self._reasons.ejected}
        return [
            node
            for node in self._state.nodes.values()
            if node.phase is not Phase.LEFT or node.is_awaited
            if node.phase is not Phase.ROUTING or node.info.backup or node.number in ejected
        ]


def _drains(service: Service, member: MemberState) -> bool:
    if member.node and service.drains(member.node.info.id, member.node.info.address):
        return True
    return any(listed.drain for listed in service.members if listed.name == member.name)
