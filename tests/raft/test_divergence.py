"""Tests that replicas report a diverged state or a failing disk, and that the majority's state wins."""

import asyncio
import errno
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gale.codec.backup import unpack_backup
from gale.core.state.commands import Barrier
from gale.core.state.outcome import Applied
from gale.core.steps import at_once
from gale.raft import comparison, consensus, disk, recovery, replica, transport
from tests.raft.trio import Trio, announce, passed
from tests.support.timeouts import eventually


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "REPORT_PINGS", 1)
    monkeypatch.setattr(comparison, "QUIET_S", 0.05)
    monkeypatch.setattr(comparison, "CONFIRM_S", 0.15)
    monkeypatch.setattr(recovery, "DISK_QUIET_S", 0.3)


async def add(cluster: Trio, name: str, number: int) -> None:
    leader = await cluster.leader()
    await leader.propose(announce(leader._me))
    await leader.propose(replace(passed(leader._me, name, number), time_ms=100 * number))
    await cluster.all_know(name)


async def compact(cluster: Trio, *addresses: str) -> None:
    await cluster.all_know()
    for address in addresses:
        cluster.running[address]._replica.forceLogCompaction()
    await eventually(lambda: all(len(cluster.running[address]._replica.journal) == 2 for address in addresses))


def kept_nodes(cluster: Trio, address: str) -> list[set[str]]:
    """Return the nodes in each backup that a replica has made of a state that it replaced."""
    files = cluster.directory_of(address).glob("replaced-*.backup")
    return [set(at_once(unpack_backup(file.read_bytes())).state.nodes) for file in files]


async def compared(cluster: Trio) -> None:
    """Wait until every replica has every other's digest for the last entry, and has found no difference."""

    def done() -> bool:
        replicas = [running._replica for running in cluster.running.values()]
        reports = [report for peer in replicas for report in peer.comparison.reports.values()]
        indexes = {report.digests[-1].index if report.digests else 0 for report in reports}
        complete = len(reports) == len(replicas) * (len(replicas) - 1) and indexes == {replicas[0].applied_index}
        return complete and not any(peer.comparison.differing for peer in replicas)

    await eventually(done, "equal digests")


def lose_nodes(cluster: Trio, address: str) -> None:
    faulty = cluster.running[address]._replica
    faulty.state = replace(faulty.state, nodes={}, addresses={})


@pytest.mark.thorough("it waits for elections")
@pytest.mark.parametrize("history", ["logs", "compacted and ahead", "compacted and behind", "in a higher term"])
async def test_a_replica_backs_up_its_state_and_follows_two_that_were_rolled_back(
    cluster: Trio, tmp_path: Path, history: str
) -> None:
    *two, third = cluster.quorum
    await add(cluster, "common", 1)
    await eventually(lambda: not any(replica.status().learner for replica in cluster.running.values()))
    for address in two:
        await cluster.running[address]._writes.drain()
        shutil.copytree(cluster.directory_of(address), tmp_path / f"old-{address}")
    for number in range(2, 8 if history == "compacted and ahead" else 3):
        await add(cluster, "before", number)
        await (await cluster.leader()).propose(Barrier(1))
    if history != "logs":
        await compact(cluster, third)
    if history == "in a higher term":
        cluster.running[third]._replica._SyncObj__setCurrentTerm(50, None)
    for address in (third, *two):
        await cluster.kill(address)
    for address in two:
        shutil.rmtree(cluster.directory_of(address))
        shutil.copytree(tmp_path / f"old-{address}", cluster.directory_of(address))
        await cluster.start(address)
    await add(cluster, "after", 9)
    if history == "compacted and behind":
        for _ in range(10):
            await (await cluster.leader()).propose(Barrier(1))
        await compact(cluster, *two)
    with capture_logs() as lines:
        late = await cluster.start(third)
        await eventually(lambda: late.status().replacements)
    await cluster.all_know("common", "after")
    assert [kept_nodes(cluster, address) for address in cluster.quorum] == [[], [], [{"common", "before"}]]
    assert any("has diverged" in line["event"] and line["log_level"] == "error" for line in lines)
    assert not [line for line in lines if line["log_level"] == "critical"]
    await eventually(lambda: not late.status().learner)
    await compared(cluster)
    await cluster.kill(two[0])  # Now the third one is needed for a majority.
    await add(cluster, "last", 10)


@pytest.mark.parametrize(
    "leads", [True, pytest.param(False, marks=pytest.mark.thorough("one case is enough for most"))]
)
async def test_a_state_that_differs_although_the_logs_agree_is_replaced(cluster: Trio, leads: bool) -> None:
    await add(cluster, "web", 1)
    leader = await cluster.leader()
    faulty = next(running for running in cluster.running.values() if (running is leader) == leads)
    lose_nodes(cluster, faulty._me)
    await leader.propose(Barrier(1))
    served = []

    def replaced() -> int:
        served.append(faulty.state.reference)
        return faulty.status().replacements

    await eventually(replaced)
    assert all(served), "it must not serve the empty state while it is filled"
    await cluster.all_know("web")
    assert kept_nodes(cluster, faulty._me) == [set()]
    assert sum(running.status().replacements for running in cluster.running.values()) == 1


@pytest.mark.thorough("it waits for something not to happen")
async def test_without_a_majority_against_it_no_replica_drops_its_state(cluster: Trio) -> None:
    await add(cluster, "web", 1)
    leader = await cluster.leader()
    faulty, absent = (running for running in cluster.running.values() if running is not leader)
    await cluster.kill(absent._me)
    lose_nodes(cluster, faulty._me)
    await leader.propose(Barrier(1))
    await eventually(lambda: faulty.status().diverged and leader.status().diverged)
    assert "nodes differ after entry" in faulty.status().outdated
    assert not leader.status().outdated, "clients need one of the two"
    await asyncio.sleep(0.5)
    assert not any(kept_nodes(cluster, address) for address in cluster.quorum)
    await cluster.start(absent._me)
    await eventually(lambda: faulty.status().replacements)
    await cluster.all_know("web")


@pytest.mark.thorough("it restarts replicas")
async def test_comparing_writes_nothing_and_raises_no_alarm_after_snapshots(
    cluster: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, _ = cluster.quorum
    for number, name in enumerate(("z", "a", "m"), 1):
        await add(cluster, name, number)
    await compact(cluster, first)
    await cluster.stop(first)
    await cluster.start(first)
    await add(cluster, "b", 4)
    await compared(cluster)
    logged = [running._replica.logged_index for running in cluster.running.values()]
    await asyncio.sleep(0.5)
    assert logged == [running._replica.logged_index for running in cluster.running.values()]
    # Another version may have other fields, and an older one closes the connection at an unknown frame.
    await cluster.stop(second)
    monkeypatch.setattr("gale.__version__", "99.0.0")
    other = await cluster.start(second)
    await add(cluster, "c", 5)
    await asyncio.sleep(0.5)
    assert not other._replica.comparison.reports
    assert second not in cluster.running[first]._replica.comparison.reports
    assert not any(kept_nodes(cluster, address) for address in cluster.quorum)


@pytest.mark.thorough("it waits for the disk's next probe")
async def test_a_follower_with_a_full_disk_reports_it_and_catches_up_afterwards(
    cluster: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add(cluster, "web", 1)
    leader = await cluster.leader()
    full = next(running for running in cluster.running.values() if running is not leader)
    write = disk._write

    def unless_full(descriptor: int, offset: int, content: bytes) -> None:
        if descriptor in full._recovery._disk._files.values():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(descriptor, offset, content)

    with capture_logs() as lines, monkeypatch.context() as patch:
        patch.setattr(disk, "_write", unless_full)
        await leader.propose(passed(leader._me, "db", 2))
        await eventually(lambda: "No space left on device" in full.status().outdated)
        await asyncio.sleep(0.5)
        assert full.status().disk
        assert full.leases.outdated
    assert len([line for line in lines if "disk" in line["event"]]) == 1
    assert not leader.status().disk
    await cluster.all_know("db")
    await eventually(lambda: not full.status().disk and not full.status().outdated)


async def test_a_proposal_waits_for_an_entry_that_takes_long_to_apply(
    single: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowly(*arguments):
        end_s = time.monotonic() + 0.6
        while time.monotonic() < end_s:
            yield
        return (yield from apply_in_steps(*arguments))

    apply_in_steps = replica.apply_in_steps
    leader = await single.leader()
    monkeypatch.setattr(replica, "apply_in_steps", slowly)
    monkeypatch.setattr(consensus, "PROPOSAL_S", 0.3)
    monkeypatch.setattr(consensus, "ATTEMPT_S", 0.1)
    logged = leader._replica.logged_index
    assert isinstance(await leader.propose(announce(leader._me)), Applied)
    assert leader._replica.logged_index == logged + 1
