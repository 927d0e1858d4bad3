"""Tests real replicas whose syncs hang. tests/sim/outages/test_slow_disks.py tests what clients see meanwhile."""

import asyncio
import threading
from pathlib import Path

import pytest

from gale.core.outcome import Applied
from gale.raft.disk import Disk
from tests.raft.trio import announce, trio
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
