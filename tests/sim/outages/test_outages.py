"""Tests that no single fault and no pair of faults makes gale cause an outage of its own (rules.py)."""

from contextlib import contextmanager
from unittest import mock

import pytest

from gale.core.floating.assignment import SETTLED_MS
from gale.core.floating.evidence.address_check import RETRY_MS
from gale.core.floating.ranking import Shortfalls
from gale.core.state.commands import DrainLoadBalancer, MoveAddress
from gale.core.status.verdict import Impact
from tests.sim.outages.excused import check
from tests.sim.outages.faults import HOLDER, SERVERS, STANDBY, Fault, Kind, Paths, all_cases
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.rules import RECOVERY_S, play
from tests.sim.outages.site import Site

CASES = {str(case): case for case in all_cases()}
SINGLE = [case for case in CASES.values() if len(case.faults) == 1]
BATCHES = 97
REPORTED = (
    "3-listed-busy:standby.stopped+third.no_servers",
    "3-listed-rare:island",
    "3-listed-rare:address_unusable",
    "3-listed-busy:holder.no_loopback",
    "2-agents-busy:holder.source_filtered",
    "2-agents-rare:holder.private_link",
    "2-listed-rare:holder.public_link",
    "2-listed-busy:standby.power",
    "2-listed-rare:holder.no_private_peers+holder.program_dead",
    "2-listed-rare:holder.no_first_server+server_firewall",
    "2-listed-busy:standby.no_first_server",
    "2-listed-busy:holder.local_error+server_dead",
    "3-listed-rare:holder.public_link+server_dead",
    "3-agents-rare:holder.power+standby.address_filtered",
    "3-listed-busy:holder.program_dead+standby.program_dead",
    "2-listed-busy:holder.no_private_peers+holder.program_dead",
    "3-listed-busy:holder.source_filtered+programs_dead",
)
thorough = pytest.mark.thorough("more simulated sites")


@contextmanager
def broken_site(name, **options):
    """Run the site of a case, and inject its faults."""
    with Site(CASES[name], **options).running() as site:
        site.inject(*site.case.faults)
        yield site


def test_a_standby_that_reaches_no_server_does_not_disturb_a_pair():
    assert not play(CASES["2-listed-busy:standby.no_servers"]).broken


@thorough
def test_each_kind_of_outage_is_avoided():
    check(CASES[name] for name in REPORTED)


@pytest.mark.release
@pytest.mark.parametrize("batch", range(BATCHES))
def test_every_fault_and_every_pair_of_faults(batch):
    check(list(CASES.values())[batch::BATCHES])


@pytest.mark.release
@pytest.mark.parametrize("batch", range(6))
def test_every_fault_on_the_real_raft(batch):
    """Each fault runs in one of its four setups."""
    check([SINGLE[first + first // 4 % 4] for first in range(0, len(SINGLE), 4)][batch::6], real_raft=True)


@pytest.mark.release
@pytest.mark.parametrize(
    ("target", "mutant", "name", "rule"),
    [
        ("health.electorate.weighs_votes", lambda state: False, "2-listed-busy:standby.no_servers", "undisturbed"),
        (
            "floating.ranking.Shortfalls.of",
            lambda *_: Shortfalls(0, 0, 0, 0),
            "2-agents-rare:holder.no_clients",
            "recovery",
        ),
        ("floating.reach.Reach.failure_of", lambda *_: None, "2-agents-rare:holder.source_filtered", "recovery"),
        ("floating.ranking._with_programs", iter, "2-listed-busy:holder.program_dead", "program"),
        ("floating.evidence.address_check.SideCheck.is_suspect", False, "2-agents-rare:address_unusable", "status"),
    ],
)
def test_the_rules_notice_a_missing_mechanism(target, mutant, name, rule):
    with mock.patch(f"gale.core.{target}", mutant):
        assert rule in play(CASES[name]).violations


@pytest.mark.release
@pytest.mark.parametrize(
    "case", [case for case in SINGLE[::3] if all(map(Paths(case.faults).runs, (HOLDER, STANDBY)))], ids=str
)
def test_all_is_well_again_after_the_repair(case):
    with broken_site(str(case)) as site:
        site.wait(RECOVERY_S)
        usable = site.usable_servers()
        site.repair()
        for _ in range(10):
            site.wait(1)
            assert usable <= site.usable_servers(), "the repair itself takes a server away"
        assert site.usable_servers() == set(SERVERS)
        is_filtered = case.faults[0].kind in (Kind.ADDRESS_FILTERED, Kind.SOURCE_FILTERED)
        assert site.problem_codes() == ({"address failed"} if is_filtered and site.holders[-1] != HOLDER else set())


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("kind", [Kind.PUBLIC_LINK, Kind.STOPPED])
def test_a_server_that_blocks_the_floating_source_stays_out_when_the_address_moves(size, kind):
    with broken_site(f"{size}-listed-busy:server_firewall") as site:
        site.wait(RECOVERY_S)
        site.inject(Fault(kind, HOLDER))
        for _ in range(150):
            site.wait(0.1)
            assert all(lb.servers_in_use() == {SERVERS[1]} for lb in site.lbs.values())
        assert site.forwarder().role != HOLDER


@pytest.mark.release
def test_an_address_does_not_return_to_a_preferred_load_balancer_on_which_it_has_failed():
    with broken_site("2-agents-rare:holder.address_filtered") as site:
        site.wait((RETRY_MS + 2 * SETTLED_MS) / 1_000)
        assert site.holders == [HOLDER, STANDBY]


@contextmanager
def site_with_a_lapsed_failure():
    """Run a pair whose preferred machine has a filter, and lost the address long ago. Minutes are shortened."""
    with (
        mock.patch.multiple("gale.core.floating.evidence.address_check", RETRY_MS=30_000, LAPSE_MS=90_000, create=True),
        mock.patch("gale.core.floating.assignment.SETTLED_MS", 5_000),
        broken_site("2-agents-rare:holder.address_filtered") as site,
    ):
        site.wait(RECOVERY_S + 100)
        assert (site.holders, bool(site.warnings())) == ([HOLDER, STANDBY], True)
        yield site


@pytest.mark.release
@pytest.mark.parametrize("is_repaired", [True, False])
@pytest.mark.parametrize("need", ["drain", "dead program"])
def test_a_load_balancer_on_which_the_address_failed_long_ago_gets_one_attempt_when_it_is_needed(need, is_repaired):
    with site_with_a_lapsed_failure() as site:
        if is_repaired:
            site.repair()
        if need == "drain":
            site.command(DrainLoadBalancer(0, site.lbs[STANDBY].address, True))
        else:
            site.inject(Fault(Kind.PROGRAM_DEAD, STANDBY))
        site.wait(80)
        assert site.holders[2:] == ([HOLDER] if is_repaired else [HOLDER, STANDBY])
        assert site.usable_servers() == set(SERVERS)


@pytest.mark.release
def test_an_address_that_works_nowhere_returns_and_later_finds_a_repaired_standby():
    with broken_site("2-agents-rare:address_unusable") as site:
        site.wait(RETRY_MS / 2_000)
        assert site.holders == [HOLDER, STANDBY, HOLDER]
        site.repair()
        site.inject(Fault(Kind.ADDRESS_FILTERED, HOLDER))
        site.wait(RETRY_MS / 2_000 + RECOVERY_S)
        assert site.usable_servers()


@thorough
@pytest.mark.parametrize("interval", ["500ms", "3s"])
def test_a_holder_that_loses_all_servers_removes_none_whatever_the_pace_of_their_checks(interval):
    server_check = {"tcp": 80, "interval": interval, "timeout": "400ms", "fall": 2}
    with broken_site("2-listed-busy:holder.no_servers", check=server_check) as site:
        for _ in range(150):
            site.wait(0.1)
            assert site.lbs[STANDBY].servers_in_use() == set(SERVERS)
        assert site.usable_servers() == set(SERVERS)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("cut", "holders"), [(HOLDER, [HOLDER, STANDBY]), (STANDBY, [HOLDER])])
def test_the_return_of_the_quorum_leaves_the_address_where_it_is(cut, holders, seed):
    with broken_site(f"2-agents-busy:{cut}.private_link", real_raft=True, seed=seed) as site:
        site.wait(RECOVERY_S)
        site.repair()
        for _ in range(60):
            site.wait(0.1)
            assert site.usable_servers()
        assert site.holders == holders
        assert all(lb.status().quorum for lb in site.lbs.values())


@thorough
@pytest.mark.parametrize("size", [2, 3])
def test_an_address_stays_when_the_local_programs_die_everywhere_at_once(size):
    for seed in range(3):
        with broken_site(f"{size}-listed-busy:programs_dead", seed=seed) as site:
            site.wait(5)
            assert site.holders == [HOLDER]


@pytest.mark.release
def test_an_address_returns_to_a_preferred_load_balancer_only_when_its_program_has_stopped_flapping():
    with Site(CASES["2-listed-busy:holder.program_dead"]).running() as site:
        for _ in range(8):
            site.inject(*site.case.faults)
            site.wait(5)
            site.repair()
            site.wait(10)
        assert site.holders == [HOLDER, STANDBY]
        site.wait(SETTLED_MS / 1_000)
        assert site.holders == [HOLDER, STANDBY, HOLDER]


@thorough
def test_the_status_is_in_doubt_while_an_address_is_tried_again_where_it_has_failed():
    with broken_site("2-agents-rare:holder.address_filtered") as site:
        site.wait(RECOVERY_S)
        first = site.lbs[HOLDER]
        first.loop.create_task(first.consensus.propose(MoveAddress(time_ms=0, address=ADDRESS, to=first.address)))
        site.wait(1.2)
        assert not site.usable_servers()
        assert {verdict.impact for verdict in site.verdicts().values()} == {Impact.IN_DOUBT}
