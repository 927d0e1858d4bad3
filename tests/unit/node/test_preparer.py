"""When a node looks at its machine, and what it says meanwhile; the machine is a list of what was asked of it."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import pytest

from gale.errors import HostError
from gale.linux.host.plan import HostChange
from gale.node.prepare import preparer
from gale.node.prepare.preparer import PreparationLoop, Preparer, Readiness
from gale.node.prepare.requirements import LoadBalancerConfig, OfferedService
from tests.patience import WAIT_S

L2 = LoadBalancerConfig((OfferedService("web", ("203.0.113.80",), "l2"),), ("10.0.0.2",))
OTHER = LoadBalancerConfig((OfferedService("web", ("203.0.113.81",), "l2"),), ("10.0.0.3",))


class Machine(Preparer):
    """Changes nothing anywhere."""

    def __init__(self, trouble: str = "") -> None:
        self.asked: list[dict[str, LoadBalancerConfig]] = []
        self.trouble = trouble
        self.undone = 0

    @property
    def done(self) -> tuple[HostChange, ...]:
        return ()

    def prepare(self, told: Mapping[str, LoadBalancerConfig]) -> Readiness:
        self.asked.append(dict(told))
        return Readiness(dict.fromkeys(told, self.trouble), "fd00::11")

    def undo(self) -> bool:
        self.undone += 1
        if self.trouble:
            raise HostError(self.trouble)
        return True


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparer, "GATHER_S", 0.01)
    monkeypatch.setattr(preparer, "RETRY_S", 0.01)
    monkeypatch.setattr(preparer, "CHECK_S", 3600)


@asynccontextmanager
async def kept(machine: Machine) -> AsyncIterator[PreparationLoop]:
    one = PreparationLoop(machine)
    task = asyncio.create_task(one.keep())
    try:
        async with asyncio.timeout(WAIT_S):
            yield one
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def test_nobody_is_told_that_it_serves_before_it_was_tried() -> None:
    machine = Machine()
    async with kept(machine) as one:
        assert one.reason("a") == "this node is being prepared"
        await one.set_config("a", L2)
        assert one.reason("a") == ""
        assert one.reason("b") == "this node is being prepared"
        assert one.address6 == "fd00::11"


async def test_load_balancers_that_speak_together_are_prepared_for_once() -> None:
    machine = Machine()
    async with kept(machine) as one:
        await asyncio.gather(one.set_config("a", L2), one.set_config("b", OTHER))
        assert machine.asked == [{"a": L2, "b": OTHER}]


async def test_the_same_words_again_change_nothing_and_new_ones_do() -> None:
    machine = Machine()
    async with kept(machine) as one:
        for told in (L2, L2, OTHER):
            await one.set_config("a", told)
        assert machine.asked == [{"a": L2}, {"a": OTHER}]


async def test_what_failed_is_tried_again_and_its_end_is_told() -> None:
    machine = Machine("no bcc")
    async with kept(machine) as one:
        await one.set_config("a", L2)
        assert one.reason("a") == "no bcc"
        changed = one.changed
        machine.trouble = ""
        await changed.wait()
        assert one.reason("a") == ""
        assert len(machine.asked) > 1


async def test_what_holds_is_looked_at_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparer, "CHECK_S", 0.01)
    machine = Machine()
    async with kept(machine) as one:
        await one.set_config("a", L2)
        machine.trouble = "somebody took it away"
        await one.changed.wait()
        assert one.reason("a") == "somebody took it away"


async def test_a_stop_puts_back_and_survives_what_it_cannot() -> None:
    for machine in (Machine(), Machine("another gale-node")):
        async with kept(machine) as one:
            await one.undo()
        assert machine.undone == 1
