"""Tests that one slow check delays no other service's recovery, and that its old results move no address."""

from dataclasses import replace

import pytest

from gale.core.config.service import read_service
from tests.sim.outages.faults import FIRST_SERVER, HOLDER, SECOND_SERVER, SERVERS, STANDBY, Case, Fault, Kind
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.rules import RECOVERY_S, REMOVAL_S
from tests.sim.outages.site import Site

release = pytest.mark.release
SIZES = [2, pytest.param(3, marks=release)]


def site_with(size: int, *services: tuple[tuple[str, ...], str], agents: bool = False, real_raft: bool = False) -> Site:
    """Return a site with the services "web" and "mail", each given as its servers and their check's interval."""
    site, tables = Site(Case(size, agents, True, ()), real_raft), []
    for name, port, (servers, interval) in zip(("web", "mail"), (80, 25), services, strict=False):
        nodes = {} if agents and name == "web" else {"nodes": [site.setup.node(server) for server in servers]}
        check = {"check": {"tcp": port, "interval": interval}} if interval else {}
        tables.append({"name": name, "port": port, "addresses": [ADDRESS], **nodes, **check})
    site.shared = replace(site.shared, services=tuple(map(read_service, tables)))
    site.setup = site.setup._replace(off=tuple(set(SERVERS) - set(services[0][0])))
    return site


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("agents", [False, pytest.param(True, marks=release)])
@pytest.mark.parametrize(
    "kind", [Kind.PRIVATE_LINK, pytest.param(Kind.NO_SERVERS, marks=release), Kind.NO_FIRST_SERVER]
)
def test_a_slow_check_does_not_delay_the_move_that_another_service_needs(size, agents, kind):
    with site_with(size, (SERVERS, ""), ((SECOND_SERVER,), "60s"), agents=agents).running() as site:
        site.inject(Fault(kind, HOLDER))
        site.wait(RECOVERY_S if kind is Kind.NO_FIRST_SERVER else 9)
        assert site.usable_servers() == set(SERVERS)


@release
@pytest.mark.parametrize("agents", [False, True])
def test_a_server_with_a_slow_check_leaves_and_rejoins_another_service_as_fast_as_any(agents):
    with site_with(2, (SERVERS, ""), ((FIRST_SERVER,), "20s"), agents=agents).running() as site:
        site.kill_server(FIRST_SERVER)
        site.wait(REMOVAL_S)
        assert site.forwarder().servers_in_use() == {SECOND_SERVER}
        site.wait(130)
        site.revive_server(FIRST_SERVER)
        site.wait(8)
        assert site.usable_servers() == set(SERVERS)
        site.wait(45)
        assert site.holders == [HOLDER]


@pytest.mark.thorough("more simulated sites")
def test_a_slowly_checked_server_shows_who_is_cut_off_when_all_others_are_dead():
    with site_with(2, ((FIRST_SERVER,), ""), ((SECOND_SERVER,), "60s")).running() as site:
        site.kill_server(FIRST_SERVER)
        site.wait(RECOVERY_S)
        assert site.holders == [HOLDER]
        assert not any(lb.controller.health.doubt.hears_no_server for lb in site.lbs.values())
        site.inject(Fault(Kind.PRIVATE_LINK, HOLDER))
        site.wait(9)
        assert site.usable_servers("mail")


def test_a_server_on_the_holder_itself_does_not_hide_that_it_is_cut_off():
    site = site_with(2, (SERVERS, ""), (("10.0.0.1", "10.0.0.2"), ""))
    site.servers.addresses += "10.0.0.1", "10.0.0.2"
    with site.running():
        site.inject(Fault(Kind.PRIVATE_LINK, HOLDER))
        site.wait(9)
        assert site.usable_servers() == set(SERVERS)


@release
def test_the_address_still_leaves_a_holder_that_misses_only_a_slowly_checked_server():
    with site_with(2, ((SECOND_SERVER,), ""), ((FIRST_SERVER,), "5s")).running() as site:
        site.inject(Fault(Kind.NO_FIRST_SERVER, HOLDER))
        site.wait(45)
        assert site.holders == [HOLDER, STANDBY]


@release
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("intervals", [("",), ("", "20s"), ("3s",), ("10s", "60s")], ids=str)
def test_pauses_of_the_only_server_move_no_address(size, intervals):
    site = site_with(size, *(((FIRST_SERVER,), interval) for interval in intervals), real_raft=True)
    with site.running():
        site.cut_power(STANDBY)  # After its return, its checks are out of step with the holder's.
        site.wait(7)
        site.boot(STANDBY)
        site.wait(RECOVERY_S)
        for _ in range(4):
            site.kill_server(FIRST_SERVER)
            site.wait(7)
            site.revive_server(FIRST_SERVER)
            site.wait(site.rng.uniform(10, 20))
        assert site.holders == [HOLDER]
