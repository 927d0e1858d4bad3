"""Tests the leases of floating addresses between real replicas, over datagrams and over streams."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

import gale
from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.confirmation import Confirmation
from gale.core.floating.lease import LEASE_MS
from gale.core.floating.swap_turns import IDLE, PREPARING, SwapReport
from gale.core.state.commands import SECRET_BYTES, ShareSecret
from gale.errors import ConsensusError
from gale.raft.consensus import RaftConsensus
from gale.runtime.clock import SystemClock
from tests.raft.trio import SHARED, CutStreams, Trio, announce, trio
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("it waits for real timers")

NAME = "203.0.113.10"
CLOCK = SystemClock()


def lease_ms(consensus: RaftConsensus) -> int:
    """Return for how long this load balancer may still answer for the address."""
    floating = consensus.state.floating.get(NAME)
    if floating is None or floating.holder != consensus._me:
        return 0
    return max(0, consensus.leases.until_ms(floating.index) - CLOCK.monotonic_ms())


def holders(cluster: Trio) -> list[str]:
    return [address for address, consensus in cluster.running.items() if lease_ms(consensus)]


async def give_away(cluster: Trio) -> None:
    """Propose the assignments of the address, as the controllers do."""
    while True:
        for consensus in list(cluster.running.values()):
            consensus.leases.set_eligibility("", supports_leader=True)
            if command := consensus.leases.next_assignment(CLOCK.wall_ms(), {}, lambda move: Confirmation.GIVEN):
                with suppress(ConsensusError):
                    await consensus.propose(command)
        assert len(holders(cluster)) < 2
        await asyncio.sleep(0.01)


@asynccontextmanager
async def floating(directory: Path) -> AsyncIterator[Trio]:
    """Run a cluster with one floating address."""
    async with trio(directory) as cluster:
        leader = await cluster.leader()
        shared = replace(SHARED, floating=(FloatingAddress((NAME,)),))
        for address in cluster.quorum:
            leads = address == leader._me
            await leader.propose(replace(announce(address), shared=shared, version=gale.__version__, leads=leads))
        await leader.propose(ShareSecret(CLOCK.wall_ms(), bytes(SECRET_BYTES)))
        giving = asyncio.create_task(give_away(cluster))
        try:
            await eventually(lambda: len(holders(cluster)) == 1)
            yield cluster
            if giving.done():
                giving.result()
        finally:
            giving.cancel()


@pytest.mark.parametrize("datagrams_pass", [True, False])
async def test_a_lease_is_renewed_and_ends_with_its_holder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, datagrams_pass: bool
) -> None:
    if not datagrams_pass:
        monkeypatch.setattr(CutStreams, "send", lambda streams, address, datagram: None)
    async with floating(tmp_path) as cluster:
        (first,) = holders(cluster)
        await asyncio.sleep(2 * LEASE_MS / 1_000)
        assert holders(cluster) == [first]
        await cluster.kill(first)
        await eventually(lambda: len(holders(cluster)) == 1)


async def test_link_reports_reach_every_peer_and_expire(tmp_path: Path) -> None:
    async with floating(tmp_path) as cluster:
        first, second, third = cluster.quorum
        listener = cluster.running[third].leases

        def reports_arrive() -> bool:
            cluster.running[first].leases.report_link([second, third], True, b"reach")
            cluster.running[second].leases.report_link([first, third], False, b"")
            return listener.link_reports() == {first: b"reach", second: b""}

        await eventually(reports_arrive)
        await eventually(lambda: not listener.link_reports())


async def test_an_idle_load_balancer_sends_its_swap_report_only_to_a_busy_one(tmp_path: Path) -> None:
    async with floating(tmp_path) as cluster:
        first, second, third = cluster.quorum
        busy, idle, other = (cluster.running[address].leases for address in cluster.quorum)
        idle.report_swap(SwapReport(CLOCK.monotonic_ms(), IDLE, 5))

        def is_answered() -> bool:
            busy.report_swap(SwapReport(CLOCK.monotonic_ms(), PREPARING, 6))
            return second in busy.swap_reports and first in other.swap_reports

        await eventually(is_answered)
        assert (busy.swap_reports[second].stage, busy.swap_reports[second].applied) == (IDLE, 5)
        assert second not in other.swap_reports
        assert third not in busy.swap_reports
