"""Tests that snapshots are written in steps, and that only a complete one replaces the previous snapshot."""

from collections.abc import Iterator

import pytest
from pysyncobj.config import SERIALIZER_STATE

from gale.codec.log import LogCodec
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Passed
from gale.raft.disk import DiskError
from gale.raft.journal_format import Entry
from gale.raft.snapshots import Part, Snapshots
from tests.raft.disks import SeededDisk
from tests.unit.states import A, announce, applied, seen

BEFORE_LAST: Entry = (b"\1", 6, 2)
LAST: Entry = (b"\1", 7, 3)


class Owner:
    """An Owner stands in for the replica, and accepts every snapshot."""

    applied_index = 0

    def __init__(self, state: ClusterState) -> None:
        self.state = state

    def accepts_snapshot(self, state: ClusterState) -> bool:
        return True


@pytest.fixture(scope="module")
def state() -> ClusterState:
    observations = tuple(Passed(NodeInfo(f"n{i}", f"10.1.{i // 200}.{i % 200}"), 1) for i in range(600))
    return applied(ClusterState(), announce(A, leads=True), seen(A, *observations))


def written(disk: SeededDisk, state: ClusterState) -> Snapshots:
    snapshots = Snapshots(disk, LogCodec(), Owner(state))
    snapshots.serialize((None, LAST, BEFORE_LAST, ()), 6)
    steps = 0
    while (status := snapshots.checkSerializing())[0] == SERIALIZER_STATE.SERIALIZING:
        steps += 1
        assert "snapshot" not in disk.durable
    assert status == (SERIALIZER_STATE.SUCCESS, 6)
    assert steps > 1, "more than one step"
    return snapshots


def parts(snapshots: Snapshots) -> Iterator[Part]:
    while True:
        part = snapshots.getTransmissionData("peer")
        assert part is not None
        yield part
        if part[2]:
            return


def test_a_snapshot_that_is_sent_in_parts_arrives(state: ClusterState) -> None:
    source, disk = written(SeededDisk(), state), SeededDisk()
    target = Snapshots(disk, LogCodec(), Owner(ClusterState()))
    sent = list(parts(source))
    assert [target.setTransmissionData(part) for part in sent] == [False] * (len(sent) - 1) + [True]
    assert target.loaded == (state, BEFORE_LAST, LAST)
    assert list(parts(target)) == sent, "it can be passed on"


@pytest.mark.parametrize("fate", ["a bit flipped", "a part lost", "broken off and begun again", "older than ours"])
def test_only_a_complete_newer_snapshot_replaces_the_previous_one(state: ClusterState, fate: str) -> None:
    disk = SeededDisk()
    written(disk, state)
    before = disk.durable["snapshot"]
    owner = Owner(ClusterState())
    target = Snapshots(disk, LogCodec(), owner)
    target.load()
    assert target.loaded == (state, BEFORE_LAST, LAST)
    sent = list(parts(written(SeededDisk(), state)))
    match fate:
        case "a bit flipped":
            content, first, last = sent[1]
            sent[1] = content[:99] + bytes([content[99] ^ 1]) + content[100:], first, last
        case "a part lost":
            del sent[1]
        case "broken off and begun again":
            sent = sent[:2]
        case "older than ours":
            owner.applied_index = 7
    assert not any(target.setTransmissionData(part) for part in sent)
    assert disk.durable["snapshot"] == before
    owner.applied_index = 0
    assert [target.setTransmissionData(part) for part in parts(written(SeededDisk(), state))][-1]


def test_a_disk_that_fills_up_during_a_transfer_keeps_the_previous_snapshot(state: ClusterState) -> None:
    disk = SeededDisk()
    written(disk, state)
    before = disk.durable["snapshot"]
    target = Snapshots(disk, LogCodec(), Owner(ClusterState()))
    sent = list(parts(written(SeededDisk(), state)))
    target.setTransmissionData(sent[0])
    disk.full = True
    assert not any(target.setTransmissionData(part) for part in sent[1:-1])
    with pytest.raises(DiskError):
        target.setTransmissionData(sent[-1])
    disk.full = False
    assert disk.durable["snapshot"] == before
    assert [target.setTransmissionData(part) for part in sent][-1]
    assert disk.healthy


def test_a_full_disk_costs_a_snapshot_and_nothing_else(state: ClusterState) -> None:
    disk = SeededDisk()
    snapshots = Snapshots(disk, LogCodec(), Owner(state))
    snapshots.serialize((None, LAST, BEFORE_LAST, ()), 6)
    snapshots.checkSerializing()
    disk.full = True
    while (status := snapshots.checkSerializing()[0]) == SERIALIZER_STATE.SERIALIZING:
        pass
    assert status == SERIALIZER_STATE.FAILED
    assert disk.healthy
    assert "snapshot" not in disk.durable
    disk.full = False
    written(disk, state)


def test_an_interrupted_transfer_does_not_prevent_writing_a_snapshot(state: ClusterState) -> None:
    source, disk = written(SeededDisk(), state), SeededDisk()
    target = Snapshots(disk, LogCodec(), Owner(state))
    target.setTransmissionData(next(parts(source)))
    target.serialize((None, LAST, BEFORE_LAST, ()), 6)
    while (status := target.checkSerializing()[0]) == SERIALIZER_STATE.SERIALIZING:
        pass
    assert status == SERIALIZER_STATE.SUCCESS
    assert disk.durable["snapshot"]
