"""Tests that a cluster serves like a single load balancer through faults and repairs (history_rules.py)."""

from contextlib import contextmanager
from unittest import mock

import pytest

from gale.core.forwarding.plan import SetNode, SetSlots
from gale.core.state.commands import MoveAddress
from gale.core.state.state_builder import StateBuilder
from tests.sim.outages.excused import check
from tests.sim.outages.faults import HOLDER, STANDBY, Fault
from tests.sim.outages.histories import SPLIT, all_histories, draw_history
from tests.sim.outages.history_rules import HistoryReferee
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.setups import A, B, C, Setup
from tests.sim.outages.site import Site
from tests.sim.outages.workers import play_all

BATCHES = 20


@pytest.mark.thorough("a simulated site")
def test_a_history_in_which_the_primary_changes_without_a_quorum():
    check([draw_history(10)])


@pytest.mark.release
@pytest.mark.parametrize("batch", range(BATCHES))
def test_every_history(batch):
    check(all_histories()[batch::BATCHES])


@pytest.mark.release
def test_a_trace_depends_neither_on_the_hash_seed_nor_on_earlier_histories(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    (alone,) = play_all([draw_history(3)])
    monkeypatch.setenv("PYTHONHASHSEED", "2")
    _, second = play_all([draw_history(10), draw_history(3)])
    assert second.trace == alone.trace


# The remaining tests plant faults, to show that each rule can fail.


@contextmanager
def pair_that_breaks(*rules):
    with Site(Setup(database="patroni")).running() as site:
        referee = HistoryReferee(site)
        yield site
        assert referee.broken_rules().keys() == set(rules)


@pytest.mark.release
def test_the_referee_notices_an_old_verdict_that_returns_for_one_write():
    with pair_that_breaks("outdated") as site:
        kernel = site.lbs[HOLDER].kernel
        old = kernel.view.slots["db"]
        site.set_primaries(B)
        site.wait(7)
        for slots in (old, kernel.view.slots["db"]):
            kernel.perform(SetSlots("db", slots))


@pytest.mark.release
def test_the_referee_notices_that_a_drained_member_loses_its_number():
    with pair_that_breaks("flows") as site:
        holder = site.lbs[HOLDER]
        site.drain(C)
        holder.kernel.perform(SetNode(holder.consensus.state.nodes[C].number, A))


@pytest.mark.release
def test_the_referee_notices_a_half_that_keeps_the_old_primary():
    with pair_that_breaks("members", "writers") as site:
        for kind in SPLIT:
            site.inject(Fault(kind, HOLDER))
        site.wait(5)
        site.lbs[HOLDER].kernel.perform = lambda write: None
        site.set_primaries(B)
        site.wait(12)


@pytest.mark.release
def test_the_referee_notices_a_survivor_that_does_not_answer():
    with pair_that_breaks("recovery") as site:
        site.lbs[STANDBY].kernel.serve_address = lambda number, until_ms: None
        site.cut_power(HOLDER)
        site.wait(16)


@pytest.mark.release
def test_the_referee_notices_an_address_that_returns_after_a_repair():
    with pair_that_breaks("stays") as site:
        site.cut_power(HOLDER)
        site.wait(5)
        site.boot(HOLDER)
        site.wait(5)
        survivor = site.lbs[STANDBY]
        survivor.loop.create_task(survivor.consensus.propose(MoveAddress(0, ADDRESS, site.lbs[HOLDER].address)))
        site.wait(3)


@pytest.mark.release
def test_the_referee_notices_lost_events():
    replace_events = StateBuilder.replace_events
    with (
        mock.patch.object(StateBuilder, "replace_events", lambda draft, events: replace_events(draft, ())),
        pair_that_breaks("events") as site,
    ):
        site.cut_power(STANDBY)
        site.kill_server(C)
        site.wait(10)
        site.boot(STANDBY)
        site.wait(8)
