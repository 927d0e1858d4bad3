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
from tests.raft.disks import flipped
from tests.raft.trio import Trio, announce, passed
from tests.support.timeouts import WAIT_S, eventually


async def test_a_proposal_of_any_replica_reaches_all_three_and_returns_its_outcome(cluster: Trio) -> None:
    await cluster.leader()
    for number, (address, replica) in enumerate(list(cluster.running.items())):
        assert isinstance(await replica.propose(announce(address)), Applied)
        assert isinstance(await replica.propose(passed(address, f"n{number}", number)), Applied)
        assert await replica.propose(Drain(1, "nobody", True)) == Rejected("no node is called nobody")
    await cluster.all_know("n0", "n1", "n2")


@pytest.mark.parametrize("part", ["_replica", "leases"])
async def test_a_tick_that_keeps_raising_is_a_problem_until_it_works_again(
    single: Trio, tmp_path: Path, monkeypatch, part: str
) -> None:
    leader = await single.leader()
    monitor = ReplicaMonitor(leader, Mock(), Mock(), Mock(), tmp_path)
    with monkeypatch.context() as fault, capture_logs() as lines:
        fault.setattr(getattr(leader, part), "tick", tick := Mock(side_effect=KeyError(7)))
        await eventually(lambda: tick.call_count > 5)
        assert problems_by_code(monitor.conditions())["raft"].endswith("no changes: unexpected error KeyError(7)")
    assert [line["log_level"] for line in lines].count("error") == 1
    monkeypatch.setattr("gale.raft.consensus.WORKS_AGAIN_MS", 50)
    await eventually(lambda: not problems_by_code(monitor.conditions()))
    assert isinstance(await leader.propose(announce(leader._me)), Applied)


async def test_committed_commands_survive_the_stop_of_all(cluster: Trio) -> None:
    await cluster.fill()
    await cluster.stop(*cluster.quorum)
    for address in cluster.quorum:
        await cluster.start(address)
    await cluster.all_know("kept")


async def test_entries_after_a_snapshot_survive_a_crash_before_the_journal_is_truncated(single: Trio) -> None:
    """The snapshot is renamed first and the journal is truncated afterwards. The crash is between the two."""
    address = await single.fill()
    directory = single.directory_of(address)
    uncut = (directory / "journal").read_bytes()
    await single.compact(address)
    snapshot = (directory / "snapshot").read_bytes()
    await single.stop(address)

    (directory / "journal").write_bytes(uncut)
    (directory / "snapshot").unlink()
    again = await single.start(address)
    await single.leader()
    await again.propose(passed(address, "after", 2))
    await single.stop(address)
    (directory / "snapshot").write_bytes(snapshot)

    again = await single.start(address)
    await single.leader()
    assert {"kept", "after"} <= again.state.nodes.keys()


async def test_a_single_load_balancer_starts_on_its_snapshot_only_if_that_is_whole(single: Trio) -> None:
    address = await single.fill()
    before, snapshot = single.running[address].state, single.directory_of(address) / "snapshot"
    await single.compact(address)
    await single.stop(address)
    whole = snapshot.read_bytes()
    for damaged in (b"", whole[:-1], flipped(whole, 8 * 20)):
        snapshot.write_bytes(damaged)
        with pytest.raises(HostError, match=r"damaged: .*no other load balancer to copy it from"):
            await single.start(address)
    snapshot.unlink()
    with pytest.raises(HostError, match="missing, and the journal lacks the entries"):
        await single.start(address)
    snapshot.write_bytes(whole)
    await single.start(address)
    assert (await single.leader()).state == before


async def test_a_wiped_replica_copies_the_log_and_is_not_ready_before_it_has_all_of_it(cluster: Trio) -> None:
    """Otherwise its packet path would forget nodes, or send packets to nodes that have gone since."""
    first = await cluster.fill()
    lost, _ = cluster.others(first)
    await cluster.stop(lost)
    await cluster.compact(first)
    await cluster.running[first].propose(passed(first, "later", 2))
    shutil.rmtree(cluster.directory_of(lost))
    again = await cluster.start(lost)
    async with asyncio.timeout(WAIT_S):
        while not again.ready:  # noqa: ASYNC110  it must be checked in every turn
            await asyncio.sleep(0)
    assert {"kept", "later"} <= again.state.nodes.keys()
    await cluster.all_know("kept", "later")


@pytest.mark.thorough("it waits for a timeout")
async def test_without_a_majority_proposals_fail_and_the_leader_soon_appends_none(cluster: Trio) -> None:
    me = await cluster.fill()
    leader = cluster.running[me]
    for address in cluster.others(me):
        await cluster.kill(address)
    with pytest.raises(ConsensusError, match=r"not committed|not known to be committed"):
        await leader.propose(announce(me))
    await eventually(lambda: not leader.status().quorum)
    last_entry = leader.status().last_entry
    with pytest.raises(ConsensusError, match="there is no leader"):
        await leader.propose(announce(me))
    assert leader.status().last_entry == last_entry, "it would be committed when the others return"


async def test_a_port_in_use_is_one_line() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(HostError, match="Address already in use"):
            TcpStreams(address, (address,), Refusals("refused"))


@pytest.mark.thorough("its input is large")
async def test_proposals_of_one_turn_are_synced_together(cluster: Trio, monkeypatch: pytest.MonkeyPatch) -> None:
    me = await cluster.fill()
    leader = cluster.running[me]
    monkeypatch.setattr(os, "fdatasync", sync := Mock(wraps=os.fdatasync))
    for number in range(60):
        origin = ProposalId("10.9.9.9:9090", 1, number + 1)
        leader._replica.submit(Proposal(origin, passed(me, f"n{number}", 2 + number)), lambda outcome, reason: None)
    leader._tick_soon()
    await cluster.all_know(*(f"n{number}" for number in range(60)))
    assert sync.call_count < 60, "three replicas, sixty commands"
