"""Tests that every load balancer accepts the entries that any one of them puts into the log."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gale.codec import raft_messages
from gale.codec.log import LogCodec
from gale.core.replication.log_limits import ENTRY_MAX
from gale.core.state.commands import AuditInfo, Barrier, Drain, Proposal, ProposalId, Report, Unban
from gale.core.state.outcome import Applied
from gale.errors import ConsensusError
from gale.raft.disk import Disk
from gale.raft.journal import Journal
from gale.raft.replica import COMMAND, Replica
from gale.raft.transport import FRAME_MAX
from tests.raft.trio import Trio, announce
from tests.support.timeouts import WAIT_S
from tests.unit.strategies import commands, observations

LENGTHS = st.integers(0, 2 * ENTRY_MAX)


def submitted(proposal: Proposal) -> bytes:
    """Return the entry that a leader logs for a proposal. Raises ValueError if it is too long."""
    logged: list[bytes] = []
    replica: Any = SimpleNamespace(
        has_peers=True,
        _codec=LogCodec(),
        _applyCommand=lambda command, _, kind: logged.append(bytes([kind]) + command),
    )
    Replica.submit(replica, proposal, lambda outcome, reason: None)
    return logged[0]


proposals = st.builds(
    Proposal,
    st.builds(
        ProposalId, st.text(st.characters(codec="utf-8"), max_size=50), st.integers(0, 1 << 63), st.integers(0, 99)
    ),
    st.one_of(
        commands,
        st.builds(Report, st.just(0), st.just("a"), st.lists(observations, max_size=600).map(tuple)),
        st.builds(lambda size: Drain(0, "x", True, AuditInfo("", "y" * size)), LENGTHS),
        st.builds(lambda size: Unban(0, "\N{SNOWMAN}" * (size // 3)), LENGTHS),
    ),
)


@pytest.mark.thorough("it tries many generated examples")
@given(proposals)
def test_followers_accept_every_entry_that_a_leader_logs(proposal: Proposal) -> None:
    if len(LogCodec.encode_command(proposal)) >= ENTRY_MAX:
        with pytest.raises(ValueError, match=f"^the command .* bytes in the replicated log, where {ENTRY_MAX} fit$"):
            submitted(proposal)
        return
    entry = submitted(proposal)
    append = {"type": "append_entries", "term": 3, "commit_index": 1, "sequence": 1, "prevLogIdx": 1, "prevLogTerm": 0}
    append["entries"] = [(entry, 2, 3)]
    assert raft_messages.decode(raft_messages.encode(append)) == append
    forwarded = {"type": "apply_command", "command": entry, "request_id": 1}
    assert raft_messages.decode(raft_messages.encode(forwarded)) == forwarded
    assert LogCodec.decode_command(entry[1:]) == proposal


def test_the_largest_batch_of_the_shortest_commands_fits_into_a_frame() -> None:
    """The library fills a batch with one mebibyte of commands, and does not count the encoding around them."""
    entry = submitted(Proposal(ProposalId("10.0.0.1:9", 1 << 40, 1), Barrier(1 << 40)))
    term = (1 << 48) - 1
    entries = [(entry, index, term) for index in range(2, 2 + -(-(1 << 20) // len(entry)))]
    append = {"type": "append_entries", "term": term, "commit_index": term, "sequence": 1 << 40, "entries": entries}
    assert len(raft_messages.encode({**append, "prevLogIdx": 1, "prevLogTerm": 0})) + ENTRY_MAX < FRAME_MAX


async def test_a_command_that_is_too_long_is_refused_at_once_and_stops_nothing(cluster: Trio) -> None:
    leader = await cluster.leader()
    too_long = Drain(0, "x", True, AuditInfo("", "y" * 20_000))
    for consensus in cluster.running.values():
        async with asyncio.timeout(WAIT_S):
            with pytest.raises(ConsensusError, match=r"the command Drain comes to 20\d\d\d bytes .* 16384 fit"):
                await consensus.propose(too_long)
        assert await consensus.propose(announce(str(leader.status().leader))) is not None
    await cluster.all_know()


async def test_a_long_entry_of_an_earlier_build_stops_nothing(cluster: Trio) -> None:
    await (await cluster.leader()).propose(announce(cluster.quorum[0]))
    await cluster.all_know()
    await cluster.stop(*cluster.quorum)
    holder = cluster.quorum[0]
    journal = Journal(Disk(cluster.directory_of(holder)))
    command = LogCodec.encode_command(
        Proposal(ProposalId(holder, 1, 1), Drain(0, "x", True, AuditInfo("", "y" * 20_000)))
    )
    index, term = journal[-1][1] + 1, journal.getCurrentTerm()
    journal.add(bytes([COMMAND]) + command, index, term)
    journal._destroy()
    for address in cluster.quorum:
        await cluster.start(address)
    assert isinstance(await (await cluster.leader()).propose(Barrier(0)), Applied)
    await cluster.all_know()


async def test_a_replica_that_missed_very_many_elections_rejoins(cluster: Trio) -> None:
    await (await cluster.leader()).propose(announce(cluster.quorum[0]))
    await cluster.stop(*cluster.quorum)
    for address in cluster.quorum[1:]:
        journal = Journal(Disk(cluster.directory_of(address)))
        journal.setCurrentTerm(1_000_000, None)
        journal._destroy()
    for address in cluster.quorum:
        await cluster.start(address)
    assert (await cluster.leader()).status().term > 1_000_000
