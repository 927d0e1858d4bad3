"""Decides from the replies of DNS which servers a host name stands for, and when to ask again.

A new address counts at once. A missing one counts as removed only after several replies in a row have lacked it. Some
DNS servers return a different part of a name's addresses each time. That shows in addresses that go and come back, and
such a name keeps every address of its last WINDOW replies. Its answer then stays the same, and the log stays quiet.

Caches that disagree after a failover look just like rotation. So a rotating name is looked up many times in each TTL,
and as soon as its replies have settled, it has only the addresses in them.

Each address is a server of its own, because DNS does not say which A and AAAA records belong to one machine. Records of
an IP version that none of the name's services would send packets over are left out, so that nobody has to check them.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import chain, zip_longest

from gale.core.config.service import ip_version
from gale.core.dns.answers import SERVERS_MAX, why_unusable
from gale.core.state.cluster_state import Answer, ClusterState
from gale.core.text.host_port import host_of
from gale.core.text.listing import join_some

TTL_MIN_MS, TTL_MAX_MS = 1_000, 3_600_000
RETRY_MAX_MS = 10_000  # After each failure, the pause grows by a second up to this.
CONFIRMATIONS = 3  # An address is removed when this many replies in a row lack it.
WINDOW = 60  # For a name whose replies rotate, this takes the place of CONFIRMATIONS. Repeated replies do not count.
SETTLED_TTLS = 1.5  # A rotation is over when the replies have been the same for this long, which no cache explains.
LOOKUPS_PER_TTL = 30  # While replies rotate, this many lookups make it unlikely that they are the same by chance.
PAUSE_MIN_MS = 200
RECORDS_MAX = 512  # This many addresses of each IP version are taken from a reply.
RETURNS = 3  # Replies rotate if this many of the last WINDOW have brought back an address that had been missing.
RECORD_TYPES = {4: "A", 6: "AAAA"}
GONE_MS = 600_000  # A name keeps its servers for this long while DNS says that it has none.


@dataclass(frozen=True, slots=True)
class Reply:
    """A Reply is the result of looking a name up once."""

    addresses: tuple[str, ...] = ()  # of both IP versions
    ttl_s: int = 0
    error: str = ""  # This says why there are no addresses. It is empty if the name just has no such records.
    is_negative: bool = False  # DNS works, and says that the name has no address.
    failed_version: int = 0  # The query for this IP version has failed, and the other one has succeeded.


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
            forbidden[host_of(address)] = "a load balancer's address, which works only in mode l4"
    return forbidden


def possible_versions(state: ClusterState, name: str) -> list[int]:
    """Return the IP versions to look up. A name that no service uses yet may have either."""
    services = state.shared.written.hostnames[name]
    return sorted({version for service in services for version in service.node_versions}) or [4, 6]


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
        self._failed_version = 0  # as in the last reply
        self._latest = set[str]()  # the usable addresses of the last reply that had some
        self._latest_since_ms = self._latest_ttl_ms = 0  # the time and the TTL of the first reply in a row with those
        self._error = ""
        self._failures = 0
        self._negative_since_ms: int | None = None
        self._is_gone = False
        self._replied_ms: int | None = None

    @property
    def _rotates(self) -> bool:
        return len(self._returns) == RETURNS and self._replies - self._returns[0] < WINDOW

    def look_up_sooner(self, pause_ms: int) -> None:
        """Have the name looked up before its TTL ends, but no sooner than `pause_ms` after the last reply."""
        if self._replied_ms is not None:
            self.due_ms = min(self.due_ms, self._replied_ms + pause_ms)

    def record(self, reply: Reply, state: ClusterState, now_ms: int) -> None:
        """Take note of a reply, and set the time of the next lookup."""
        self._replied_ms, self._failed_version = now_ms, reply.failed_version
        forbidden = forbidden_addresses(state, self.name)
        reasons = {address: forbidden.get(address) or why_unusable(address) for address in reply.addresses}
        usable = {address for address, reason in reasons.items() if not reason}
        latest = (address for address, seen in self._last_seen.items() if seen == self._replies)
        usable.update(address for address in latest if ip_version(address) == reply.failed_version)
        versions = used_versions(state, self.name, usable)
        self._ignored = {address: why for address, why in reasons.items() if why and ip_version(address) in versions}
        if versions.isdisjoint(map(ip_version, usable)):
            self._record_failure(reply, versions if usable else set(possible_versions(state, self.name)), now_ms)
            return
        self._error, self._failures, self._negative_since_ms, self._is_gone = "", 0, None, False
        ttl_ms = min(max(1_000 * reply.ttl_s, TTL_MIN_MS), TTL_MAX_MS)
        if usable != self._latest:
            self._latest, self._latest_since_ms, self._latest_ttl_ms = usable, now_ms, ttl_ms
            self._count_reply(usable)
        elif not self._rotates:
            self._count_reply(usable)
        elif now_ms - self._latest_since_ms >= SETTLED_TTLS * self._latest_ttl_ms:
            self._returns.clear()
            self._last_seen = dict.fromkeys(usable, self._replies)
        if self._rotates:
            pause_ms = self._latest_ttl_ms // LOOKUPS_PER_TTL
        elif len(self._current()) > len(usable):  # A removal is confirmed at once, so that it takes less than a TTL.
            pause_ms = min(ttl_ms // (CONFIRMATIONS + 1), TTL_MIN_MS)
        else:
            pause_ms = ttl_ms
        self.due_ms = now_ms + max(min(pause_ms, RETRY_MAX_MS) if reply.failed_version else pause_ms, PAUSE_MIN_MS)

    def _count_reply(self, usable: set[str]) -> None:
        has_return = any(self._last_seen.get(address, self._replies) < self._replies for address in usable)
        self._replies += 1
        if has_return:
            self._returns.append(self._replies)
        self._last_seen = {
            address: seen for address, seen in self._last_seen.items() if self._replies - seen < WINDOW
        } | dict.fromkeys(usable, self._replies)

    def _record_failure(self, reply: Reply, versions: set[int], now_ms: int) -> None:
        # A loopback address says only that the name is the leader's own, and not that the server is gone.
        is_own_name = any(ip_address(address).is_loopback for address in self._ignored)
        is_unknown = (reply.error and not reply.is_negative) or reply.failed_version in versions or is_own_name
        if self._ignored:
            remedy = ": if that is this machine, list the name at its real address in /etc/hosts" * is_own_name
            self._error = f"it resolves to {_listed(self._ignored)}{remedy}"
        elif reply.error or is_unknown:
            self._error = reply.error or f"the query for {RECORD_TYPES[reply.failed_version]} records fails"
        elif len(versions) > 1:
            self._error = "DNS has no address for it"
        else:
            kind = RECORD_TYPES[min(versions)]
            self._error = f"it has no {kind} record, and its services reach servers only over IPv{min(versions)}"
        self._failures += 1
        self.due_ms = now_ms + min(1_000 * self._failures, RETRY_MAX_MS)
        if is_unknown:
            self._negative_since_ms = None
        elif self._negative_since_ms is None:
            self._negative_since_ms = now_ms
        elif now_ms - self._negative_since_ms >= GONE_MS:
            self._is_gone = True
            self._last_seen, self._latest = {}, set()

    def _current(self) -> set[str]:
        """Return the addresses that the name has according to the recent replies."""
        replies = WINDOW if self._rotates else CONFIRMATIONS
        return {address for address, seen in self._last_seen.items() if self._replies - seen < replies}

    def finding(self, state: ClusterState, capacity: int = SERVERS_MAX) -> Finding:
        """Return what the log should have for the name. `capacity` is how many servers other names leave for it."""
        stored = state.answers.get(self.name)
        if self._replied_ms is None:
            return Finding(stored)
        # Without a usable reply so far, only the log knows the addresses.
        known = self._current() if self._replies or self._is_gone else set(stored.addresses if stored else ())
        # An address that no reply has had counts only while the log has it, because a survivor may have removed it.
        known = {ip for ip in known if self._last_seen.get(ip) or (stored and ip in stored.addresses)}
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
        if (version := self._failed_version) in versions:
            kept = join_some([address for address in servers if ip_version(address) == version])
            cause = f"the query for {RECORD_TYPES[version]} records fails"
            problem = f"{self.name} keeps its last IPv{version} addresses ({kept}): {cause}"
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
