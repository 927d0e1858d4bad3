"""Tests how open connections are counted, and that a slow or failing count does not hold up its readers."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from gale.core.config.service import Member, Service
from gale.core.state.cluster_state import Reference
from gale.errors import DataplaneError
from gale.lb.status import open_connections
from gale.lb.status.open_connections import OpenConnectionCounter, by_name
from gale.runtime.runner import run_steps
from gale.types import FlowChoice, FlowCounts, OpenConnections
from tests.support.timeouts import eventually
from tests.unit.statuses import SHARED, node, seen


async def test_members_are_named_as_in_the_configuration() -> None:
    service = Service("default", 8080, 80, nodes=(Member("web-1", 80), Member("web-2", 81)))
    state = seen().state
    state = replace(
        state,
        reference=Reference(replace(SHARED, services=(service,)), enforced=False),
        nodes={**state.nodes, "web-2": replace(node(2), ports={81: 9})},
    )
    counts = {
        ("default", "tcp", 1, "established"): 1,
        ("default", "udp", 1, "opening"): 2,
        ("default", "tcp", 9, "established"): 4,
        ("default", "tcp", 3, "established"): 8,  # This node is no member any more.
        ("default", "tcp", None, "established"): 16,  # This node is gone.
        ("default", "tcp", 1, "ended"): 32,
        ("removed", "tcp", 1, "established"): 64,
    }
    opened = await run_steps(by_name(counts, state))
    assert opened.services == {"default": 31}
    assert opened.members == {"default": {"web-1:80": 3, "web-2:81": 4, "web-3": 8}}
    assert opened.nodes == {"web-1": 3, "web-2": 4, "web-3": 8}


async def test_a_large_cluster_leaves_out_idle_members(monkeypatch: pytest.MonkeyPatch) -> None:
    assert list((await run_steps(by_name({}, seen().state))).members["default"]) == ["web-1"]
    monkeypatch.setattr(open_connections, "ZEROS_MAX", 0)
    assert list((await run_steps(by_name({}, seen().state))).members["default"]) == []


async def test_readers_share_a_slow_count_and_a_failed_one_leaves_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("REST_S", "REST_FACTOR", "WAIT_S"):
        monkeypatch.setattr(open_connections, name, 0)
    scans: list[asyncio.Future[FlowCounts]] = []

    async def count(choice: FlowChoice) -> FlowCounts:
        scans.append(asyncio.get_running_loop().create_future())
        return await scans[-1]

    async def reports(flows: int | None) -> bool:
        return (await counter.get()).services.get("default") == flows

    counter = OpenConnectionCounter(lambda: Mock(count=count), lambda: seen().state)
    assert await asyncio.gather(counter.get(), counter.get()) == [OpenConnections()] * 2
    (first,) = scans
    first.set_result({("default", "tcp", 1, "established"): 5})
    await eventually(lambda: reports(5))
    assert await reports(5)  # The second count has started, and is not finished.
    _, second = scans
    monkeypatch.setattr(open_connections, "REST_S", 3_600)
    second.set_exception(DataplaneError("the programs were replaced"))
    await eventually(lambda: reports(None))
    assert await reports(None)
    assert len(scans) == 2
