"""One load balancer's checks, from its file to its slots. Time is simulated, and so are the nodes' answers."""

import asyncio
import selectors
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import cycle
from typing import Any

import pytest

import gale
from gale.core.checks.ways import OwnSources
from gale.core.commands import Announce
from gale.core.listed_nodes import shown_nodes
from gale.core.services.check import Check
from gale.core.services.keys import from_table
from gale.core.services.listed_node import ListedNode
from gale.core.services.rules import Reserved
from gale.core.shared import HealthPolicy, Service, SharedConfig
from gale.core.state import NodeInfo
from gale.lb.checks.gate import Gate
from gale.lb.checks.node_checks import NodeChecks
from gale.lb.configuration import Configurator
from gale.lb.controller import Controller
from gale.net.probe import Result
from gale.net.source_ports import SourcePorts
from tests.fakes import MemoryConsensus, MemoryDataplane, SetClock

ME, A, B = "10.0.0.1:9090", "10.1.0.1", "10.1.0.2"
WELL, ILL = Result(), Result("ill")
WEB = 'service = [{ name = "web", port = 80 }]\n'
MAIL_TOO = 'service = [{ name = "web", port = 80 }, { name = "mail", port = 25 }]\n'
BOTH = f'node = [{{ address = "{A}" }}, {{ address = "{B}" }}]\n'
BY_HTTP = 'node_health.check = { http = "/", port = 81 }\n'
FAIL_OPEN = "node_health.fail_open = true\n"


class Skipping(selectors.SelectSelector):
    """Sets the clock forward instead of waiting."""

    clock: SetClock

    def select(self, timeout: float | None = None) -> Any:
        self.clock.now_ms += 1 + int(1_000 * timeout) if timeout else 0
        return super().select(0)


class Rig:
    def __init__(self) -> None:
        selector = Skipping()
        selector.clock = self.clock = SetClock()
        self.loop = asyncio.SelectorEventLoop(selector)
        self.loop.time = lambda: self.clock.now_ms / 1_000  # type: ignore[method-assign]
        self.consensus, self.dataplane = MemoryConsensus(ME), MemoryDataplane()
        self.answer: Callable[[str, Check], Result] = lambda *_: WELL
        self.asked, self.takes_s, self.flows_ended = Counter[str](), 0.0, False
        self.tasks: list[asyncio.Task[None]] = []

    async def probe(self, check: Check, _: float, address: str, source: SourcePorts, proxied: bool) -> Result:
        self.asked[address] += 1
        await asyncio.sleep(self.takes_s)
        return self.answer(address, check)

    async def drained(self, _: str) -> bool:
        return self.flows_ended

    def load(self, text: str, wait_s: float = 1) -> None:
        """A start, or a reload."""
        file = tomllib.loads(text)
        health = file.get("node_health", {})
        usual = {"check": health.pop("check")} if "check" in health else {}
        nodes = tuple(from_table(ListedNode, usual | each) for each in file.get("node", ()))
        services = tuple(from_table(Service, each) for each in file["service"])
        shared = SharedConfig(from_table(HealthPolicy, health), services, nodes=nodes)
        if not self.tasks:
            me = Announce(0, ME, "", gale.__version__, shared, False, False, (ME,))
            self.lb = Controller(me, self.consensus, self.dataplane, self.clock)
            checks = NodeChecks(self.lb, lambda: OwnSources("10.0.0.1", "fd00::1"), self.drained)
            self.lb.features += [Configurator(self.lb, Reserved()), checks]
            self.tasks = [self.loop.create_task(each.run()) for each in (self.lb, checks)]
        self.lb.announce(replace(self.lb.me, shared=shared))
        self.wait(wait_s)

    def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        self.loop.run_until_complete(asyncio.wait(self.tasks))
        self.tasks = []

    def wait(self, seconds: float) -> None:
        for task in self.loop.run_until_complete(asyncio.wait(self.tasks, timeout=seconds))[0]:
            task.result()

    def serving(self, service: str = "web") -> set[str]:
        """The addresses that get new flows."""
        view = self.dataplane.view
        return {view.nodes[number].address for number in set(memoryview(view.slots[service]).cast("H")) - {0}}

    def phases(self) -> dict[str, str]:
        return {name: node.phase for name, node in shown_nodes(self.lb.state).items()}

    def failures(self) -> list[str]:
        return [each.subject for each in self.lb.state.transitions if each.after == "failed"]


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    made = Rig()
    monkeypatch.setattr("gale.lb.checks.node_checks.probe", made.probe)
    yield made
    made.stop()
    made.loop.close()


def named(**addresses: str) -> str:
    return "".join(f'[[node]]\nname = "{name}"\naddress = "{address}"\n' for name, address in addresses.items())


def test_a_node_that_was_never_well_is_shown_with_the_reason(rig: Rig) -> None:
    rig.answer = lambda address, _: ILL if address == B else WELL
    rig.load(WEB + BOTH + BY_HTTP)
    assert rig.phases() == {A: "routing", B: "joining"}
    assert rig.lb.local_status().not_serving == {B: f"http://{B}:81/: ill"}
    assert "[[node]]" in Gate(rig.lb).check(NodeInfo(A, A), serving=True).refusal
    entries = len(rig.consensus.log)
    rig.wait(10)
    assert len(rig.consensus.log) == entries


def test_checks_count_in_a_row(rig: Rig) -> None:
    answers = {A: cycle((WELL, WELL, ILL)), B: cycle((WELL, WELL, WELL, ILL))}
    rig.answer = lambda address, _: next(answers[address])
    rig.load(WEB + BOTH, 20)
    assert (rig.serving(), rig.failures()) == ({B}, [])


def test_a_check_may_take_longer_than_checks_timeout_also_over_a_restart(rig: Rig) -> None:
    rig.takes_s = 3
    for _ in range(2):
        if rig.tasks:
            rig.stop()
        rig.load(WEB + BOTH + 'node_health = { checks_timeout = "1s", check = { tcp = 80, timeout = "4s" } }', 13)
        assert (rig.serving(), rig.failures()) == ({A, B}, [])
    rig.answer = lambda *_: ILL
    rig.wait(5)
    assert not rig.serving()


def test_renamed_nodes_keep_their_slots(rig: Rig) -> None:
    rig.load(WEB + BOTH)
    view = rig.dataplane.view
    for names in ({"a": A, "b": B}, {"a": B, "b": A}, {"b": B, "c": A}):
        rig.load(WEB + named(**names), 7)
        assert rig.phases() == dict.fromkeys(names, "routing")
        assert (rig.dataplane.view.nodes, rig.dataplane.view.slots, rig.failures()) == (view.nodes, view.slots, [])


@pytest.mark.parametrize(("nodes", "name"), [("", "db"), ("", "other"), (', nodes = ["db"]', "db")])
def test_the_only_node_serves_until_its_successor_does(rig: Rig, nodes: str, name: str) -> None:
    service, rig.takes_s = f'service = [{{ name = "web", port = 80{nodes} }}]\n', 0.3
    rig.load(service + named(db=A), 2)
    rig.load(service + named(**{name: B}), 0.01)
    for _ in range(30):
        assert rig.serving()
        rig.wait(0.05)
    rig.wait(6)
    assert (rig.serving(), sorted(rig.phases().values())) == ({B}, ["draining", "routing"])
    rig.flows_ended = True
    rig.wait(1)
    rig.asked.clear()
    rig.wait(2)
    assert (rig.asked.keys(), sorted(rig.phases().values())) == ({B}, ["left", "routing"])


@pytest.mark.parametrize("quorum", [True, False])
def test_a_closed_port_leaves_its_service_alone(rig: Rig, quorum: bool) -> None:
    rig.load(MAIL_TOO + BOTH)
    rig.consensus.quorum = quorum
    rig.answer = lambda address, check: ILL if (address, check.tcp) == (A, 25) else WELL
    rig.wait(6)
    assert (rig.serving("web"), rig.serving("mail")) == ({A, B}, {B})
    rig.answer = lambda *_: WELL
    rig.wait(6)
    assert rig.serving("mail") == {A, B}


def test_without_a_quorum_a_broken_cable_removes_nothing(rig: Rig) -> None:
    rig.load(MAIL_TOO + BOTH)
    rig.consensus.quorum, rig.answer = False, lambda *_: ILL
    rig.wait(8)
    rig.answer = lambda *_: WELL
    for _ in range(8):
        assert rig.serving() == {A, B}
        rig.wait(1)


def test_equal_checks_run_once_and_may_say_drain(rig: Rig) -> None:
    check = 'check = { http = "/", port = 81, drain_status = 503 }'
    rig.load(f'service = [{{ name = "web", port = 80, {check} }}, {{ name = "mail", port = 25, {check} }}]\n{BOTH}')
    rig.asked.clear()
    rig.answer = lambda address, _: Result("503", drain=True) if address == A else WELL
    rig.wait(10)
    assert rig.asked == {A: 6, B: 6}
    assert (rig.serving("web"), rig.serving("mail"), rig.failures()) == ({B}, {B}, [])


@pytest.mark.parametrize("text", [WEB + BY_HTTP, WEB.replace("80", '80, check = { http = "/" }')])
def test_fail_open_keeps_nodes_that_accept_connections_while_all_fail(rig: Rig, text: str) -> None:
    rig.load(text + BOTH + FAIL_OPEN)
    rig.answer = lambda _, check: ILL if check.http else WELL
    rig.wait(15)
    assert "service web" in rig.lb.problems["fail_open"]
    rig.answer = lambda *_: WELL
    rig.wait(12)
    assert (rig.serving(), rig.failures(), rig.lb.problems) == ({A, B}, [], {})
    rig.answer = lambda address, check: ILL if check.http or address == A else WELL
    rig.wait(8)
    assert rig.serving() == {B}
    rig.answer = lambda address, check: ILL if check.http and address == B else WELL
    rig.wait(17)
    assert rig.serving() == {A}


@pytest.mark.parametrize(
    ("policy", "reason", "ill", "left"),
    [
        (FAIL_OPEN, "the service is not well", {A, B}, {A, B}),
        (FAIL_OPEN, "the service is not well", {A}, {B}),
        (FAIL_OPEN, "not prepared", {A, B}, set()),
        ("", "the service is not well", {A, B}, set()),
    ],
)
def test_fail_open_with_gale_node(rig: Rig, policy: str, reason: str, ill: set[str], left: set[str]) -> None:
    rig.load(WEB + policy)
    for second in range(14):
        for address, from_s in ((A, 4), (B, 6)):
            Gate(rig.lb).check(NodeInfo(address, address), second < from_s or address not in ill, reason)
        rig.wait(1)
    assert (rig.serving(), len(rig.failures())) == (left, 2 - len(left))


@pytest.mark.parametrize(("addresses", "left"), [('"2001:db8::1"', set()), ('"2001:db8::1", "192.0.2.1"', {A})])
def test_a_node_that_is_deaf_to_ipv6_is_named(rig: Rig, addresses: str, left: set[str]) -> None:
    rig.answer = lambda address, _: ILL if ":" in address else WELL
    rig.load(WEB.replace("80", f"80, addresses = [{addresses}]") + named(db=A) + 'address6 = "fd00::5"', 12)
    assert "fd00::5 port 80 from fd00::1" in rig.lb.problems["ways to nodes"]
    assert rig.serving() == left
    rig.answer = lambda *_: WELL
    rig.wait(8)
    assert (rig.serving(), rig.lb.problems) == ({A}, {})
