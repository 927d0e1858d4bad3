"""Test adding, changing and removing services in running programs, while real connections stay open."""

from contextlib import suppress
from dataclasses import replace

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.core.config.keys import from_table
from gale.core.config.service import FloatingAddress, Service
from gale.core.flows.flow_rules import FlowRules
from gale.dataplane import manager
from gale.errors import DataplaneError
from gale.linux.bpf.test_run import run_program
from gale.types import FlowChoice
from tests.packet.live import WEB
from tests.packet.machine import MAIL, NAMES, SITE, Machine, on_a_machine, run_scenario
from tests.packet.network import CLIENT, PUBLIC, PUBLIC6, Network
from tests.packet.restarts import OpenConnections, until

pytestmark = pytest.mark.thorough("it loads the programs many times")


@on_a_machine
async def test_a_service_comes_changes_and_goes_in_the_same_programs(machine: Machine) -> None:
    programs = machine.plane.inspection
    machine.commit(SITE, NAMES, MAIL)
    first = machine.connect(25, 2525)
    machine.commit(SITE, NAMES, replace(MAIL, target_port=2526))
    second = machine.connect(25, 2526)
    machine.commit(SITE, NAMES, replace(MAIL, name="smtp", target_port=2526))
    machine.sweep()
    first()
    second()
    assert await machine.flows() == {"web": 1, "dns": 1, "smtp": 2}
    machine.commit(SITE, NAMES)
    with pytest.raises(ConnectionRefusedError):
        machine.connect(25, 2526)
    machine.sweep()
    assert programs._maps.directory.entries.keys() == {1, 2}
    assert programs._maps.slots.tables.keys() == {"web", "dns"}
    machine.commit(SITE, NAMES, Service("imap", 143, 1143))
    machine.connect(143, 1143)
    assert await machine.flows() == {"web": 1, "dns": 1, "imap": 1}
    assert sum((await programs.flows.count(FlowChoice(service="imap"))).values()) == 1
    assert machine.plane.inspection is programs
    assert machine.plane.settled


@on_a_machine
async def test_one_machine_is_two_members_and_fails_as_one_of_them(machine: Machine) -> None:
    checks = []
    for number, port in ((1, 2525), (2, 9002), (3, 9003)):
        machine.commit(SITE, NAMES, MAIL, mail=number)
        checks.append(machine.connect(25, port))
    flows = machine.plane.inspection.flows
    flows.follow(FlowRules(view=replace(machine.plane.view, failed={"mail": frozenset({1, 2})})))
    await until(machine.plane, lambda: flows.ended == {"member_failed": 2})
    checks.pop()()
    for check_alive in checks:
        with pytest.raises(ConnectionError):
            check_alive()


@on_a_machine
async def test_flows_and_counters_of_a_service_that_the_file_lacks_outlive_a_restart(machine: Machine) -> None:
    machine.commit(SITE, NAMES, MAIL)
    check_alive = machine.connect(25, 2525)
    machine.plane.close()
    await machine.start(MAIL, NAMES, SITE)
    check_alive()
    assert await machine.flows() == {"web": 1, "dns": 1, "mail": 1}
    assert machine.plane.inspection.verdicts()["opened"] == 3


@on_a_machine
async def test_a_change_that_fails_is_reported_and_stops_nothing_else(machine: Machine) -> None:
    machine.commit(Service("twin", WEB, 81, (PUBLIC,)), SITE, NAMES, MAIL)
    with pytest.raises(DataplaneError, match=f"service twin: service web has {PUBLIC} port 80/tcp on this"):
        machine.plane.apply_service_changes()
    check_alive = machine.connect(25, 2525)

    def refuse(*_: object) -> None:
        raise DataplaneError("no memory")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manager, "BpfDataplane", refuse)
        machine.commit(replace(SITE, addresses=(PUBLIC, PUBLIC6)), NAMES, MAIL, Service("imap", 143, 1143))
        await until(machine.plane, lambda: machine.plane.settled)
        with pytest.raises(DataplaneError, match="traffic goes as before: no memory"):
            machine.plane.apply_service_changes()
        machine.connect(143, 1143)
    with pytest.MonkeyPatch.context() as patch, suppress(DataplaneError):
        patch.setattr(manager, "RETRY_S", 0)
        machine.plane.apply_service_changes()
    await until(machine.plane, lambda: machine.plane.settled)
    machine.plane.apply_service_changes()
    OpenConnections(machine.net, machine.stack, [PUBLIC6], udp=False)
    check_alive()
    assert await machine.flows() == {"web": 2, "dns": 1, "mail": 1, "imap": 1}


@on_a_machine
async def test_a_change_that_is_undone_while_it_compiles_loads_no_programs(machine: Machine) -> None:
    programs = machine.plane.inspection
    machine.commit(replace(SITE, addresses=(PUBLIC, PUBLIC6)), NAMES)
    assert not machine.plane.settled
    machine.commit(SITE, NAMES)
    await until(machine.plane, lambda: machine.plane.settled)
    assert machine.plane.inspection is programs


@pytest.mark.release("it loads the routed build")
@pytest.mark.parametrize("restarts", [False, True])
def test_with_routes_listeners_of_l2_make_room_for_those_of_l4(net: Network, restarts: bool) -> None:
    """Only the numbers up to 255 fit into a flow, and the first service has taken most of them."""
    address = "198.51.100.20"

    def service(name: str, port: int, count: int, mode: str) -> Service:
        keys = {"name": name, "port": port, "ports": [f"{port + 1}-{port + count - 1}"], "addresses": [address]}
        return from_table(Service, keys | {"mode": mode})

    def numbers(machine: Machine, mode: str) -> list[int]:
        entries = machine.plane.inspection.directory.entries
        return sorted(number for number, entry in entries.items() if entry.served and entry.mode == mode)

    async def scenario(machine: Machine) -> None:
        machine.floating = (FloatingAddress((address,), ("10.0.0.50",), routed=True),)
        near, nat = service("near", 1000, 200, "l2"), service("nat", 2000, 2, "l4")
        await machine.start(near, nat)
        assert max(numbers(machine, "l2")) < 256, "an older release could take over"
        services = near, service("nat", 2000, 255, "l4"), service("more", 3000, 300, "l2")
        if restarts:
            machine.plane.close()
            await machine.start(*services)
        else:
            machine.commit(*services)
        await until(machine.plane, lambda: len(numbers(machine, "l4")) == 255)
        assert (numbers(machine, "l4"), len(numbers(machine, "l2"))) == (list(range(1, 256)), 500)
        for port in (1000, 1199, 3299):
            frame = Ether(dst=machine.plane.inspection.nodes.own_mac()) / IP(src=CLIENT, dst=address) / TCP(dport=port)
            run_program(machine.plane.inspection._program.public_fd, bytes(frame))
        assert machine.plane.inspection.verdicts()["bridged"] == 3
        assert machine.plane.verify() == ()

    run_scenario(net, scenario)
