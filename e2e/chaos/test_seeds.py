"""Runs a short seed of the chaos test in each setup. `make chaos` runs long ones."""

import asyncio
import shutil

import pytest

from e2e.chaos.cluster import Cluster, Setup
from e2e.chaos.records import Timeline
from e2e.chaos.run import FOLDER, Schedule, run
from e2e.chaos.services import SERVICES
from gale.dataplane.flows.inherited import PAUSE_MAX_S, TIME_WAIT_S
from tests.support.labs import lab_prefix

SETTLE_S = TIME_WAIT_S + 2 * PAUSE_MAX_S
"""A flow whose ends both answer from TIME-WAIT is only removed after that."""

pytestmark = [pytest.mark.thorough("a lab of its own"), pytest.mark.timeout(900)]

needs_bird = pytest.mark.skipif(shutil.which("bird") is None, reason="BIRD is not installed (Debian: bird2)")


@pytest.mark.parametrize(
    ("setup", "faults"),
    [
        ("floating", "power kill fail_back"),
        pytest.param("floating", "kill pause power_twice fail_back cut_public edit", marks=pytest.mark.release),
        pytest.param("tc+tls+distant", "move_then_power restart node_death", marks=pytest.mark.release),
        pytest.param("bgp", "power kill", marks=[needs_bird, pytest.mark.release]),
        pytest.param("upgrade", "power", marks=pytest.mark.release),
        pytest.param("bgp+upgrade", "power", marks=[needs_bird, pytest.mark.release]),
    ],
)
def test_no_connection_is_harmed(setup: str, faults: str) -> None:
    cluster = Cluster(lab_prefix("gale-chaos"), Setup.named(setup), SERVICES, Timeline())
    schedule = Schedule(seed=1, seconds=0, faults=faults.split(), gap_s=1, settle_s=SETTLE_S)
    result = asyncio.run(run(cluster, schedule, FOLDER / f"test-{setup}"))
    assert result.passed, "\n\n".join([result.summary(), result.details(most=3), result.history()])
    assert result.timeline.moves >= len(schedule.faults) - 1
    assert {connection.service for connection in result.connections} == set(SERVICES)
