"""Tests a cluster that manages its list of load balancers, with real Raft, TLS and gRPC on loopback addresses."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

import gale
from gale.codec.log import LogCodec
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import BanClients
from gale.core.steps import at_once
from gale.errors import RemoteError
from gale.lb.cluster.founding import may_found
from gale.net.identities import Role
from gale.node.agent import NodeAgent
from gale.node.load_balancers import LoadBalancerList
from gale.raft.journal_format import decode_meta
from gale.rpc.client import Server, fetch_local_status, node_link
from tests.rpc.certificates import Folder
from tests.rpc.managed_cluster import Member, Site, retried
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("several load balancers")


async def refused(call: Callable[[], Awaitable[object]], words: str) -> None:
    """Repeat a call until it is refused with these words. It must never succeed."""

    async def once() -> None:
        with pytest.raises(RemoteError) as refusal:
            await call()
        if words not in str(refusal.value):
            raise refusal.value

    await retried(once)


async def refuses_revoked_key_at_raft_port(server: Member, removed: Member) -> bool:
    """Connect with the removed member's certificate from its address, which another member may have by now."""
    server.refusals.reasons.clear()
    host, _, port = server.address.rpartition(":")
    tls = removed.credentials.client_context()
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(host, int(port), ssl=tls, local_addr=(removed.ip, 0))
        try:
            assert await reader.read(1) == b""
        finally:
            writer.transport.abort()
    return any("certificate is revoked" in reason for reason in server.refusals.reasons)


async def await_only(agent: NodeAgent, lb: Member) -> None:
    await eventually(lambda: [(s.server, s.phase) for s in agent._sessions] == [(lb.api, Phase.ROUTING.value)])


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "node"))
    async with aclosing(Site(tmp_path)) as site:
        yield site


async def test_an_interrupted_join_costs_no_quorum_and_can_be_repeated(site: Site) -> None:
    first = await site.found()
    await eventually(lambda: not may_found(first.directory))
    await site.admit(first, site.machine(2))
    await retried(first.operator.barrier)
    assert "is joining" in "".join(first.controller.local_status().warnings)
    await refused(lambda: site.ask_to_remove(first, first), "the last load balancer that votes")

    second = await site.join(first, 2)
    await eventually(lambda: not any(lb.controller.local_status().warnings for lb in (first, second)))
    with pytest.raises(ValueError, match="in the cluster already"):
        await site.admit(first, site.machine(2))


async def test_a_removed_load_balancer_is_locked_out_and_can_join_again(site: Site) -> None:
    first = await site.found()
    second, third = await site.join(first, 2), await site.join(first, 3)
    await third.stop()
    await refused(lambda: site.ask_to_remove(first, second), "would have no quorum")
    await site.remove(first, third)
    await refused(lambda: fetch_local_status(Server(first.api, third.credentials), WAIT_S), "certificate is revoked")
    with pytest.raises(ValueError, match="was revoked"):
        await site.admit(first, third)
    await third.start()
    await eventually(third.knows_its_removal)
    await third.stop()

    again = await site.join(second, 3)
    await eventually(lambda: refuses_revoked_key_at_raft_port(second, third))
    await site.remove(again, first)
    await eventually(first.knows_its_removal)
    for member in (first, second, again):
        await member.stop()
    for member in (second, again):
        await member.start()
    await retried(again.operator.barrier)
    assert again.consensus.state.roster.voters == (second.address, again.address)


async def test_a_survivor_recovers_and_those_that_were_given_up_stay_out(site: Site) -> None:
    first = await site.found()
    second, third = await site.join(first, 2), await site.join(first, 3)
    await refused(lambda: site.recover(third), "has a quorum")
    for member in (first, second):
        await member.stop()
    await refused(lambda: site.recover(third, first), "giving it up was not confirmed")
    assert (await retried(lambda: site.recover(third, first, second))).given_up == [first.address, second.address]
    await third.stop()
    await third.start()
    await retried(third.operator.barrier)

    for member in (first, second):
        await member.start()
    await eventually(lambda: first.knows_its_removal() and second.knows_its_removal())
    await eventually(lambda: first.consensus.status().learner and second.consensus.status().learner)
    await eventually(lambda: any(first.directory.glob("replaced-*.backup")))
    await refused(lambda: site.recover(first, second, third), "given up")
    await first.stop()
    again = await site.join(third, 1)
    assert again.consensus.state.roster.voters == (again.address, third.address)


async def test_a_survivor_refuses_changes_until_it_works_alone_and_its_partner_rejoins(site: Site, monkeypatch) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    await first.stop()
    with monkeypatch.context() as patch:
        patch.setattr("gale.raft.consensus.REFUSE_AFTER_S", 0.1)
        await eventually(second.consensus._refusal)
        # A recovery is advised only once it would be accepted.
        await eventually(lambda: first.address not in second.consensus.status().connected)
        for change in ("client ban 192.0.2.6", "cluster transfer"):
            refusal = await site.ctl(second, change, code=1)
            assert all(words in refusal for words in ("nothing was changed", "cluster recover --temporary")), refusal
    assert "member again by itself" in await site.ctl(second, "cluster recover --temporary --yes")
    await site.ctl(second, "client ban 192.0.2.7")
    assert "has no partner" in await site.ctl(second, "status -o json")
    assert not second.controller.local_status().warnings
    assert "reachable again" not in (await site.ctl(second, "events")).partition("temporarily")[2]
    await first.start()
    await eventually(lambda: first.consensus.status().replacements and len(first.consensus.state.roster.voters) == 2)
    assert [client for client, _ in first.consensus.state.bans.items()] == ["192.0.2.7"]
    assert not any(first.directory.glob("*.backup"))


async def test_a_partner_that_never_returns_can_be_removed(site: Site) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    await second.stop()
    await eventually(lambda: not first.consensus.status().quorum)
    await site.ctl(first, "cluster recover --temporary --yes")
    await site.remove(first, second)
    assert second.credentials.who.key in first.consensus.state.revoked


async def test_the_backup_of_a_rolled_back_disk_has_its_last_change(site: Site, tmp_path: Path) -> None:
    """The commit index is stored only once a second, so a start does not know that this change was committed."""
    first = await site.found()
    await first.operator.commit_command(BanClients(0, ("192.0.2.7/32",), on=True))
    bans = first.consensus.state.bans
    early = shutil.copytree(first.directory, tmp_path / "early", ignore=shutil.ignore_patterns("*.new"))
    await site.join(first, 2)
    await site.join(first, 3)
    await first.stop()
    shutil.rmtree(first.directory)
    early.rename(first.directory)
    await first.start()
    await eventually(lambda: first.consensus.status().replacements == 1 or any(first.directory.glob("*.backup")))
    (backup,) = first.directory.glob("replaced-*.backup")
    assert at_once(LogCodec().unpack_backup(backup.read_bytes())).state.bans == bans


@pytest.mark.thorough("it waits for something not to happen")
async def test_a_joiner_asks_to_vote_only_when_its_disk_says_that_it_may(site: Site) -> None:
    """After a crash it would otherwise be a voter that does not vote, and the pair would never have a quorum."""
    first, second = await site.found(), site.machine(2)
    await site.admit(first, second)
    await second.start()
    second.consensus._start_epoch()  # It has proposed something before.
    disk, thawed = second.consensus._recovery._disk, threading.Event()
    replace_file = disk.replace

    def stalling(name: str, content: bytes, **options: bool) -> None:
        if name == "meta" and not decode_meta(content, Path()).learner:
            thawed.wait(WAIT_S)
        replace_file(name, content, **options)

    disk.replace = stalling
    await eventually(lambda: not second.consensus.status().learner)
    await asyncio.sleep(2)
    voters = first.consensus._replica.rosters()[-1].voters
    thawed.set()
    assert voters == (first.address,)
    await eventually(lambda: second.address in first.consensus.state.roster.voters)


async def test_a_pair_recovers_after_its_first_machine_has_lost_its_log(site: Site) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    await first.stop()
    await eventually(lambda: not second.consensus.status().quorum)
    shutil.rmtree(first.directory)
    await first.start()
    await refused(lambda: site.recover(first), "has no usable log")
    answer = await retried(lambda: site.recover(second))
    assert (answer.kept, answer.given_up, answer.behind) == ([first.address], [], [])
    await retried(first.operator.barrier)
    assert first.consensus.state.roster.voters == (first.address, second.address)


@pytest.mark.release
async def test_two_survivors_that_have_both_recovered_both_say_so(site: Site) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    for survivor, other in ((first, second), (second, first)):
        await other.stop()
        if survivor is second:
            await second.start()
        await retried(partial(site.recover, survivor, other))
    await first.start()
    await eventually(lambda: all("two leaders" in lb.consensus.status().two_leaders for lb in (first, second)))


async def test_a_node_follows_the_list_and_remembers_it(site: Site, tmp_path: Path) -> None:
    first = await site.found()
    async with site.agent(first) as agent:
        second = await site.join(first, 2)
        await eventually(lambda: [session.server for session in agent._sessions] == [first.api, second.api])
        await site.remove(second, first)
        await await_only(agent, second)
    assert LoadBalancerList((first.api,), tmp_path / "node").addresses == (second.api,)


async def test_a_removed_load_balancer_sends_a_returning_node_to_the_others(site: Site, monkeypatch) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    await site.remove(second, first)
    await eventually(first.knows_its_removal)
    # Whether the removal itself reaches the removed load balancer depends on timing, so give it that state.
    monkeypatch.setattr(type(first.controller), "state", second.consensus.state)
    async with node_link(Server(first.api, site.folder.issue(Role.NODE, "web"))) as link:
        assert list((await link.get_config(gale.__version__, WAIT_S)).load_balancers) == [second.ip]


async def test_a_load_balancer_with_another_address_than_in_its_log_is_not_ready(site: Site) -> None:
    first = await site.found()
    await first.stop()
    moved = site.machine(2)
    moved.directory = first.directory
    await moved.start()
    await eventually(lambda: "keeps its address" in "".join(moved.controller.local_status().not_ready_reasons))


class Outage(NamedTuple):
    """In an Outage, the machine in node.toml was given up, and the survivor has then stopped too.

    An agent whose cluster is silent tries the addresses of its node.toml again.
    """

    site: Site
    agent: NodeAgent
    given_up: Member
    survivor: Member


@pytest.fixture
async def outage(site: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Outage]:
    monkeypatch.setattr("gale.node.agent.CONTACT_CHECK_S", 0.2)
    first = await site.found()
    second = await site.join(first, 2)
    async with site.agent(first) as agent:
        await eventually(lambda: len(agent._sessions) == 2)
        await first.stop()
        await retried(lambda: site.recover(second, first))
        await await_only(agent, second)
        await second.stop()
        yield Outage(site, agent, first, second)


async def test_an_agent_finds_a_cluster_that_was_rebuilt_at_the_address_in_its_file(outage: Outage) -> None:
    await await_only(outage.agent, await outage.site.found())


async def test_a_machine_that_was_given_up_does_not_take_the_agent_from_its_cluster(outage: Outage) -> None:
    _, agent, given_up, survivor = outage
    await given_up.start()
    await eventually(lambda: any(s.server == given_up.api and s.phase for s in agent._sessions))
    assert agent._load_balancers.listed == (survivor.api,)
    await survivor.start()
    await await_only(agent, survivor)


async def test_an_unrelated_cluster_at_that_address_gets_no_heartbeat(outage: Outage, tmp_path: Path) -> None:
    site, agent, _, survivor = outage
    site.folder = Folder(tmp_path / "another authority")
    stranger = await site.found()
    await eventually(lambda: any(s.server == stranger.api and "certificate" in s.failure for s in agent._sessions))
    await survivor.start()
    await await_only(agent, survivor)
    assert not stranger.consensus.state.nodes
