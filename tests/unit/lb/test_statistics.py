"""Tests what gale-lb records for the status page, in virtual time."""

from gale.core.status.member_statistics import MemberStatistics
from gale.core.status.traffic import STEP_MS, TOTAL
from tests.unit.check_rig import BOTH, FAILING, PASSING, WEB, A, B, Rig, steps_in
from tests.unit.check_rig import rig_fixture as rig_fixture


def test_a_member_has_its_last_check_its_failures_and_its_downtime(rig: Rig) -> None:
    rig.load(f'{WEB}{BOTH}node_health.check = {{ http = "/secret?token=1", interval = "1s" }}', 5)
    rig.lb.features.append(statistics := rig.lb.statistics())

    def of(name: str) -> MemberStatistics:
        members = rig.lb.state.members_of(rig.lb.state.shared.by_name["web"])
        return statistics.of_member("web", next(member for member in members if member.name == name))

    rig.answer = lambda address, _: FAILING if address == B else PASSING
    rig.wait(10)
    check = of(B).last_check
    assert check
    assert (check.kind, check.passed, check.failures, of(B).outages) == ("http", False, 10, 1)
    assert check.age_ms <= 1_000
    rig.answer = lambda *_: PASSING
    rig.wait(30)
    check = of(B).last_check
    assert check
    assert (check.passed, check.failures, of(B).outages) == (True, 10, 1)
    assert 7_000 <= of(B).downtime_ms <= 12_000
    assert of(A)[1:] == (0, 0)


def test_samples_follow_the_wall_clock_and_cause_no_further_steps(rig: Rig) -> None:
    rig.load(WEB + BOTH, 5)
    without = steps_in(rig, 120)
    rig.lb.features.append(statistics := rig.lb.statistics())
    rig.wait(5)
    assert steps_in(rig, 120) <= without
    ages_ms = statistics.history([TOTAL]).ages_ms
    assert len(ages_ms) >= 3
    assert all((rig.lb.clock.wall_ms() - age_ms) % STEP_MS <= 1_100 for age_ms in ages_ms)
