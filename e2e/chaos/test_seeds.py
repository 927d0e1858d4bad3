"""Runs a short seed of the chaos test in each setup. `make chaos` runs long ones."""

import asyncio
import shutil

import pytest

from e2e.chaos.cluster import Cluster, Setup
from e2e.chaos.records import Step, Timeline
from e2e.chaos.run import FOLDER, Schedule, run
from e2e.chaos.services import SERVICES
from e2e.chaos.workload import ANSWER, PLANS, REQUEST, Plans
from tests.support.labs import lab_prefix

BRIEF_PLANS: Plans = {
    **PLANS,
    "download": lambda random: [REQUEST, *[Step("server", 0.3, 6_000)] * random.randint(5, 12)],
    "upload": lambda random: [REQUEST, *[Step("client", 0.3, 6_000)] * random.randint(5, 12), ANSWER],
    "idle": lambda random: [Step("client", random.uniform(1, 4), 200), ANSWER],
    "slow": lambda random: [REQUEST, Step("server", random.uniform(2, 4), 2_000)],
}
"""These connections last up to four seconds, which is still longer than a failover."""

pytestmark = pytest.mark.timeout(900)

needs_bird = pytest.mark.skipif(shutil.which("bird") is None, reason="BIRD is not installed (Debian: bird2)")


@pytest.mark.release
def test_no_brief_connection_is_harmed() -> None:
    assert_unharmed("floating", "power gap_then_pause drain_in_gap", BRIEF_PLANS, linger_s=1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("setup", "faults"),
    [
        ("floating", "kill pause power_twice fail_back cut_public edit"),
        ("pair", "power kill pause restart cut_public cut_private"),
        ("tc+tls+distant", "move_then_power restart node_death"),
        pytest.param("bgp", "power kill", marks=needs_bird),
        ("upgrade", "power"),
        pytest.param("bgp+upgrade", "power", marks=needs_bird),
    ],
)
def test_no_connection_is_harmed(setup: str, faults: str) -> None:
    assert_unharmed(setup, faults, PLANS)


@pytest.mark.release
@pytest.mark.parametrize(
    ("setup", "faults"),
    [
        ("floating", "gap_then_power gap_then_pause gap_then_return drain_in_gap stop_in_gap"),
        ("floating", "power_in_turn power_in_turn power_in_turn"),
        ("pair+tc+distant", "gap_then_power gap_then_return drain_in_gap"),
        pytest.param("bgp", "gap_then_power gap_then_pause drain_in_gap stop_in_gap", marks=needs_bird),
    ],
)
def test_missed_replication_misdirects_no_data(setup: str, faults: str) -> None:
    assert_unharmed(setup, faults, PLANS)


def assert_unharmed(setup: str, faults: str, plans: Plans, linger_s: float = 3) -> None:
    cluster = Cluster(lab_prefix("gale-chaos"), Setup.named(setup), SERVICES, Timeline())
    schedule = Schedule(seed=1, seconds=0, faults=faults.split(), gap_s=linger_s / 3, linger_s=linger_s, plans=plans)
    result = asyncio.run(run(cluster, schedule, FOLDER / f"test-{setup}"))
    assert result.passed, "\n\n".join([result.summary(), result.details(most=3), result.history()])
    assert result.timeline.moves >= len(schedule.faults) - 1
    assert {connection.service for connection in result.connections} == set(SERVICES)
