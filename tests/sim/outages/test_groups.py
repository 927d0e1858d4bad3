"""Tests a hypervisor or switch that loses its uplink, with a load balancer, servers and perhaps a client behind it.

The rules are what HAProxy does with keepalived and `nopreempt`, which e2e/day runs for real: the clients behind the
router notice nothing of a group that has none of their machines, and a repair leaves a working address where it is.
"""

import random
from contextlib import contextmanager

import pytest

from gale.core.state.commands import AuditInfo
from tests.sim.outages.database import Database
from tests.sim.outages.faults import HOLDER, LOCAL_CLIENT, ROUTER, STANDBY, THIRD
from tests.sim.outages.setups import A, B

release = pytest.mark.release("simulated sites")
seeds = pytest.mark.parametrize("seed", [pytest.param(seed, marks=release) for seed in range(4)])
sizes = pytest.mark.parametrize("size", [2, 3])
ON_RECOVERY = {}, {"on_recovery": "stay"}


@contextmanager
def database(size, seed, **keys):
    site = Database(size, seed=seed, one_network=seed % 4 < 3, **keys)
    site.has_route = True
    with site.running():
        yield site


def wait_about(site, seconds):
    """Wait in short turns, and end at any phase of gale's timers."""
    for _ in range(10 * seconds + random.randrange(10)):
        site.wait(0.1)
    site.wait(random.random() / 10)


@contextmanager
def undisturbed(site, role, service, *servers):
    """Require that the router's clients reach exactly these servers through this machine, after every single write."""
    lb, seen, note_writers = site.lbs[role], {}, site.kernel_changed

    def look():
        note_writers()
        forwarder = site.forwarder()
        view = forwarder and (forwarder.role, *sorted(forwarder.servers_in_use(service)))
        seen.setdefault(view, f"{site.world.now_s:.2f}")

    site.kernel_changed = look
    yield
    look()
    site.kernel_changed = note_writers
    assert seen.keys() == {(role, *sorted(servers))}, f"{site.story()}\n{seen}"
    assert [other.role for other in site.lbs.values() if other.kernel.answers] == [role]
    assert lb.consensus.state.floating.copy().popitem()[1].holder == lb.address
    assert all(other.servers_in_use(service) == set(servers) for other in site.lbs.values())


def cut_off_the_standby(site, *others, for_s=12):
    with undisturbed(site, HOLDER, "db", site.primary):
        site.cut_off(STANDBY, site.backup, B, *others)
        wait_about(site, for_s)
        site.cut_off()
        wait_about(site, 12)


@pytest.mark.thorough("a simulated site")
def test_the_standby_returns_with_the_backup_and_a_client():
    with database(2, 0, on_recovery="stay") as site:
        site.has_local_client = True
        cut_off_the_standby(site, LOCAL_CLIENT)
        assert site.usable_servers("db", LOCAL_CLIENT) == {site.primary}


@seeds
@sizes
@pytest.mark.parametrize("clients", ["busy", "on both sides", "only in the group", "idle"])
def test_the_group_of_the_standby_takes_nothing_from_the_holder(seed, size, clients):
    with database(size, seed, **ON_RECOVERY[seed % 2]) as site:
        site.has_new_clients = clients in ("busy", "on both sides")
        site.has_local_client = clients in ("on both sides", "only in the group")
        for for_s in (12, 3):
            cut_off_the_standby(site, LOCAL_CLIENT, for_s=for_s)


@seeds
@pytest.mark.parametrize("clients", ["busy", "on both sides", "idle"])
def test_the_holder_also_keeps_its_clients_where_no_router_is_known(seed, clients):
    site = Database(2, seed=seed, one_network=True, on_recovery="stay")
    site.has_route = False
    with site.running():
        site.has_new_clients, site.has_local_client = clients != "idle", clients == "on both sides"
        cut_off_the_standby(site, LOCAL_CLIENT)


@seeds
@pytest.mark.parametrize("has_client", [False, True])
@pytest.mark.parametrize("runs_s", [0, 2, 14])
def test_a_standby_that_is_rebooted_while_it_is_cut_off_moves_nobody_to_the_backup(seed, has_client, runs_s):
    with database(2, seed, on_recovery="stay") as site, undisturbed(site, HOLDER, "db", site.primary):
        site.has_local_client = has_client
        site.cut_off(STANDBY, site.backup, LOCAL_CLIENT)
        wait_about(site, 15)
        site.cut_power(STANDBY)
        site.boot(STANDBY)
        wait_about(site, runs_s)
        site.cut_off()
        wait_about(site, 12)


@seeds
def test_a_choice_without_clients_does_not_outlast_a_power_cut_of_the_site(seed):
    with database(2, seed, on_recovery="stay") as site:
        site.cut_off(STANDBY, site.backup)
        wait_about(site, 15)
        for role in site.lbs:
            site.cut_power(role)
        site.cut_off()
        site.restart_all()
        assert site.usable_servers("db") == {site.primary}


@seeds
@sizes
@pytest.mark.parametrize("clients", ["busy", "on both sides", "idle", "busy and rebooted"])
def test_the_survivor_of_the_holders_group_keeps_the_address(seed, size, clients):
    with database(size, seed) as site:
        site.has_new_clients, site.has_local_client = clients != "idle", clients == "on both sides"
        site.cut_off(HOLDER, THIRD, site.backup, B, LOCAL_CLIENT)
        wait_about(site, 12)
        with undisturbed(site, STANDBY, "db", site.primary):
            if clients == "busy and rebooted":
                site.cut_power(HOLDER)
                site.boot(HOLDER)
                wait_about(site, 8)
            site.cut_off()
            wait_about(site, 12)


@seeds
@pytest.mark.parametrize("has_clients", [False, True])
def test_only_a_survivor_with_clients_stays_on_the_backup(seed, has_clients):
    with database(2, seed, on_recovery="stay") as site:
        site.has_new_clients = has_clients
        site.cut_off(HOLDER, site.primary)
        wait_about(site, 15)
        assert site.usable_servers("db") == {site.backup}
        site.cut_off()
        wait_about(site, 12)
        assert site.forwarder().role == STANDBY
        assert site.usable_servers("db") == {site.backup if has_clients else site.primary}


@seeds
def test_a_survivor_that_has_lost_the_router_with_the_holder_keeps_its_local_client(seed):
    with database(2, seed) as site:
        site.has_local_client = True
        site.cut_power(HOLDER)
        site.cut_off(HOLDER, ROUTER)
        wait_about(site, 12)
        site.cut_off()
        site.boot(HOLDER)
        wait_about(site, 8)
        assert (site.forwarder().role, site.forwarder(LOCAL_CLIENT).role) == (STANDBY, STANDBY)


@seeds
def test_the_holder_keeps_the_address_if_the_majority_was_cut_off(seed):
    with database(3, seed) as site:
        site.cut_off(STANDBY, THIRD, B)
        wait_about(site, 12)
        site.cut_off()
        wait_about(site, 12)
        assert (site.forwarder().role, site.writers) == (HOLDER, [site.primary])


@seeds
@pytest.mark.parametrize("lost", [HOLDER, STANDBY])
def test_a_partner_that_boots_before_its_port_forwards_undoes_no_temporary_recovery(seed, lost):
    with database(2, seed) as site:
        site.cut_power(lost)
        wait_about(site, 6)
        survivor = site.forwarder()
        survivor.loop.create_task(survivor.consensus.recover({}, AuditInfo("root"), temporary=True))
        wait_about(site, 3)
        site.drain(A)
        site.wait(1)
        with undisturbed(site, survivor.role, "web", *survivor.servers_in_use() - {A}):
            site.cut_off(lost)
            site.boot(lost)
            wait_about(site, 14)
            site.cut_off()
            wait_about(site, 12)
