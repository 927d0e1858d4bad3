"""Tests how soon leaders change. The times are virtual, so the speed of the test machine does not matter."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.sim.cluster import Cluster, Setting
from tests.sim.machine import Machine
from tests.sim.nemesis import links_between
from tests.support.sampling import first_of

QUIET = Setting(weights={"flap": 1}, faults_a_second=1e-9, seconds=6.0)
BEGIN_S = 2.0
SEEDS = first_of(3, start=1)

pytestmark = [pytest.mark.thorough("it simulates several clusters"), pytest.mark.parametrize("seed", SEEDS)]


def play(cluster: Cluster, scene: Callable[[Machine, list[Machine]], Awaitable[None]]) -> None:
    """Run the cluster, and call `scene` with the leader and the followers once it has settled."""

    async def later() -> None:
        await asyncio.sleep(BEGIN_S)
        machines = list(cluster.machines.values())
        (leader,) = (machine for machine in machines if machine.status().leader == machine.address)
        await scene(leader, [machine for machine in machines if machine is not leader])

    played = cluster.outside.create_task(later())
    cluster.run()
    played.result()


def test_a_leader_that_is_cut_off_steps_down_and_catches_up_soon(seed: int) -> None:
    cluster = Cluster(seed, QUIET)

    async def scene(leader: Machine, others: list[Machine]) -> None:
        links = links_between(leader, others)
        cluster.network.block(*links)
        await asyncio.sleep(0.7)
        assert not leader.status().quorum
        await asyncio.sleep(1.3)
        missed = others[0].status().applied_index
        assert leader.status().applied_index < missed
        cluster.network.unblock(*links)
        await asyncio.sleep(2.0)
        assert leader.status().applied_index >= missed

    play(cluster, scene)


def test_a_leader_that_is_stopped_hands_over_before_any_election_timeout(seed: int) -> None:
    async def scene(leader: Machine, others: list[Machine]) -> None:
        term = leader.status().term
        leader.stop()
        await asyncio.sleep(0.25)
        (successor,) = {other.status().leader for other in others}
        assert successor not in (None, leader.address)
        assert {other.status().term for other in others} == {term + 1}

    play(Cluster(seed, QUIET), scene)
