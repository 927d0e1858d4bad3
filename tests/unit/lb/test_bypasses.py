"""Tests when a service leaves its port to another program on the load balancer."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from gale.core.config.service import Member
from gale.core.config.shared_config import Service
from gale.core.machine.bypass import with_bypasses, with_local_listeners
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.dataplane.listening.directory import service_tag
from gale.lb.machine import bypasses
from tests.support.control_loop import ControlLoop
from tests.support.fakes import MemoryDataplane
from tests.unit.lb.box import SHARED, WEB, Box

OWN, FLOATING = "10.0.0.1", "203.0.113.10"


def host(*bound, port=8080):
    return Host("", "", (f"{OWN}/24",), (OWN,), frozenset((ip, port, "tcp") for ip in bound))


class Machine(Box):
    def start(self, bypassed_before=None):
        self.dataplane = dataplane = MemoryDataplane()
        dataplane.settings = SimpleNamespace(public_addresses=(OWN,))
        dataplane.bypassed_before = {} if bypassed_before is None else {service_tag("default"): bypassed_before}
        self.controller = loop = ControlLoop(self.controller.me, self.consensus, dataplane, self.clock)
        feature = bypasses.Bypasses(loop.local, loop.scheduler, loop.health, loop.programmed, dataplane)
        loop.features.append(feature)
        loop.new_reconciler(services_for=feature.services_for, prerequisites=[feature.missing_checks])

    async def is_bypassed(self, *checked):
        await self.steps(30, checked)
        (service,) = self.dataplane.view.services
        assert service.bypass == any(found.code == "bypass" for found in self.controller.local_status().conditions)
        return service.bypass


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    machine.host = host("0.0.0.0")
    monkeypatch.setattr(bypasses, "describe_host", lambda public, sockets: machine.host)
    machine.start()
    return machine


async def test_a_new_service_waits_for_a_member_and_then_keeps_its_port(machine):
    assert await machine.is_bypassed()
    machine.start(bypassed_before=True)
    assert await machine.is_bypassed()
    assert not await machine.is_bypassed(WEB)
    machine.gate.check(WEB, serving=False)
    await machine.steps(400)
    assert machine.phase() is not Phase.ROUTING
    assert not await machine.is_bypassed()
    for before in (False, None):  # a restart, and a reboot
        machine.start(before)
        assert not await machine.is_bypassed()


async def test_the_wait_outlasts_a_restart_of_the_other_program(machine):
    assert await machine.is_bypassed()
    machine.host = host()
    assert not await machine.is_bypassed()
    machine.host = host("0.0.0.0")
    assert await machine.is_bypassed()


@pytest.mark.parametrize(
    ("bound", "member_port", "expected"),
    [(["::"], 0, False), ([OWN], 0, False), ([OWN, FLOATING], 0, True), (["::"], 81, True), (["127.0.0.1"], 81, False)],
)
async def test_a_local_member_does_not_get_clients_without_its_check(bound, member_port, expected):
    box = await Box().routing(NodeInfo("local", OWN))
    service = Service("db", 8080, 8080, (FLOATING,), nodes=(Member("local", member_port),))
    found = with_local_listeners([service], replace(SHARED, services=(service,)), box.consensus.state, host(*bound))
    assert bool(found) == expected


def test_a_shared_port_is_bypassed_only_with_all_its_services():
    services = Service("shop", 443, server_names=("shop",), bypass=True), Service("rest", 443), Service("mail", 25)
    assert [service.bypass for service in with_bypasses(services, {"mail"}, host())] == [False, False, True]
    assert [service.bypass for service in with_bypasses(services, {"rest"}, host())] == [True, True, False]


async def test_a_local_member_counts_as_the_listener_of_a_requested_bypass():
    box = await Box().routing(NodeInfo("local", OWN))
    service = Service("api", 8080, 8080, (FLOATING,), nodes=(Member("local"),), bypass=True)
    shared, state = replace(SHARED, services=(service,)), box.consensus.state
    assert with_local_listeners([service], shared, state, host("::")) == {"api"}
    assert not with_local_listeners([service], shared, state, host(OWN))
