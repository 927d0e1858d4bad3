"""Tests that snapshots are written in steps, and that only a complete one replaces the previous snapshot."""

import random
from collections.abc import Iterator

import pytest
from pysyncobj.config import SERIALIZER_STATE

from gale.codec.log import LogCodec
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Passed
from gale.raft.disk import DiskError
from gale.raft.journal_format import Entry
from gale.raft.snapshots import Part, Snapshots
from tests.raft.disks import flipped
from tests.sim.disk import Drive, SimDisk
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


@pytest.fixture
def drive() -> Drive:
    return Drive(random.Random(1))


def write(snapshots: Snapshots, drive: Drive) -> tuple[int, int]:
    """Let the first snapshot be written, which must take several steps and appear only in the last one."""
    steps = 0
    while (status := snapshots.checkSerializing())[0] == SERIALIZER_STATE.SERIALIZING:
        steps += 1
        assert not drive.file("snapshot")
    assert steps > 1 or drive.full
    return status


def written(drive: Drive, state: ClusterState) -> Snapshots:
    snapshots = Snapshots(SimDisk(drive, "/state"), LogCodec(), Owner(state))
    snapshots.serialize((None, LAST, BEFORE_LAST, ()), 6)
    assert write(snapshots, drive) == (SERIALIZER_STATE.SUCCESS, 6)
    return snapshots


def parts(snapshots: Snapshots) -> Iterator[Part]:
    while True:
        part = snapshots.getTransmissionData("peer")
        assert part is not None
        yield part
        if part[2]:
            return


@pytest.fixture
def sent(state: ClusterState) -> list[Part]:
    """Provide the parts that a peer sends of its snapshot."""
    return list(parts(written(Drive(random.Random(1)), state)))


def test_a_snapshot_that_is_sent_in_parts_arrives(state: ClusterState, drive: Drive, sent: list[Part]) -> None:
    target = Snapshots(SimDisk(drive, "/state"), LogCodec(), Owner(ClusterState()))
    assert [target.setTransmissionData(part) for part in sent] == [False] * (len(sent) - 1) + [True]
    assert target.loaded == (state, BEFORE_LAST, LAST)
    assert list(parts(target)) == sent, "it can be passed on"


@pytest.mark.parametrize("fate", ["a bit flipped", "a part lost", "broken off and begun again", "older than ours"])
def test_only_a_complete_newer_snapshot_replaces_the_previous_one(
    state: ClusterState, drive: Drive, sent: list[Part], fate: str
) -> None:
    written(drive, state)
    before, owner, received = drive.snapshot()["snapshot"], Owner(ClusterState()), sent[:]
    target = Snapshots(SimDisk(drive, "/state"), LogCodec(), owner)
    target.load()
    assert target.loaded == (state, BEFORE_LAST, LAST)
    match fate:
        case "a bit flipped":
            content, first, last = sent[1]
            received[1] = flipped(content, 8 * 99), first, last
        case "a part lost":
            del received[1]
        case "broken off and begun again":
            received = sent[:2]
        case "older than ours":
            owner.applied_index = 7
    assert not any(target.setTransmissionData(part) for part in received)
    assert drive.file("snapshot").durable == before
    owner.applied_index = 0
    assert [target.setTransmissionData(part) for part in sent][-1]


def test_a_disk_that_fills_up_during_a_transfer_keeps_the_previous_snapshot(
    state: ClusterState, drive: Drive, sent: list[Part]
) -> None:
    written(drive, state)
    before, disk = drive.snapshot()["snapshot"], SimDisk(drive, "/state")
    target = Snapshots(disk, LogCodec(), Owner(ClusterState()))
    target.setTransmissionData(sent[0])
    drive.full = True
    assert not any(target.setTransmissionData(part) for part in sent[1:-1])
    with pytest.raises(DiskError):
        target.setTransmissionData(sent[-1])
    drive.full = False
    assert drive.file("snapshot").durable == before
    assert [target.setTransmissionData(part) for part in sent][-1]
    assert disk.healthy


def test_a_full_disk_costs_a_snapshot_and_nothing_else(state: ClusterState, drive: Drive) -> None:
    snapshots = Snapshots(disk := SimDisk(drive, "/state"), LogCodec(), Owner(state))
    snapshots.serialize((None, LAST, BEFORE_LAST, ()), 6)
    snapshots.checkSerializing()
    drive.full = True
    assert write(snapshots, drive)[0] == SERIALIZER_STATE.FAILED
    assert disk.healthy
    assert not drive.file("snapshot")
    drive.full = False
    written(drive, state)


def test_an_interrupted_transfer_does_not_prevent_writing_a_snapshot(
    state: ClusterState, drive: Drive, sent: list[Part]
) -> None:
    target = Snapshots(SimDisk(drive, "/state"), LogCodec(), Owner(state))
    target.setTransmissionData(sent[0])
    target.serialize((None, LAST, BEFORE_LAST, ()), 6)
    assert write(target, drive)[0] == SERIALIZER_STATE.SUCCESS
    assert drive.file("snapshot").durable
