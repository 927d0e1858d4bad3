"""Runs the state machine of each floating address (core/floating/address_state.py).

This module collects the machine's inputs, and carries its results to the kernel and the log. It decides nothing.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress

import structlog

from gale.contracts import Dataplane
from gale.core.floating.address_state import (
    NEVER,
    AddressState,
    Logged,
    Probe,
    Role,
    Situation,
    awaits_lease,
    must_announce_again,
    supports_leader,
    transition,
)
from gale.core.floating.assignment import CLAIMED, assignment
from gale.core.floating.claims import is_outranked
from gale.core.floating.own_standing import KnownReaches
from gale.core.floating.pair import Partner
from gale.core.floating.reach import Claim
from gale.core.floating.without_quorum import ASK_MS, AWAIT_MS
from gale.core.state.cluster_state import Floating
from gale.core.state.commands import Assign, Release
from gale.errors import DataplaneError
from gale.lb.floating.local_addresses import LocalAddress, LocalAddresses
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.scheduler import StepScheduler

log = structlog.get_logger()


class AddressKeeper:
    """The AddressKeeper makes all changes to the state of `addresses`. `start_flush` sends the last flow updates."""

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        dataplane: Dataplane,
        addresses: LocalAddresses,
        reaches: KnownReaches,
        start_flush: Callable[[], asyncio.Task[None] | None],
    ) -> None:
        self._lb = lb
        self._scheduler = scheduler
        self._dataplane = dataplane
        self._consensus = lb.consensus
        self._addresses = addresses
        self._reaches = reaches
        self._start_flush = start_flush
        self._probed_ms = self._without_quorum_ms = NEVER
        self.is_searching = False  # It probes for other holders although there is a quorum.

    def step(self, here: Situation, why_ineligible: Callable[[], str]) -> None:
        """Take one step for each address. Raises DataplaneError."""
        if not here.quorum:
            self._without_quorum_ms = here.now_ms
        elif self._must_wait_despite_quorum(here):
            here = here._replace(quorum=False)
        answered = self._search(here)
        ineligible = "" if answered is None else why_ineligible()
        for local in self._addresses.all:
            local.logged = self._read_log(local)._replace(is_outranked=self._is_outranked(local, here))
            probe = None if answered is None else self._probe(local, here, local.number in answered, ineligible)
            self._change(local, transition(local.state, here, local.logged, probe), here.now_ms)

    def claims(self, here: Situation) -> tuple[Claim, ...]:
        return tuple(filter(None, (local.state.claim(local.number, here) for local in self._addresses.all)))

    def _holder(self, local: LocalAddress) -> str:
        return self._consensus.state.floating.get(local.address.name, Floating()).holder

    def _must_wait_despite_quorum(self, here: Situation) -> bool:
        """Return whether the rules without a quorum still apply, because a report or a lease has yet to arrive."""
        if here.now_ms - self._without_quorum_ms < AWAIT_MS and any(map(self._awaits_holder, self._addresses.all)):
            return True
        return any(awaits_lease(local.state, here) for local in self._addresses.all)

    def _awaits_holder(self, local: LocalAddress) -> bool:
        """Return whether a stand-in lacks a report that the log's holder has sent since they lost contact."""
        holder = self._holder(local)  # The log may name another one only after the claim has begun.
        if local.state.role not in (Role.STANDING_IN, Role.CLAIMING) or holder in ("", self._lb.address):
            return False
        reach = self._reaches.by_name.get(holder)
        return reach is None or Claim(local.number) in reach.claims  # A claim without details predates the split.

    def _is_outranked(self, local: LocalAddress, here: Situation) -> bool:
        if not local.state.has_claim(here.now_ms) or not (own := local.state.claim(local.number, here)):
            return False
        reaches = ((name, reach) for name, reach in self._reaches.by_name.items() if name != self._lb.address)
        others = {name: claim for name, reach in reaches if (claim := reach.claim_of(local.number))}
        return is_outranked(own, others, self._holder(local))

    def extend_leases(self, now_ms: int) -> None:
        """Write extended leases to the data plane at once, so that they need no step. All other changes need one."""
        for local in self._addresses.all:
            held = assignment(self._consensus.state, local.address, self._lb.address)
            if held is None or held.to:
                continue
            end_ms = self._consensus.leases.until_ms(held.index)
            if local.state.role is Role.LEASED and now_ms < min(local.state.until_ms, end_ms):
                with suppress(DataplaneError):  # The step reports the error.
                    self._change(local, local.state.with_lease(held.index, end_ms), now_ms)
                    continue
            self._scheduler.hurry()

    def exit(self, here: Situation) -> None:
        """Take the last step of a planned stop. Routed addresses end with their routes."""
        for local in (local for local in self._addresses.all if not local.address.routed):
            with suppress(DataplaneError):  # The last log line then says that the address is not served.
                self._change(local, transition(local.state, here._replace(exits=True), local.logged, None), here.now_ms)

    def supports_leader(self, here: Situation) -> bool:
        return all(supports_leader(local.state, here, local.logged) for local in self._addresses.all)

    def proposal(self, time_ms: int) -> Assign | Release | None:
        """Return a release or a claim that the log lacks. Call it directly after a step."""
        me, state = self._lb.address, self._consensus.state
        for local in self._addresses.all:
            name, role = local.address.name, local.state.role
            if role is Role.RELEASING and local.logged.is_flushed:
                return Release(time_ms, me, name, local.logged.assignment)
            if role is Role.CLAIMING and not local.logged.is_next and (held := state.floating.get(name)):
                return Assign(time_ms, name, held.index, me, self._consensus.status().term, False, CLAIMED)
        return None

    def _change(self, local: LocalAddress, new: AddressState, now_ms: int) -> None:
        """Write a new state to the kernel and adopt it. Every change of an address's state passes through here."""
        old, serve = local.state, self._dataplane.serve_address
        restarts = old.until_ms > now_ms and must_announce_again(old, new)
        if restarts:
            serve(local.number, now_ms)  # The data plane announces an address whenever it begins to answer.
        if restarts or new.until_ms != old.until_ms:
            serve(local.number, new.until_ms)
        local.state = new
        if new.role is not old.role:
            self._log_change(local, old.role, new.role)

    def _log_change(self, local: LocalAddress, old: Role, new: Role) -> None:
        name = local.address.name
        if new is Role.STANDING_IN:
            log.warning("no quorum: this load balancer answers for an address that nobody holds", address=name)
        elif new is Role.CLAIMING:
            log.info("the quorum is back: this load balancer asks to keep an address", address=name)
        elif old in (Role.STANDING_IN, Role.CLAIMING) and new not in (Role.LEASED, Role.LEFT_TO_KERNEL):
            why = {"reason": "another one has the better claim"} if local.logged.is_outranked else {}
            log.info("this load balancer no longer answers for an address", address=name, **why)
        else:
            log.debug("the state of an address has changed", address=name, before=old.value, after=new.value)

    def _read_log(self, local: LocalAddress) -> Logged:
        """Return what the log says about an address, and start to send the last flows if it has begun to leave."""
        state, me = self._consensus.state, self._lb.address
        held = assignment(state, local.address, me)
        if held is None:
            floating = state.floating.get(local.address.name)
            return Logged(is_next=floating is not None and me in (floating.holder, floating.to))
        if not held.to:
            return Logged(held.index, is_next=True, lease_ms=self._consensus.leases.until_ms(held.index))
        if not local.logged.is_leaving or local.logged.assignment != held.index:
            local.flushing = self._start_flush()
        is_flushed = local.flushing is None or local.flushing.done()
        return Logged(held.index, is_next=held.to == me, is_leaving=True, is_flushed=is_flushed)

    def _search(self, here: Situation) -> Collection[int] | None:
        """Return the addresses that other machines answer for, or None if this step needs no probe."""
        if here.quorum or not here.may_take:
            self._probed_ms = NEVER
            # There are two reasons to search despite a quorum. A pair that is losing contact needs the result as soon
            # as the quorum is gone. And a holder that is cut off must hold back its announcements, as a search does.
            is_partitioned = here.is_cut_off and here.misses_peer and bool(self._addresses.names(Role.LEASED))
            self.is_searching = here.quorum and (is_partitioned or here.partner is not Partner.PRESENT)
            if self.is_searching:
                self._dataplane.find_holders(is_partitioned)
        elif here.now_ms - self._probed_ms >= ASK_MS or here.partner is Partner.GONE:
            self._probed_ms = here.now_ms
            return self._dataplane.find_holders(here.is_cut_off)
        return None

    def _probe(self, local: LocalAddress, here: Situation, is_answered: bool, ineligible: str) -> Probe:
        state, reaches = self._consensus.state, self._reaches
        is_holder = local.state.role in (Role.STANDING_IN, Role.CLAIMING) or local.state.was_just_leased(here.now_ms)
        if local.address.routed:  # It is probed only on the private link, where nobody answers if that has failed.
            needs_server = here.server_ms != NEVER
        else:
            needs_server = not is_holder and reaches.needs_server_contact(state)
        must_yield = reaches.should_yield(state, local.address, ineligible, is_holder)
        return Probe(is_answered, must_yield, reaches.is_left_to_me(state, local.address, ineligible), needs_server)
