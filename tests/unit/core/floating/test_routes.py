"""Tests which routed addresses a load balancer announces, and the evidence for that."""

from dataclasses import replace
from typing import Any

import pytest

from gale.core.cluster.patience import Silence
from gale.core.conditions import Condition
from gale.core.config.check import TCP
from gale.core.config.shared_config import FloatingAddress, SharedConfig
from gale.core.floating.evidence.witnesses import PublicWitnesses
from gale.core.floating.private_link import PrivateLink
from gale.core.floating.reach import Reach, Witness
from gale.core.floating.routes import (
    CATCH_UP_MS,
    CUT_OFF,
    LATE_LEASE_MS,
    LIFETIME_MS,
    NO_HOLDER_YET,
    NO_SOURCE,
    RouteFacts,
    Routes,
    Source,
    decide_routes,
    own_source,
)
from gale.core.floating.standby_readiness import AWAITS_FLOWS
from gale.core.health.checks.tally import CheckTarget
from gale.core.machine import readiness
from gale.core.state.cluster_state import ClusterState, Floating, Reference
from gale.lb.cluster.replica_monitor import OUTDATED
from gale.lb.loop.reconciler import INTERFACE_FAULT, WRITE_FAILED
from gale.lb.machine.monitor import WRONG_PRIVATE_INTERFACE

NAT, DSR = "198.51.100.20", "198.51.100.21"
ME, OTHER = "10.0.0.1:9090", "10.0.0.2:9090"
STEP_MS = 50


class Machine:
    def __init__(self) -> None:
        self.routes, self.now_ms = Routes(), 100_000

    def run(self, for_ms: int = STEP_MS, **facts: Any) -> set[frozenset[str]]:
        """Take steps with these facts, and return each set of addresses that was announced."""
        seen = set()
        for _ in range(for_ms // STEP_MS):
            self.now_ms += STEP_MS
            self.routes = decide_routes(self.routes, RouteFacts(self.now_ms, (NAT, DSR), {NAT}, **facts))
            seen.add(self.routes.announced)
        return seen


BOTH, ONLY_DSR, NEITHER = ({frozenset(addresses)} for addresses in ((NAT, DSR), (DSR,), ()))


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    assert (machine.run(), machine.routes.summary) == (BOTH, "")
    return machine


def test_a_late_lease_withdraws_nothing_until_it_has_outlasted_an_election(machine: Machine) -> None:
    assert machine.run(LATE_LEASE_MS - STEP_MS, source=Source.AWAITED) == BOTH
    assert machine.run(source=Source.AWAITED) == ONLY_DSR
    assert machine.run() == BOTH


def test_without_a_source_only_the_addresses_of_nat_are_withdrawn(machine: Machine) -> None:
    assert machine.run(source=Source.NONE) == ONLY_DSR
    assert machine.routes.summary == f"{NAT}: {NO_SOURCE}"
    assert machine.run(source=Source.AWAITED) == ONLY_DSR, "a new source counts only with its first lease"
    assert Machine().run(source=Source.NONE, conditions=[NO_HOLDER_YET.because("nobody has one")]) == ONLY_DSR


@pytest.mark.parametrize(
    "kind", [readiness.CATCHING_UP, readiness.IGNORED, OUTDATED, AWAITS_FLOWS, WRITE_FAILED, WRONG_PRIVATE_INTERFACE]
)
def test_a_machine_that_still_forwards_keeps_its_routes_but_gets_no_new_ones(machine: Machine, kind: Condition) -> None:
    assert machine.run(60_000, conditions=[kind.because("something")]) == BOTH
    assert Machine().run(conditions=[kind.because("something")]) == NEITHER


@pytest.mark.parametrize("kind", [readiness.NOT_ATTACHED, readiness.CUT_OFF, readiness.REMOVED, INTERFACE_FAULT])
def test_a_machine_that_cannot_serve_withdraws_at_once(machine: Machine, kind: Condition) -> None:
    assert (machine.run(conditions=[kind.because("broken")]), machine.routes.summary) == (NEITHER, "broken")
    assert machine.run() == BOTH


def test_the_first_one_to_miss_the_last_server_waits_for_the_others(machine: Machine) -> None:
    missing = [readiness.NO_CHECKS.because("no checks")]
    assert machine.run(2_000, conditions=missing) | machine.run() | machine.run(3_000, conditions=missing) == BOTH
    assert machine.run(conditions=missing) == NEITHER


def test_after_a_cut_or_a_long_pause_an_outdated_log_brings_no_route_back(machine: Machine) -> None:
    assert (machine.run(is_cut_off=True), machine.routes.summary) == (NEITHER, CUT_OFF)
    assert machine.run(source=Source.AWAITED) == ONLY_DSR
    assert machine.run() == BOTH
    machine.now_ms += LIFETIME_MS
    assert machine.run(source=Source.AWAITED) == ONLY_DSR


def test_a_machine_that_returns_catches_up_first_but_not_for_ever(machine: Machine) -> None:
    assert machine.run(60_000, awaited="the log") == BOTH
    assert machine.run(60_000, is_alone=True, awaited="the log") == NEITHER
    assert (machine.run(CATCH_UP_MS, awaited="the log"), machine.routes.summary) == (NEITHER, "the log")
    assert machine.run(60_000, awaited="the log") == BOTH
    assert machine.run(is_alone=True) | machine.run(awaited="the log") == NEITHER
    assert machine.run() == BOTH


def test_the_summary_names_addresses_only_if_they_differ(machine: Machine) -> None:
    machine.run(leaving="it is drained", down={DSR: "it is down"})
    assert machine.routes.summary == "it is drained"
    machine.run(source=Source.NONE, down={DSR: "it is down"})
    assert machine.routes.summary == f"{NAT}: {NO_SOURCE}; {DSR}: it is down"
    assert Routes().summary is None


@pytest.mark.parametrize(
    ("held", "is_leased", "is_answered", "expected"),
    [
        (Floating(ME), True, False, Source.LEASED),
        (Floating(OTHER), True, False, Source.LEASED),  # It stands in without a quorum.
        (Floating(ME), False, False, Source.AWAITED),
        (Floating(OTHER, to=ME), False, False, Source.AWAITED),
        (Floating(ME), False, True, Source.NONE),
        (Floating(ME, to=OTHER), True, False, Source.NONE),
        (Floating(OTHER), False, False, Source.NONE),
    ],
)
def test_only_a_table_with_a_source_counts(
    held: Floating, is_leased: bool, is_answered: bool, expected: Source
) -> None:
    source, bare = FloatingAddress((NAT,), ("10.0.0.110",), routed=True), FloatingAddress((DSR,), routed=True)
    state = ClusterState(reference=Reference(SharedConfig(floating=(source, bare)), False))
    state = replace(state, floating={source.name: held, bare.name: Floating(ME)})
    leased, taken = [bare.name, *[source.name] * is_leased], [source.name] * is_answered
    assert own_source(state, ME, (source, bare), leased, taken) is expected


def test_only_a_source_of_the_running_programs_counts() -> None:
    table = FloatingAddress((NAT,), ("10.0.0.110",), routed=True)
    state = ClusterState(reference=Reference(SharedConfig(floating=(table,)), False))
    state = replace(state, floating={table.name: Floating(ME)})
    for loaded, expected in (
        (replace(table, public=(NAT, DSR)), Source.LEASED),
        (replace(table, source=("10.0.0.111",)), Source.LEASED),  # The programs go on with their former source.
        (replace(table, source=()), Source.NONE),
        (FloatingAddress((), ("10.0.0.111",), routed=True), Source.NONE),
    ):
        assert own_source(state, ME, (loaded,), [table.name], ()) is expected


@pytest.mark.parametrize(
    ("peers", "answers", "is_cut_off"),
    [
        ([Silence(600, 600), Silence(600)], [False, False], True),
        ([None], [False, False], True),
        ([Silence(600, 600)], [False], False),  # One probe may be lost.
        ([Silence(600)], [False, False], False),  # The leader pauses, and the servers ignore probes.
        ([Silence(600, 600), Silence(10)], [False, False], False),  # The leader has died.
        ([None, None], [False, True, False, False], False),  # All others have died.
        ([None], [], False),  # There is no server to ask.
        ([], [False, False], False),
    ],
)
@pytest.mark.parametrize("has_firewall", [False, True])
def test_a_link_is_cut_only_if_nobody_answers(
    peers: list[Silence | None], answers: list[bool], is_cut_off: bool, has_firewall: bool
) -> None:
    """Behind a firewall, the servers have not answered the probes before either, so their silence means nothing."""
    link, server = PrivateLink(), CheckTarget("10.1.0.1", TCP)
    for answered in ([server], [] if has_firewall else [server], []):
        link.record_round(answered)
    link.update([Silence(200) for _ in peers], 1_000, 900, 1_200)
    for has_answer in answers:
        link.record_round([server] if has_answer else [])
    link.update(peers, 1_000, 900, 1_600)
    assert link.is_cut_off == (is_cut_off and not has_firewall)
    link.update(peers, 1_000, 1_700, 1_750)
    assert (link.is_cut_off, link.needs_probes) == (False, False), "a server was heard"


def test_with_routes_only_a_router_that_is_known_to_answer_can_be_silent() -> None:
    own, far = Witness("192.0.2.0", True), Reach(witness="192.0.2.2", witness_is_router=True)
    witnesses = PublicWitnesses()
    assert witnesses.own_routers([], [far], ()) == []
    assert witnesses.own_routers([own.address], [far], ()) == [own]
    assert not witnesses.is_conclusive({own: False}, [far])
    assert witnesses.is_conclusive({own: False}, [replace(far, witness=own.address)])
    witnesses.record({own: True})
    assert witnesses.own_routers([], [far], ()) == [own], "its default route has ended with the BGP session"
    assert witnesses.is_conclusive({own: False}, [far])
