"""Checks when a node prepares its machine and what it reports meanwhile, with a fake that records the calls."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import pytest

from gale.errors import HostError
from gale.linux.host.plan import HostChange
from gale.node.prepare import preparer
from gale.node.prepare.preparer import PreparationLoop, Preparer, Readiness
from gale.node.prepare.requirements import LoadBalancerConfig, OfferedService
from tests.support.timeouts import WAIT_S

L2 = LoadBalancerConfig((OfferedService("web", ("203.0.113.80",), "l2"),), ("10.0.0.2",))
OTHER = LoadBalancerConfig((OfferedService("web", ("203.0.113.81",), "l2"),), ("10.0.0.3",))


class Machine(Preparer):
    """A Machine is a Preparer that records what it is asked to do, and changes nothing."""

    def __init__(self, error: str = "") -> None:
        self.asked: list[dict[str, LoadBalancerConfig]] = []
        self.error = error
        self.undone = 0

    @property
    def done(self) -> tuple[HostChange, ...]:
        return ()

    def prepare(self, configs: Mapping[str, LoadBalancerConfig]) -> Readiness:
        self.asked.append(dict(configs))
        return Readiness(dict.fromkeys(configs, self.error), "fd00::11")

    def undo(self) -> bool:
        self.undone += 1
        if self.error:
            raise HostError(self.error)
        return True


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparer, "GATHER_S", 0.01)
    monkeypatch.setattr(preparer, "RETRY_S", 0.01)
    monkeypatch.setattr(preparer, "CHECK_S", 3600)


@asynccontextmanager
async def running(machine: Machine) -> AsyncIterator[PreparationLoop]:
    loop = PreparationLoop(machine)
    task = asyncio.create_task(loop.keep())
    try:
        async with asyncio.timeout(WAIT_S):
            yield loop
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def test_the_node_does_not_serve_before_the_first_preparation() -> None:
    machine = Machine()
    async with running(machine) as loop:
        assert loop.reason("a") == "this node is being prepared"
        await loop.set_config("a", L2)
        assert loop.reason("a") == ""
        assert loop.reason("b") == "this node is being prepared"
        assert loop.address6 == "fd00::11"


async def test_only_changed_configurations_cause_a_preparation_and_those_that_arrive_together_one() -> None:
    machine = Machine()
    async with running(machine) as loop:
        await asyncio.gather(loop.set_config("a", L2), loop.set_config("b", OTHER))
        assert machine.asked == [{"a": L2, "b": OTHER}]
        for config in (L2, OTHER):
            await loop.set_config("a", config)
        assert machine.asked[1:] == [{"a": OTHER, "b": OTHER}]


async def test_a_failed_preparation_is_retried_and_its_recovery_is_signalled() -> None:
    machine = Machine("no bcc")
    async with running(machine) as loop:
        await loop.set_config("a", L2)
        assert loop.reason("a") == "no bcc"
        changed = loop.changed
        machine.error = ""
        await changed.wait()
        assert loop.reason("a") == ""
        assert len(machine.asked) > 1


async def test_a_prepared_machine_is_checked_regularly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparer, "CHECK_S", 0.01)
    machine = Machine()
    async with running(machine) as loop:
        await loop.set_config("a", L2)
        machine.error = "somebody took it away"
        await loop.changed.wait()
        assert loop.reason("a") == "somebody took it away"


async def test_stopping_undoes_the_changes_and_survives_a_failure() -> None:
    for machine in (Machine(), Machine("another gale-node")):
        async with running(machine) as loop:
            await loop.undo()
        assert machine.undone == 1
