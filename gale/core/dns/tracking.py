"""Decides from the replies of DNS which servers a host name stands for, and when to ask again.

A new address counts at once. A missing one counts as removed only after several replies in a row have lacked it. Some
DNS servers return a different part of a name's addresses each time. That shows in addresses that go and come back, and
such a name keeps every address of its last WINDOW replies. Its answer then stays the same, and the log stays quiet.

Each address is a server of its own, because DNS does not say which A and AAAA records belong to one machine. Records of
an IP version that none of the name's services would send packets over are left out, so that nobody has to check them.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import chain, zip_longest

from gale.core.dns.answers import SERVERS_MAX, why_unusable
from gale.core.services.edits import join_some
from gale.core.services.service import ip_version
from gale.core.state import Answer, ClusterState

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


def used_versions(state: ClusterState, name: str, addresses: Collection[str]) -> set[int]:
    """Return the IP versions whose records become servers, if the name has these addresses.

    In l2 and l3 one version serves all clients, so the other is used only if the name lacks the preferred one.
    """
    present = set(map(ip_version, addresses))
    used = set[int]()
    for service in state.shared.written.hostnames[name]:
        versions = service.node_versions
        used.update(versions if service.mode == "l4" else [v for v in versions if v in present][:1] or versions)
    return used or {min(present, default=4)}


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
        self._lacks_ipv6 = False  # In the last reply, the query for AAAA records has failed.
        self._error = ""
        self._failures = 0
        self._negative_since_ms: int | None = None
        self._is_gone = False
        self._has_asked = False

    @property
    def _rotates(self) -> bool:
        return len(self._returns) == RETURNS and self._replies - self._returns[0] < WINDOW

    def record(self, reply: Reply, state: ClusterState, now_ms: int) -> None:
        """Take note of a reply, and set the time of the next lookup."""
        self._has_asked, self._lacks_ipv6 = True, reply.lacks_ipv6
        forbidden = forbidden_addresses(state, self.name)
        reasons = {address: forbidden.get(address) or why_unusable(address) for address in reply.addresses}
        usable = {address for address, reason in reasons.items() if not reason}
        if reply.lacks_ipv6:
            usable |= {address for address, seen in self._last_seen.items() if ":" in address and seen == self._replies}
        versions = used_versions(state, self.name, usable)
        self._ignored = {address: why for address, why in reasons.items() if why and ip_version(address) in versions}
        if versions.isdisjoint(map(ip_version, usable)):
            self._record_failure(reply, versions, now_ms)
            return
        self._error, self._failures, self._negative_since_ms, self._is_gone = "", 0, None, False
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

    def _record_failure(self, reply: Reply, versions: set[int], now_ms: int) -> None:
        is_unknown = (reply.error and not reply.is_negative) or (reply.lacks_ipv6 and 6 in versions)
        if self._ignored:
            self._error = f"it resolves to {_listed(self._ignored)}"
        elif reply.error or is_unknown:
            self._error = reply.error or "the query for AAAA records fails"
        else:
            kind = "A" if 4 in versions else "AAAA"
            self._error = f"it has no {kind} record, and its services reach servers only over IPv{min(versions)}"
        self._failures += 1
        self.due_ms = now_ms + min(1_000 * self._failures, RETRY_MAX_MS)
        if is_unknown:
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
        versions = used_versions(state, self.name, addresses)
        addresses = {address for address in addresses if ip_version(address) in versions}
        limit = max(0, min(capacity, SERVERS_MAX))
        servers = _chosen(addresses, stored or Answer(), limit)
        answer = Answer(tuple(servers), self._rotates) if servers or stored else None
        if not servers:
            return Finding(answer, f"{self.name} has no address: {self._error or 'none of its addresses can be used'}")
        if self._error:
            return Finding(answer, f"{self.name} keeps its last addresses ({join_some(servers)}): {self._error}")
        warnings = [f"{self.name}: {_listed(self._ignored)} is not used"] if self._ignored else []
        if len(addresses) > limit:
            warnings.append(
                f"{self.name} has {len(addresses)} servers, and only {limit} are used, because of gale's limits"
            )
        problem = ""
        if self._lacks_ipv6 and 6 in versions:
            kept = join_some([address for address in servers if ":" in address])
            problem = f"{self.name} keeps its last IPv6 addresses ({kept}): the query for AAAA records fails"
        return Finding(answer, problem, "; ".join(warnings))


def _listed(reasons: Mapping[str, str]) -> str:
    return join_some([f"{address} ({reason})" for address, reason in sorted(reasons.items())])


def _ascending(addresses: Iterable[str]) -> list[str]:
    return sorted(addresses, key=lambda address: (ip_version(address), ip_address(address).packed))


def _chosen(addresses: set[str], stored: Answer, limit: int) -> list[str]:
    """Return at most `limit` of the addresses, in ascending order.

    The two IP versions take turns, so that neither crowds the other out. Within each, stored addresses are preferred.
    """
    preferred = (
        *_ascending(addresses.intersection(stored.addresses)),
        *_ascending(addresses.difference(stored.addresses)),
    )
    by_version = ([address for address in preferred if ip_version(address) == version] for version in (4, 6))
    return _ascending([address for address in chain.from_iterable(zip_longest(*by_version)) if address][:limit])
