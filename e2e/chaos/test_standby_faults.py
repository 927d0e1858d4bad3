"""Tests that no fault of a standby harms a connection, makes a client wait, or moves the address."""

import asyncio

import pytest

from e2e.chaos.cluster import Cluster
from e2e.chaos.faults import STANDBY_FAULT_ENDS, STANDBY_FAULTS
from e2e.chaos.records import NEVER
from e2e.chaos.run import FOLDER, Schedule, run

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.mark.parametrize("setup", ["pair", "floating"])
def test_clients_notice_no_fault_of_a_standby(setup: str) -> None:
    """Each fault happens twice, so that it hits both the Raft leader and a follower."""
    schedule = Schedule(seconds=0, faults=2 * STANDBY_FAULTS, rate=30, gap_s=1)
    result = asyncio.run(run(Cluster(setup), schedule, FOLDER / f"test-standby-{setup}"))
    assert result.passed, "\n\n".join([result.summary(), result.details(most=3), result.history()])
    assert len(result.timeline.between(0, NEVER, STANDBY_FAULT_ENDS)) == len(schedule.faults)
