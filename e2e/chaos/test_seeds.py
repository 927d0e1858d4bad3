"""Runs a short seed of the chaos test in each setup. `make chaos` runs long ones."""

import asyncio
import shutil

import pytest

from e2e.chaos.cluster import Cluster
from e2e.chaos.run import FOLDER, Schedule, run
from e2e.chaos.services import SERVICES

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

needs_bird = pytest.mark.skipif(shutil.which("bird") is None, reason="BIRD is not installed (Debian: bird2)")


@pytest.mark.parametrize(
    ("setup", "faults"),
    [
        ("floating", "kill pause power_twice fail_back cut_public edit"),
        ("pair", "power kill pause restart cut_public cut_private"),
        ("tc+tls+distant", "move_then_power restart node_death"),
        pytest.param("bgp", "power kill", marks=needs_bird),
        ("upgrade", "power"),
        pytest.param("bgp+upgrade", "power", marks=needs_bird),
        # In the remaining runs, some replication is missed.
        ("floating", "gap_then_power gap_then_pause gap_then_return drain_in_gap stop_in_gap"),
        ("floating", "power_in_turn power_in_turn power_in_turn"),
        ("pair+tc+distant", "gap_then_power gap_then_return drain_in_gap"),
        pytest.param("bgp", "gap_then_power gap_then_pause drain_in_gap stop_in_gap", marks=needs_bird),
    ],
)
def test_no_connection_is_harmed(setup: str, faults: str) -> None:
    schedule = Schedule(seconds=0, faults=faults.split(), gap_s=1)
    result = asyncio.run(run(Cluster(setup), schedule, FOLDER / f"test-{setup}"))
    assert result.passed, "\n\n".join([result.summary(), result.details(most=3), result.history()])
    assert result.timeline.moves >= len(schedule.faults) - 1
    assert {connection.service for connection in result.connections} == set(SERVICES)
