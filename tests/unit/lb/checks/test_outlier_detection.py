"""Tests that outlier detection probes the kernel's suspects and ejects them, with a fake data plane and fake probes."""

import asyncio
import errno
from collections.abc import AsyncIterator, Iterable
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gale.core.health.checks.data_paths import OwnSources, tcp_check
from gale.core.health.checks.outliers import Outliers
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.balancing.ejections import MemberPort
from gale.dataplane.listening.listeners import assign_numbers
from gale.dataplane.settings import Listener
from gale.lb.checks import outlier_detection
from gale.lb.checks.outlier_detection import POLL_MS, OutlierDetection
from gale.net.probe import Result
from tests.support.fakes import ManualClock
from tests.support.timeouts import eventually
from tests.unit.lb.box import WEB, Box

OWN_ADDRESS = "10.0.0.1"
LISTENER = 1
MEMBER = MemberPort(node=1, port=80, generation=0, version=4)
REFUSED = Result("Connection refused", error_number=errno.ECONNREFUSED)


class FakeDataplane:
    """A FakeDataplane has one l4 listener and one node. It also plays the part of the table of ejections."""

    def __init__(self, state: ClusterState) -> None:
        self.ejections = self
        self.nodes = SimpleNamespace(generation=self._generation_of)
        self.view = state.view()
        self.directory = assign_numbers([Listener("default", "192.0.2.1", 8080, "tcp", 80)], ("default",))
        self.generation = self.new_flows = 0
        self.suspects: dict[MemberPort, int] = {}
        self.silent: list[int] = []
        self.ejected = set[MemberPort]()
        self.ever_ejected = False

    def _generation_of(self, number: int) -> int | None:
        return self.generation if number in self.view.nodes else None

    def read(self) -> dict[MemberPort, int]:
        return dict(self.suspects)

    def silent_nodes(self, nodes: Iterable[int]) -> list[int]:
        return [node for node in nodes if node in self.silent]

    def eject(self, member: MemberPort, listener: int) -> None:
        self.suspects[member] = listener
        self.ejected.add(member)
        self.ever_ejected = True

    def restore(self, member: MemberPort) -> None:
        self.suspects.pop(member, None)
        self.ejected.discard(member)


class Rig:
    """A Rig runs outlier detection on a fake data plane, where every probe gets `result`."""

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.clock = ManualClock()
        self.dataplane = FakeDataplane(state)
        self.outliers = Outliers()
        self.result = Result()
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.probed = set[CheckTarget]()
        self.feature = OutlierDetection(
            lambda: self.dataplane, self.outliers, self.clock, lambda: OwnSources(OWN_ADDRESS), self._probe
        )

    async def _probe(self, target: CheckTarget, timeout_s: float) -> Result:
        self.probed.add(target)
        await self.may_answer.wait()
        return self.result

    def suspect(self, result: Result) -> None:
        """Let the kernel suspect the member, whose probes get this result."""
        self.dataplane.suspects[MEMBER], self.result = LISTENER, result
        self.step()

    def step(self) -> None:
        self.clock.now_ms += POLL_MS
        self.feature.advance(self.state)


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(outlier_detection, "ROUND_PAUSE_S", 0.01)
    monkeypatch.setattr("gale.core.health.checks.outliers.LATE_S", 3_600.0)  # No answer is late on a busy machine.
    rig = Rig((await Box().routing(WEB)).consensus.state)
    yield rig
    rig.feature.close()


async def test_a_refusing_member_stays_ejected_until_it_accepts_a_connection(rig: Rig) -> None:
    rig.suspect(REFUSED)
    await eventually(lambda: rig.dataplane.ejected)
    assert rig.probed == {CheckTarget(WEB.address, tcp_check(80), OWN_ADDRESS)}
    assert rig.outliers.reasons() == (((1, 80), f"{WEB.address} port 80: Connection refused"),)
    assert not list(rig.feature.conditions())
    rig.clock.now_ms += outlier_detection.REPORT_AFTER_MS
    await eventually(lambda: any(f"avoid {WEB.address} port 80" in found.text for found in rig.feature.conditions()))
    rig.dataplane = FakeDataplane(rig.state)  # The ejection continues in the maps of new programs.
    await eventually(lambda: rig.dataplane.ejected == {MEMBER})
    rig.result = Result()
    await eventually(lambda: not rig.dataplane.suspects)
    assert not list(rig.feature.conditions())
    assert rig.outliers.reasons() == ()


@pytest.mark.parametrize("result", [Result(), Result("no source port", error_number=errno.EADDRINUSE)])
async def test_a_suspect_is_cleared_if_the_probe_passes_or_fails_on_this_machine(rig: Rig, result: Result) -> None:
    rig.suspect(result)
    await eventually(lambda: not rig.dataplane.suspects)
    assert rig.probed
    assert not rig.dataplane.ever_ejected


async def test_the_ports_of_a_silent_node_are_probed_before_any_client_is_refused(rig: Rig) -> None:
    rig.dataplane.silent = [1]
    rig.result = Result("no answer", error_number=errno.ETIMEDOUT)
    rig.step()
    await eventually(lambda: rig.dataplane.ejected == {MEMBER})


async def test_a_late_answer_ejects_the_member_in_advance(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.core.health.checks.outliers.LATE_S", 0.01)
    rig.may_answer.clear()
    rig.suspect(Result())
    await eventually(lambda: rig.dataplane.ejected)
    rig.may_answer.set()
    await eventually(lambda: not rig.dataplane.ejected)


async def test_a_suspect_whose_number_belongs_to_another_node_by_now_is_cleared_without_a_probe(rig: Rig) -> None:
    rig.dataplane.generation = 1
    rig.suspect(REFUSED)
    await eventually(lambda: not rig.dataplane.suspects)
    assert not rig.probed


async def test_the_polls_are_frequent_only_for_a_while_after_a_new_flow(rig: Rig) -> None:
    rig.dataplane.read = polls = Mock(return_value={})

    def polls_in_two_seconds() -> int:
        polls.reset_mock()
        for _ in range(2_000 // 10):
            rig.clock.now_ms += 10
            rig.feature.advance(rig.state)
            assert rig.feature.idle_ms(rig.clock.now_ms) > 1_000, "the controller may rest meanwhile"
        return polls.call_count

    rig.step()
    assert polls_in_two_seconds() == 2
    rig.dataplane.new_flows += 1
    polls_in_two_seconds()
    rig.dataplane.new_flows += 1
    assert polls_in_two_seconds() == 2_000 // POLL_MS
    rig.clock.now_ms += outlier_detection.AFTER_FLOW_MS
    assert polls_in_two_seconds() <= 3


async def test_the_polls_go_on_without_steps_of_the_controller(rig: Rig) -> None:
    rig.dataplane.new_flows += 1
    rig.step()
    rig.dataplane.suspects[MEMBER] = LISTENER
    rig.result = REFUSED
    rig.clock.now_ms += 2 * POLL_MS
    await eventually(lambda: rig.dataplane.ejected)
