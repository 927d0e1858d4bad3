"""Defines a node as the replicated state holds it: its description, its phase and the votes on its checks.

These classes are part of the state, so the rules of cluster_state.py for stored fields apply to them too.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from gale.core.config.check import TCP, Check
from gale.core.config.shared_config import NodeRequirements, Service, SharedConfig
from gale.core.state.phase import FORWARDING, Phase


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """NodeInfo is a node's description, as its gale-node reports it or as its [[node]] entry gives it."""

    id: str  # its name
    address: str  # This identifies the machine, and gets its checks. It is `address6` if the node has no IPv4 address.
    weight: int = 1
    services: tuple[str, ...] = ()  # If this is empty, the node serves all services.
    reports_to: int = 1  # the number of load balancers that it sends heartbeats to; see also Node.is_awaited
    address6: str = ""  # This is empty if it has no IPv6 address.
    leaving: bool = False  # It is about to stop, and wants no new flows.
    agentless: bool = False  # It runs no gale-node, so the load balancers check it as its [[node]] entry says.
    backup: bool = False  # It gets new flows only while no other node of the service is healthy.
    named_only: bool = False  # It takes part only in services that list it in their `nodes`.

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return its IPv4 address and its IPv6 address, as far as it has them."""
        return (self.address,) if self.address6 in ("", self.address) else (self.address, self.address6)

    def address_for(self, version: int) -> str:
        """Return its address of this IP version, or an empty string if it has none."""
        if version == 6:
            return self.address6
        return "" if self.address == self.address6 else self.address

    def takes(self, service: Service) -> bool:
        """Return whether the node is a member of a service."""
        return self.id in service.by_node or self.address in service.by_node or self.takes_implicitly(service)

    def takes_implicitly(self, service: Service) -> bool:
        """Return whether the node is a member of a service without being listed in `nodes` or `more_nodes`."""
        serves = not self.named_only and (not self.services or service.name in self.services)
        return serves and service.takes_implicitly(self.id, self.address)

    def requirements(self, shared: SharedConfig) -> NodeRequirements:
        return shared.requirements(self.id, self.address, () if self.agentless else self.services)

    def default_check(self, shared: SharedConfig) -> Check | None:
        """Return the check of the node's members where neither the member nor its service has one."""
        if listed := shared.listed.get(self.id):
            return listed.member_check
        return TCP if self.agentless else None

    def why_not_in_all_services(self, services: Iterable[Service]) -> str:
        """Return why the node gets no flows of some of its services, or an empty string if it gets flows of all."""
        if self.address6 and not self.services:
            return ""
        known = {service.name: service for service in services}
        unknown = [name for name in self.services if name not in known] if known else []
        need_ipv6 = [
            name
            for name, service in known.items()
            if service.mode == "l4" and 6 in service.node_versions and not self.address6 and self.takes(service)
        ]
        not_listed = [name for name in self.services if name in known and not self.takes(known[name])]
        reasons = []
        if unknown:
            reasons.append(f"no service is called {', '.join(unknown)}: there are {', '.join(known)}")
        if need_ipv6:
            reasons.append(f"it has no IPv6 address, which {', '.join(need_ipv6)} needs: it gets no IPv6 clients there")
        if not_listed:
            reasons.append(f"it is not among the `nodes` of {', '.join(not_listed)}")
        return "; ".join(reasons)


UP, DRAIN, DOWN = "up", "drain", "down"  # These are the results of a member's check.
# The member is down as seen by the one load balancer that forwards its packets, which the others cannot see.
BLOCKED = "blocked"


@dataclass(frozen=True, slots=True)
class Votes:
    """Votes are the load balancers' results for one member check of a node."""

    by: Mapping[str, str] = field(default_factory=dict)  # each load balancer's result
    result: str = ""  # the majority's result, or empty if there is none yet
    reason: str = ""  # the reason in the last report that was not up


@dataclass(frozen=True, slots=True, order=True)
class Refusing:
    """With a Refusing entry, a load balancer vouches for a machine that answers, but takes no new connections.

    Its open connections at these ports then continue (on_failure.py).
    """

    load_balancer: str
    check: str  # MACHINE, or the key of a role check
    ports: tuple[int, ...]  # usually ALL_PORTS


@dataclass(frozen=True, slots=True)
class Node:
    """A Node is a backend server as the cluster knows it."""

    info: NodeInfo
    number: int  # This is its index in the kernel's node table, which is fixed until the node is forgotten.
    phase: Phase = Phase.JOINING
    since_ms: int = 0  # when the phase began
    # how many checks in a row it has passed at each load balancer
    checks: Mapping[str, int] = field(default_factory=dict)
    fails: int = 0  # the failures that count towards a ban
    banned_until_ms: int | None = None  # If this is None, a ban lasts until an operator lifts it.
    drained: bool = False  # An operator has drained it. That stays so if the node fails and returns.
    ordered_weight: int = 0  # This is an operator's override of its weight, or 0 if there is none.
    # This has the current step in each service whose slow start has not finished.
    slow_start: Mapping[str, int] = field(default_factory=dict)
    # This has the start of each service's slow start, if that was later than the start of the phase.
    slow_since_ms: Mapping[str, int] = field(default_factory=dict)
    # A member with a port of its own has a number of its own in the kernel. The entry outlives the member until the
    # number is needed again, so that open flows can finish.
    ports: Mapping[int, int] = field(default_factory=dict)
    results: Mapping[str, Votes] = field(default_factory=dict)  # by the key of a member's check
    refusing: tuple[Refusing, ...] = ()
    keeps_flows: bool = False  # It has failed or left, but some of its open connections continue.
    failed_ms: int = 0  # the time of the last failure in `fails`

    @property
    def has_flows(self) -> bool:
        """Return whether open connections may still reach the node."""
        return self.phase in FORWARDING or self.keeps_flows

    @property
    def numbers(self) -> tuple[int, ...]:
        """Return its number in the kernel, followed by those of its members' own ports."""
        return (self.number, *self.ports.values())

    @property
    def is_awaited(self) -> bool:
        """Return whether the node comes from a backup, and its agent should have reported since then but has not.

        A backup marks such a node as reporting to no load balancer, and its first heartbeat replaces that number.
        """
        return self.phase is Phase.LEFT and not (self.info.reports_to or self.info.agentless)

    @property
    def stop_reason(self) -> str:
        """Return a text for operators if the node drains because it is about to stop, or else an empty string."""
        if not self.info.leaving or self.phase is not Phase.DRAINING:
            return ""
        return "it is no longer in lb.toml" if self.info.agentless else "its gale-node is stopping"

    @property
    def wants_drain(self) -> bool:
        """Return whether an operator or the node itself has asked that it gets no new flows."""
        return self.drained or self.info.leaving

    @property
    def weight(self) -> int:
        """Return its share of new flows, relative to other nodes."""
        return self.ordered_weight or self.info.weight
