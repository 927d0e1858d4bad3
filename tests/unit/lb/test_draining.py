"""Tests that one count of the flows serves all callers, and covers only nodes that get no new flows."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import Drain
from gale.errors import DataplaneError
from gale.lb.loop.drain_counts import PAUSE_MIN_MS, DrainCounter
from gale.types import Flow, FlowChoice, FlowCounts
from tests.support.fakes import ManualClock, MemoryFlows
from tests.unit.states import DB, WEB, applied, node, routing

WEB_DRAINS = applied(routing(WEB, DB), Drain(1, "web", True))


class Table(MemoryFlows):
    """A Table has one flow of web and two of db, and a DrainCounter. A count takes until `go` is set."""

    def __init__(self) -> None:
        super().__init__()
        flow = Flow("198.51.100.7", 40_000, "tcp", "default", "192.0.2.1", 8080, 0, 1, "established", 0)
        self.all = [replace(flow, node=node(WEB_DRAINS, info).number) for info in (WEB, DB, DB)]
        self.asked: list[FlowChoice] = []  # what was counted
        self.go = asyncio.Event()
        self.go.set()
        self.clock = ManualClock()
        self.counter = DrainCounter(lambda: self, self.clock, "here")

    def left(self, name: str = "web", state: ClusterState = WEB_DRAINS) -> int | None:
        return self.counter.left(state, name, state.generation)

    async def recount(self, state: ClusterState = WEB_DRAINS) -> int | None:
        """Ask for the flows of web, and then let the count run that this may have started."""
        at_once = self.left("web", state)
        await counted()
        return at_once

    async def count(self, choice: FlowChoice) -> FlowCounts:
        self.asked.append(choice)
        await self.go.wait()
        return await super().count(choice)


async def counted() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_one_count_serves_all_callers_and_a_pause_follows_it() -> None:
    table, state = Table(), applied(WEB_DRAINS, Drain(1, "db", True))
    table.go.clear()
    for _ in range(3):
        assert [table.left(name, state) for name in ("web", "db")] == [None, None]
        await counted()
    table.clock.now_ms += 500
    table.go.set()
    await counted()
    assert [table.left(name, state) for name in ("web", "db")] == [1, 2]
    assert table.asked == [FlowChoice()]
    for after_ms, counts in ((499, 1), (1, 2)):
        table.clock.now_ms += after_ms
        await table.recount(state)
        assert len(table.asked) == counts


async def test_a_count_covers_neither_later_drains_nor_unsettled_nodes() -> None:
    table = Table()
    assert table.left("db") is None  # it routes
    assert table.counter.left(WEB_DRAINS, "web", WEB_DRAINS.generation - 1) is None  # the kernel may give it new ones
    assert table.asked == []
    await table.recount()
    assert table.left() == 1
    again = applied(WEB_DRAINS, Drain(5_000, "web", False), Drain(9_000, "web", True), Drain(9_000, "db", True))
    assert [table.left(name, again) for name in ("web", "db")] == [None, None]
    table.clock.now_ms += PAUSE_MIN_MS
    table.unsettled = {node(again, DB).number}
    await table.recount(again)
    assert [table.left(name, again) for name in ("web", "db", "nobody")] == [1, None, 0]


async def test_a_count_is_valid_for_one_drain_only() -> None:
    """Two drains can begin at the same time, because the cluster's clock stands still while real time catches up."""
    table = Table()
    await table.recount()
    table.counter.forget_ended_drains(WEB_DRAINS)
    assert table.left() == 1
    table.counter.forget_ended_drains(applied(WEB_DRAINS, Drain(1, "web", False)))
    again = applied(WEB_DRAINS, Drain(1, "web", False), Drain(1, "web", True))
    table.counter.forget_ended_drains(again)
    assert node(again, WEB).since_ms == node(WEB_DRAINS, WEB).since_ms
    assert table.left("web", again) is None


@pytest.mark.parametrize("method", ["settled", "count"])
async def test_flows_that_cannot_be_counted_are_an_error_until_they_can(method: str) -> None:
    table = Table()
    table.all = [replace(flow, state="ended") for flow in table.all]
    with patch.object(table, method, side_effect=DataplaneError("the table is gone")):
        assert await table.recount() is None
    with pytest.raises(DataplaneError, match="the table is gone"):
        table.left()
    table.clock.now_ms += PAUSE_MIN_MS
    with pytest.raises(DataplaneError, match="the table is gone"):  # This starts the next count.
        table.left()
    await counted()
    assert table.left() == 0


async def test_a_count_from_before_a_floating_address_came_here_is_not_used() -> None:
    """That count left out the flows of the address, and the previous holder no longer counts them."""
    table = Table()

    async def answers(holder: Floating) -> list[int | None]:
        table.clock.now_ms += PAUSE_MIN_MS
        now = replace(WEB_DRAINS, floating={"192.0.2.1": holder})
        return [await table.recount(now), table.left("web", now)]

    assert await answers(Floating("there", 1)) == [None, 1]
    assert await answers(Floating("there", 1, to="here")) == [None, None]
    assert await answers(Floating("here", 2)) == [None, 1]
    assert [choice.held for choice in table.asked] == [set(), {"192.0.2.1"}]


async def test_a_flow_that_follows_its_client_during_a_count_keeps_the_drain_open() -> None:
    table = Table()
    table.all = []
    table.go.clear()
    await table.recount()
    table.followed["default", node(WEB_DRAINS, WEB).number] += 1
    table.go.set()
    for left in (1, 0):
        await counted()
        table.clock.now_ms += PAUSE_MIN_MS
        assert table.left() == left
