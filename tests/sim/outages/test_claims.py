"""Tests that an address stays with the machine that has served it when the quorum returns. This is the real Raft."""

import pytest

from gale.core.floating.assignment import CLAIMED
from tests.sim.outages.faults import HOLDER, STANDBY, THIRD, Fault, Kind
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.site import busy_site

TURN_S = 0.02
BOTH_LINKS = Kind.PUBLIC_LINK, Kind.PRIVATE_LINK
pytestmark = [pytest.mark.release("simulated sites"), pytest.mark.parametrize("seed", range(3))]
sizes = pytest.mark.parametrize("size", [2, 3])


def leave_standby_alone(site, *kinds):
    for role in sorted(site.lbs.keys() - {STANDBY}):
        for kind in kinds:
            site.inject(Fault(kind, role))
    site.wait(4)


def require_that_it_stays(site):
    """Repair everything, and require that the standby serves all clients until the log names it as the holder."""
    lb = site.lbs[STANDBY]
    site.repair()
    for _ in range(round(4 / TURN_S)):
        assert site.forwarder() is lb, site.story()
        site.wait(TURN_S)
    assert [other.role for other in site.lbs.values() if other.kernel.answers] == [STANDBY]
    events = lb.consensus.state.transitions
    moves = [event for event in events if event.subject == f"address {ADDRESS}" and event.after in site.members]
    assert moves[-1].after == lb.address
    # A survivor that was the leader may have proposed the usual failover just before it lost the quorum.
    assert moves[-1].cause.startswith((CLAIMED, "silent for 3"))


@sizes
@pytest.mark.parametrize("kinds", [BOTH_LINKS, [Kind.POWER], [Kind.FROZEN]], ids=["cut off", "rebooted", "frozen"])
def test_the_survivor_keeps_the_address(seed, size, kinds):
    with busy_site(size, seed) as site:
        leave_standby_alone(site, *kinds)
        require_that_it_stays(site)


@sizes
@pytest.mark.parametrize("kind", [Kind.POWER, Kind.STOPPED], ids=["reboot", "restart"])
def test_the_survivor_keeps_the_address_after_its_own_start(seed, size, kind):
    with busy_site(size, seed) as site:
        leave_standby_alone(site, Kind.POWER)
        site.inject(Fault(kind, STANDBY))
        site.repair(Fault(kind, STANDBY))
        site.wait(6)
        require_that_it_stays(site)


def test_a_quorum_that_forms_without_the_survivor_waits_for_its_claim(seed):
    with busy_site(3, seed) as site:
        leave_standby_alone(site, *BOTH_LINKS)
        faults = site.paths.faults
        site.inject(Fault(Kind.NO_PRIVATE_PEERS, STANDBY))
        site.repair(*faults)
        while not (site.lbs[HOLDER].has_quorum() and site.lbs[THIRD].has_quorum()):
            site.wait(TURN_S)
        site.wait(0.5)
        require_that_it_stays(site)


def test_a_holder_that_could_not_see_its_successor_does_not_take_the_address_back(seed):
    """At a provider that routes the public network, it still hears the router after its private link has failed."""
    with busy_site(3, seed) as site:
        site.inject(Fault(Kind.ISOLATED_PORTS))
        site.wait(5)
        site.inject(Fault(Kind.PRIVATE_LINK, HOLDER))
        site.wait(4)
        assert site.lbs[HOLDER].kernel.answers
        site.repair(Fault(Kind.PRIVATE_LINK, HOLDER))
        site.wait(3)
        assert site.lbs[HOLDER].consensus.state.floating[ADDRESS].holder != site.lbs[HOLDER].address
        assert CLAIMED not in [event.cause for event in site.lbs[HOLDER].consensus.state.transitions]
