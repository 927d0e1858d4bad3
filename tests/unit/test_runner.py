"""Tests the runner of long work, and that answers about ten thousand nodes leave the event loop to other tasks."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from gale.core.config.shared_config import Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Phase, Reference
from gale.core.steps import Steps
from gale.errors import DataplaneError
from gale.rpc.management.dataplane import counters_message
from gale.rpc.management.status import cluster_status, local_status
from gale.runtime.runner import Job, Progress, WaitingSteps, in_slices, run_slice, run_steps
from gale.types import ConsensusStatus, Counters, LocalStatus, OpenConnections, Traffic
from tests.support.loop_turns import end_slices_at_once, turns
from tests.support.timeouts import eventually

NODES = 10_000
ME = "10.0.0.1:9090"
SHARED = SharedConfig(services=(Service("default", 8080, 80),))


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    end_slices_at_once(monkeypatch)


def crowd() -> ClusterState:
    infos = [NodeInfo(f"node-{number}", f"10.1.{number >> 8}.{number & 255}") for number in range(1, NODES + 1)]
    nodes = {info.id: Node(info, number, Phase.ROUTING) for number, info in enumerate(infos, 1)}
    return ClusterState(reference=Reference(SHARED, enforced=False), nodes=nodes)


@pytest.mark.thorough("its input is large")
async def test_a_large_status_is_built_in_slices() -> None:
    consensus = ConsensusStatus(ME, 1, True, 7, frozenset({ME}))
    own = local_status(LocalStatus(ME, "0.1.0", SHARED.hash, 7, consensus, {}, {}))
    status, taken = await turns(cluster_status(crowd(), own, {}))
    assert [node.id for node in status.nodes] == sorted(f"node-{number}" for number in range(1, NODES + 1))
    assert taken >= NODES - 1


@pytest.mark.thorough("its input is large")
async def test_the_counters_of_many_nodes_are_converted_in_slices() -> None:
    counted = Counters(nodes={number: Traffic(number) for number in range(1, NODES + 1)})
    operator = SimpleNamespace(address=ME, state=crowd())
    message, taken = await turns(counters_message(operator, counted, OpenConnections(), with_members=False))
    assert {name: traffic.in_packets for name, traffic in message.nodes.items()} == {
        f"node-{number}": number for number in range(1, NODES + 1)
    }
    assert taken >= NODES - 1


async def test_a_slice_that_has_not_ended_is_worked_through(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading the clock is cheap, but a turn of the event loop is not."""
    monkeypatch.setattr("gale.runtime.runner.SLICE_S", 3_600.0)

    async def work() -> int:
        await run_steps(Work(100).steps())
        return sum([number async for number in in_slices(range(100))])

    total, taken = await turns(work())
    assert total == sum(range(100))
    assert taken <= 1


class Work:
    """A Work takes a fixed number of steps in each run, and has a clock on which every step lasts one second."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.now_s = 0.0
        self.started = self.finished = self.ended = 0
        self.error: Exception | None = None

    def clock(self) -> float:
        return self.now_s

    def steps(self) -> Steps[str]:
        self.started += 1
        try:
            for _ in range(self.length):
                if self.error:
                    raise self.error
                self.now_s += 1
                yield
            self.finished += 1
            return "result"
        finally:
            self.ended += 1


def test_a_slice_ends_when_its_budget_is_used_up() -> None:
    work = Work(5)
    steps = work.steps()
    assert run_slice(steps, 3, work.clock) == Progress(finished=False)
    assert work.now_s == 3
    assert run_slice(steps, 0, work.clock) == Progress(finished=False)
    assert work.now_s == 4, "every slice takes at least one step"
    assert run_slice(steps, 3, work.clock) == Progress(finished=True, result="result")


async def test_work_that_asks_to_wait_is_not_continued_before_that() -> None:
    times = []

    def waiting() -> WaitingSteps[None]:
        times.append(time.monotonic())
        yield 0.05
        times.append(time.monotonic())

    await run_steps(waiting())
    job = Job(waiting, slice_s=3_600)
    job.request()
    job.start()
    await eventually(lambda: len(times) == 4)
    assert min(times[1] - times[0], times[3] - times[2]) >= 0.045


def test_requests_before_a_run_are_merged_and_one_during_a_run_causes_another() -> None:
    work = Work(3)
    job = Job(work.steps, slice_s=2, clock=work.clock)
    assert not job.advance()
    assert work.started == 0
    job.request()
    job.request()
    job.request(after_s=100)
    assert job.advance()
    assert not job.advance()
    work.now_s += 1_000
    assert not job.advance()
    assert work.started == 1
    job.request()
    assert job.advance()
    job.request()
    for _ in range(10):
        job.advance()
    assert work.finished == 3


def test_a_repeated_job_pauses_from_the_end_of_its_last_run() -> None:
    work = Work(3)
    job = Job(work.steps, slice_s=1, clock=work.clock)
    for _ in range(10):
        job.repeat(60)
        job.advance()
    assert (work.started, work.finished, job.ended_s) == (1, 1, 3)
    work.now_s = 62
    assert not job.advance()
    work.now_s = 63
    assert job.advance()


def test_a_failed_run_is_reported_and_retried_until_one_succeeds() -> None:
    work = Work(1)
    work.error = DataplaneError("the map is full")
    job = Job(work.steps, slice_s=10, retry_s=5, clock=work.clock)
    job.request()
    with pytest.raises(DataplaneError):
        job.advance()
    work.error, work.now_s = None, 4
    job.advance()
    assert (job.error, work.started) == ("the map is full", 1)
    work.now_s = 5
    job.advance()
    assert (job.error, work.finished) == ("", 1)


async def test_the_event_loop_drives_a_started_job_also_after_an_error() -> None:
    work = Work(3)
    work.error = OSError("no descriptors")
    job = Job(work.steps, retry_s=0.01)
    job.request()
    await asyncio.sleep(0.02)
    assert work.started == 0, "it has not been started"
    job.start()
    await eventually(lambda: job.error == "no descriptors")
    work.error = None
    await eventually(lambda: work.finished == 1)
    assert not job.error


async def test_a_stopped_job_abandons_its_run_and_its_requests() -> None:
    work = Work(1_000_000)
    job = Job(work.steps)
    job.request()
    job.start()
    await eventually(lambda: job.is_running)
    job.request()
    job.stop()
    assert (work.ended, work.finished) == (1, 0)
    job.start()
    await asyncio.sleep(0.02)
    assert work.started == 1
