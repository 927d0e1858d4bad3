"""Lists the faults and their combinations, and says who still reaches whom.

The load balancers are called by the role that they have before the first fault: "holder", "standby" and "third".
"""

from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import combinations, product
from typing import NamedTuple

ROLES = HOLDER, STANDBY, THIRD = "holder", "standby", "third"
SERVERS = FIRST_SERVER, SECOND_SERVER = "10.4.0.1", "10.4.0.2"
ROUTER, LOCAL_CLIENT = "203.0.113.1", "203.0.113.77"  # All other clients are behind the router.


class Kind(Enum):
    """A Kind of fault has a description, and a pattern for the words with which the status must name it."""

    # These hit one load balancer.
    POWER = "loses power", "unreachable"
    STOPPED = "has its gale-lb stopped", "unreachable"
    FROZEN = "has its gale-lb frozen", "unreachable"
    LOCAL_ERROR = "can send no probe, because of a local error", "cannot run"
    NO_LOOPBACK = "cannot bind the floating addresses", "cannot run"
    PUBLIC_LINK = "has a silent public link", "public interface"
    NO_CLIENTS = "reaches its peers on the public side, but no client", "public interface"
    NO_PUBLIC_PEERS = "reaches clients, but no peer on the public side", "public interface"
    ADDRESS_FILTERED = "may not use the public floating address", "but not the floating address"
    PRIVATE_LINK = "has a silent private link", "no server|unreachable"
    NO_PRIVATE_PEERS = "reaches the servers, but no peer on the private side", "unreachable"
    NO_SERVERS = "reaches no server", "no server|no healthy member"
    NO_FIRST_SERVER = "does not reach the first server", "fewer servers|has failed"
    OWN_ADDRESS_FILTERED = "reaches the servers only from the floating source", "no server|no healthy member"
    SOURCE_FILTERED = "reaches the servers only from its own address", "floating source"
    PROGRAM_DEAD = "loses the program that its local check watches", "local check"
    # These hit the whole site.
    SERVER_DEAD = "the first server dies", "has failed"
    SERVERS_DEAD = "all servers die", "no server|no healthy member"
    SERVER_FIREWALL = "the first server blocks the floating source", "firewall"
    SERVERS_FIREWALL = "all servers block the floating source", "floating source"
    PROGRAMS_DEAD = "the local program dies on every load balancer", "local check"
    ROUTER_DEAD = "the router dies", "public interface"
    ROUTER_IGNORES = "the router ignores probes from the floating address, but forwards clients", "floating address"
    ADDRESS_UNUSABLE = "no load balancer may use the public floating address", "but not the floating address"
    ISLAND = "the public switch of the standbys loses its uplink", "public interface"
    ISOLATED_PORTS = "the public switch isolates the load balancers from each other", "public interface"

    def __init__(self, description: str, named_by: str) -> None:
        self.description = description
        self.named_by = named_by


_OF_ONE_MACHINE = list(Kind)[: list(Kind).index(Kind.SERVER_DEAD)]


class Fault(NamedTuple):
    kind: Kind
    role: str = ""  # It is empty for a fault of the whole site.

    def __str__(self) -> str:
        return f"{self.role}.{self.kind.name.lower()}".lstrip(".")


class Case(NamedTuple):
    """A Case is one combination of a setup and one or two faults."""

    size: int
    agents: bool
    busy: bool
    faults: tuple[Fault, ...]

    def __str__(self) -> str:
        setup = f"{self.size}-{'agents' if self.agents else 'listed'}-{'busy' if self.busy else 'rare'}"
        return f"{setup}:{'+'.join(map(str, self.faults))}"


def all_cases() -> Iterator[Case]:
    """Yield every single fault and every pair, in every setup. Cases that only swap the two standbys count once."""
    for size in (2, 3):
        faults = [Fault(kind, role) for role in ROLES[:size] for kind in _OF_ONE_MACHINE]
        faults += [Fault(kind) for kind in Kind if kind not in _OF_ONE_MACHINE]
        swap, seen = {STANDBY: THIRD, THIRD: STANDBY}, set()
        for chosen in (*combinations(faults, 1), *combinations(faults, 2)):
            if frozenset(Fault(kind, swap.get(role, role)) for kind, role in chosen) not in seen:
                seen.add(frozenset(chosen))
                yield from (Case(size, agents, busy, chosen) for agents, busy in product((True, False), repeat=2))


class Paths:
    """Paths is the truth about who reaches whom while some faults last. gale never sees it.

    `group` has the roles and addresses behind a hypervisor or switch that has lost its uplink. They keep their carrier
    and reach each other, but nobody else.
    """

    def __init__(self, faults: Iterable[Fault] = (), group: Iterable[str] = ()) -> None:
        self.faults, self.group = tuple(faults), frozenset(group)
        self._kinds = {role: [kind for kind, hit in self.faults if hit in (role, "")] for role in ROLES}

    def has(self, role: str, *kinds: Kind) -> bool:
        """Return whether one of these faults has hit the load balancer or the whole site."""
        return any(kind in kinds for kind in self._kinds[role])

    def together(self, *machines: str) -> bool:
        return len({machine in self.group for machine in machines}) == 1

    def runs(self, role: str) -> bool:
        return not self.has(role, Kind.POWER, Kind.STOPPED, Kind.FROZEN)

    def has_program(self, role: str) -> bool:
        return not self.has(role, Kind.PROGRAM_DEAD, Kind.PROGRAMS_DEAD)

    def private_peers(self, *roles: str) -> bool:
        cuts = Kind.POWER, Kind.PRIVATE_LINK, Kind.NO_PRIVATE_PEERS
        return self.together(*roles) and not any(self.has(role, *cuts) for role in roles)

    def public_peers(self, *roles: str) -> bool:
        cuts = Kind.POWER, Kind.PUBLIC_LINK, Kind.NO_PUBLIC_PEERS, Kind.ISOLATED_PORTS
        is_cut = any(self.has(role, *cuts) or (role == HOLDER and self.has(role, Kind.ISLAND)) for role in roles)
        return self.together(*roles) and not is_cut

    def router(self, role: str) -> bool:
        """Return whether the load balancer's own address reaches the router, behind which the clients are."""
        is_on_island = (role != HOLDER and self.has(role, Kind.ISLAND)) or not self.together(role, ROUTER)
        return not (is_on_island or self.has(role, Kind.POWER, Kind.PUBLIC_LINK, Kind.NO_CLIENTS, Kind.ROUTER_DEAD))

    def may_use_address(self, role: str) -> bool:
        return not self.has(role, Kind.ADDRESS_FILTERED, Kind.ADDRESS_UNUSABLE)

    def clients(self, role: str) -> bool:
        return self.router(role) and self.may_use_address(role)

    def server(self, role: str, server: str, from_source: bool) -> bool:
        """Return whether the load balancer reaches a server, from the floating source or from its own address."""
        cuts = [Kind.POWER, Kind.PRIVATE_LINK, Kind.NO_SERVERS, Kind.SERVERS_DEAD]
        cuts += [Kind.SOURCE_FILTERED, Kind.SERVERS_FIREWALL] if from_source else [Kind.OWN_ADDRESS_FILTERED]
        if server == FIRST_SERVER:
            cuts += [Kind.NO_FIRST_SERVER, Kind.SERVER_DEAD, *([Kind.SERVER_FIREWALL] if from_source else [])]
        return self.together(role, server) and not self.has(role, *cuts)

    def usable_servers(self, role: str) -> set[str]:
        """Return the servers that clients could use if this load balancer held the address."""
        return {
            server for server in SERVERS if self.runs(role) and self.clients(role) and self.server(role, server, True)
        }
