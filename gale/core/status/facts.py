"""Defines what the verdict knows about a cluster, and the problems that it finds there."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from gale.core.status.terms import IGNORED, SLOW, UNREACHABLE, ServiceRow

BLOCKS_COMMITS = frozenset({"disk", "slow_disk", "raft"})
"""With these problems, a load balancer is in contact with the others, but cannot acknowledge a change."""


class Impact(IntEnum):
    """The Impact of a problem says what it means for clients. Problems are listed in this order."""

    NOT_SERVED = 0
    IN_DOUBT = 1
    NONE = 2


class Problem(NamedTuple):
    """A Problem is a sentence that says what is wrong and why, and one that says what to do next."""

    impact: Impact
    text: str
    next_step: str
    services: Sequence[str] = ()  # These services are known not to be served.
    code: str = ""  # causes.py knows the problem by this name.
    where: Sequence[str] = ()  # These load balancers have the problem.
    concerns: Set[str] | None = None  # It concerns only these services. None stands for all of them.
    consequences: Sequence[str] = ()  # These problems follow from it, and are not listed on their own.


class LoadBalancerHealth(NamedTuple):
    """LoadBalancerHealth is what the verdict needs to know of a load balancer (see LoadBalancerStatus)."""

    name: str
    role: str  # as `shown_role` returns it
    reason: str
    lost_s: int
    holds: Sequence[str]
    problems: Mapping[str, str]
    not_ready_reasons: Sequence[str]
    attachments: Mapping[str, str]
    unanswered: Mapping[str, str]
    servers_lost: str
    withdrawn: Sequence[str] = ()


class AddressHealth(NamedTuple):
    """AddressHealth says who answers for a floating address (see AddressStatus). It has load balancers by name."""

    name: str
    service_addresses: Sequence[str]
    holder: str
    answering: Sequence[str]
    answered_elsewhere: bool
    routed: bool


@dataclass(frozen=True)
class ClusterFacts:
    """ClusterFacts describe a cluster as the load balancer with the name `asked` sees it (see ClusterStatus)."""

    asked: str
    quorum: bool
    load_balancers: Sequence[LoadBalancerHealth]
    services: Sequence[ServiceRow]
    addresses: Sequence[AddressHealth]
    recover_on: str
    not_recoverable: str

    @cached_property
    def reporting(self) -> list[LoadBalancerHealth]:
        """Return the load balancers that have reported their status and are not ignored."""
        return [lb for lb in self.load_balancers if lb.role not in (UNREACHABLE, SLOW, IGNORED)]

    @property
    def is_alone(self) -> bool:
        """Return whether only one load balancer is known to work."""
        return len(self.reporting) == 1 and all(lb.role != SLOW for lb in self.load_balancers)

    @cached_property
    def spare_voters(self) -> int:
        """Return how many more voters may fail before the majority is lost. It is negative if that has happened."""
        voters = [lb for lb in self.load_balancers if lb.role not in ("joining", "leaving")]
        return sum(lb.role not in (UNREACHABLE, IGNORED, "learner") for lb in voters) - len(voters) // 2 - 1

    @property
    def is_blocked(self) -> bool:
        """Return whether a majority is running, but too many of them cannot acknowledge a change."""
        return 0 <= self.spare_voters < sum(not BLOCKS_COMMITS.isdisjoint(lb.problems) for lb in self.reporting)

    @cached_property
    def awaited(self) -> list[str]:
        """Return the unreachable load balancers, if none of those that answer has a log."""
        has_log = self.quorum or self.recover_on or any(lb.role != "learner" for lb in self.reporting)
        return [lb.name for lb in self.load_balancers if lb.role == UNREACHABLE and self.reporting and not has_log]

    @cached_property
    def all_float(self) -> bool:
        floating = {ip for address in self.addresses for ip in address.service_addresses}
        return all(service.addresses and floating.issuperset(service.addresses) for service in self.services)

    def is_standby(self, lb: LoadBalancerHealth) -> bool:
        """Return whether no client is sent to this load balancer, because others hold all addresses of services."""
        is_routed = any(address.routed for address in self.addresses)
        return bool(self.addresses) and self.all_float and not (is_routed or lb.holds)

    def services_at(self, addresses: Sequence[AddressHealth]) -> list[ServiceRow]:
        ips = {ip for address in addresses for ip in address.service_addresses}
        return [service for service in self.services if not ips.isdisjoint(service.addresses)]

    def services_only_through(self, lb: LoadBalancerHealth) -> list[ServiceRow]:
        """Return the services with an address whose clients all pass through this load balancer."""
        return self.services_at([entry for entry in self.addresses if entry.name in lb.holds and not entry.routed])
