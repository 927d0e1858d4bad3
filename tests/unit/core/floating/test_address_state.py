"""Tests the state machine of one floating address."""

import pytest

from gale.core.floating import without_quorum as times
from gale.core.floating.address_state import (
    AddressState,
    Logged,
    Probe,
    Role,
    Situation,
    must_announce_again,
    supports_leader,
    transition,
)
from gale.core.floating.lease import LEASE_MS
from gale.core.floating.pair import Partner

SILENCE, ANSWER = Probe(is_answered=False), Probe(is_answered=True)
ELSEWHERE, ACCEPTED, ASSIGNED = Logged(), Logged(is_next=True), Logged(7, is_next=True)
LONG_MS = 5_000


class Machine:
    """A Machine has run for a while, as a standby or as the holder. It gets leases whenever it has a quorum."""

    def __init__(self, logged=ELSEWHERE, size=3, turn=0, **facts):
        self.state, self.logged = AddressState(), logged
        self.here = Situation(100_000, True, size, turn, **facts)
        self.run(LONG_MS)

    def run(self, ms=times.ASK_MS, probe=SILENCE, **facts):
        for _ in range(ms // times.ASK_MS):
            here = self.here = self.here._replace(now_ms=self.here.now_ms + times.ASK_MS, **facts)
            lease_ms = here.now_ms + LEASE_MS if here.quorum and self.logged == ASSIGNED else 0
            self.state = transition(self.state, here, self.logged._replace(lease_ms=lease_ms), probe)
        return self.state.role

    @property
    def answers(self):
        return self.state.until_ms > self.here.now_ms

    @property
    def supports_leader(self):
        return supports_leader(self.state, self.here, self.logged)


def stand_in(**facts):
    machine = Machine(**facts)
    assert machine.run(LONG_MS, quorum=False) is Role.STANDING_IN
    return machine


@pytest.mark.parametrize(
    ("facts", "probe", "wait_ms"),
    [
        ({}, SILENCE, 1_800),
        ({"turn": 2}, SILENCE, 2_400),
        ({"turn": 2}, Probe(False, is_unopposed=True), 1_800),
        ({"turn": 2, "logged": ASSIGNED}, SILENCE, 1_200),
        ({"size": 2, "logged": ASSIGNED}, SILENCE, 200),
        ({"size": 2, "logged": ASSIGNED, "partner": Partner.UNREACHABLE}, SILENCE, 1_400),
        ({"size": 2, "turn": 1, "partner": Partner.GONE}, SILENCE, 0),
    ],
)
def test_a_search_lasts_as_long_as_the_manual_says(facts, probe, wait_ms):
    machine = Machine(**facts)
    assert machine.run(wait_ms, probe, quorum=False) is not Role.STANDING_IN
    assert machine.run(probe=probe, quorum=False) is Role.STANDING_IN


def test_a_stand_in_answers_without_a_gap_until_it_has_a_lease():
    machine = stand_in()
    assert (machine.run(quorum=True), machine.answers, machine.supports_leader) == (Role.CLAIMING, True, False)
    machine.logged = ACCEPTED
    assert (machine.run(times.OVERLAP_MS), machine.answers, machine.supports_leader) == (Role.CLAIMING, True, True)
    machine.logged = ASSIGNED
    assert (machine.run(), machine.answers) == (Role.LEASED, True)
    machine.logged = ELSEWHERE
    assert (machine.run(), machine.answers) == (Role.STANDBY, False), "a lease ends the claim"


def test_a_machine_that_was_cut_off_yields_before_the_one_that_has_served():
    served, cut_off = stand_in(), stand_in(is_cut_off=True)
    assert cut_off.run(probe=ANSWER) is Role.SEARCHING
    assert served.run(times.CONTEST_MS, ANSWER) is Role.STANDING_IN
    contested = served.state
    assert served.run(times.SILENT_MS) is Role.STANDING_IN
    assert must_announce_again(contested, served.state)
    assert served.run(times.CONTEST_MS + times.ASK_MS, ANSWER) is Role.SEARCHING


def test_a_claim_that_the_log_does_not_accept_ends():
    machine = stand_in()
    assert (machine.run(times.OVERLAP_MS, quorum=True), machine.answers) == (Role.CLAIMING, False)
    assert (machine.run(times.CLAIM_MS), machine.supports_leader) == (Role.STANDBY, True)


def test_a_quorum_that_returns_only_for_a_moment_interrupts_nothing():
    machine = stand_in()
    machine.run(quorum=True)
    assert machine.run(quorum=False) is Role.STANDING_IN


@pytest.mark.parametrize(
    ("ms", "probe", "claims"),
    [(times.CONTEST_MS + 500, ANSWER, True), (2 * LONG_MS, ANSWER, False), (100, Probe(False, must_yield=True), False)],
)
def test_a_stand_in_that_has_yielded_claims_only_soon_and_if_it_can_serve(ms, probe, claims):
    machine = stand_in()
    machine.run(ms, probe)
    assert machine.supports_leader is not claims
    assert (machine.run(quorum=True) is Role.CLAIMING, machine.answers) == (claims, False)


@pytest.mark.parametrize(("client_ago_ms", "claims"), [(2 * LONG_MS, False), (1_000, True)])
def test_a_machine_that_was_cut_off_claims_only_if_it_has_served_a_client_since(client_ago_ms, claims):
    machine = stand_in(is_cut_off=True)
    machine.run(client_ms=machine.here.now_ms - client_ago_ms)
    assert (machine.run(quorum=True) is Role.CLAIMING, machine.answers) == (claims, claims)


@pytest.mark.parametrize(("facts", "role"), [({"quorum": True}, Role.STANDBY), ({"probe": ANSWER}, Role.SEARCHING)])
def test_a_stand_in_with_the_worse_claim_gives_up_as_soon_as_the_other_one_can_take_its_clients(facts, role):
    machine = stand_in(size=2)
    machine.logged = Logged(is_outranked=True)
    assert machine.run(LONG_MS) is Role.STANDING_IN
    assert (machine.run(**facts), machine.answers, machine.supports_leader) == (role, False, True)


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_stand_in_that_was_cut_off_searches_again_after_a_pause(is_cut_off):
    """It pauses while it copies the log of a partner that has worked alone."""
    machine = stand_in(is_cut_off=is_cut_off)
    machine.here = machine.here._replace(now_ms=machine.here.now_ms + 1_200)
    assert (machine.run(1_000) is Role.SEARCHING, machine.answers) == (is_cut_off, not is_cut_off)


def test_the_claim_of_a_holder_includes_its_time_with_a_lease():
    holder, standby = stand_in(logged=ASSIGNED, size=2), stand_in(size=2)
    ages_s = [round(machine.state.claim(0, machine.here).age_ms / 1_000) for machine in (holder, standby)]
    assert ages_s == [10, 3]


@pytest.mark.parametrize(("size", "all_claim", "defers"), [(3, True, True), (2, False, True), (2, True, False)])
def test_a_holder_that_was_replaced_leaves_time_for_a_claim(size, all_claim, defers):
    machine = Machine(ASSIGNED, size, all_claim=all_claim)
    machine.run(LONG_MS, ANSWER, quorum=False)
    machine.run(times.DEFER_MS, quorum=True)
    assert machine.answers is not defers
    assert machine.run() is Role.LEASED


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["router", "dead router"])
def test_an_election_delays_no_new_holder(is_cut_off):
    machine = Machine(is_cut_off=is_cut_off)
    machine.run(1_000, ANSWER, quorum=False)
    machine.logged = ASSIGNED
    assert machine.run(quorum=True) is Role.LEASED
