"""Decides what a load balancer can say about the routes to it, which a routing daemon announces in gale's place.

gale cannot ask the routers, and no probe passes through them. The evidence is therefore the clients that arrive, and
whether the machine still has a BGP session. It is only shown to operators, and never changes a route.
"""

from collections.abc import Collection, Iterable, Mapping
from math import inf
from typing import NamedTuple

RECENT_MS = 60_000  # A client counts for this long. The messages call it a minute.
SETTLED_MS = 120_000  # After an announcement, a routing daemon may wait this long before it connects again.
SESSION_GRACE_MS = 6_000  # This covers the restart of a routing daemon.
CHANCE_MAX = 1e-6
BGP_SESSION = "bgp session"
NO_CLIENTS = (
    "routes are announced, but for a minute all new clients have gone to other load balancers: unless you prefer"
    " those, check the routing daemon and the routers' multipath, as docs/BGP.md describes"
)


def has_served(mode: str, protocols: Collection[str], in_packets: int, out_packets: int, flows: int) -> bool:
    """Return whether this increase of a service's traffic shows more than attempts to connect."""
    if "tcp" not in protocols:  # Some UDP services never reply.
        return in_packets > 0
    if mode != "l4":  # The replies bypass gale, and `flows` counts all SYNs.
        return in_packets > flows
    return out_packets > 0 and in_packets > (0 if "udp" in protocols else flows)


class RouteEvidence:
    """RouteEvidence is what has recently arrived at one load balancer's routed addresses."""

    def __init__(self) -> None:
        self._announced_ms = inf  # It has announced all addresses since this time.
        self._clients: dict[int, int] = {}  # when a client with each hash last sent a SYN
        self._reached = set[str]()  # Clients have been served at these addresses since the last loss of the session.
        self._served_ms = -inf
        self._lost_ms: dict[int, float] = {}  # For each IP version that has had a session, this is when it ended.

    def add(
        self, is_announced: bool, sessions: set[int], clients: Iterable[int], served: set[str], now_ms: int
    ) -> None:
        """Add one round's observations.

        `sessions` has the IP versions with a BGP session, and `served` the addresses whose services have had a client.
        """
        self._announced_ms = min(self._announced_ms, now_ms) if is_announced else inf
        self._clients |= dict.fromkeys(clients, now_ms)
        self._reached |= served
        self._served_ms = now_ms if served else self._served_ms
        self._lost_ms |= dict.fromkeys(sessions, inf)
        # Without a session before, the routes may be static or come from another protocol.
        for version in [version for version, lost_ms in self._lost_ms.items() if lost_ms == inf]:
            if version not in sessions:
                self._lost_ms[version], self._reached = now_ms, set()

    def lost_sessions(self, now_ms: int, routed_versions: Iterable[int] = (4, 6)) -> list[int]:
        """Return the IP versions whose session is lost. While one is left, only those of routed addresses count."""
        needed = set(routed_versions) if inf in self._lost_ms.values() else self._lost_ms
        return sorted(version for version in needed if now_ms - self._lost_ms.get(version, inf) >= SESSION_GRACE_MS)

    def of(self, addresses: Iterable[str], now_ms: int) -> str:
        """Return what shows that clients reach these addresses, or nothing. A quiet one counts while others work."""
        is_shown = now_ms - self._served_ms < RECENT_MS and not self._reached.isdisjoint(addresses)
        return "clients connect" if is_shown else ""

    def clients(self, now_ms: int) -> int | None:
        """Return a lower bound for the number of recent client addresses, or None if it is too early to expect any."""
        count = sum(now_ms - seen_ms < RECENT_MS for seen_ms in self._clients.values())
        return count if count or now_ms - self._announced_ms >= SETTLED_MS else None


def without_clients(clients: Mapping[str, int]) -> Collection[str]:
    """Return the load balancers that get none of the clients, if the routers' hash cannot explain that.

    This counts addresses and not connections, because many routers send all connections of a client the same way.
    """
    is_chance = not clients or (1 - 1 / len(clients)) ** sum(clients.values()) > CHANCE_MAX
    return () if is_chance else [name for name, count in clients.items() if not count]


class RouteReport(NamedTuple):
    """A RouteReport is what one load balancer says about its routes. None means that it has not reported a field."""

    unannounced: str | None  # This is empty if it announces all addresses.
    clients: int | None
    problems: Collection[str]  # the codes of its problems


def needs_clients_warning(reports: Mapping[str, RouteReport]) -> set[str]:
    """Return the load balancers that get the warning NO_CLIENTS. A lost BGP session already explains it."""
    announcing = {name: report for name, report in reports.items() if report.unannounced == ""}
    clients = {name: report.clients for name, report in announcing.items() if report.clients is not None}
    return {name for name in without_clients(clients) if BGP_SESSION not in reports[name].problems}
