"""Decides which flows of mode l4 must end because of the cluster's state, and why.

gale/dataplane/flows/ending.py carries the decisions out. The rules are:

- All flows of a node end when its number leaves the view, or goes to another address.
- All flows of a member end while the view lists it as failed.
- A UDP flow also ends as soon as its member neither routes nor drains, and its next datagram opens a flow to another
  member. UDP has no end of its own, so a client that keeps sending would otherwise stay for ever.
- Unless `on_recovery = "keep"`, all flows of a member end while a healthy member with a better priority owns slots.
  With `"stay"`, so do those of a healthy member whose clients stay on a backup, unless `on_failure` keeps them.
- With `idle_timeout`, a TCP connection ends when it has been idle for that long.
- Every other TCP connection goes on to its end, even if its member was removed from the service.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache, cached_property
from typing import NamedTuple

from gale.core.config.service import KEEP, STAY
from gale.core.config.shared_config import Service
from gale.core.forwarding.view import View, ipv6_table, service_of_table
from gale.core.state.cluster_state import DOWN, ClusterState, Node, Phase

COPY_AGE_MAX_S = 900
"""The copy of an active flow is never older than this, because the holder resends each flow within ten minutes."""


class Reason(StrEnum):
    """Why gale ended a flow. The values are public: they appear in the log, in a metric and in gale-ctl."""

    OPERATOR = "operator"
    CLIENT_BANNED = "client_banned"
    CLIENT_DENIED = "client_denied"
    MEMBER_FAILED = "member_failed"
    MEMBER_REMOVED = "member_removed"
    NODE_FAILED = "node_failed"
    NODE_BANNED = "node_banned"
    NODE_REMOVED = "node_removed"
    NODE_CHANGED = "node_changed"
    SERVICE_REMOVED = "service_removed"
    SERVICE_CHANGED = "service_changed"
    NO_QUORUM = "no_quorum"
    BACKUP_REPLACED = "backup_replaced"
    IDLE_TIMEOUT = "idle_timeout"


class EndCause(NamedTuple):
    """An EndCause is the reason to end a flow, with the text of the event that led to it, if there was one."""

    reason: Reason
    cause: str = ""


@dataclass(frozen=True, slots=True)
class EndedFlow:
    """An EndedFlow is the record of a flow that gale has ended."""

    time_ms: int  # since 1970, by this load balancer's clock
    client: str
    client_port: int
    protocol: str
    service: str
    address: str  # the address that the client connected to
    port: int
    node: str  # its name, or else its address
    source_port: int  # the client's port as the node saw it
    ending: EndCause


_REASON_BY_PHASE = {
    Phase.FAILED: Reason.NODE_FAILED,
    Phase.JOINING: Reason.NODE_FAILED,  # It had flows, so it has failed and is on its way back.
    Phase.BANNED: Reason.NODE_BANNED,
    Phase.LEFT: Reason.NODE_REMOVED,
}


def idle_limit_s(idle_timeout_s: float, held_s: float) -> float:
    """Return how old a connection's timestamp must be to prove that it has been idle for `idle_timeout_s`.

    `held_s` is how long its packets have been passing this load balancer. Before that, the entry was a copy, whose
    timestamp says only when it was received.
    """
    if held_s >= idle_timeout_s:
        return idle_timeout_s
    return idle_timeout_s + COPY_AGE_MAX_S if held_s >= COPY_AGE_MAX_S else math.inf


def _tables_of(service: Service) -> tuple[str, str]:
    return service.name, ipv6_table(service.name)


@dataclass(frozen=True, eq=False)
class FlowRules:
    """FlowRules applies the rules to one state and the view that was made from it.

    `is_private` says that this load balancer has reached the state's verdicts alone (private_state.py).
    Everything is computed on demand, because most states end no flow.
    """

    state: ClusterState = field(default_factory=ClusterState)
    view: View = field(default_factory=View)
    is_private: bool = False

    @cached_property
    def nodes(self) -> Mapping[int, Node]:
        """Map each number in the kernel to its node."""
        return {number: node for node in self.state.nodes.values() for number in node.numbers}

    @cached_property
    def services(self) -> Mapping[str, Service]:
        return {service.name: service for service in self.view.services}

    @cached_property
    def _causes(self) -> Mapping[tuple[str, str], str]:
        """Map the subject and the outcome of recent events to their latest cause."""
        return {(event.subject, event.after): event.cause for event in self.state.transitions}

    @cached_property
    def owners(self) -> Callable[[str], frozenset[int]]:
        """Return a function from a slot table's name to the numbers that own its slots."""
        return cache(self.view.owners)

    @cached_property
    def _outranked(self) -> Callable[[str], Mapping[int, EndCause]]:
        return cache(self._find_outranked)

    def _find_outranked(self, table: str) -> Mapping[int, EndCause]:
        """Return the members whose flows `on_recovery` ends among the clients of a slot table, by number."""
        configured = self.services.get(service_of_table(table))
        if configured is None or configured.on_recovery == KEEP or configured.mode != "l4":
            return {}
        members = [member for member in self.state.members_of(configured) if member.number]
        owners = self.owners(table)
        # A member also owns slots if there is no healthy one, as a last resort. That is no recovery.
        serving = [
            member
            for member in members
            if member.number in owners and member.state == "routing" and not member.last_resort
        ]
        if not serving:
            return {}
        best = min(serving, key=lambda member: (member.priority, member.name))
        ending = EndCause(Reason.BACKUP_REPLACED, f"member {best.name} has a better priority")
        ended = {member.number: ending for member in members if member.priority > best.priority}
        for member in members if configured.on_recovery == STAY and configured.on_failure != KEEP else ():
            if member.priority < best.priority and member.state == "routing":
                ended[member.number] = EndCause(Reason.BACKUP_REPLACED, f"clients stay on member {best.name}")
        return ended

    def for_member(self, table: str, number: int, protocol: str) -> EndCause | None:
        """Decide whether a slot table's flows to a member must end, given that its node is still in the view."""
        service, node = service_of_table(table), self.nodes.get(number)
        if number in self.view.failed.get(service, ()):
            return self._failure(node, service, number)
        if ending := self._outranked(table).get(number):
            return ending
        configured = self.services.get(service)
        if protocol != "udp" or configured is None or node is None:
            return None
        member = next(
            (candidate for candidate in self.state.members_of(configured, node) if candidate.number == number), None
        )
        if member is None:
            return EndCause(Reason.MEMBER_REMOVED)
        if node.info.leaving and node.info.agentless:  # It drains only so that its TCP connections can finish.
            return EndCause(Reason.NODE_REMOVED, node.stop_reason)
        if self.owners(table) <= {number}:
            return None  # No other member serves, so the flow loses nothing by staying.
        return None if member.state in ("routing", "draining") else self._failure(node, service, number)

    def for_departure(self, name: str, address: str, address6: str) -> EndCause:
        """Explain why a number that stood for this node and these addresses does so no longer."""
        node = self.state.nodes.get(name)
        if node is None:
            return EndCause(Reason.NODE_REMOVED)
        if address and (node.info.address != address or address6 not in ("", node.info.address6)):
            return EndCause(Reason.NODE_CHANGED, f"it is now at {' and '.join(node.info.addresses)}")
        if node.phase in _REASON_BY_PHASE:
            return self._failure(node)
        return EndCause(Reason.MEMBER_REMOVED, "the number of its former port was needed for another member")

    def for_listener(self, service: str) -> EndCause:
        """Explain why an address and port of this service are served no longer."""
        if service in self.services:
            return EndCause(Reason.SERVICE_CHANGED, "it no longer has this address, port or protocol, or changed twice")
        return EndCause(Reason.SERVICE_REMOVED)

    def newly_failed(self, before: "FlowRules") -> list[tuple[str, int]]:
        """List the service and number of each member that the view lists as failed, and did not before."""
        if self.view.failed is before.view.failed:
            return []
        known = before.view.failed
        return [
            (name, number)
            for name, numbers in self.view.failed.items()
            for number in numbers
            if number not in known.get(name, ())
        ]

    def may_end_backups(self, before: "FlowRules") -> bool:
        """Decide whether `on_recovery` may end flows now that it did not end before."""
        if (
            self.view.slots is before.view.slots
            and self.view.services is before.view.services
            and self.state.nodes is before.state.nodes
        ):
            return False
        resetting = [service for service in self.view.services if service.on_recovery != KEEP]
        if resetting and not self._has_first_result(before):  # A last resort can become healthy in the same slots.
            resetting = [
                service
                for service in resetting
                if service != before.services.get(service.name)
                or (service.on_recovery == STAY and self._outranked(service.name) != before._outranked(service.name))
                or any(self.view.slots.get(table) != before.view.slots.get(table) for table in _tables_of(service))
            ]
        return any(self._outranked(table) for service in resetting for table in _tables_of(service))

    def _has_first_result(self, before: "FlowRules") -> bool:
        """Tell whether a member's check has a result that had none before."""
        return any(
            check.result and not (key in previous.results and previous.results[key].result)
            for name, node in self.state.nodes.items()
            if (previous := before.state.nodes.get(name, node)) is not node
            for key, check in node.results.items()
        )

    def may_move_udp(self, before: "FlowRules", staying: Iterable[tuple[str, int]]) -> bool:
        """Decide whether UDP flows may have to move now that did not have to before.

        `staying` has the slot table and number of the members that own no slot and have kept their UDP flows so far.
        """
        if self.view.slots is not before.view.slots:
            for table in self.view.slots.keys() | before.view.slots.keys():
                service = service_of_table(table)
                old, new = (table if table in view.slots else service for view in (before.view, self.view))
                has_changed = before.view.slots.get(old) != self.view.slots.get(new)
                if has_changed and self._has_udp(service) and before.owners(old) - self.owners(new):
                    return True
        return any(self.for_member(table, number, "udp") for table, number in staying)

    def _has_udp(self, service: str) -> bool:
        return service in self.services and "udp" in self.services[service].protocols

    def _failure(self, node: Node | None, service: str = "", number: int = 0) -> EndCause:
        """Blame the node if it is out of service as a whole, and else its member. Name this service's own check."""
        if node is None:
            return EndCause(Reason.MEMBER_FAILED)
        reason = _REASON_BY_PHASE.get(node.phase, Reason.MEMBER_FAILED)
        cause = "" if node.phase.forwards else self._causes.get((f"node {node.info.id}", node.phase), "")
        for member in self.state.members_of(self.services[service], node) if service in self.services else ():
            if member.number == number and (votes := node.results.get(member.key)) and votes.result == DOWN:
                cause = f"its check for {service} says down: {votes.reason}".removesuffix(": ")
        return EndCause(Reason.NO_QUORUM if self.is_private else reason, cause)
