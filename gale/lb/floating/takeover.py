"""Chooses the floating addresses that this load balancer answers for while there is no quorum, and so no lease.

The rules are in core/floating/without_quorum.py and pair.py. This module collects their evidence, and floating.py
writes the result to the data plane.
"""

from collections.abc import Callable

from gale.core.commands import Assign
from gale.core.floating.assignment import assignment
from gale.core.floating.own_standing import KnownReaches
from gale.core.floating.pair import Partner, StandIn
from gale.core.floating.without_quorum import FormerLeases, UnheldAddresses
from gale.core.readiness import REMOVED
from gale.core.shared_config import FloatingAddress
from gale.core.state import ClusterState
from gale.lb.controller import Controller


class Takeover:
    """A Takeover follows the addresses that nobody else answers for. It knows them by their positions in the list.

    `ineligible_reason` returns why this load balancer cannot serve, or an empty string.
    """

    def __init__(
        self,
        controller: Controller,
        is_enabled: bool,
        reaches: KnownReaches,
        former: FormerLeases,
        ineligible_reason: Callable[[], str],
    ) -> None:
        self._controller = controller
        self._me = controller.me.load_balancer
        self._members = controller.me.members
        self.is_enabled = is_enabled
        self._reaches = reaches
        self._former = former
        self._ineligible_reason = ineligible_reason
        self.look_for_partner: Callable[[], Partner] = lambda: Partner.PRESENT  # The ReachMonitor sets this.
        self.set_addresses(controller.me.shared.floating)

    def set_addresses(self, addresses: tuple[FloatingAddress, ...]) -> None:
        """Start again with another list of addresses."""
        self._addresses = addresses
        self._unheld = self._new_unheld_addresses()
        self._stand_in = StandIn()
        self._claims: list[int] = []  # The log has yet to assign these addresses to their stand-in.

    def follow_members(self) -> None:
        """Adopt a changed list of load balancers, because the position in it decides who takes over first."""
        if self._members != self._controller.me.members and not self.held:
            self._members = self._controller.me.members
            self._unheld = self._new_unheld_addresses()

    def _new_unheld_addresses(self) -> UnheldAddresses:
        members = self._controller.me.members
        return UnheldAddresses(len(self._addresses), sum(other < self._me for other in members), len(members))

    @property
    def held(self) -> frozenset[int]:
        """Return the addresses that this load balancer has taken without a lease."""
        return self._unheld.held

    @property
    def supports_leader(self) -> bool:
        """Return False while it answers for an address that the leader might give to another load balancer."""
        return not (self.held or self._claims)

    @property
    def is_allowed(self) -> bool:
        """Return False if the file forbids a takeover, or this load balancer is joining, is leaving or was removed."""
        controller = self._controller
        is_removed = any(condition.code == REMOVED.code for condition in controller.conditions)
        return self.is_enabled and not is_removed and controller.consensus.state.roster.may_hold_addresses(self._me)

    def answered_elsewhere(self, now_ms: int) -> tuple[str, ...]:
        """Return the names of the addresses for which another machine has answered a recent probe."""
        return tuple(self._addresses[number].name for number in self._unheld.answered_elsewhere(now_ms))

    def update(self, quorum: bool, now_ms: int) -> None:
        """Take addresses or give them up. Call it at every step."""
        before = self.held
        partner = self.look_for_partner()
        self._claims = self._stand_in.claims(self._assigned_here(), now_ms) if quorum else []
        if not self.is_allowed or (quorum and not self._claims):
            self._unheld.reset()
            if quorum and partner is not Partner.PRESENT:
                self._controller.dataplane.find_holders()  # The probes then have a result when the quorum is gone.
        elif not quorum:
            if self._unheld.is_probe_due(now_ms) or partner is Partner.GONE:
                self._probe_for_holders(partner, now_ms)
            taken = self.held - before if partner is Partner.GONE else frozenset()
            self._stand_in.record(taken, self.held, now_ms)

    def _probe_for_holders(self, partner: Partner, now_ms: int) -> None:
        state, ineligible = self._controller.consensus.state, self._ineligible_reason()
        just_leased, left_to_others, left_to_me = set(), set(), set()
        for number, address in enumerate(self._addresses):
            held = assignment(state, address, self._me)
            if held and not held.to and self._former.has_just_ended(address.name, now_ms):
                just_leased.add(number)
            if self._reaches.should_yield(state, address, ineligible, number in self.held | just_leased):
                left_to_others.add(number)
            elif self._reaches.is_left_to_me(state, address, ineligible):
                left_to_me.add(number)
        heard_ms, numbers = self._controller.health.detector.contact_ms, set(range(len(self._addresses)))
        contact_ms: dict[int, int] = {}
        # Routed addresses are probed only on the private link, where nobody answers if that link has failed.
        if any(address.routed for address in self._addresses):
            contact_ms = {} if heard_ms is None else dict.fromkeys(numbers, heard_ms)
        elif self._reaches.needs_server_contact(state):
            contact_ms = dict.fromkeys(numbers - just_leased - self.held, heard_ms or 0)
        answered = self._controller.dataplane.find_holders()
        self._unheld.record_responses(answered, now_ms, contact_ms, just_leased, left_to_others, partner, left_to_me)

    def _assigned_here(self) -> set[int]:
        """Return the addresses that the log assigns to this load balancer, or is about to."""
        logged = (self._controller.consensus.state.floating.get(address.name) for address in self._addresses)
        return {number for number, held in enumerate(logged) if held and (held.to or held.holder) == self._me}

    def claim(self, state: ClusterState, time_ms: int) -> Assign | None:
        """Return a planned move to this load balancer, for an address at which it stands in for its partner."""
        for name in (self._addresses[number].name for number in self._claims):
            if held := state.floating.get(name):
                term = self._controller.consensus.status().term
                return Assign(time_ms, name, held.index, self._me, term, False, "it was replaced without a quorum")
        return None
