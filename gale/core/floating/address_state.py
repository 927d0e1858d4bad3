"""Decides whether this load balancer answers for a floating address.

`transition` is the state machine that docs/contributing/ARCHITECTURE.md draws. Its rules are in `_with_quorum` and
`_without_quorum`, where the first one that applies wins. The waiting times are explained in without_quorum.py.
"""

from enum import Enum
from typing import NamedTuple

from gale.core.floating import without_quorum as times
from gale.core.floating.pair import Partner
from gale.core.floating.reach import UNLIMITED, Claim

NEVER = -(10**15)
UNKNOWN = -1  # A previous run may have left a lease in the kernel.


class Role(Enum):
    """A Role is what one load balancer does about one address."""

    STANDBY = "standby"
    LEASED = "leased"  # The log assigns it the address, and it answers until its lease ends.
    RELEASING = "releasing"  # It sends its last flows, stops answering, and then proposes a Release.
    # It has no quorum, answers until its last lease ends, and probes whether another machine answers. After an election
    # among three or more, the active machine goes on searching briefly, until its new lease arrives.
    SEARCHING = "searching"
    # It has no quorum, and answers because nobody else does. It keeps probing, and supports no leader's leases. While
    # it is cut off, it sends nothing that draws clients.
    STANDING_IN = "standing in"
    # The quorum is back. It has the newest flows, so it asks the log for the address, and gives up after three seconds.
    # Meanwhile it answers, unless it has yielded or the log takes over a second.
    CLAIMING = "claiming"
    DEFERRING = "deferring"  # The quorum is back. It uses no lease yet, because another one may be about to claim.
    # A stand-in or a cluster's only load balancer has stopped. The kernel answers until another machine announces it.
    LEFT_TO_KERNEL = "left to the kernel"


class AddressState(NamedTuple):
    """An AddressState is all that a load balancer remembers about an address. Its times are monotonic."""

    role: Role = Role.STANDBY
    until_ms: int = UNKNOWN  # The kernel answers until then.
    lost_ms: int = NEVER  # when it last lost the quorum
    assignment: int = 0  # the assignment of its last lease
    lease_ms: int = NEVER  # the end of that lease
    silent_ms: int = NEVER  # Without a quorum, nobody else has answered since then.
    heard_ms: int = NEVER  # when another machine last answered a probe
    contested_ms: int = NEVER  # Another machine has been answering beside this stand-in since then.
    since_ms: int = NEVER  # It has been answering since then, without a break in which another one could take over.
    served_ms: int = NEVER  # when it last answered without a lease, and had a claim
    defers_until_ms: int = NEVER

    def with_lease(self, assignment: int, end_ms: int) -> "AddressState":
        return self._replace(until_ms=end_ms, assignment=assignment, lease_ms=end_ms, served_ms=NEVER)

    def silenced(self, now_ms: int) -> "AddressState":
        """Stop answering. If this ends a lease, the kernel keeps opening flows for its grace period."""
        return self if 0 <= self.until_ms <= now_ms else self._replace(until_ms=max(0, min(self.until_ms, now_ms)))

    def has_claim(self, now_ms: int) -> bool:
        return now_ms - self.served_ms < times.CLAIM_MS

    def was_just_leased(self, now_ms: int) -> bool:
        return now_ms - self.lease_ms < times.GRACE_MS

    def is_in_use(self, now_ms: int) -> bool:
        return self.has_claim(now_ms) or self.was_just_leased(now_ms)

    def claim(self, number: int, here: "Situation") -> Claim | None:
        """Return what the other load balancers need to know to decide who keeps the address."""
        if not self.is_in_use(here.now_ms):
            return None
        age_ms, idle_ms = min(here.now_ms - self.since_ms, UNLIMITED - 1), min(here.now_ms - here.client_ms, UNLIMITED)
        return Claim(number, age_ms, int(idle_ms), here.is_cut_off)

    def may_be_replaced(self, now_ms: int) -> bool:
        """Return whether this is a holder that has been silent for so long that another one may be standing in."""
        return self.lease_ms != NEVER and now_ms - self.until_ms >= times.SILENT_MS


class Situation(NamedTuple):
    """A Situation has the facts of one step that are the same for all addresses."""

    now_ms: int
    quorum: bool
    size: int  # the number of load balancers
    turn: int  # this one's position on their list
    may_take: bool = True  # It is allowed to take addresses without a quorum.
    has_committed: bool = True  # A proposal of this run is in the log, so those of earlier runs have no effect.
    all_claim: bool = True  # No load balancer runs a version whose stand-ins may fail to claim.
    partner: Partner = Partner.PRESENT
    is_cut_off: bool = False  # Within the last RECONNECT_MS, most clients seemed unable to reach this machine.
    misses_peer: bool = False  # Within that time, it has lacked contact with some load balancer.
    client_ms: float = NEVER  # when it last served a real client
    server_ms: int = NEVER  # when a server was last heard
    stalled: bool = False  # The log waits for slow disks, so leases go on but cannot be moved.
    exits: bool = False  # This is the last step of a planned stop.


class Logged(NamedTuple):
    """Logged is what the log and the other load balancers say about an address."""

    assignment: int = 0  # the index of the entry that made this load balancer the holder, or 0 if it is not
    is_next: bool = False  # This load balancer is the holder once any planned move is complete.
    is_leaving: bool = False  # It is the holder, and a move is planned.
    is_flushed: bool = False  # The last flows have been sent for that move.
    lease_ms: int = 0  # the end of its lease
    is_outranked: bool = False  # Another load balancer has reported a better claim (claims.py).


class Probe(NamedTuple):
    """A Probe is the result of one search for another holder, with this load balancer's standing at that time."""

    is_answered: bool
    must_yield: bool = False  # The address would not work here.
    is_unopposed: bool = False  # All others are heard, and must yield.
    needs_server: bool = False  # Silence counts only if a server is heard, because the private link may have failed.


def transition(state: AddressState, here: Situation, logged: Logged, probe: Probe | None) -> AddressState:
    """Return the state of an address after one step. Without a quorum, a `probe` is needed every ASK_MS."""
    if here.exits:
        if not stays_in_kernel(state, here.size) or state.until_ms <= here.now_ms:
            return state
        until_ms = times.UNTIL_REPLACED_MS if here.size == 1 else times.UNTIL_REPLACED_QUIETLY_MS
        return state._replace(role=Role.LEFT_TO_KERNEL, until_ms=until_ms)
    if state.lease_ms != NEVER and (logged.assignment != state.assignment or logged.is_leaving):
        state = state._replace(lease_ms=NEVER)
    if not state.is_in_use(here.now_ms):
        state = state._replace(since_ms=here.now_ms)
    elif logged.is_outranked and state.has_claim(here.now_ms):
        state = state._replace(served_ms=NEVER, lease_ms=NEVER, heard_ms=here.now_ms)
    if here.quorum or not here.may_take:
        role, state = _with_quorum(_plan_deferral(state, here, logged), here, logged)
    else:
        state, probe = _contest(state, here.now_ms, probe)
        role, state = _without_quorum(_note_evidence(state, here, probe), here, logged, probe)
    return state._replace(role=role)


def _with_quorum(state: AddressState, here: Situation, logged: Logged) -> tuple[Role, AddressState]:
    now_ms = here.now_ms
    has_lease = here.has_committed and logged.lease_ms > now_ms
    if logged.is_leaving and here.has_committed:
        return Role.RELEASING, (state.silenced(now_ms) if logged.is_flushed else state)._replace(served_ms=NEVER)
    if now_ms < state.defers_until_ms:
        return Role.DEFERRING, state.silenced(now_ms)
    if has_lease:
        return Role.LEASED, state.with_lease(logged.assignment, logged.lease_ms)
    if here.may_take and state.has_claim(now_ms):
        is_overdue = not logged.is_next and now_ms - state.served_ms >= times.OVERLAP_MS
        if is_overdue or state.until_ms <= now_ms:
            return Role.CLAIMING, state.silenced(now_ms)
        return Role.CLAIMING, state._replace(until_ms=now_ms + times.UNLEASED_MS)
    if state.role is Role.LEASED and logged.assignment:
        return Role.LEASED, state  # Its lease is late.
    if state.until_ms == UNKNOWN and (logged.assignment or not here.has_committed):
        return Role.STANDBY, state  # The lease of the previous run stays in the kernel.
    return Role.STANDBY, state.silenced(now_ms)


def _without_quorum(
    state: AddressState, here: Situation, logged: Logged, probe: Probe | None
) -> tuple[Role, AddressState]:
    now_ms = here.now_ms
    stands_in = state.role in (Role.STANDING_IN, Role.CLAIMING) and not _has_lapsed(state, here)
    is_barred = probe and (
        probe.is_answered or probe.must_yield or (probe.needs_server and here.server_ms < state.silent_ms)
    )
    if stands_in and is_barred:
        return Role.SEARCHING, state.silenced(now_ms)
    if stands_in or (probe and not is_barred and now_ms - state.silent_ms >= _wait_ms(state, here, probe)):
        return Role.STANDING_IN, _stand_in(state, here)
    if logged.lease_ms > now_ms and state.was_just_leased(now_ms):
        return Role.SEARCHING, state.with_lease(logged.assignment, logged.lease_ms)
    return Role.SEARCHING, state


def _has_lapsed(state: AddressState, here: Situation) -> bool:
    """Return whether a stand-in has stopped answering, and must search again because it may have missed a repair."""
    is_doubtful = state.role is Role.CLAIMING or (state.role is Role.STANDING_IN and here.is_cut_off)
    return is_doubtful and state.until_ms <= here.now_ms


def _wait_ms(state: AddressState, here: Situation, probe: Probe) -> int:
    """Return for how long nobody must have answered before this load balancer stands in."""
    if here.partner is Partner.GONE:
        return 0
    if not state.was_just_leased(here.now_ms):
        return times.SILENT_MS + (0 if probe.is_unopposed else here.turn * times.STAGGER_MS)
    if here.partner is Partner.UNREACHABLE:
        return times.CUT_OFF_MS
    return times.PAIR_MS if here.size <= 2 else times.SILENT_MS - 2 * times.STAGGER_MS


def _contest(state: AddressState, now_ms: int, probe: Probe | None) -> tuple[AddressState, Probe | None]:
    """Let a stand-in that has a claim disregard the first answers of another machine."""
    if state.role is Role.STANDING_IN and state.has_claim(now_ms) and probe and probe.is_answered:
        since_ms = now_ms if state.contested_ms == NEVER else state.contested_ms
        has_lost = now_ms - since_ms >= times.CONTEST_MS
        return state._replace(contested_ms=since_ms, heard_ms=now_ms), probe._replace(is_answered=has_lost)
    if state.role is not Role.STANDING_IN or now_ms - state.heard_ms >= times.SILENT_MS:
        return state._replace(contested_ms=NEVER), probe
    return state, probe


def _note_evidence(state: AddressState, here: Situation, probe: Probe | None) -> AddressState:
    """Record what a step without a quorum shows about other holders, and about this machine's own links."""
    now_ms = here.now_ms
    if state.role not in (Role.SEARCHING, Role.STANDING_IN, Role.CLAIMING):
        state = state._replace(lost_ms=now_ms, silent_ms=now_ms, heard_ms=NEVER)
    elif _has_lapsed(state, here):
        state = state._replace(silent_ms=now_ms)
    if probe and probe.is_answered:
        return state._replace(silent_ms=now_ms, heard_ms=now_ms)
    if probe and probe.must_yield:
        # Another load balancer may be about to take the address, so the last part of the wait has to be repeated.
        silent_ms = max(state.silent_ms, now_ms - times.SILENT_MS + times.STAGGER_MS)
        return state._replace(silent_ms=silent_ms, served_ms=NEVER, lease_ms=NEVER if here.stalled else state.lease_ms)
    if probe and probe.needs_server and here.server_ms < state.silent_ms:
        # The private link may be down, so the holders get time to answer after its repair.
        return state._replace(silent_ms=max(state.silent_ms, now_ms - times.SILENT_MS // 2))
    return state


def _stand_in(state: AddressState, here: Situation) -> AddressState:
    """Answer without a lease. A machine that is cut off gets a claim from that only by serving real clients."""
    now_ms = here.now_ms
    served_ms = NEVER if here.is_cut_off and here.client_ms < state.lost_ms else now_ms
    return state._replace(until_ms=now_ms + times.UNLEASED_MS, served_ms=served_ms, defers_until_ms=NEVER)


def _plan_deferral(state: AddressState, here: Situation, logged: Logged) -> AddressState:
    """Leave time for the claim of a stand-in that the quorum may have formed without.

    A pair needs none, because no lease is granted there until the stand-in supports the leader.
    """
    now_ms = here.now_ms
    if not here.may_take or here.size == 1 or (here.size == 2 and here.all_claim) or state.has_claim(now_ms):
        return state
    if state.role is Role.DEFERRING:
        return state if now_ms < state.defers_until_ms else state._replace(lease_ms=NEVER)
    was_away = state.role is Role.STANDING_IN or (
        state.role is Role.SEARCHING and now_ms - state.lost_ms >= times.SILENT_MS
    )
    has_signs = now_ms - state.heard_ms < times.OVERLAP_MS or here.is_cut_off
    if (here.size > 2 and was_away and has_signs) or (logged.lease_ms > now_ms and state.may_be_replaced(now_ms)):
        return state._replace(defers_until_ms=now_ms + times.DEFER_MS)
    if here.size > 2 and state.until_ms == UNKNOWN:
        return state._replace(defers_until_ms=now_ms + times.DEFER_AT_START_MS)
    return state


def awaits_lease(state: AddressState, here: Situation) -> bool:
    """Return whether a holder should go on searching although the quorum is back, because it has no lease yet.

    A new leader grants none before its first commit, which takes long on slow disks. A holder that only waited would
    lose its grace, and would then have to defer to a possible stand-in. In a pair it stands in early enough.
    """
    is_lapsed = state.until_ms <= here.now_ms and state.was_just_leased(here.now_ms)
    return here.size > 2 and state.role is Role.SEARCHING and is_lapsed and not state.may_be_replaced(here.now_ms)


def must_announce_again(old: AddressState, new: AddressState) -> bool:
    """Return whether a claim or a contest has just been won. The other machine may have drawn neighbours away."""
    if new.role is Role.STANDING_IN:
        return old.contested_ms != NEVER and new.contested_ms == NEVER
    return new.role is Role.LEASED and old.role in (Role.CLAIMING, Role.STANDING_IN)


def supports_leader(state: AddressState, here: Situation, logged: Logged) -> bool:
    """Return False while a lease for another load balancer would take the address from under this one's clients."""
    if state.role is Role.CLAIMING:
        return logged.is_next and here.has_committed
    return state.role is not Role.STANDING_IN and not (state.role is Role.SEARCHING and state.has_claim(here.now_ms))


def stays_in_kernel(state: AddressState, size: int) -> bool:
    """Return whether a stop would leave the address to the kernel, because no leader could give it to another one."""
    return size == 1 or state.role in (Role.STANDING_IN, Role.LEFT_TO_KERNEL)
