"""Tests that one count of the flows serves all callers, and covers only nodes that get no new flows."""

import asyncio
from dataclasses import replace

import pytest

from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import Drain
from gale.errors import DataplaneError
from gale.lb.loop.drain_counts import PAUSE_MIN_MS, DrainCounter
from gale.types import Flow, FlowChoice, FlowCounts
from tests.support.fakes import ManualClock, MemoryFlows
from tests.unit.states import DB, WEB, applied, node, routing


class Table(MemoryFlows):
    """In this Table, a count takes until `go` is set. `asked` records what was counted."""

    def __init__(self, state: ClusterState) -> None:
        super().__init__()
        self.all = [
            Flow(
                "198.51.100.7",
                40_000 + n,
                "tcp",
                "default",
                "192.0.2.1",
                8080,
                node(state, info).number,
                1,
                "established",
                0,
            )
            for n, info in enumerate((WEB, DB, DB))
        ]
        self.asked: list[FlowChoice] = []
        self.failure = ""
        self.go = asyncio.Event()

    async def count(self, choice: FlowChoice) -> FlowCounts:
        self.asked.append(choice)
        await self.go.wait()
        if self.failure:
            raise DataplaneError(self.failure)
        return await super().count(choice)


async def counted() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_one_count_serves_all_callers_and_a_pause_follows_it() -> None:
    state = applied(routing(WEB, DB), Drain(0, "web", True), Drain(0, "db", True))
    table, clock = Table(state), ManualClock()
    draining = DrainCounter(lambda: table, clock)
    for _ in range(3):
        assert [draining.left(state, name, state.generation) for name in ("web", "db")] == [None, None]
        await counted()
    clock.now_ms += 500
    table.go.set()
    await counted()
    assert [draining.left(state, name, state.generation) for name in ("web", "db")] == [1, 2]
    assert table.asked == [FlowChoice()]
    clock.now_ms += 499
    draining.left(state, "web", state.generation)
    await counted()
    assert len(table.asked) == 1
    clock.now_ms += 1
    draining.left(state, "web", state.generation)
    await counted()
    assert len(table.asked) == 2


async def test_a_count_covers_neither_later_drains_nor_unsettled_nodes() -> None:
    state = applied(routing(WEB, DB), Drain(1, "web", True))
    table, clock = Table(state), ManualClock()
    table.go.set()
    draining = DrainCounter(lambda: table, clock)
    assert draining.left(state, "db", state.generation) is None  # it routes
    assert draining.left(state, "web", state.generation - 1) is None  # the kernel may give it new ones
    assert table.asked == []
    draining.left(state, "web", state.generation)
    await counted()
    assert draining.left(state, "web", state.generation) == 1
    again = applied(state, Drain(5_000, "web", False), Drain(9_000, "web", True), Drain(9_000, "db", True))
    assert [draining.left(again, name, again.generation) for name in ("web", "db")] == [None, None]
    clock.now_ms += PAUSE_MIN_MS
    table.unsettled = {node(again, DB).number}
    draining.left(again, "web", again.generation)
    await counted()
    assert [draining.left(again, name, again.generation) for name in ("web", "db")] == [1, None]
    assert draining.left(again, "nobody", again.generation) == 0


async def test_a_count_is_valid_for_one_drain_only() -> None:
    """Two drains can begin at the same time, because the cluster's clock stands still while real time catches up."""
    state = applied(routing(WEB, DB), Drain(1, "web", True))
    table, clock = Table(state), ManualClock()
    table.go.set()
    draining = DrainCounter(lambda: table, clock)
    draining.left(state, "web", state.generation)
    await counted()
    draining.forget_ended_drains(state)
    assert draining.left(state, "web", state.generation) == 1
    draining.forget_ended_drains(applied(state, Drain(1, "web", False)))
    again = applied(state, Drain(1, "web", False), Drain(1, "web", True))
    draining.forget_ended_drains(again)
    assert node(again, WEB).since_ms == node(state, WEB).since_ms
    assert draining.left(again, "web", again.generation) is None


@pytest.mark.parametrize("method", ["settled", "count"])
async def test_every_failure_of_a_count_is_raised(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    state = applied(routing(WEB, DB), Drain(0, "web", True))
    table = Table(state)

    def refuse(_: object) -> bool:
        raise DataplaneError("the kernel does not tell its time")

    monkeypatch.setattr(table, method, refuse)
    draining = DrainCounter(lambda: table, ManualClock())
    assert draining.left(state, "web", state.generation) is None
    await counted()
    with pytest.raises(DataplaneError, match="does not tell its time"):
        draining.left(state, "web", state.generation)


async def test_flows_that_cannot_be_counted_are_an_error_until_they_can() -> None:
    state = applied(routing(WEB, DB), Drain(0, "web", True))
    table, clock = Table(state), ManualClock()
    table.go.set()
    table.all = [replace(flow, state="ended") for flow in table.all]
    table.failure = "the table is gone"
    draining = DrainCounter(lambda: table, clock)
    draining.left(state, "web", state.generation)
    await counted()
    clock.now_ms += PAUSE_MIN_MS
    table.failure = ""
    with pytest.raises(DataplaneError, match="the table is gone"):
        draining.left(state, "web", state.generation)
    await counted()
    assert draining.left(state, "web", state.generation) == 0


async def test_a_count_from_before_a_floating_address_came_here_is_not_used() -> None:
    """That count left out the flows of the address, and the previous holder no longer counts them."""
    state = applied(routing(WEB), Drain(0, "web", True))
    table, clock = Table(applied(routing(WEB, DB))), ManualClock()
    table.go.set()
    draining = DrainCounter(lambda: table, clock, "here")

    async def answers(holder: Floating) -> list[int | None]:
        clock.now_ms += PAUSE_MIN_MS
        now = replace(state, floating={"192.0.2.1": holder})
        at_once = draining.left(now, "web", now.generation)
        await counted()
        return [at_once, draining.left(now, "web", now.generation)]

    assert await answers(Floating("there", 1)) == [None, 1]
    assert await answers(Floating("there", 1, to="here")) == [None, None]
    assert await answers(Floating("here", 2)) == [None, 1]
    assert [choice.held for choice in table.asked] == [set(), {"192.0.2.1"}]


async def test_a_flow_that_follows_its_client_during_a_count_keeps_the_drain_open() -> None:
    state = applied(routing(WEB, DB), Drain(0, "web", True))
    table, clock = Table(state), ManualClock()
    table.all = []
    draining = DrainCounter(lambda: table, clock)
    draining.left(state, "web", state.generation)
    await counted()
    table.followed["default", node(state, WEB).number] += 1
    table.go.set()
    for left in (1, 0):
        await counted()
        clock.now_ms += PAUSE_MIN_MS
        assert draining.left(state, "web", state.generation) == left
