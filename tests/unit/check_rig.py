"""Runs one load balancer's health checks, from its file to its slot tables, with simulated time and nodes."""

import asyncio
import selectors
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

import gale
from gale.core.config.check import Check
from gale.core.config.keys import from_table
from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.forwarding.plan import ClearNode
from gale.core.health.checks.data_paths import OwnSources
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce, Command
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.state.outcome import Outcome
from gale.lb.checks.direct_probe import NodePath
from gale.lb.checks.node_checks import retire_delisted_nodes
from gale.lb.checks.prober import Prober
from gale.lb.loop.feature import Feature
from gale.net.probe import Result
from gale.net.source_ports import SourcePorts
from gale.types import NextHopStatus
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane

ME, A, B = "10.0.0.1:9090", "10.1.0.1", "10.1.0.2"
SOURCES = OwnSources("10.0.0.1", "fd00::1")
PASSING, FAILING = Result(), Result("ill")
REFUSED, SILENT = Result("Connection refused"), Result("no answer within 1 s")
UNAVAILABLE = Result("the answer is 503 Service Unavailable")
LONG = pytest.mark.thorough("many seconds of checks are simulated")
WEB = 'service = [{ name = "web", port = 80 }]\n'
MAIL_TOO = 'service = [{ name = "web", port = 80 }, { name = "mail", port = 25 }]\n'
BOTH = f'node = [{{ address = "{A}" }}, {{ address = "{B}" }}]\n'
BY_HTTP = 'node_health.check = { http = "/", port = 81 }\n'
FAIL_OPEN = "node_health.fail_open = true\n"


class Skipping(selectors.PollSelector):
    """Skipping is a selector that sets the clock forward instead of waiting."""

    clock: ManualClock

    def select(self, timeout: float | None = None) -> Any:
        self.clock.now_ms += 1 + int(1_000 * timeout) if timeout else 0
        return super().select(0)


class WatchedConsensus(MemoryConsensus):
    """A WatchedConsensus notes whether any state of the log has ended open connections, however briefly."""

    cut = False

    async def propose(self, command: Command) -> Outcome:
        before, outcome = self.state, await super().propose(command)
        if len(before.nodes) < 10:
            self.cut |= bool(self.state.view().failed or before.view().nodes.keys() - self.state.view().nodes.keys())
        return outcome


class Rig:
    """A Rig is one load balancer. `answer` decides how each node responds to each check."""

    def __init__(self) -> None:
        selector = Skipping()
        selector.clock = self.clock = ManualClock()
        self.loop = asyncio.SelectorEventLoop(selector)
        self.loop.time = lambda: self.clock.now_ms / 1_000  # type: ignore[method-assign]
        self.consensus, self.dataplane = WatchedConsensus(ME), MemoryDataplane()
        self.answer: Callable[[str, Check], Result] = lambda *_: PASSING
        self.resets_acks = set[str]()  # These addresses answer an unsolicited ACK.
        self.asked, self.takes_s, self.flows_ended = Counter[str](), 0.0, False
        self.tasks: list[asyncio.Task[None]] = []
        self.members: tuple[str, ...] = (ME,)

    async def probe(
        self, check: Check, timeout_s: float, address: str, source: SourcePorts, proxy_version: int
    ) -> Result:
        self.asked[address] += 1
        await asyncio.sleep(self.takes_s)
        if (result := self.answer(address, check)) is SILENT:
            await asyncio.sleep(check.timeout_ms / 1_000 or timeout_s)
        return result

    async def send_unsolicited_ack(self, source: str, address: str, port: int, flags: int) -> None:
        if address not in self.resets_acks:
            raise TimeoutError("no answer")

    def _way(self, number: int, address: str, is_out: bool) -> NodePath | None:
        return (NextHopStatus(address), ()) if is_out or number in self.dataplane.view.nodes else None

    async def count_flows(self, _: str) -> dict[str, int | None]:
        return {ME: 0 if self.flows_ended else 1}

    def load(self, text: str, wait_s: float = 1) -> None:
        """Start the load balancer with this lb.toml, or reload it."""
        file = tomllib.loads(text)
        health = file.get("node_health", {})
        usual = {"check": health.pop("check")} if "check" in health else {}
        nodes = tuple(from_table(ListedNode, usual | table) for table in file.get("node", ()))
        services = tuple(from_table(Service, table) for table in file["service"])
        shared = SharedConfig(from_table(HealthPolicy, health), services, nodes=nodes)
        if not self.tasks:
            me = Announce(0, ME, "", gale.__version__, shared, False, False, self.members)
            self.lb = ControlLoop(me, self.consensus, self.dataplane, self.clock)
            checks = self.lb.node_checks(
                lambda: SOURCES, Prober(self.lb.local, self.lb.health, lambda: SOURCES, find_path=self._way).probe
            )
            self.lb.features += [self.lb.configurator(), checks]
            work = (
                self.lb.run(),
                checks.run(),
                retire_delisted_nodes(
                    self.lb.local, self.lb.scheduler, self.lb.health, self.lb.reconciler, self.count_flows
                ),
            )
            self.tasks = [self.loop.create_task(coroutine) for coroutine in work]
        self.lb.local.announce(replace(self.lb.me, shared=shared))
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
        """Return the addresses that get new flows."""
        view = self.dataplane.view
        return {view.nodes[number].address for number in set(memoryview(view.slots[service]).cast("H")) - {0}}

    def open_flows(self, service: str = "web") -> set[str]:
        """Return the addresses at which the service's open connections go on."""
        view = self.dataplane.view
        failed = self.dataplane.inspection.flows.rules.view.failed.get(service, ())
        return {node.address for number, node in view.nodes.items() if number not in failed}

    @property
    def cut(self) -> bool:
        """Return whether open connections were ever ended."""
        return self.consensus.cut or any(isinstance(write, ClearNode) for write in self.dataplane.writes)

    def phases(self) -> dict[str, str]:
        return {name: node.phase for name, node in nodes_to_show(self.lb.state).items()}

    def failures(self) -> list[str]:
        return [event.subject for event in self.lb.state.transitions if event.after == "failed"]


@pytest.fixture(name="rig")
def rig_fixture(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    made = Rig()
    monkeypatch.setattr("gale.lb.checks.prober.probe", made.probe)
    monkeypatch.setattr("gale.lb.checks.prober.ask_for_options", made.send_unsolicited_ack)
    yield made
    made.stop()
    made.loop.close()


def web(keys: str) -> str:
    return WEB.replace("80", f"80, {keys}")


def commit(rig: Rig, command: Command) -> None:
    rig.loop.run_until_complete(rig.consensus.propose(command))
    rig.wait(0.2)


def named(**addresses: str) -> str:
    return "".join(f'[[node]]\nname = "{name}"\naddress = "{address}"\n' for name, address in addresses.items())


class StepCounter(Feature):
    """A StepCounter counts the controller's steps."""

    name, steps = "steps", 0

    def step(self, state: ClusterState) -> None:
        self.steps += 1


def steps_in(rig: Rig, seconds: float) -> int:
    rig.lb.features.append(counter := StepCounter())
    rig.wait(seconds)
    return counter.steps
