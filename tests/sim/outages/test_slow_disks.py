"""Tests that clients do not notice disks that stall or are slow. This is the real Raft in virtual time."""

from contextlib import contextmanager

import pytest

from gale.core.state.commands import Drain
from gale.errors import ConsensusError
from tests.sim.outages.faults import FIRST_SERVER, HOLDER, SECOND_SERVER, SERVERS, Fault, Kind
from tests.sim.outages.site import TIMEOUT_S, Site, busy_site

TURN_S = 0.05
VERDICT_S = TIMEOUT_S + 2.5  # The checks may need 1.5 s more than their timeout, and a stall is noticed within 1 s.
REPLACED_S = 4.6  # This is a second more than keepalived needs.
FROZEN = 0.0
DISKS = [(1, "all"), *((size, whose) for size in (2, 3) for whose in ("all", "leader", "followers")), (3, HOLDER)]


def cases(*usual, smallest=1):
    """Freeze every set of disks, and slow all disks down. Only the `usual` cases run before each commit."""
    slow = [(1, "all", 2.0), (2, "all", 0.3), (2, "all", 2.0), (3, "all", 0.6), (3, "all", 2.0), (3, "leader", 1.0)]
    every = [case for case in (*((*disks, FROZEN) for disks in DISKS), *slow) if case[0] >= smallest]
    marks = {True: pytest.mark.thorough("simulated sites"), False: pytest.mark.release}
    return pytest.mark.parametrize(
        ("size", "whose", "sync_s"), [pytest.param(*case, marks=marks[case in usual]) for case in every]
    )


@contextmanager
def slow_site(size, whose, sync_s):
    """Yield a site and its slow machines. Then repair the disks, and require that everything is normal again."""
    with busy_site(size, settle_s=5) as site:
        kinds = {lb: "leader" if lb.status().leader == lb.address else "followers" for lb in site.lbs.values()}
        slow = [lb for lb, kind in kinds.items() if whose in ("all", kind, lb.role)]
        for lb in slow:
            lb.drive.frozen, lb.drive.draw_sync_s = sync_s == FROZEN, lambda: sync_s
        yield site, slow
        holders = site.holders[:]
        for lb in slow:
            lb.drive.frozen = False
            del lb.drive.draw_sync_s
        assert not unserved_s(site, 12), site.story()
        assert site.holders == holders, site.story()
        running = [lb for lb in site.lbs.values() if lb.is_running]
        assert not any(lb.status().slow_disk or lb.status().stalled for lb in running)
        if 2 * len(running) > size:
            assert not any(lb.controller.in_force.private for lb in running), site.story()
            assert all(lb.servers_in_use() == set(SERVERS) - site.servers.off for lb in running)
            site.drain(FIRST_SERVER)


def unserved_s(site, seconds):
    """Let time pass, and return for how long no client was served."""
    turns = 0
    for _ in range(round(seconds / TURN_S)):
        site.wait(TURN_S)
        turns += not site.usable_servers()
    return turns * TURN_S


def require_servers(site, servers, for_s):
    assert not unserved_s(site, VERDICT_S), site.story()
    for _ in range(round(for_s / TURN_S)):
        assert site.usable_servers() == site.lbs[HOLDER].servers_in_use() == set(servers), site.story()
        site.wait(TURN_S)


@pytest.mark.parametrize("fail", [Site.crash_web_server, pytest.param(Site.kill_server, marks=pytest.mark.release)])
@cases((2, "all", FROZEN))
def test_servers_are_taken_out_and_in_and_the_address_stays(size, whose, sync_s, fail):
    with slow_site(size, whose, sync_s) as (site, slow):
        fail(site, FIRST_SERVER)
        require_servers(site, [SECOND_SERVER], for_s=8)
        named = [lb for lb in site.lbs.values() if lb.status().slow_disk]
        assert named == slow if sync_s == FROZEN else set(named) <= set(slow if sync_s > 0.3 else ())
        site.revive_server(FIRST_SERVER)
        require_servers(site, SERVERS, for_s=8)
        assert len(site.holders) == 1, site.story()


@pytest.mark.parametrize("kind", [Kind.POWER, Kind.STOPPED, Kind.PROGRAM_DEAD], ids=lambda kind: kind.name)
@cases(smallest=2)
def test_a_holder_that_fails_is_replaced(size, whose, sync_s, kind):
    with slow_site(size, whose, sync_s) as (site, _):
        site.inject(Fault(kind, HOLDER))
        assert unserved_s(site, 12) <= REPLACED_S, site.story()
        assert site.forwarder().role != HOLDER, site.story()
        assert not unserved_s(site, 30), site.story()
        assert len(site.holders) == 2, site.story()


@cases((1, "all", FROZEN), (1, "all", 2.0))
def test_a_change_needs_a_majority_of_the_disks_however_slow(size, whose, sync_s):
    with slow_site(size, whose, sync_s) as (site, slow):
        lb = site.lbs[HOLDER]
        change = lb.loop.create_task(lb.consensus.propose(Drain(lb.clock.wall_ms(), FIRST_SERVER, False)))
        assert not unserved_s(site, 15), site.story()
        if sync_s == FROZEN and 2 * len(slow) >= size:
            with pytest.raises(ConsensusError, match="waiting for a slow disk"):
                change.result()
        else:
            assert change.result()


@pytest.mark.release
@pytest.mark.parametrize(("size", "whose", "sync_s"), [(2, "all", FROZEN), (2, "followers", FROZEN), (3, "all", 1.0)])
def test_nothing_piles_up_in_minutes(size, whose, sync_s):
    with slow_site(size, whose, sync_s) as (site, _):
        before = site.lbs[HOLDER].status().last_entry[1]
        site.kill_server(FIRST_SERVER)
        require_servers(site, [SECOND_SERVER], for_s=180 if (whose, sync_s) == ("all", FROZEN) else 60)
        for lb in site.lbs.values():
            assert lb.status().last_entry[1] - before < 30, site.story()
            assert len(lb.consensus._replica.transport._outbox) < 100
            assert sync_s == FROZEN or not (lb.status().stalled or lb.controller.in_force.private), site.story()


@pytest.mark.release
@pytest.mark.parametrize("sync_s", [0.3, 2.0])
@pytest.mark.parametrize("size", [2, 3])
def test_slow_disks_elect_a_leader(size, sync_s):
    with slow_site(size, "all", sync_s) as (site, slow):
        for lb in slow:
            lb.loop.call_soon(lb.consensus._replica.step_down)
        assert not unserved_s(site, 60), site.story()
        assert all(lb.status().can_commit for lb in slow), site.story()
        assert len(site.holders) == 1, site.story()
