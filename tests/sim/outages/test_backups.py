"""Tests when a database's backup gets clients and when it keeps them, on the real Raft and with real checks."""

from dataclasses import replace

import pytest

from gale.core.config.listed_node import ListedNode
from gale.core.config.service import read_service
from tests.sim.outages.database import Database
from tests.sim.outages.faults import HOLDER, STANDBY, Fault, Kind
from tests.sim.outages.setups import NAMED_SERVERS

release = pytest.mark.release
SIZES = [pytest.param(1, marks=release), 2, pytest.param(3, marks=release)]
CHECK = {"tcp": 80, "interval": "2s", "rise": 2}


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("agents", [False, pytest.param(True, marks=release)])
@pytest.mark.parametrize("keys", [{"check": CHECK | {"rise": 1_000}}, pytest.param({}, marks=release)])
def test_only_the_primary_gets_clients_after_the_first_start(size, agents, keys):
    with Database(size, agents, **keys).running() as site:
        assert site.writers == [site.primary]


@release
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("fault", ["refuses", "is silent", "has no agent", "has no address"])
def test_the_backup_serves_soon_if_the_primary_is_dead_from_the_start(size, fault):
    primary = {"has no agent": "db-1", "has no address": "dns+db.example.com"}.get(fault, NAMED_SERVERS[1])
    site = Database(size, nodes=[primary, {"node": NAMED_SERVERS[2], "backup": True}], check=CHECK | {"fall": 100})
    (site.servers.crashed if fault == "refuses" else site.servers.off).add(site.primary)
    look_up = site.servers.look_up
    site.servers.look_up = lambda name, versions, is_reached=False: look_up(name, versions, False)
    with site.running():
        site.wait(2)
        assert site.writers == [site.backup]


@release
def test_a_backup_waits_for_a_listed_node_that_the_service_does_not_name():
    site = Database(2)
    del site.table["nodes"]
    nodes = [ListedNode(name="main", address=site.primary), ListedNode(name="spare", address=site.backup, backup=True)]
    site.shared = replace(site.shared, services=(site.shared.services[0], read_service(site.table)), nodes=tuple(nodes))
    with site.running():
        assert site.writers == [site.primary]


@release
@pytest.mark.parametrize("size", SIZES)
def test_only_the_primary_gets_clients_after_a_wrong_check_was_corrected(size):
    with Database(size, check={"http": "/primary", "port": 8008}).running() as site:
        site.configure(check=CHECK | {"rise": 3})
        site.wait(0.8)
        assert f"waits for the checks of {site.primary}" in site.verdicts()[HOLDER].problems[0].text
        site.wait(5)
        assert site.writers == [site.primary]


@release
@pytest.mark.parametrize("agents", [False, True])
@pytest.mark.parametrize("has_quorum", [False, True])
def test_only_the_primary_gets_clients_after_everything_was_off(agents, has_quorum):
    with Database(2, agents, check=CHECK).running() as site:
        for server in (site.backup, site.primary):
            site.kill_server(server)
            site.wait(15)
        for role in site.lbs:
            site.cut_power(role)
        site.servers.off.clear()
        site.repair() if has_quorum else site.boot(HOLDER)
        site.wait(40)
        assert (site.writers, site.usable_servers("db")) == ([site.primary], {site.primary})


@release
def test_a_failed_primary_needs_its_rise_even_after_a_restart():
    with Database(2, check=CHECK | {"rise": 1_000}).running() as site:
        site.fail_over()
        site.restart_all()
        site.assert_stayed()


@pytest.mark.release
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("agents", [False, True])
def test_clients_stay_through_elections_restarts_and_a_new_check_until_a_drain(size, agents):
    with Database(size, agents, on_recovery="stay").running() as site:
        site.fail_over()
        for role in site.lbs:
            site.cut_power(role)
            site.wait(10)
            site.boot(role)
            site.wait(15)
        site.restart_all()
        site.configure(check=CHECK)
        site.wait(5)
        site.assert_stayed()
        assert f"member drain db {site.setup.node(site.backup)} &&" in site.verdicts()[HOLDER].problems[0].next_step
        site.drain(site.backup)
        site.drain(site.backup, on=False)
        site.wait(1)
        assert (site.usable_servers("db"), site.verdicts()[HOLDER].problems) == ({site.primary}, [])


@release
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("lost", [HOLDER, STANDBY])
@pytest.mark.parametrize("restarts", ["nobody", "the survivor", "both"])
def test_a_choice_that_was_made_without_a_quorum_lasts(lost, restarts, seed):
    with Database(2, seed=seed, on_recovery="stay").running() as site:
        site.cut_power(lost)
        site.wait(15)
        site.fail_over()
        if restarts == "both":
            site.restart_all()
        elif restarts == "the survivor":
            stop = Fault(Kind.STOPPED, site.forwarder().role)
            site.inject(stop)
            site.repair(stop)
            site.wait(20)
        site.repair()
        site.wait(20)
        site.assert_stayed()


@release
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("agents", [False, True])
def test_an_outage_of_all_members_changes_no_choice_but_a_lasting_one_of_the_backup_does(agents, seed):
    site = Database(3, agents, seed, on_recovery="stay")

    def outage(chosen: str, other: str) -> None:
        for change, order in ((site.kill_server, (chosen, other)), (site.revive_server, (other, chosen))):
            for server, seconds in zip(order, (0.5, 20), strict=True):
                change(server)
                site.wait(seconds)

    with site.running():
        outage(site.primary, site.backup)
        assert site.writers == [site.primary]
        site.fail_over()
        outage(site.backup, site.primary)
        site.assert_stayed()
        site.kill_server(site.backup)
        site.wait(12)
        assert site.usable_servers("db") == {site.primary}
