"""Decides from the replies of DNS which servers a host name stands for, and when to ask again.

A new address counts at once. A missing one counts as removed only after several replies in a row have lacked it. Some
DNS servers return a different part of a name's addresses each time. That shows in addresses that go and come back, and
such a name keeps every address of its last WINDOW replies. Its answer then stays the same, and the log stays quiet.

Each IPv4 address is a server. DNS does not say which IPv6 address belongs to the same machine, and a wrong one would
send clients to a machine that nobody checks. So a server gets an IPv6 address only if its name has one of each.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address

from gale.core.dns.answers import SERVERS_MAX, why_unusable
from gale.core.dns.expansion import needs_ipv6
from gale.core.services.edits import join_some
from gale.core.state import Answer, ClusterState, Server

TTL_MIN_MS, TTL_MAX_MS = 1_000, 3_600_000
RETRY_MAX_MS = 10_000  # After each failure, the pause grows by a second up to this.
CONFIRMATIONS = 3  # An address is removed when this many replies in a row lack it.
WINDOW = 60  # This takes the place of CONFIRMATIONS for a name whose replies rotate.
RETURNS = 3  # Replies rotate if this many of the last WINDOW have brought back an address that had been missing.
GONE_MS = 600_000  # A name keeps its servers for this long while DNS says that it has none.


@dataclass(frozen=True, slots=True)
class Reply:
    """A Reply is the result of looking a name up once."""

    addresses: tuple[str, ...] = ()  # of both IP versions
    ttl_s: int = 0
    error: str = ""  # This says why there are no addresses.
    is_negative: bool = False  # DNS works, and says that the name has no address.
    lacks_ipv6: bool = False  # Only the query for AAAA records has failed.


@dataclass(frozen=True, slots=True)
class Finding:
    """A Finding is what the log should have for a name, and what operators should know about it."""

    answer: Answer | None  # This is None while the name has never had a usable address.
    problem: str = ""
    warning: str = ""


def forbidden_addresses(state: ClusterState, name: str) -> dict[str, str]:
    """Map the cluster's own addresses that cannot be a server of this name to the reason."""
    shared = state.shared.written
    floating = (*shared.floating_by_address, *shared.routed, *shared.floating_sources)
    forbidden = dict.fromkeys(floating, "a floating address")
    if any(service.mode != "l4" for service in shared.hostnames[name]):
        for address in state.load_balancers:
            forbidden[address.rpartition(":")[0]] = "a load balancer's address, which works only in mode l4"
    return forbidden


class NameTracker:
    """A NameTracker remembers the leader's recent replies for one name.

    `stored` is what the log has when the tracker starts. A new leader thereby continues where the last one stopped.
    """

    def __init__(self, name: str, stored: Answer | None) -> None:
        self.name = name
        self.due_ms = 0  # when to look the name up again
        self._replies = 0  # This counts the replies that had a usable address.
        self._last_seen = dict.fromkeys(stored.addresses if stored else (), 0)  # the number of each address's reply
        self._returns = deque([0] * RETURNS if stored and stored.rotates else (), maxlen=RETURNS)
        self._ignored: Mapping[str, str] = {}  # the last reply's unusable addresses, with the reasons
        self._latest = Reply()  # the last reply that had a usable address
        self._error = ""
        self._failures = 0
        self._negative_since_ms: int | None = None
        self._is_gone = False
        self._has_asked = False

    @property
    def _rotates(self) -> bool:
        return len(self._returns) == RETURNS and self._replies - self._returns[0] < WINDOW

    def record(self, reply: Reply, forbidden: Mapping[str, str], now_ms: int) -> None:
        """Take note of a reply, and set the time of the next lookup."""
        self._has_asked = True
        reasons = {address: forbidden.get(address) or why_unusable(address) for address in reply.addresses}
        self._ignored = {address: reason for address, reason in reasons.items() if reason}
        usable = reasons.keys() - self._ignored.keys()
        if all(":" in address for address in usable):
            self._record_failure(reply, now_ms)
            return
        self._error, self._failures, self._negative_since_ms, self._is_gone = "", 0, None, False
        self._latest = reply
        if reply.lacks_ipv6:
            usable |= {address for address, seen in self._last_seen.items() if ":" in address and seen == self._replies}
        has_return = any(self._last_seen.get(address, self._replies) < self._replies for address in usable)
        self._replies += 1
        if has_return:
            self._returns.append(self._replies)
        self._last_seen = {
            address: seen for address, seen in self._last_seen.items() if self._replies - seen < WINDOW
        } | dict.fromkeys(usable, self._replies)
        # A removal is confirmed at once, so that it does not take several TTLs.
        confirms = not self._rotates and len(self._current()) > len(usable)
        longest_ms = RETRY_MAX_MS if reply.lacks_ipv6 else TTL_MAX_MS
        self.due_ms = now_ms + (TTL_MIN_MS if confirms else min(max(1_000 * reply.ttl_s, TTL_MIN_MS), longest_ms))

    def _record_failure(self, reply: Reply, now_ms: int) -> None:
        if ignored := {address: reason for address, reason in self._ignored.items() if ":" not in address}:
            self._error = f"it resolves to {_listed(ignored)}"
        else:
            self._error = reply.error or "it has only IPv6 addresses, and a node needs an IPv4 address too"
        self._failures += 1
        self.due_ms = now_ms + min(1_000 * self._failures, RETRY_MAX_MS)
        if reply.error and not reply.is_negative:
            self._negative_since_ms = None
        elif self._negative_since_ms is None:
            self._negative_since_ms = now_ms
        elif now_ms - self._negative_since_ms >= GONE_MS:
            self._is_gone = True
            self._last_seen = {}

    def _current(self) -> set[str]:
        """Return the addresses that the name has according to the recent replies."""
        replies = WINDOW if self._rotates else CONFIRMATIONS
        return {address for address, seen in self._last_seen.items() if self._replies - seen < replies}

    def finding(self, state: ClusterState, capacity: int = SERVERS_MAX) -> Finding:
        """Return what the log should have for the name. `capacity` is how many servers other names leave for it."""
        stored = state.answers.get(self.name)
        if not self._has_asked:
            return Finding(stored)
        # Without a usable reply so far, only the log knows the addresses.
        known = self._current() if self._replies or self._is_gone else set(stored.addresses if stored else ())
        addresses = known - forbidden_addresses(state, self.name).keys()
        limit = max(0, min(capacity, SERVERS_MAX))
        pairs = self._pairs(addresses, stored or Answer())
        servers = tuple(Server(ipv4, pairs.get(ipv4, "")) for ipv4 in _chosen(addresses, stored or Answer(), limit))
        answer = Answer(servers, self._rotates) if servers or stored else None
        if not servers:
            return Finding(answer, f"{self.name} has no address: {self._error or 'none of its addresses can be used'}")
        if self._error:
            kept = join_some([server.address for server in servers])
            return Finding(answer, f"{self.name} keeps its last addresses ({kept}): {self._error}")
        warnings = [f"{self.name}: {_listed(self._ignored)} is not used"] if self._ignored else []
        count = sum(":" not in address for address in addresses)
        if count > limit:
            warnings.append(f"{self.name} has {count} servers, and only {limit} are used, because of gale's limits")
        return Finding(answer, self._ipv6_problem(state, servers), "; ".join(warnings))

    @property
    def _only_pair(self) -> dict[str, str]:
        """Map the name's IPv4 address to its IPv6 address, if its records are exactly one of each."""
        ipv4, ipv6 = _by_version(self._latest.addresses)
        return {ipv4[0]: ipv6[0]} if len(ipv4) == len(ipv6) == 1 and not self._rotates else {}

    def _pairs(self, addresses: set[str], stored: Answer) -> dict[str, str]:
        """Map IPv4 addresses to the IPv6 addresses of the same machines, as far as those are known.

        A pair stays while the name has both addresses, so that a further record does not stop a service. That does not
        apply if replies rotate among further addresses, because the pair may have come from a partial reply.
        """
        if self._rotates and len(addresses) > 2:
            return {}
        if (pair := self._only_pair) and addresses == set(self._latest.addresses):
            return pair
        return {server.address: server.address6 for server in stored.servers if server.address6 in addresses}

    def _ipv6_problem(self, state: ClusterState, servers: tuple[Server, ...]) -> str:
        """Return why the name does not give its services the IPv6 addresses that they need, or an empty string."""
        services = state.shared.written.hostnames[self.name]
        if not needs_ipv6(services):
            return ""
        in_use = [server.address6 for server in servers if server.address6]
        if in_use and self._latest.lacks_ipv6:
            return f"{self.name} keeps its last IPv6 address ({join_some(in_use)}): the query for AAAA records fails"
        lacking = _without_ipv6(state, servers)
        # While a new pair replaces the old one, it only waits for the removal to be confirmed.
        if not lacking or (in_use and self._only_pair):
            return ""
        ipv4, ipv6 = _by_version(self._latest.addresses)
        if self._latest.lacks_ipv6:
            cause = "the query for AAAA records fails"
        elif all(address in self._ignored for address in ipv6):
            cause = "the name has no usable AAAA record"
        else:
            records = f"the name has {len(ipv4)} A and {len(ipv6)} AAAA records"
            if len(ipv4) == len(ipv6) == 1:
                records = "the replies vary"
            cause = (
                f"{records}, and DNS does not say which belong to one machine: give each machine a name with one of"
                " each, or give IPv4 a service of its own"
            )
        if any(service.needs_address6 for service in services):
            effect = "l4 services with IPv6 send no clients at all"
        else:
            effect = "tunnels go over IPv4"
        return f"{self.name}: {effect} to {join_some(lacking)}, for lack of an IPv6 address: {cause}"


def _without_ipv6(state: ClusterState, servers: tuple[Server, ...]) -> list[str]:
    """Return the servers that get no IPv6 address from their name, from another entry or from their gale-node."""
    lacking = [server.address for server in servers if not server.address6]
    if not lacking:
        return []
    agents = [node.info for node in map(state.node_at, lacking) if node and not node.info.agentless]
    supplied = {node.address for node in state.shared.listed.values() if node.address6}
    supplied.update(info.address for info in agents if info.address6)
    return [address for address in lacking if address not in supplied]


def _listed(reasons: Mapping[str, str]) -> str:
    return join_some([f"{address} ({reason})" for address, reason in sorted(reasons.items())])


def _ascending(addresses: Iterable[str]) -> list[str]:
    return sorted(addresses, key=lambda address: ip_address(address).packed)


def _by_version(addresses: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the distinct IPv4 addresses, and the distinct IPv6 addresses."""
    distinct = set(addresses)
    ipv6 = {address for address in distinct if ":" in address}
    return _ascending(distinct - ipv6), _ascending(ipv6)


def _chosen(addresses: set[str], stored: Answer, limit: int) -> list[str]:
    """Return at most `limit` of the IPv4 addresses, in ascending order. Those of the stored servers are preferred."""
    kept = [server.address for server in stored.servers if server.address in addresses]
    new, _ = _by_version(addresses.difference(kept))
    return _ascending([*kept, *new][:limit])
