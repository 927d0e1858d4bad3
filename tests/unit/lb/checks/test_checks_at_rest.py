"""Tests that active health checks let the controller rest, and that their failures end the rest."""

from itertools import count
from types import SimpleNamespace

import pytest

from gale.lb.status.missing_members import MissingMembers
from tests.unit.check_rig import BOTH, FAILING, MAIL_TOO, PASSING, WEB, A, B, Rig, steps_in
from tests.unit.check_rig import rig_fixture as rig_fixture


@pytest.mark.parametrize("check", ["{ tcp = 80 }", '{ tcp = 80, interval = "20s" }'])
def test_passing_checks_need_few_steps_and_keep_their_nodes(rig: Rig, check: str) -> None:
    rig.load(f"{WEB}{BOTH}node_health.check = {check}", 5)
    assert 60 <= steps_in(rig, 60) <= 150
    assert (rig.serving(), rig.failures()) == ({A, B}, [])


def test_the_controller_keeps_its_full_pace_for_as_long_as_a_check_fails(rig: Rig) -> None:
    rig.load(WEB + BOTH, 5)
    rig.answer = lambda address, _: FAILING if address == B else PASSING
    rig.wait(5.1)
    assert rig.serving() == {A}
    assert steps_in(rig, 5) > 80
    rig.answer = lambda *_: PASSING
    rig.wait(10)
    assert rig.serving() == {A, B}
    assert steps_in(rig, 5) < 12


def test_there_is_no_rest_until_all_services_are_examined_for_missing_members(rig: Rig) -> None:
    rig.load(MAIL_TOO + BOTH, 5)
    slow_clock = SimpleNamespace(monotonic_ms=count(step=10).__next__)  # Each service takes a whole slice.
    feature, may_rest = MissingMembers(slow_clock), []
    for _ in range(3):
        feature.advance(rig.lb.state)
        may_rest.append(feature.idle_ms(0) > 0)
    assert may_rest == [False, False, True]
