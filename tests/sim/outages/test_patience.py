"""Tests that a dead holder is replaced quickly, and that nothing else is. This is the real Raft in virtual time."""

import random
from functools import partial
from itertools import permutations, product
from unittest import mock

import pytest

from gale.core.cluster.patience import RECENT_MS, REMEMBERED_MS, USUAL_WAIT
from gale.core.state.commands import AuditInfo, DrainLoadBalancer, HandOver, MoveAddress
from tests.sim.outages.faults import HOLDER, STANDBY, Fault, Kind
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.site import busy_site

SECOND_REPEAT_S, THIRD_REPEAT_S = 0.40, 0.82  # Linux repeats a request just after these times.
TURN_S = 0.01
OPERATOR = AuditInfo("an operator")
SEEDS = [
    pytest.param(0, marks=pytest.mark.thorough("simulated sites")),
    *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 6)),
]
pytestmark = pytest.mark.parametrize("seed", SEEDS)
site_of = partial(busy_site, settle_s=5)


def leader(site):
    return next(lb for lb in site.lbs.values() if lb.is_running and lb.status().leader == lb.address)


def watch(site, seconds):
    """Let time pass, and return for how long clients were not served. Two must never answer."""
    unserved = 0
    for _ in range(round(seconds / TURN_S)):
        site.wait(TURN_S)
        unserved += not site.usable_servers()
        assert sum(lb.kernel.answers for lb in site.lbs.values()) <= 1, site.story()
    return unserved * TURN_S


def cut_off(site, role, seconds):
    """Silence both links of a machine that keeps running, and return for how long clients were not served."""
    site.inject(Fault(Kind.PUBLIC_LINK, role))
    site.inject(Fault(Kind.PRIVATE_LINK, role))
    unserved_s = watch(site, seconds)
    site.repair()
    return unserved_s


def stop(site, lb, seconds):
    lb.loop.pause(site.world.now_s + seconds)
    return watch(site, seconds + 2)


def command(site, lb, what):
    lb.loop.create_task(lb.consensus.propose(what))
    site.wait(0.1)


@pytest.mark.parametrize(("size", "within_s"), [(3, SECOND_REPEAT_S), (2, THIRD_REPEAT_S)])
def test_a_dead_holder_is_replaced_before_clients_repeat_their_requests(seed, size, within_s):
    with site_of(size, seed) as site:
        term = site.lbs[HOLDER].status().term
        site.cut_power(HOLDER)
        assert 0 < watch(site, 5) < within_s
        assert len(site.holders) == 2
        if size == 3:
            assert leader(site) is not site.forwarder()
            assert site.lbs[STANDBY].status().term == term


@pytest.mark.parametrize("size", [2, 3])
def test_a_daemon_that_stops_for_a_moment_changes_nothing(seed, size):
    with site_of(size, seed) as site:
        term = site.lbs[HOLDER].status().term
        for lb in site.lbs.values():
            assert not stop(site, lb, 0.7)
        assert (site.holders, site.lbs[HOLDER].status().term) == ([HOLDER], term)


@pytest.mark.parametrize("size", [2, 3])
def test_a_daemon_that_stays_stopped_is_replaced_while_its_kernel_still_serves(seed, size):
    with site_of(size, seed) as site:
        stop(site, site.lbs[HOLDER], 0.9)
        site.inject(Fault(Kind.FROZEN, HOLDER))
        assert watch(site, 5) <= (0 if size == 3 else 0.5)  # A pair waits for the usual time without a quorum.
        assert site.forwarder().role != HOLDER


@pytest.mark.release
def test_the_cluster_becomes_more_patient_after_a_false_alarm(seed):
    with site_of(3, seed) as site:
        rng, changes = random.Random(seed), []
        for _ in range(15):
            assert not stop(site, rng.choice([leader(site), site.forwarder()]), rng.uniform(1.2, 1.4))
            changes.append(len(site.holders) + site.lbs[HOLDER].status().term)
        assert changes[-1] - changes[0] <= 1, "only the first stop of the holder and that of the leader may count"

        if leader(site) is site.forwarder():  # Its death would need an election, until it has handed over that role.
            site.wait(RECENT_MS / 1_000 + 5)
        lb = leader(site)
        assert lb.loop.ask(lambda: lb.consensus.leases.wait).daemon_ms > USUAL_WAIT.daemon_ms
        site.inject(Fault(Kind.POWER, site.forwarder().role))
        assert watch(site, 3) < SECOND_REPEAT_S, "a starved daemon is no reason to wait longer for a dead machine"


@pytest.mark.release
def test_a_machine_that_freezes_now_and_then_loses_its_address_only_once(seed):
    with site_of(3, seed) as site:
        for _ in range(5):
            cut_off(site, site.forwarder().role, 0.4)
            watch(site, 4)
        assert len(site.holders) == 2
        if seed == 1:
            site.wait(REMEMBERED_MS / 1_000)
            assert all(lb.loop.ask(lambda lb=lb: lb.consensus.leases.wait) == USUAL_WAIT for lb in site.lbs.values())


@pytest.mark.parametrize("size", [2, 3])
def test_packet_loss_changes_nothing(seed, size):
    with site_of(size, seed) as site:
        term = site.lbs[HOLDER].status().term
        for one, other in permutations(site.lbs.values(), 2):
            site.network.lose((one.ip, other.ip), 0.03)
        assert not watch(site, 20)
        assert (site.holders, site.lbs[HOLDER].status().term) == ([HOLDER], term)


def test_a_leader_that_is_given_the_address_hands_over_unless_an_operator_has_chosen_it(seed):
    with site_of(3, seed) as site:
        first = leader(site)
        command(site, first, MoveAddress(first.clock.wall_ms(), ADDRESS, first.address, audit=OPERATOR))
        assert not watch(site, 3)
        assert site.forwarder() is first
        second = leader(site)
        assert second is not first

        command(site, second, HandOver(time_ms=second.clock.wall_ms(), to=first.address, audit=OPERATOR))
        second.loop.create_task(second.consensus.hand_over(first.address))
        assert not watch(site, 15)
        assert leader(site) is site.forwarder() is first


@pytest.mark.release
def test_a_single_stall_delays_the_leaders_hand_over_only_briefly(seed):
    with site_of(3, seed) as site:
        first = leader(site)
        stop(site, site.forwarder(), 0.8)
        command(site, first, MoveAddress(first.clock.wall_ms(), ADDRESS, first.address, audit=OPERATOR))
        site.wait(RECENT_MS / 1_000 - 5)
        assert leader(site) is site.forwarder() is first
        site.wait(6)
        assert site.forwarder() is first
        assert leader(site) is not first


@pytest.mark.release
@pytest.mark.parametrize("seconds", [2.5, 6])
def test_leadership_is_not_handed_back_and_forth_to_a_standby_that_keeps_stalling(seed, seconds):
    with site_of(3, seed) as site:
        stalling, term = leader(site), site.lbs[HOLDER].status().term
        (third,) = (lb for lb in site.lbs.values() if lb not in (stalling, site.forwarder()))
        command(site, stalling, DrainLoadBalancer(third.clock.wall_ms(), third.address, True, OPERATOR))
        for _ in range(6):
            stop(site, stalling, seconds)
            if leader(site) is third:  # Only a holder hands over by itself.
                third.loop.create_task(third.consensus.hand_over(site.forwarder().address))
            site.wait(5)
        assert site.lbs[HOLDER].status().term - term <= 8, "each stall would cost three elections"


def test_the_holder_does_not_win_the_election_after_the_leaders_death(seed):
    with site_of(3, seed) as site:
        site.inject(Fault(Kind.POWER, leader(site).role))
        assert not watch(site, 1.2)
        assert leader(site).role != HOLDER
        assert site.holders == [HOLDER]


@pytest.mark.release
@pytest.mark.parametrize("seconds", [0.5, 0.7, 1.2, 2.0])
def test_the_standby_of_a_pair_that_is_cut_off_takes_nothing(seed, seconds):
    with site_of(2, seed) as site:
        assert not cut_off(site, STANDBY, seconds) + watch(site, 4)
        assert site.holders == [HOLDER]


@pytest.mark.release
@pytest.mark.parametrize(
    "directions", [[(HOLDER, STANDBY)], [(STANDBY, HOLDER)], [(HOLDER, STANDBY), (STANDBY, HOLDER)]]
)
def test_a_partner_that_is_silent_on_one_link_keeps_its_address(seed, directions):
    with site_of(2, seed) as site:
        site.network.block(*((site.lbs[source].ip, site.lbs[to].ip) for source, to in directions))
        assert not watch(site, 5)
        assert site.holders == [HOLDER]


@pytest.mark.parametrize(
    ("fault", "wanted"), [(Fault(Kind.PRIVATE_LINK, STANDBY), [HOLDER]), (Fault(Kind.POWER, HOLDER), [HOLDER, STANDBY])]
)
def test_a_standby_that_cannot_see_the_holder_in_public_takes_over_only_if_it_hears_servers(seed, fault, wanted):
    """This is the situation at a provider that routes the public network."""
    with site_of(2, seed) as site:
        site.inject(Fault(Kind.ISOLATED_PORTS))
        site.wait(5)
        site.inject(fault)
        watch(site, 10)
        assert site.holders == wanted


def test_a_holder_keeps_serving_when_the_router_dies_with_its_partner(seed):
    """It then seems to be cut off itself, but may have clients on its own network."""
    with site_of(2, seed) as site:
        site.inject(Fault(Kind.POWER, STANDBY))
        site.inject(Fault(Kind.ROUTER_DEAD))
        for _ in range(300):
            site.wait(TURN_S)
            assert site.lbs[HOLDER].kernel.opens_flows


@pytest.mark.release
@pytest.mark.parametrize("seconds", [0.85, 1.2, 1.3, 1.45, 1.75])
def test_the_stand_in_keeps_the_address_when_its_partner_returns(seed, seconds):
    """Only the stand-in has the flows that have opened meanwhile."""
    with site_of(2, seed) as site:
        assert cut_off(site, HOLDER, seconds) < THIRD_REPEAT_S
        assert not watch(site, 5)
        assert site.holders == [HOLDER, STANDBY]
        assert site.lbs[HOLDER].status().quorum
        assert site.lbs[HOLDER].consensus.state.floating[ADDRESS].holder == site.lbs[STANDBY].address


@pytest.mark.parametrize(
    ("target", "mutant", "test", "arguments"),
    [
        (
            "lb.floating.reach_exchange.ReachExchange.has_new_beacon",
            lambda *_: False,
            test_a_partner_that_is_silent_on_one_link_keeps_its_address,
            ([(HOLDER, STANDBY)],),
        ),
        (
            "lb.floating.public_link.PublicLink.probe_last_neighbour",
            mock.AsyncMock(return_value=True),
            test_the_standby_of_a_pair_that_is_cut_off_takes_nothing,
            (1.2,),
        ),
        (
            "core.floating.address_state.AddressState.has_claim",
            lambda *_: False,
            test_the_stand_in_keeps_the_address_when_its_partner_returns,
            (1.2,),
        ),
        (
            "core.cluster.patience.Patience.record_false_alarm",
            lambda *_: None,
            test_the_cluster_becomes_more_patient_after_a_false_alarm,
            (),
        ),
    ],
    ids=["beacons", "neighbour", "claim", "patience"],
)
@pytest.mark.release
def test_these_tests_notice_a_missing_mechanism(seed, target, mutant, test, arguments):
    with mock.patch(f"gale.{target}", mutant), pytest.raises(AssertionError):
        test(seed, *arguments)


@pytest.mark.parametrize("size", [2, pytest.param(3, marks=pytest.mark.release)])
def test_load_balancers_that_pause_together_need_no_election(seed, size):
    with site_of(size, seed) as site:
        term, last = site.lbs[HOLDER].status().term, Fault(Kind.FROZEN, leader(site).role)
        for kind, role in product((Kind.FROZEN, Kind.PUBLIC_LINK, Kind.PRIVATE_LINK), site.lbs):
            site.inject(Fault(kind, role))
        site.wait(7)
        site.repair(*(fault for fault in site.paths.faults if fault != last))
        site.wait(TURN_S)  # The leader resumes a moment after the others.
        site.repair()
        unserved_s = watch(site, 3)
        assert (site.lbs[HOLDER].status().term, site.holders) == (term, [HOLDER])
        assert size > 2 or unserved_s < SECOND_REPEAT_S
