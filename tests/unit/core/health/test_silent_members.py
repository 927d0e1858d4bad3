"""Tests that a silent member keeps its connections while its clients have nowhere else to go."""

import pytest

from gale.core.health.checks.causes import WRONG_ROLE
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Ban, Drain
from tests.unit.check_rig import BOTH, LONG, PASSING, SILENT, UNAVAILABLE, WEB, A, B, Rig, commit, web
from tests.unit.check_rig import rig_fixture as rig_fixture

ONLY_A = f'node = [{{ address = "{A}" }}]\n'
PRIMARY = web(f'nodes = ["{A}", "{B}"], check = {{ http = "/primary" }}')
HANGS = web('check = { http = "/" }') + ONLY_A + "node_health.check = { tcp = 22 }"
SITES = [WEB + ONLY_A, pytest.param(web(f'nodes = ["{A}:8080"]'), marks=LONG)]


def answer(rig: Rig, a, b=PASSING) -> None:
    """Set the results of both servers' checks. Port 22 stays open, as on a machine whose program hangs."""
    rig.answer = lambda address, check: PASSING if check.tcp == 22 else {A: a, B: b}[address]


def keeps(rig: Rig, seconds: float, *addresses: str) -> None:
    departures = len(rig.dataplane.inspection.flows.departures)
    for _ in range(int(10 * seconds)):
        rig.wait(0.1)
        assert rig.open_flows() >= set(addresses)
    assert len(rig.dataplane.inspection.flows.departures) == departures


@pytest.mark.parametrize("site", SITES)
def test_the_only_server_is_paused_and_later_dies(rig: Rig, site: str) -> None:
    rig.load(site, 5)
    answer(rig, SILENT)
    keeps(rig, 8, A)
    assert (rig.serving(), rig.lb.state.slot_owners("web")) == ({A}, set())
    keeps(rig, 5, A)
    assert not rig.serving()
    answer(rig, PASSING)
    keeps(rig, 2, A)
    assert rig.serving() == {A}
    answer(rig, SILENT)
    keeps(rig, 60, A)
    rig.wait(10)
    assert not rig.open_flows()


@pytest.mark.parametrize("site", [WEB + ONLY_A, HANGS], ids=["node", "member"])
def test_the_only_server_keeps_its_new_clients_also_after_a_late_sign_of_life(rig: Rig, site: str) -> None:
    rig.load(site, 5)
    rig.resets_acks.add(A)
    rig.answer = lambda _, check: PASSING if check.tcp == 22 else SILENT
    rig.wait(2.5)
    rig.resets_acks.clear()
    for _ in range(55):
        rig.wait(0.1)
        assert rig.serving() == {A}
    assert not rig.lb.state.slot_owners("web")


@LONG
@pytest.mark.parametrize("quorum", [True, False])
def test_a_hung_program_outlasts_the_wait_because_its_machine_passes_another_check(rig: Rig, quorum: bool) -> None:
    rig.load(HANGS, 2)
    rig.consensus.quorum = quorum
    rig.wait(3)
    answer(rig, SILENT)
    keeps(rig, 75, A)
    assert not rig.serving()


def test_a_reset_that_was_asked_for_does_not_wait(rig: Rig) -> None:
    rig.load(web('on_failure = "reset"') + ONLY_A, 2)
    answer(rig, SILENT)
    rig.wait(7)
    assert not rig.open_flows()


@pytest.mark.parametrize("site", [web('check = { http = "/" }') + ONLY_A, HANGS], ids=["node", "member"])
def test_a_server_that_returns_from_a_pause_with_503_keeps_its_connections(rig: Rig, site: str) -> None:
    rig.load(site, 2)
    rig.answer = lambda *_: SILENT
    keeps(rig, 12, A)
    rig.answer = lambda _, check: UNAVAILABLE if check.http else PASSING
    keeps(rig, 70, A)


@pytest.mark.parametrize("end", ["promoted", "demoted", "banned"])
def test_the_wait_for_a_primary_ends_at_once(rig: Rig, end: str) -> None:
    answer(rig, PASSING, UNAVAILABLE)
    rig.load(PRIMARY, 8)
    answer(rig, SILENT, UNAVAILABLE)
    keeps(rig, 7, A)
    if end == "promoted":
        answer(rig, SILENT, PASSING)
        for _ in range(700):
            rig.wait(0.01)
            assert (A in rig.open_flows()) != (B in rig.serving())
    elif end == "demoted":
        rig.answer = lambda _, check: UNAVAILABLE if check.http else PASSING
        rig.wait(2)
    else:
        commit(rig, Ban(0, A))
    assert A not in rig.open_flows() | rig.serving()


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_silent_member_loses_its_slots_to_an_operator(rig: Rig, is_removed: bool) -> None:
    rig.load(web(f'nodes = ["{A}"]'), 2)
    answer(rig, SILENT, SILENT)
    rig.wait(7)
    assert rig.serving() == {A}
    if is_removed:
        rig.load(web(f'nodes = ["{B}"]'), 0.3)
    else:
        commit(rig, Drain(0, A, on=True))
    assert not rig.serving()


@pytest.mark.parametrize("returns", [True, False])
def test_servers_that_pause_together_fail_and_return_one_by_one(rig: Rig, returns: bool) -> None:
    rig.load(WEB + BOTH, 4)
    answer(rig, SILENT)
    rig.wait(0.8)
    answer(rig, SILENT, SILENT)
    keeps(rig, 13, A, B)
    assert not rig.serving()
    answer(rig, SILENT)
    keeps(rig, 2, A, B)
    answer(rig, PASSING if returns else SILENT)
    keeps(rig, 2.5, A, B)
    rig.wait(3)
    assert rig.open_flows() == rig.serving() == ({A, B} if returns else {B})


def test_a_backup_never_serves_beside_the_silent_primary(rig: Rig) -> None:
    rig.load(web(f'nodes = ["{A}", {{ node = "{B}", backup = true }}]'), 4)
    answer(rig, SILENT)
    rig.wait(0.8)
    answer(rig, SILENT, SILENT)
    rig.wait(5)
    answer(rig, SILENT)
    for _ in range(100):
        rig.wait(0.1)
        assert not (A in rig.open_flows() and B in rig.serving())
    assert rig.serving() == {B}


@pytest.mark.parametrize("first", [A, B])
def test_a_backup_that_is_silent_too_does_not_end_the_wait_for_its_primary(rig: Rig, first: str) -> None:
    """Both fall silent if the load balancer's own switch port dies, and chance decides which one fails first."""
    rig.load(web(f'nodes = ["{A}", {{ node = "{B}", backup = true }}]'), 4)
    answer(rig, *(SILENT if address == first else PASSING for address in (A, B)))
    rig.wait(1.8)  # This is more than the interval of the checks.
    answer(rig, SILENT, SILENT)
    for _ in range(130):
        keeps(rig, 0.1, A)
        assert B not in rig.serving()
    answer(rig, PASSING, SILENT)
    keeps(rig, 3, A)
    assert rig.serving() == {A}


def test_only_the_service_without_another_member_waits(rig: Rig) -> None:
    rig.load(f'service = [{{ name = "web", port = 80 }}, {{ name = "db", port = 1, nodes = ["{A}"] }}]\n' + BOTH, 2)
    answer(rig, SILENT)
    rig.wait(7)
    assert (A in rig.open_flows("web"), A in rig.open_flows("db")) == (False, True)


def test_a_restart_of_gale_lb_continues_the_wait(rig: Rig) -> None:
    rig.load(WEB + ONLY_A, 2)
    answer(rig, SILENT)
    rig.wait(8)
    rig.stop()
    rig.load(WEB + ONLY_A, 0.1)
    keeps(rig, 10, A)


def test_a_silent_agent_is_awaited_until_it_says_that_its_database_has_another_role(rig: Rig) -> None:
    rig.load(WEB)
    answer(rig, SILENT)
    for _ in range(4):
        rig.lb.heartbeats.check(NodeInfo(A, A), True, "")
        rig.wait(0.5)
    keeps(rig, 10, A)
    assert not rig.serving()
    rig.lb.heartbeats.check(NodeInfo(A, A), False, f"{WRONG_ROLE}: the answer is 503")
    rig.wait(0.2)
    assert not rig.open_flows()
