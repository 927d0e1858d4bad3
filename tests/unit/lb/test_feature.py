"""Tests how the base class of the features schedules their jobs and keeps their errors."""

import asyncio
import math

import pytest

from gale.core.conditions import problems_by_code
from gale.core.state.cluster_state import ClusterState
from gale.errors import HostError
from gale.lb.loop.feature import Feature
from tests.support.fakes import ManualClock


class Monitor(Feature):
    name = "monitor"

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.clock.now_ms = 10_300
        super().__init__(self.clock)
        self.runs: list[int] = []

    def note_run(self) -> None:
        self.runs.append(self.clock.now_ms)

    async def run_for(self, duration_ms: int, has_log: bool = True) -> dict[str, str]:
        """Take a step every 50 ms, and return the problems."""
        for _ in range(duration_ms // 50):
            self.advance(ClusterState(), has_log)
            for _ in range(3):
                await asyncio.sleep(0)
            self.clock.now_ms += 50
        return problems_by_code(self.failures)


@pytest.mark.parametrize(
    ("every_ms", "runs"),
    [(1_000, [10_300, 11_000, 12_000]), (2_000, [10_300, 12_000]), (750, [10_300, 11_050, 11_800]), (None, [])],
)
async def test_an_interval_of_whole_seconds_shares_the_wake_up_of_a_resting_loop(every_ms, runs) -> None:
    monitor = Monitor()
    monitor.add_job(monitor.note_run, every_ms)
    await monitor.run_for(2_000)
    assert monitor.runs == runs


async def test_a_short_interval_ends_a_rest_only_while_the_job_asks_for_that() -> None:
    monitor = Monitor()
    job = monitor.add_job(monitor.note_run, 250)
    await monitor.run_for(50)
    assert monitor.idle_ms(0) == math.inf
    job.keep_pace(1_000)
    assert monitor.idle_ms(0) == pytest.approx(200)
    await monitor.run_for(1_050)
    assert monitor.idle_ms(0) == math.inf


@pytest.mark.parametrize(("early", "runs"), [(True, 1), (False, 0)])
async def test_only_early_jobs_run_before_the_log_is_read(early, runs) -> None:
    monitor = Monitor()
    monitor.add_job(monitor.note_run, 1_000, early=early)
    await monitor.run_for(100, has_log=False)
    assert len(monitor.runs) == runs


async def test_a_waiting_job_has_one_run_at_a_time_allows_rest_and_is_cancelled_at_the_end() -> None:
    async def wait() -> None:
        monitor.note_run()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    monitor, cancelled = Monitor(), asyncio.Event()
    monitor.add_job(wait, 100)
    await monitor.run_for(1_000)
    assert (len(monitor.runs), monitor.idle_ms(0), cancelled.is_set()) == (1, math.inf, False)
    monitor.close()
    await asyncio.sleep(0)
    assert cancelled.is_set()


@pytest.mark.parametrize(
    ("error", "text", "tracebacks"),
    [(HostError("no netlink"), "no netlink", 0), (KeyError(7), "unexpected error KeyError(7)", 1)],
)
async def test_the_error_of_a_coroutine_is_a_problem_until_it_succeeds(error, text, tracebacks, capsys) -> None:
    async def work() -> None:
        if errors:
            raise errors[0]

    monitor, errors, unhandled = Monitor(), [error], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context["exception"]))
    monitor.add_job(work, 100)
    assert await monitor.run_for(1_000) == {"monitor": text}
    assert (capsys.readouterr().out.count("part=monitor"), len(unhandled)) == (1, tracebacks)
    errors.clear()
    assert await monitor.run_for(150) == {}


async def test_a_failing_step_is_a_problem_and_does_not_keep_the_jobs_from_running() -> None:
    def step(state: ClusterState) -> None:
        raise OSError("too many open files")

    monitor = Monitor()
    monitor.step = step
    monitor.add_job(monitor.note_run, 1_000)
    assert (await monitor.run_for(100), len(monitor.runs)) == ({"monitor": "too many open files"}, 1)
    del monitor.step
    assert await monitor.run_for(50) == {}
