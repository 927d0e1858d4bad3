"""Tests that each proposal takes effect once, however often and however late it arrives."""

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import gale
from gale.core.apply import apply
from gale.core.replication.sessions import next_epoch
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce, Barrier, Command, Drain, Proposal
from gale.core.state.outcome import Applied, Rejected, Repeated, Superseded
from tests.unit import strategies
from tests.unit.strategies import LOAD_BALANCERS, PLAIN, commands, proposed

A, B, C = LOAD_BALANCERS


def run(log: list[Proposal], state: ClusterState) -> ClusterState:
    for proposal in log:
        state, _ = apply(state, proposal)
    return state


def started() -> ClusterState:
    log = [
        proposed(
            Announce(0, address, "10.0.0.1:5555", gale.__version__, PLAIN, False, address == A, LOAD_BALANCERS),
            1,
            address,
        )
        for address in LOAD_BALANCERS
    ]
    return run(log, ClusterState())


@st.composite
def logs(draw: st.DrawFn) -> tuple[list[Proposal], list[Proposal]]:
    """Generate a log of numbered proposals, and the same log with duplicates and late arrivals mixed in."""
    clean: list[Proposal] = []
    strewn: list[Proposal] = []
    last = dict.fromkeys(LOAD_BALANCERS, (1, 1))
    for command in draw(st.lists(commands, max_size=20)):
        proposer = draw(st.sampled_from(LOAD_BALANCERS))
        epoch, sequence = last[proposer]
        if draw(st.integers(0, 4)) == 0:
            epoch, sequence = epoch + draw(st.integers(1, 3)), 0
        last[proposer] = (epoch, sequence + draw(st.integers(1, 3)))
        clean.append(proposed(command, last[proposer][1], proposer, epoch))
        strewn.append(clean[-1])
        strewn += draw(st.lists(st.sampled_from(clean), max_size=2))
        late = draw(st.sampled_from(LOAD_BALANCERS))
        if last[late][0] > 1:
            strewn.append(proposed(draw(commands), draw(st.integers(1, 9)), late, epoch=last[late][0] - 1))
    return clean, strewn


@settings(max_examples=100, suppress_health_check=[HealthCheck.too_slow])
@given(logs())
def test_duplicates_and_late_arrivals_change_nothing(pair: tuple[list[Proposal], list[Proposal]]) -> None:
    clean, strewn = pair
    state = replace(strategies.started(), proposers=started().proposers)
    assert run(strewn, state) == run(clean, state)


@pytest.mark.parametrize(("command", "first"), [(Barrier(5), Applied), (Drain(5, "nobody", True), Rejected)])
def test_a_repeat_is_not_run_again_and_does_not_even_change_the_clock(command: Command, first: type) -> None:
    state, outcome = apply(started(), proposed(command, 2))
    assert isinstance(outcome, first)
    for sequence in (2, 1):
        assert apply(state, proposed(replace(command, time_ms=99), sequence)) == (state, Repeated())


def test_a_new_epoch_ends_the_one_before() -> None:
    state, outcome = apply(started(), proposed(Barrier(5), 1, epoch=7))
    assert isinstance(outcome, Applied)
    assert apply(state, proposed(Barrier(9), 50, epoch=6)) == (state, Superseded(7))
    assert state.proposers == {A: (7, 1), B: (1, 1), C: (1, 1)}


def test_the_next_epoch_is_the_clock_unless_that_was_set_back() -> None:
    state, _ = apply(started(), proposed(Barrier(5), 1, epoch=700))
    assert next_epoch(state, A, wall_ms=9_000) == 9_000
    assert next_epoch(state, A, wall_ms=600) == 701
    assert next_epoch(ClusterState(), A, wall_ms=0) == 1


def test_old_proposals_of_a_forgotten_proposer_are_superseded() -> None:
    state = started()
    last: Command = Drain(0, "web", True)
    state, _ = apply(state, proposed(last, 2, C, epoch=40))
    for address in (A, B):
        two = Announce(0, address, "10.0.0.1:5555", gale.__version__, PLAIN, False, False, (A, B))
        state, _ = apply(state, proposed(two, 3, address))
    assert (state.members, set(state.proposers)) == ((A, B), {A, B})
    assert apply(state, proposed(last, 2, C, epoch=40)) == (state, Superseded(40))
    assert next_epoch(state, C, wall_ms=0) == 41
    assert isinstance(apply(state, proposed(Barrier(0), 1, C, epoch=41))[1], Applied)
