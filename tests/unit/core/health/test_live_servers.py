"""Tests what becomes of a server that is full, and of two that both claim to be the primary."""

import pytest

from gale.core.health.checks.causes import ALIVE
from gale.net.probe import Result
from tests.unit.check_rig import FAIL_OPEN, LONG, PASSING, REFUSED, SILENT, A, B, Rig
from tests.unit.check_rig import rig_fixture as rig_fixture

FULL = Result(f'{ALIVE}: unexpected answer: "-ERR max number of clients reached"')
REPLICA = Result('unexpected answer: "role:slave"')
PRIMARY_CHECK = 'check = { protocol = "redis", role = "master" }'


def redis(keys: str = "", name: str = "web", port: int = 80, nodes: tuple[str, ...] = (A, B)) -> str:
    head = f'[[service]]\nname = "{name}"\nport = {port}\ntarget_port = 80\n'
    return f"{head}nodes = {list(nodes)}\n{PRIMARY_CHECK}\n{keys}\n"


def answer(rig: Rig, a: Result, b: Result) -> None:
    """Let the servers answer their checks like this. Their ports accept connections unless they refuse the check."""
    results = {A: a, B: b}
    rig.answer = lambda address, check: results[address] if check.protocol or results[address] is REFUSED else PASSING


def problems(rig: Rig) -> list[str]:
    return [condition.code for condition in rig.lb.health.conditions(rig.lb.state) if condition]


@pytest.mark.parametrize("later", [REPLICA, pytest.param(SILENT, marks=LONG)], ids=["demoted", "hung"])
def test_a_full_server_keeps_its_connections_until_it_fails_in_another_way(rig: Rig, later: Result) -> None:
    answer(rig, PASSING, REPLICA)
    rig.load(redis(), 2)
    assert rig.serving() == {A}
    answer(rig, FULL, REPLICA)
    for _ in range(100):
        rig.wait(0.1)
        assert A in rig.open_flows()
    assert rig.serving() == set()
    answer(rig, later, PASSING)
    rig.wait(8)
    assert rig.serving() == rig.open_flows() == {B}


@LONG
@pytest.mark.parametrize("settings", ["", FAIL_OPEN])
def test_a_former_primary_that_returns_gets_no_connections(rig: Rig, settings: str) -> None:
    answer(rig, PASSING, REPLICA)
    rig.load(settings + redis(), 2)
    answer(rig, REFUSED, PASSING)
    rig.wait(10)
    assert (rig.serving(), problems(rig)) == ({B}, [])
    lost = {}  # Both claim to be the primary from now on, and each of them misses one probe.
    rig.answer = lambda address, check: lost.pop(address, PASSING) if check.protocol else PASSING
    for misses in ({}, {A: SILENT}, {B: SILENT}):
        lost.update(misses)
        for _ in range(40):
            rig.wait(0.2)
            assert rig.serving() == {B}
        assert not lost
    assert problems(rig) == ["two primaries"]
    assert f"it claims to be the primary, but {B} already is" in rig.lb.health.check_reasons.values()
    answer(rig, PASSING, REPLICA)
    rig.wait(8)
    assert (rig.serving(), problems(rig)) == ({A}, [])


@LONG
def test_a_primary_that_another_service_needs_stays_in_use_and_is_reported(rig: Rig) -> None:
    answer(rig, PASSING, REPLICA)
    rig.load(redis() + redis(name="own", port=81, nodes=(B,)), 2)
    answer(rig, PASSING, PASSING)
    rig.wait(8)
    assert (rig.serving(), rig.serving("own"), problems(rig)) == ({A, B}, {B}, ["two primaries"])
