"""Decides which routed addresses this load balancer announces (`announce = "route"`).

Routers pass every withdrawal on, and events inside the cluster reach all load balancers at the same moment. So it takes
less to keep a route than to get one. A load balancer begins to announce when it is ready. It stops only for evidence
that it cannot serve, or because an operator wants that.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from gale.core.conditions import Condition, Severity, not_ready_reasons
from gale.core.state.cluster_state import ClusterState
from gale.core.state.floating_tables import Tables, continued
from gale.core.text.listing import join_some

LIFETIME_MS = 2_000
"""The kernel removes the addresses this long after they were last renewed."""
LATE_LEASE_MS = 5_000
"""A source counts for this long after its lease has ended. That outlasts an election, and the loss of the quorum."""
CATCH_UP_MS = 5_000
"""A load balancer that starts or returns waits at most this long for what it has missed."""
ALONE = "it has no quorum, and its router does not answer"
NO_SOURCE = "it holds no floating source address for new connections: configure one for each load balancer"
CUT_OFF = "no server or other load balancer answers on its private network"
NO_HOLDER_YET = Condition("no holder", severity=Severity.STATE, blocks_readiness=True)


class Source(Enum):
    """A Source says whether this load balancer has a source address, without which it opens no flows in mode l4."""

    LEASED = auto()
    AWAITED = auto()  # The log gives it one, and no other machine answers for that. Only the lease is missing.
    NONE = auto()


class RouteFacts(NamedTuple):
    """RouteFacts are the inputs of one decision."""

    now_ms: int
    addresses: Sequence[str]
    needs_source: Container[str] = ()  # These addresses have a service in mode l4.
    source: Source = Source.LEASED
    leaving: str = ""  # why an operator wants the clients to go elsewhere
    conditions: Sequence[Condition] = ()
    is_cut_off: bool = False  # See private_link.py.
    is_alone: bool = False  # It has no quorum and its router is silent, so the others have probably gone on without it.
    awaited: str = ""  # what it should catch up with before it begins to announce
    down: Mapping[str, str] = {}  # why the services want these addresses withdrawn (down_services.py)


class Routes(NamedTuple):
    """Routes is the result of one decision, with all that the next one needs to know."""

    reasons: Mapping[str, str] = {}  # For each address, this says why it is withdrawn, or is empty if it is announced.
    decided_ms: int = 0
    serves: bool = False  # Nothing speaks against the machine as a whole.
    source_until_ms: int = 0
    waits_since_ms: int | None = None  # Since then, it has only been waiting to catch up.
    faults_ms: Mapping[str, int] = {}  # Conditions with these codes have been keeping it from serving since then.

    @property
    def announced(self) -> frozenset[str]:
        return frozenset(address for address, reason in self.reasons.items() if not reason)

    @property
    def withdrawn(self) -> dict[str, list[str]]:
        """Return the addresses that are not announced, by their reason."""
        by_reason: dict[str, list[str]] = {}
        for address, reason in self.reasons.items():
            if reason:
                by_reason.setdefault(reason, []).append(address)
        return by_reason

    @property
    def summary(self) -> str | None:
        """Return why addresses are not announced. It is empty if all are, and None if no address is routed."""
        if len(reasons := set(self.reasons.values())) <= 1:
            return next(iter(reasons), None)
        return "; ".join(f"{join_some(addresses)}: {reason}" for reason, addresses in self.withdrawn.items())


def decide_routes(before: Routes, facts: RouteFacts) -> Routes:
    """Return which addresses to announce now."""
    now_ms = facts.now_ms
    if now_ms - before.decided_ms >= LIFETIME_MS:
        before = Routes()  # gale-lb was paused until its routes were gone, so what it knows may be outdated.
    faults = [fault for fault in facts.conditions if fault and fault.withdraws_after_ms is not None]
    faults_ms = {fault.code: before.faults_ms.get(fault.code, now_ms) for fault in faults}
    if before.serves:
        obstacles = [fault for fault in faults if now_ms - faults_ms[fault.code] >= (fault.withdraws_after_ms or 0)]
    else:  # Only some addresses need a source.
        obstacles = [condition for condition in facts.conditions if condition.code != NO_HOLDER_YET.code]
    refusal = facts.leaving or next(iter(not_ready_reasons(obstacles)), CUT_OFF if facts.is_cut_off else "")
    refusal, waits_since_ms = refusal or (ALONE if facts.is_alone else ""), None
    if facts.awaited and not (refusal or before.serves):
        waits_since_ms = now_ms if before.waits_since_ms is None else before.waits_since_ms
        refusal = facts.awaited if now_ms - waits_since_ms < CATCH_UP_MS else ""
    source_until_ms = 0
    if not refusal and facts.source is not Source.NONE:
        source_until_ms = now_ms + LATE_LEASE_MS if facts.source is Source.LEASED else before.source_until_ms
    lacking = facts.needs_source if now_ms >= source_until_ms else ()
    reasons = {
        address: refusal or facts.down.get(address) or (NO_SOURCE if address in lacking else "")
        for address in facts.addresses
    }
    return Routes(reasons, now_ms, not refusal, source_until_ms, waits_since_ms, faults_ms)


def own_source(state: ClusterState, me: str, loaded: Tables, leased: Iterable[str], taken: Container[str]) -> Source:
    """Return the state of this load balancer's best source, among those that its running programs have `loaded`.

    One that is about to move away does not count. Nor does one that is `taken`, although the log may not show that yet.
    """
    running = continued(loaded, state.shared.floating)
    sources = {name: state.floating[name] for name, table in running.items() if table.source}
    leaving = {name for name, held in sources.items() if held.holder == me and held.to not in ("", me)}
    if not (sources.keys() - leaving).isdisjoint(leased):
        return Source.LEASED
    own = (name for name, held in sources.items() if held.holder == me and name not in leaving)
    is_due = any(running[name].name not in taken for name in own) or any(held.to == me for held in sources.values())
    return Source.AWAITED if is_due else Source.NONE


def drain_reason(state: ClusterState, me: str) -> str:
    """Return a reason once a drained load balancer's addresses begin to move, which shows that a peer has the flows."""
    keeps_address = any(floating.holder == me and not floating.to for floating in state.floating.values())
    return "it is drained" if me in state.drained and not keeps_address else ""
