"""Tests three real replicas on the loopback interface: commits, failover, restarts and admission of peers."""

import asyncio
import os
import shutil
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from gale.core.conditions import problems_by_code
from gale.core.state.commands import Drain, Proposal, ProposalId
from gale.core.state.outcome import Applied, Rejected
from gale.errors import ConsensusError, HostError
from gale.lb.cluster.replica_monitor import ReplicaMonitor
from gale.raft.tcp import TcpStreams
from gale.runtime.log import Refusals
from tests.raft.trio import announce, passed, trio
from tests.support.timeouts import WAIT_S, eventually


async def test_a_proposal_of_any_replica_reaches_all_three(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        await cluster.leader()
        for number, (address, replica) in enumerate(list(cluster.running.items())):
            assert isinstance(await replica.propose(announce(address)), Applied)
            assert isinstance(await replica.propose(passed(address, f"n{number}", number)), Applied)
        await cluster.all_know("n0", "n1", "n2")


@pytest.mark.parametrize("part", ["_replica", "leases"])
async def test_a_tick_that_keeps_raising_is_a_problem_until_it_works_again(
    tmp_path: Path, monkeypatch, part: str
) -> None:
    async with trio(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        monitor = ReplicaMonitor(leader, Mock(), Mock(), Mock(), tmp_path)
        with monkeypatch.context() as fault, capture_logs() as lines:
            fault.setattr(getattr(leader, part), "tick", tick := Mock(side_effect=KeyError(7)))
            await eventually(lambda: tick.call_count > 5)
            assert problems_by_code(monitor.conditions())["raft"].endswith("no changes: unexpected error KeyError(7)")
        assert [line["log_level"] for line in lines].count("error") == 1
        monkeypatch.setattr("gale.raft.consensus.WORKS_AGAIN_MS", 50)
        await eventually(lambda: not problems_by_code(monitor.conditions()))
        assert isinstance(await leader.propose(announce(leader._me)), Applied)


async def test_a_rejection_is_returned_as_an_outcome(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        outcome = await (await cluster.leader()).propose(Drain(1, "nobody", True))
        assert outcome == Rejected("no node is called nobody")


async def test_the_cluster_survives_its_leader_which_later_catches_up(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        first = str(leader.status().leader)
        await leader.propose(announce(first))
        await cluster.stop(first)
        second = await cluster.leader()
        assert isinstance(await second.propose(passed(first, "late", 1)), Applied)
        await cluster.start(first)
        await cluster.all_know("late")


async def test_committed_commands_survive_the_stop_of_all(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        first = str(leader.status().leader)
        await leader.propose(announce(first))
        await leader.propose(passed(first, "kept", 1))
        for address in cluster.quorum:
            await cluster.stop(address)
        for address in cluster.quorum:
            await cluster.start(address)
        await cluster.all_know("kept")


async def test_a_snapshot_carries_the_state_over_a_restart(tmp_path: Path) -> None:
    async with trio(tmp_path, size=1) as cluster:
        (address,) = cluster.quorum
        alone = await cluster.leader()
        await alone.propose(announce(address))
        await alone.propose(passed(address, "kept", 1))
        before = alone.state
        alone._replica.forceLogCompaction()
        snapshot = cluster.directory_of(address) / "snapshot"
        await eventually(snapshot.exists)
        await cluster.stop(address)
        again = await cluster.start(address)
        await cluster.leader()
        assert again.state == before


async def test_entries_after_a_snapshot_survive_a_crash_before_the_journal_is_truncated(tmp_path: Path) -> None:
    """The snapshot is renamed first and the journal is truncated afterwards. The crash is between the two."""
    async with trio(tmp_path, size=1) as cluster:
        (address,) = cluster.quorum
        directory = cluster.directory_of(address)
        alone = await cluster.leader()
        await alone.propose(announce(address))
        await alone.propose(passed(address, "before", 1))
        uncut = (directory / "journal").read_bytes()
        alone._replica.forceLogCompaction()
        await eventually((directory / "snapshot").exists)
        snapshot = (directory / "snapshot").read_bytes()
        await cluster.stop(address)

        (directory / "journal").write_bytes(uncut)
        (directory / "snapshot").unlink()
        again = await cluster.start(address)
        await cluster.leader()
        await again.propose(passed(address, "after", 2))
        await cluster.stop(address)
        (directory / "snapshot").write_bytes(snapshot)

        again = await cluster.start(address)
        await cluster.leader()
        assert {"before", "after"} <= again.state.nodes.keys()


async def test_a_single_load_balancer_does_not_start_on_a_damaged_snapshot(tmp_path: Path) -> None:
    async with trio(tmp_path, size=1) as cluster:
        (address,) = cluster.quorum
        directory = cluster.directory_of(address)
        alone = await cluster.leader()
        await alone.propose(announce(address))
        alone._replica.forceLogCompaction()
        await eventually(lambda: alone._replica.journal[0][1] > 1)
        await cluster.stop(address)
        whole = (directory / "snapshot").read_bytes()
        for damaged in (b"", whole[:-1], whole[:20] + bytes([whole[20] ^ 1]) + whole[21:]):
            (directory / "snapshot").write_bytes(damaged)
            with pytest.raises(HostError, match=r"damaged: .*no other load balancer to copy it from"):
                await cluster.start(address)
        (directory / "snapshot").unlink()
        with pytest.raises(HostError, match="missing, and the journal lacks the entries"):
            await cluster.start(address)


async def test_a_load_balancer_that_lost_everything_copies_the_log_from_the_others(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        first = str(leader.status().leader)
        await leader.propose(announce(first))
        await leader.propose(passed(first, "kept", 1))
        lost = next(address for address in cluster.quorum if address != first)
        await cluster.stop(lost)
        leader._replica.forceLogCompaction()
        snapshot = cluster.directory_of(first) / "snapshot"
        await eventually(snapshot.exists)
        await leader.propose(passed(first, "later", 2))
        shutil.rmtree(cluster.directory_of(lost))
        await cluster.start(lost)
        await cluster.all_know("kept", "later")


async def test_a_wiped_replica_is_not_ready_before_it_has_the_whole_log(tmp_path: Path) -> None:
    """Otherwise its packet path would forget nodes, or send packets to nodes that have gone since."""
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        first = str(leader.status().leader)
        await leader.propose(announce(first))
        await leader.propose(passed(first, "kept", 1))
        leader._replica.forceLogCompaction()
        await eventually((cluster.directory_of(first) / "snapshot").exists)
        lost = next(address for address in cluster.quorum if address != first)
        await cluster.stop(lost)
        shutil.rmtree(cluster.directory_of(lost))
        again = await cluster.start(lost)
        async with asyncio.timeout(WAIT_S):
            while not again.ready:  # noqa: ASYNC110  it must be checked in every turn
                await asyncio.sleep(0)
        assert "kept" in again.state.nodes


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_without_a_majority_a_proposal_ends_with_an_error(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        me = str(leader.status().leader)
        for address in cluster.quorum:
            if address != me:
                await cluster.stop(address)
        with pytest.raises(ConsensusError, match=r"not committed|not known to be committed"):
            await leader.propose(announce(me))
        await eventually(lambda: not leader.status().quorum)


@pytest.mark.thorough("it waits for a timeout")
async def test_a_leader_that_reports_no_quorum_appends_no_proposal(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        me = str(leader.status().leader)
        await leader.propose(announce(me))
        for address in set(cluster.quorum) - {me}:
            await cluster.kill(address)
        await eventually(lambda: not leader.status().quorum)
        last_entry = leader.status().last_entry
        with pytest.raises(ConsensusError, match="there is no leader"):
            await leader.propose(announce(me))
        assert leader.status().last_entry == last_entry, "it would be committed when the others return"


async def test_a_connection_from_an_unlisted_address_is_dropped_unread(tmp_path: Path) -> None:
    async with trio(tmp_path) as cluster:
        await cluster.leader()
        ip, _, port = cluster.quorum[0].partition(":")
        reader, writer = await asyncio.open_connection(ip, int(port), local_addr=("127.0.0.99", 0))
        async with asyncio.timeout(WAIT_S):
            assert await reader.read() == b""
        writer.close()


async def test_a_port_in_use_is_one_line(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(HostError, match="Address already in use"):
            TcpStreams(address, (address,), Refusals("refused"))


@pytest.mark.thorough("its input is large")
async def test_proposals_of_one_turn_are_synced_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with trio(tmp_path) as cluster:
        leader = await cluster.leader()
        me = str(leader.status().leader)
        await leader.propose(announce(me))
        synced: list[int] = []
        fdatasync = os.fdatasync

        def counted(descriptor: int) -> None:
            synced.append(descriptor)
            fdatasync(descriptor)

        monkeypatch.setattr(os, "fdatasync", counted)
        for number in range(60):
            origin = ProposalId("10.9.9.9:9090", 1, number + 1)
            leader._replica.submit(Proposal(origin, passed(me, f"n{number}", number)), lambda outcome, reason: None)
        leader._tick_soon()
        await cluster.all_know(*(f"n{number}" for number in range(60)))
        assert len(synced) < 60, "three replicas, sixty commands"
