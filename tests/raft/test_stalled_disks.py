"""Tests real replicas whose syncs hang. tests/sim/outages/test_slow_disks.py tests what clients see meanwhile."""

import asyncio
import threading
import time
from pathlib import Path

import pytest

from gale.core.state.commands import Barrier
from gale.core.state.outcome import Applied
from gale.raft.disk import Disk
from gale.raft.journal import Journal
from tests.raft.trio import Trio, announce, trio
from tests.support.timeouts import WAIT_S, eventually


@pytest.mark.thorough("it waits until the disk counts as slow")
@pytest.mark.parametrize("size", [1, 2])
async def test_an_entry_is_neither_sent_nor_applied_before_its_sync_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    async with trio(tmp_path, size) as cluster:
        leader, thawed, sync = await cluster.leader(), threading.Event(), Disk.sync
        await eventually(lambda: leader._replica.settled)
        before = leader.status()
        monkeypatch.setattr(Disk, "sync", lambda disk, name: (thawed.wait(WAIT_S), sync(disk, name)))
        proposing = asyncio.create_task(leader.propose(announce(str(before.leader))))
        await eventually(lambda: "its disk is slow" in leader.status().slow_disk)
        for replica in cluster.running.values():
            assert replica.state.reference is None
            assert replica is leader or replica.status().last_entry == before.last_entry
        thawed.set()
        assert isinstance(await proposing, Applied)


@pytest.mark.thorough("it keeps a disk busy")
async def test_a_follower_stops_although_the_leader_keeps_its_slow_disk_busy(cluster: Trio) -> None:
    leader = await cluster.leader()
    address = next(address for address, replica in cluster.running.items() if replica is not leader)
    disk, batches = cluster.running[address]._recovery._disk, []
    disk.sync = lambda name: (batches.append(name), time.sleep(0.3), Disk.sync(disk, name))
    for _ in range(3):
        await leader.propose(Barrier(1))
    stopping = asyncio.create_task(cluster.stop(address))
    batches.clear()
    while not (await asyncio.wait([stopping], timeout=0.05))[0] and len(batches) < 20:
        await leader.propose(Barrier(1))
    assert stopping.done()
    assert disk.writes.done == disk.writes.submitted


async def test_an_optional_write_of_the_commit_index_does_not_replace_a_required_one(tmp_path: Path) -> None:
    journal = Journal(Disk(tmp_path))
    for index in (1, 2):
        journal.add(b"1", index, 0)
    journal.write_in_background(lambda: None)
    journal.setRaftCommitIndex(2)
    journal.onOneSecondTimer()
    journal.store_commit_index()
    assert journal.writes.done < journal.writes.submitted
    await journal.writes.drain()
    journal._destroy()
