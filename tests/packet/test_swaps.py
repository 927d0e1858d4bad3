"""Test that a swap of the programs changes no service, whatever has caused it and whatever is committed meanwhile."""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from gale.core.cluster.signing_keys import SigningKeys
from gale.core.config.service import Service
from gale.core.config.shared_config import FloatingAddress
from gale.core.flows.flow_rules import FlowRules
from gale.dataplane import manager, settings
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.listening.services import listeners
from gale.dataplane.replacing import attachment_monitor, stages
from gale.dataplane.replacing.takeover import HotRestart
from gale.errors import DataplaneError
from gale.types import FlowChoice
from tests.packet.machine import MAIL, NAMES, SITE, Machine, on_a_machine, run_scenario
from tests.packet.network import PUBLIC, PUBLIC6, Network
from tests.packet.restarts import WITHIN_S, OpenConnections, until
from tests.packet.two_balancers import FLOATING, FOR_EVER_MS, SOURCE

pytestmark = pytest.mark.thorough("it loads the programs many times")

SHOP, BLOG = (Service(name, 443, port, server_names=(f"{name}.test",)) for name, port in (("shop", 81), ("blog", 82)))
IMAP = Service("imap", 143, 1143)
FLOATS = Service("floats", 26, 2626, (FLOATING,))
ADDRESS = FloatingAddress((FLOATING,), (SOURCE,))
PHASES = (
    (manager, "compile_ahead"),
    (manager, "BpfDataplane"),
    (HotRestart, "_copy_learned_neighbours"),  # The numbers of the listeners have been copied by now.
    (BpfDataplane, "attach_programs"),
    (HotRestart, "_swap"),
    (HotRestart, "_remove_previous"),
)
RETURNS_IN = ("attach_programs", "BpfDataplane", "", "_copy_learned_neighbours", "_swap")


@contextmanager
def in_each_phase(action: Callable[[str], None]) -> Iterator[None]:
    """Hold up a swap before each of PHASES, while the event loop calls `action` with its name."""
    loop, failures = asyncio.get_running_loop(), list[Exception]()

    async def act(name: str) -> None:
        try:
            action(name)
        except Exception as error:  # The manager would take an OSError for its own failure, and try again.
            failures.append(error)

    def held_up(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            asyncio.run_coroutine_threadsafe(act(name), loop).result()
            return function(*arguments)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in PHASES:
            patch.setattr(owner, name, held_up(name, getattr(owner, name)))
        yield
    if failures:
        raise failures[0]


class Churn:
    """A Churn removes and adds services at random. A connection must work for as long as its service stays wanted."""

    def __init__(self, machine: Machine, seed: int) -> None:
        self.machine, self.random = machine, random.Random(seed)
        self.fixed, self.wanted = [SITE, NAMES, BLOG], [SHOP, MAIL, IMAP]
        self.connections: dict[str, Callable[[], None]] = {}
        self.phases: list[str] = []
        self.returns_in = ""

    def commit(self) -> None:
        plane = self.machine.plane
        self.machine.commit(*self.fixed, *self.wanted)
        plane.inspection.flows.follow(FlowRules(view=plane.view))
        self.connections = {
            service.name: self.connections[service.name] for service in self.wanted if service.name in self.connections
        }
        for service in self.wanted:
            if service.name in plane.settings.by_service and service.name not in self.connections:
                self.connections[service.name] = self.machine.connect(
                    service.port, service.target_port, *service.server_names
                )
        for check_alive in self.connections.values():
            check_alive()

    def change(self, phase: str) -> None:
        self.phases.append(phase)
        if self.returns_in and phase == "compile_ahead":
            return  # A commit would remove SHOP from the running programs.
        if not self.returns_in:
            self.wanted = [service for service in (SHOP, MAIL, IMAP) if self.random.random() < 0.6]
        elif self.returns_in in self.phases:
            self.wanted = [SHOP, *(service for service in (MAIL, IMAP) if self.random.random() < 0.6)]
        self.commit()

    async def swap(self, reason: str, returns_in: str) -> None:
        """Cause a swap, and remove SHOP until this phase. Without one, it comes and goes at random too."""
        machine, plane = self.machine, self.machine.plane
        self.wanted = [SHOP, MAIL, IMAP]
        self.commit()
        self.phases, self.wanted = [], []
        self.returns_in = returns_in
        match reason:
            case "feature":
                self.fixed[0] = replace(SITE, addresses=(PUBLIC, PUBLIC6))
            case "floating":
                machine.floating = () if machine.floating else (ADDRESS,)
            case "secret":
                machine.secret = self.random.randbytes(32)
            case "machine":
                machine.source6 = "fd00::99"
                await until(plane, lambda: not plane.settled)
        self.commit()
        await until(plane, lambda: plane.settled)
        assert self.phases == [name for _, name in PHASES], "exactly one swap was needed"
        assert {*plane.settings.listeners} == {*listeners([*self.fixed, *self.wanted], (PUBLIC,), "public")}
        self.commit()
        assert plane.verify() == ()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 5))])
def test_changes_in_every_phase_of_a_swap_harm_no_wanted_service(
    net: Network, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(machine: Machine) -> None:
        churn = Churn(machine, seed)
        machine.file = replace(machine.file, flows=1 << 16, listeners=listeners(churn.fixed, (PUBLIC,), "public"))
        await machine.start(*churn.fixed)
        machine.plane.use_keys(SigningKeys(b"new", b"new"))
        keys = bytes(machine.plane.inspection._program.maps["globals"].field("key_slots"))
        assert any(keys)
        check_alive = machine.connect(443, 82, "blog.test")
        reasons = (
            churn.random.sample(["feature", "floating", "floating", "secret", "machine"], 5) if seed else ["feature"]
        )
        with in_each_phase(churn.change):
            for number, reason in enumerate(reasons):
                await churn.swap(reason, RETURNS_IN[(seed + number) % len(RETURNS_IN)])
                check_alive()
                assert machine.plane.inspection._program.maps["globals"].field("key_slots") == keys

    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    run_scenario(net, scenario)


@pytest.mark.release("CI lets a service return in the test above")
@on_a_machine
async def test_a_service_that_returns_while_programs_without_it_load_is_served_throughout(machine: Machine) -> None:
    both_versions, checks = replace(SITE, addresses=(PUBLIC, PUBLIC6)), []  # This needs new programs.

    def bring_back(phase: str) -> None:
        if phase == "BpfDataplane" and not checks:
            machine.commit(both_versions, NAMES, MAIL)
            checks.append(machine.connect(25, 2525))

    machine.commit(SITE, NAMES, MAIL)
    with in_each_phase(bring_back):
        machine.commit(both_versions, NAMES)
        await until(machine.plane, lambda: checks)
        async with asyncio.timeout(WITHIN_S):
            while not machine.plane.settled:
                checks[0]()
                await asyncio.sleep(0)
    checks[0]()
    OpenConnections(machine.net, machine.stack, [PUBLIC6], udp=False)


@pytest.mark.parametrize("floats", [pytest.param(False, marks=pytest.mark.release), True])
def test_the_first_service_needs_no_swap(net: Network, floats: bool) -> None:
    async def scenario(machine: Machine) -> None:
        machine.floating = (ADDRESS,) * floats
        machine.file = replace(machine.file, listeners=(), floating=machine.floating)
        await machine.start()
        if floats:
            machine.plane.serve_address(0, FOR_EVER_MS)
        address = FLOATING if floats else PUBLIC
        machine.commit(replace(MAIL, addresses=(address,)))
        assert machine.plane.settled
        machine.commit(replace(MAIL, addresses=(address,)), replace(IMAP, proxy_protocol=True))
        assert "imap" in machine.plane.settings.services, "larger maps for the PROXY protocol follow afterwards"
        assert not machine.plane.loading
        machine.connect(25, 2525, address=address)
        assert machine.plane.verify() == ()

    run_scenario(net, scenario)


@pytest.mark.release
@on_a_machine
async def test_a_floating_address_is_not_answered_for_without_its_service(machine: Machine) -> None:
    """The address comes, goes, and returns during the swap that removes it. The kernel would refuse its clients."""

    def add_address(phase: str = "") -> None:
        if phase != "compile_ahead":
            machine.floating = (ADDRESS,)
            machine.commit(SITE, NAMES, FLOATS)
            machine.plane.serve_address(0, FOR_EVER_MS)
        if phase:
            machine.net.ip(machine.net.client, "neighbour", "flush", "all")
            with pytest.raises(OSError, match=r"timed out|No route"):
                machine.net.connect(26, 0.05, FLOATING)

    with in_each_phase(add_address):
        add_address()
        await until(machine.plane, lambda: machine.plane.settled)
        machine.connect(26, 2626, address=FLOATING)
        machine.floating = ()
        machine.commit(SITE, NAMES)
        await until(machine.plane, lambda: machine.plane.settled)
    machine.connect(26, 2626, address=FLOATING)


@on_a_machine
async def test_large_edits_and_reused_numbers_need_no_swap(machine: Machine) -> None:
    plane, programs = machine.plane, machine.plane.inspection

    def many(first: int, target: int = 2525) -> list[Service]:
        return [Service(f"port-{port}", port, target) for port in range(first, first + 12)]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stages, "AT_ONCE_MAX", 4)
        patch.setattr(stages, "PORTION_MAX", 4)
        patch.setattr(settings, "LISTENERS_MAX", 27)
        machine.commit(SITE, NAMES, MAIL)
        machine.commit(SITE, NAMES, *many(1000))
        await until(plane, lambda: "port-1000" in plane.settings.by_service)
        assert plane.loading
        machine.commit(SITE, NAMES, MAIL, *many(1000))
        check_alive = machine.connect(25, 2525)
        for first, target in ((1000, 2525), (2000, 2525), (3000, 2525), (3000, 2526), (3000, 2527)):
            machine.commit(SITE, NAMES, MAIL, *many(first, target))
            await until(plane, lambda: plane.settled)
            plane.apply_service_changes()
            for port in range(first, first + 12):
                machine.connect(port, target)
            check_alive()
            if (first, target) == (3000, 2525):
                assert sum((await programs.flows.count(FlowChoice(service="port-3000"))).values()) == 1
        machine.commit(SITE, NAMES, MAIL, IMAP, *many(3000, 2527))
        await until(plane, lambda: plane.settled)
        with pytest.raises(DataplaneError, match="make fewer changes at once"):
            plane.apply_service_changes()
    assert plane.inspection is programs


@pytest.mark.release
@on_a_machine
async def test_nodes_prepare_before_a_listener_changes_its_mode(machine: Machine) -> None:
    plane = machine.plane
    machine.commit(SITE, NAMES, MAIL)
    began_s = time.monotonic()
    machine.commit(SITE, NAMES, Service("mail", 25, 25, mode="l2"))
    await until(plane, lambda: any(listener.mode == "l2" for listener in machine.known_to_nodes))
    check_alive = machine.connect(25, 2525)
    await until(plane, lambda: plane.settings.by_service["mail"][0].mode == "l2")
    assert time.monotonic() - began_s >= manager.PREPARED_WITHIN_S
    check_alive()

    def check_slots(phase: str) -> None:
        if phase == "_swap":
            assert all("mail" in dataplane._maps.slots.tables for dataplane in plane._dataplanes)

    with in_each_phase(check_slots):  # A service that is being renamed needs its old slots until after the swap.
        machine.commit(replace(SITE, log=True), NAMES, Service("smtp", 25, 25, mode="l2"))
        await until(plane, lambda: plane.settled)
    assert "mail" not in plane.inspection._maps.slots.tables


@pytest.mark.release
@on_a_machine
async def test_a_change_follows_its_swap_although_another_swap_is_due(machine: Machine) -> None:
    programs = machine.plane.inspection

    def ask_for_more(phase: str) -> None:
        if phase == "_swap":
            machine.commit(SITE, NAMES, SHOP, replace(MAIL, log=True))
        if machine.plane.inspection is not programs:
            machine.connect(443, 81, "shop.test")

    with in_each_phase(ask_for_more):
        machine.commit(SITE, NAMES, SHOP)
        await until(machine.plane, lambda: machine.plane.settled)
    machine.connect(25, 2525)


@pytest.mark.release
@on_a_machine
async def test_an_edited_table_answers_for_the_addresses_that_stay_and_for_no_others(machine: Machine) -> None:
    added = "198.51.100.51"
    on_both = replace(FLOATS, addresses=(FLOATING, added))

    def check(phase: str = "") -> None:
        machine.net.ip(machine.net.client, "neighbour", "flush", "all")
        machine.connect(26, 2626, address=FLOATING)
        with pytest.raises(OSError, match=r"timed out|No route"):
            machine.net.connect(26, 0.05, added)

    machine.floating = (ADDRESS,)
    machine.commit(SITE, NAMES, FLOATS)
    machine.plane.serve_address(0, FOR_EVER_MS)
    await until(machine.plane, lambda: machine.plane.settled)
    with in_each_phase(check):
        machine.floating = (replace(ADDRESS, public=(added, FLOATING)),)
        machine.commit(SITE, NAMES, on_both)
        await until(machine.plane, lambda: machine.plane.settled)
    machine.connect(26, 2626, address=added)

    # Another load balancer may get the new table, while this one keeps its old programs.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manager, "BpfDataplane", Mock(side_effect=OSError("no room")))
        machine.floating = (FloatingAddress((added,), ("10.0.0.51",)), ADDRESS)
        machine.commit(SITE, NAMES, on_both)
        await until(machine.plane, lambda: machine.plane.settled)
        check()
        machine.plane.serve_address(1, 0)
        machine.net.ip(machine.net.client, "neighbour", "flush", "all")
        with pytest.raises(OSError, match=r"timed out|No route"):
            machine.net.connect(26, 0.05, FLOATING)
