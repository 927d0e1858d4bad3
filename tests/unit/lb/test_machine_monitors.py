"""Tests the features that report what is wrong on a load balancer's machine, with a fake data plane."""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

import gale
from gale.core.conditions import not_ready_reasons, problems_by_code, warning_texts
from gale.core.config.shared_config import Service, SharedConfig
from gale.core.flows.unanswered import KEPT_S
from gale.core.state.cluster_state import ClusterState, Reference
from gale.core.state.commands import Announce
from gale.dataplane.hairpin.local_networks import LocalNetworks
from gale.dataplane.settings import DataplaneSettings
from gale.lb.machine import monitor
from gale.lb.machine.unanswered_flows import UnansweredFlowsMonitor
from gale.types import ConsensusStatus, LocalStatus
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane
from tests.unit.states import SHARED, A, B, announce, applied, rise

ME = "10.0.0.1:9090"
NO_HAIRPIN = (
    "the veth pair for local traffic is missing, so l4 serves only clients on eth0 and nodes on other machines: no veth"
)


class Monitored:
    """Monitored runs an UnansweredFlowsMonitor for services with these names, which all get the same handshakes."""

    def __init__(self, *names: str, state: ClusterState | None = None) -> None:
        services = tuple(Service(name, 80 + number, 80) for number, name in enumerate(names))
        self._state = state or ClusterState(reference=Reference(SharedConfig(services=services), enforced=False))
        self._clock, self._counts = ManualClock(), dict[str, dict[str, int]]()
        self.members: dict[tuple[str, str], dict[int, Counter[str]]] = {}
        handshakes = SimpleNamespace(take=lambda service: self._counts, take_members=lambda: self.members)
        sources = SimpleNamespace(handshakes=handshakes, followed=SimpleNamespace(read=self._read, keep=Mock()))
        self.feature = UnansweredFlowsMonitor(lambda: sources, self._clock)

    def _read(self):
        yield
        return {}

    def run_for(self, seconds: int, kind: str = "UDP over IPv4", **counts: int) -> dict[str, str]:
        """Count these handshakes in each second, and return the problems."""
        self._counts = {kind: counts} if counts else {}
        for _ in range(seconds):
            self._clock.now_ms += 1_000
            self.feature.advance(self._state)
        return problems_by_code(self.feature.conditions())


def test_a_service_without_replies_is_a_problem_until_a_flow_is_answered() -> None:
    monitored = Monitored(*(f"web-{number}" for number in range(5)))
    feature, run_for = monitored.feature, partial(monitored.run_for, kind="TCP over IPv4", dropped=1, no_node=1)
    assert run_for(2) == {}
    problem = run_for(KEPT_S)["answers"]
    assert problem.startswith("new flows of web-0 (TCP over IPv4) get no answer: ")
    assert problem.endswith("; and 2 more services")
    assert not not_ready_reasons(feature.conditions())
    assert run_for(1, begun=1, answered=1) == {}


@pytest.mark.parametrize(
    ("rate", "timeout_s", "advice"),
    [
        (3_000, 0, 'add servers, or set idle_timeout = "10s" if'),
        (3_000, 10, 'add servers, or set idle_timeout = "5s" if'),
        (300, 0, 'add servers, or set idle_timeout = "60s" if'),
        (20, 0, "add servers, add other addresses"),  # Its ports are full of lasting flows.
    ],
)
def test_the_warning_about_udp_ports_names_a_timeout_that_helps(rate: int, timeout_s: int, advice: str) -> None:
    shared = replace(SHARED, services=(Service("sip", 5060, 5060, idle_timeout_ms=1_000 * timeout_s),))
    monitored = Monitored(
        state=(state := rise(applied(ClusterState(), announce(A, shared, leads=True), announce(B, shared))))
    )
    monitored.members["sip", "UDP over IPv4"] = {
        min(state.slot_owners("sip")): Counter(ports_probed=400, ports_taken=340)
    }
    assert not monitored.run_for(3, begun=rate, answered=rate, reused=1)
    (warning,) = warning_texts(monitored.feature.conditions())
    assert warning.startswith(f"sip has few source ports left for member web: {advice}")
    status = monitored.feature.status(LocalStatus(ME, "", "", 0, ConsensusStatus(ME, 1, True, 1, frozenset()), {}, {}))
    assert status.reused == {"sip": 3}


def test_a_filling_table_is_a_warning_and_then_one_problem_that_is_logged_once() -> None:
    monitored = Monitored("web")
    feature, run_for = monitored.feature, monitored.run_for
    remedy = "full: raise forwarding.flows, and restart gale-lb"
    assert not run_for(5, begun=900, entries_probed=4_000, entries_taken=1_200)
    assert warning_texts(feature.conditions()) == (f"the flow table is nearly {remedy}",)
    with capture_logs() as logs:
        for lost in (10, 100):
            assert run_for(8, begun=100 - lost, dropped=lost, no_room=lost) == {
                "lost flows": f"{lost} % of the recent flows of web (UDP over IPv4) fail: the flow table is {remedy}"
            }
    assert len(logs) == 1
    assert not run_for(KEPT_S, begun=100)
    run_for(KEPT_S, begun=100)
    assert not list(feature.conditions())


@pytest.mark.parametrize("more_public", [(), ("eth2",)])
async def test_a_missing_hairpin_blocks_readiness_only_if_traffic_needs_it(
    monkeypatch: pytest.MonkeyPatch, more_public: tuple[str, ...]
) -> None:
    monkeypatch.setattr(monitor.dumps, "addresses", list)
    monkeypatch.setattr(monitor, "cautions", lambda settings, servers: ["a port is in use"])
    hairpin = Mock(error="no veth", alias_error="", shared=(), local=LocalNetworks(), unserved={}, stored_servers=list)
    dataplane = SimpleNamespace(
        settings=DataplaneSettings("eth0", "eth1", "10.0.0.1", None, (), 256, more_public=more_public),
        inspection=SimpleNamespace(hairpin=hairpin, transit_error="", verdicts=lambda: {"returned": 0}),
    )
    me = Announce(0, ME, "", gale.__version__, SharedConfig(), False, True, (ME,))
    controller = ControlLoop(me, MemoryConsensus(ME), MemoryDataplane(), ManualClock())
    with capture_logs() as lines:
        feature = monitor.MachineMonitor(controller.local, dataplane)
        feature.advance(controller.state)
        feature.advance(controller.state)
    assert [line["event"] for line in lines] == ["a port is in use", "problem"]
    assert problems_by_code(feature.conditions()) == {"machine": NO_HAIRPIN}
    assert not_ready_reasons(feature.conditions()) == ((NO_HAIRPIN,) if more_public else ())
    hairpin.error = ""
    feature.advance(controller.state)
    await asyncio.sleep(0)  # The probe of published ports runs in a task.
    assert not problems_by_code(feature.conditions())
