"""Tests when a limit that refuses clients becomes a problem in the status."""

import pytest

from gale.core.conditions import ineligible_reason, not_ready_reasons, problems_by_code
from gale.core.flows.refusals import LIMIT_REFUSES, RefusalWatch

RATE = ("web", "client_max_rate")


def clients(count: int, network: int = 0) -> list[str]:
    return [f"198.51.{network}.{number}" for number in range(count)]


@pytest.mark.parametrize(
    ("limit", "many"), [("max_connections", 2), ("client_max_connections", 10), ("client_max_rate", 10)]
)
def test_many_clients_are_a_problem_after_a_minute_and_fewer_never_are(limit: str, many: int) -> None:
    watch = RefusalWatch()
    refused = {("web", limit): clients(many), ("api", limit): clients(many - 1) * 20}
    assert not any(watch.observe(refused, {}, second * 1_000) for second in range(60))
    for now_ms in (60_000, 3_600_000):
        [problem] = watch.observe(refused, {}, now_ms)
        assert problem.code == LIMIT_REFUSES.code
        assert problem.message.startswith(f"{limit} of service web has been refusing {many} or more clients")


@pytest.mark.parametrize("pause", [{}, {RATE: clients(9)}])
def test_a_break_ends_the_problem_and_starts_the_minute_again(pause: dict[tuple[str, str], list[str]]) -> None:
    watch, refused = RefusalWatch(), {RATE: clients(10)}
    looks = ((refused, 0), (refused, 60), (pause, 61), (refused, 62), (refused, 121), (refused, 122))
    assert [len(watch.observe(seen, {}, second * 1_000)) for seen, second in looks] == [0, 1, 0, 0, 0, 1]


def test_the_text_stays_the_same_and_the_load_balancer_stays_in_use() -> None:
    watch = RefusalWatch()
    watch.observe({RATE: clients(10)}, {}, 0)
    problems = watch.observe({RATE: clients(50, 1)}, {}, 60_000)
    assert watch.observe({RATE: clients(200, 2)}, {}, 600_000) == problems
    assert problems_by_code(problems) == {
        "refused clients": "client_max_rate of service web has been refusing 10 or more clients for over a minute:"
        " raise it, or add proxies and offices to exempt_clients"
    }
    assert (not_ready_reasons(problems), ineligible_reason(problems), problems[0].withdraws_after_ms) == ((), "", None)


def test_each_limit_has_its_own_minute_and_subject() -> None:
    watch, both = RefusalWatch(), {RATE: clients(10), ("web", "max_connections"): clients(2)}
    watch.observe({RATE: clients(10)}, {}, 0)
    assert [problem.subject for problem in watch.observe(both, {}, 60_000)] == ["web client_max_rate"]
    assert len({problem.subject for problem in watch.observe(both, {}, 120_000)}) == 2


def test_one_refused_client_is_a_problem_only_if_nobody_is_admitted() -> None:
    watch, refused = RefusalWatch(), {(name, "max_connections"): clients(1) for name in ("busy", "hung")}
    assert not any(watch.observe(refused, {"busy": second, "hung": 7}, second * 1_000) for second in range(60))
    [problem] = watch.observe(refused, {"busy": 60, "hung": 7}, 60_000)
    assert problem.message.startswith("service hung has admitted no connection")
    assert not watch.observe(refused, {"busy": 61, "hung": 8}, 61_000)
