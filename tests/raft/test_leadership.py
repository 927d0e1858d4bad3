"""Tests elections, learners and ignored peers on real replicas with cut links, lost files and other configurations."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from gale.core.cluster.handshake import Hello, compare_hellos
from gale.core.config.shared_config import HealthPolicy
from gale.errors import ConfigError
from gale.raft.voting import ELECTION_MAX_S, LogPosition, library_s, would_vote
from tests.raft.trio import SHARED, Trio, announce, passed
from tests.support.ports import free_addresses
from tests.support.timeouts import eventually


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_a_follower_that_comes_back_deposes_nobody(cluster: Trio) -> None:
    first = await cluster.fill()
    away, stays = cluster.others(first)
    cluster.streams[away].cut = True
    await asyncio.sleep(2.5)
    await cluster.running[first].propose(passed(first, "meanwhile", 2))
    before = cluster.running[stays].status()
    cluster.streams[away].cut = False
    await cluster.all_know("meanwhile")
    await asyncio.sleep(0.7)
    after = cluster.running[stays].status()
    assert (after.leader, after.term) == (before.leader, before.term)


async def test_a_follower_that_stalls_within_a_tick_does_not_skip_the_prevote(cluster: Trio) -> None:
    first = await cluster.fill()
    replica = next(running for address, running in cluster.running.items() if address != first)._replica
    term, tick = replica.term, replica.doTick

    def late(wait_s: float) -> None:
        with mock.patch("pysyncobj.syncobj.monotonicTime", return_value=library_s() + 2 * ELECTION_MAX_S):
            tick(wait_s)

    with mock.patch.object(replica, "doTick", late):
        replica.tick()
    assert replica.term == term


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_a_majority_that_lost_its_logs_does_not_start_a_new_one(cluster: Trio) -> None:
    """The third replica's entries would be lost. Only replicas that never had a log may start one."""
    first = await cluster.fill()
    losers = cluster.others(first)
    for address in losers:
        await cluster.compact(address)
        await cluster.kill(address)
        (cluster.directory_of(address) / "snapshot").unlink()
    await cluster.kill(first)
    for address in losers:
        await cluster.start(address)
    await asyncio.sleep(1.5)
    assert all(replica.status().learner for replica in cluster.running.values())


@pytest.mark.thorough("it waits for timeouts or several elections")
@pytest.mark.parametrize("loss", ["damaged", "missing", "everything"])
async def test_a_replica_that_lost_its_log_votes_only_after_catching_up(cluster: Trio, loss: str) -> None:
    first = await cluster.fill()
    lost, other = cluster.others(first)
    await cluster.compact(first)
    await cluster.compact(lost)
    await cluster.stop(lost)
    snapshot = cluster.directory_of(lost) / "snapshot"
    if loss == "damaged":
        snapshot.write_bytes(snapshot.read_bytes()[:-1])
    elif loss == "missing":
        snapshot.unlink()
    else:
        shutil.rmtree(cluster.directory_of(lost))
    await cluster.kill(first)
    again = await cluster.start(lost)
    await asyncio.sleep(1.5)
    assert again.status().learner
    assert not cluster.running[other].status().quorum, "with its vote, what only the two others knew could be lost"
    await cluster.start(first)
    await cluster.all_know("kept")
    await eventually(lambda: not again.status().learner)
    await cluster.kill(first)
    await cluster.leader()


async def test_a_new_cluster_starts_with_any_two_of_three(tmp_path: Path) -> None:
    cluster = Trio(tmp_path)
    alone = await cluster.start(cluster.quorum[0])
    try:
        await asyncio.sleep(0.8)
        assert alone.status().learner
        await cluster.start(cluster.quorum[1])
        await cluster.fill()
        third = await cluster.start(cluster.quorum[2])
        await cluster.all_know("kept")
        await eventually(lambda: not third.status().learner)
    finally:
        await cluster.stop(*cluster.running)


async def test_another_configuration_is_ignored_on_both_sides_only_where_one_is_enforced(cluster: Trio) -> None:
    different = replace(SHARED, health=HealthPolicy(2))
    first = await cluster.fill()
    apart, _ = cluster.others(first)
    await cluster.stop(apart)
    odd = await cluster.start(apart, shared=different, enforces=True)
    await eventually(lambda: len(odd.status().ignored) == 2)
    assert f"node_health.checks_before_routing is 1 at {first} and 2 at {apart}" in odd.status().ignored[first]
    await eventually(lambda: apart in cluster.running[first].status().ignored)
    seen = cluster.running[first].status()
    assert f"it enforces a single one: node_health.checks_before_routing is 2 at {apart}" in seen.ignored[apart]
    assert seen.quorum
    assert not odd.status().quorum
    await cluster.running[first].propose(passed(first, "later", 2))
    assert "later" not in odd.state.nodes
    await cluster.stop(apart)
    await cluster.start(apart)
    await cluster.all_know("later")
    await eventually(lambda: not cluster.running[first].status().ignored)
    await cluster.stop(apart)
    odd = await cluster.start(apart, shared=different)
    await eventually(lambda: all(apart in cluster.running[peer].status().connected for peer in cluster.others(apart)))
    await eventually(lambda: odd.status().quorum)
    assert not any(peer.status().differs or peer.status().ignored for peer in cluster.running.values())


async def test_a_new_hello_is_compared_again_and_deposes_nobody(cluster: Trio) -> None:
    first = await cluster.fill()
    term = cluster.running[first].status().term
    other = replace(SHARED, health=HealthPolicy(2))
    longer = tuple(sorted((*cluster.quorum, *free_addresses(1))))
    hellos = {address: Hello(address, longer, other) for address in cluster.quorum}
    peers = cluster.running[first]._replica.transport._peers.values()
    connections = [peer.stream for peer in peers]
    cluster.running[first].introduce(hellos.pop(first))
    await eventually(lambda: cluster.running[first].status().differs.keys() == hellos.keys())
    await eventually(lambda: all(first in cluster.running[apart].status().differs for apart in hellos))
    for apart, hello in hellos.items():
        cluster.running[apart].introduce(hello)
    await eventually(lambda: not any(running.status().differs for running in cluster.running.values()))
    assert {running.status().leader for running in cluster.running.values()} == {first}
    assert cluster.running[first].status().term == term
    assert [peer.stream for peer in peers] == connections, "without them there is no quorum"
    cluster.running[first].introduce(Hello(first, tuple(sorted(cluster.quorum)), SHARED, enforces=True))
    await eventually(lambda: all(first in cluster.running[apart].status().ignored for apart in hellos))


async def test_lists_may_differ_by_one_member_while_they_change_and_not_by_two(cluster: Trio) -> None:
    leader = await cluster.leader()
    for address in cluster.quorum:
        await leader.propose(replace(announce(address), members=tuple(sorted(cluster.quorum))))
    await cluster.all_know()
    apart = cluster.quorum[0]
    await cluster.kill(apart)
    fourth, fifth = free_addresses(2)
    with pytest.raises(ConfigError, match="change one at a time"):
        await cluster.start(apart, members=(*cluster.quorum, fourth, fifth))
    changing = await cluster.start(apart, members=(*cluster.quorum, fourth))
    await cluster.leader()
    other = next(replica for address, replica in cluster.running.items() if address != apart)
    await eventually(lambda: other.status().differs.get(apart) == f"it lists {fourth} too")
    await eventually(lambda: set(changing.status().differs.values()) == {f"it does not list {fourth}"})


def test_both_sides_of_a_handshake_reach_the_same_result() -> None:
    local = Hello("a", ("a", "b", "c"), SHARED, birth="1 a", alone=True)
    for remote in (
        Hello("b", ("a", "b", "c"), SHARED),
        Hello("b", ("a", "b", "c"), replace(SHARED, health=HealthPolicy(9))),
        Hello("b", ("a", "b", "c"), replace(SHARED, health=HealthPolicy(9)), enforces=True),
        Hello("b", ("a", "b", "c", "d"), SHARED),
        Hello("b", ("a", "b", "c", "d", "e"), SHARED),
        Hello("b", ("a", "b", "d"), SHARED),
        Hello("b", ("a", "b", "c"), SHARED, birth="2 b"),
        Hello("b", ("a", "b", "c"), SHARED, begins=True),
    ):
        here, there = compare_hellos(local, remote), compare_hellos(remote, local)
        assert (bool(here.ignored), bool(here.differs)) == (bool(there.ignored), bool(there.differs))


@pytest.mark.parametrize(
    ("candidate", "has_leader", "yes"),
    [
        (LogPosition(5, 4, 10), False, True),
        (LogPosition(5, 4, 10), True, False),
        (LogPosition(5, 4, 9), False, False),
        (LogPosition(5, 3, 99), False, False),
        (LogPosition(4, 4, 10), False, False),
        (LogPosition(6, 1, 1), True, True),
    ],
)
def test_which_candidates_get_a_prevote(candidate: LogPosition, has_leader: bool, yes: bool) -> None:
    assert would_vote(candidate, LogPosition(5, 4, 10, has_leader)) == yes
