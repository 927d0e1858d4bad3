"""Tests with real replicas that one load balancer can grow to two or three, and that three can shrink to one."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

from gale.core.replication.next_proposal import next_proposal
from gale.errors import ConsensusError
from gale.raft.consensus import RaftConsensus
from gale.raft.disk import Disk
from tests.raft.trio import Trio, announce, passed
from tests.rpc.certificates import Folder
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("it waits for real timers")


class Growing(Trio):
    """Growing is a cluster whose load balancers propose what gale/core/replication/next_proposal.py says is due."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.quorum = tuple(sorted(self.quorum))
        self._proposers: dict[str, asyncio.Task[None]] = {}

    async def run(self, address: str, members: tuple[str, ...]) -> RaftConsensus:
        """Start a load balancer with this list, or restart it if it runs."""
        if address in self.running:
            await self.end(address)
        consensus = await self.start(address, members=members)
        self._proposers[address] = asyncio.create_task(self._propose_what_is_due(address, consensus, members))
        return consensus

    async def end(self, address: str, *, killed: bool = False) -> None:
        self._proposers.pop(address).cancel()
        await (self.kill if killed else self.stop)(address)

    async def in_force(self, *members: str) -> None:
        await eventually(lambda: all(peer.state.members == tuple(sorted(members)) for peer in self.running.values()))
        await self.leader()

    async def _propose_what_is_due(self, address: str, consensus: RaftConsensus, members: tuple[str, ...]) -> None:
        me = replace(announce(address), members=tuple(sorted(members)), leads=False)
        while True:
            status = consensus.status()
            if status.quorum and not status.learner:
                leads = status.leader == address
                proposal = next_proposal(consensus.state, me, leads=leads, connected=status.connected, time_ms=1)
                with suppress(ConsensusError):
                    await (consensus.propose(proposal) if proposal else asyncio.sleep(0))
            await asyncio.sleep(0.01)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Growing]:
    growing = Growing(tmp_path)
    yield growing
    for address in list(growing.running):
        await growing.end(address)


async def started_alone(cluster: Growing, address: str) -> None:
    alone = await cluster.run(address, (address,))
    await cluster.in_force(address)
    await alone.propose(passed(address, "kept", 1))


@pytest.mark.parametrize("order", [*permutations(range(2)), *permutations(range(3))])
async def test_one_becomes_several_in_any_order(cluster: Growing, order: tuple[int, ...]) -> None:
    members = cluster.quorum[: len(order)]
    first = members[len(order) // 2]
    await started_alone(cluster, first)
    for position in order:
        await cluster.run(members[position], members)
        await asyncio.sleep(0.5)
        assert "kept" in cluster.running[first].state.nodes
    await cluster.in_force(*members)
    await cluster.all_know("kept")
    await cluster.end((await cluster.leader()).status().leader or "", killed=True)
    if len(members) == 3:
        rest = await cluster.leader()
        await rest.propose(passed(members[0], "later", 2))
        await cluster.all_know("kept", "later")


async def test_new_ones_wait_for_the_first_over_tls(cluster: Growing, tmp_path: Path) -> None:
    """The first load balancer rejects the new ones even before the TLS handshake."""
    cluster.credentials = Folder(tmp_path / "certificates").load_balancer()
    first, *new = cluster.quorum
    await started_alone(cluster, first)
    for address in (*new, first):
        await cluster.run(address, cluster.quorum)
        await asyncio.sleep(0.5)
    await cluster.in_force(*cluster.quorum)
    await cluster.all_know("kept")


async def test_the_first_keeps_deciding_while_the_new_ones_are_down(cluster: Growing) -> None:
    first = cluster.quorum[0]
    await started_alone(cluster, first)
    for _ in range(2):
        alone = await cluster.run(first, cluster.quorum)
        await cluster.leader()
        await alone.propose(passed(first, "later", 2))
    assert alone.state.members == (first,)


async def test_three_become_one_and_three_again(cluster: Growing) -> None:
    first, second, third = cluster.quorum
    await started_alone(cluster, first)
    for address in cluster.quorum:
        await cluster.run(address, cluster.quorum)
    await cluster.in_force(*cluster.quorum)
    await cluster.end(third)
    for address in (first, second):
        await cluster.run(address, (first, second))
    await cluster.in_force(first, second)
    await cluster.end(second)
    await cluster.run(first, (first,))
    await cluster.in_force(first)
    await cluster.all_know("kept")


async def test_a_list_in_force_is_known_after_a_kill(cluster: Growing, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the first could decide alone by the previous list, while the others decide without it."""
    first, second, _ = cluster.quorum
    await started_alone(cluster, first)
    start = Disk.start_replacement

    def slowly(disk: Disk, name: str) -> None:
        time.sleep(0.1 if disk.path == cluster.directory_of(first) else 0)
        start(disk, name)

    monkeypatch.setattr(Disk, "start_replacement", slowly)
    for address in (second, first):
        await cluster.run(address, (first, second))
    await cluster.in_force(first, second)
    unfinished = shutil.ignore_patterns("*.new")  # The disk's thread may rename such a file during the copy.
    as_killed = shutil.copytree(cluster.directory_of(first), cluster.directory / "as killed", ignore=unfinished)
    await cluster.end(first)
    await cluster.end(second)
    shutil.rmtree(cluster.directory_of(first))
    as_killed.rename(cluster.directory_of(first))
    again = await cluster.run(first, (first, second))
    assert again.state.members == (first, second)
    await asyncio.sleep(1.0)
    assert not again.status().quorum
