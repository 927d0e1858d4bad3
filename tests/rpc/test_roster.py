"""Tests a cluster that manages its list of load balancers, with real Raft, TLS and gRPC on loopback addresses."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import Mock

import pytest

import gale
from gale.cli.setup.files import allow_founding
from gale.clock import SystemClock
from gale.codec.log import LogCodec
from gale.config import NodeConfig
from gale.config.node import NodeTls
from gale.core.commands import Announce, AuditInfo, BanClients
from gale.core.handshake import Hello
from gale.core.state import Phase
from gale.core.steps import at_once
from gale.errors import ConsensusError, RemoteError
from gale.lb.checks.heartbeats import HeartbeatReceiver
from gale.lb.controller import Controller
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.founding import end_founding, may_found
from gale.lb.operations import Operations
from gale.lb.removal import RemovalMonitor
from gale.lb.roster_keeper import RosterKeeper
from gale.log import Refusals
from gale.net.identities import Role
from gale.net.rate_limit import API_LIMITS
from gale.node.agent import NodeAgent
from gale.node.load_balancers import LoadBalancerList
from gale.raft.consensus import RaftConsensus
from gale.raft.disk import Disk
from gale.raft.tcp import TcpStreams
from gale.rpc.client import Server, ask, fetch_local_status, node_link
from gale.rpc.management.roster import add_load_balancer
from gale.rpc.management.service import ManagementApi
from gale.rpc.node_service import NodeApi
from gale.rpc.server import listen
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.systemd import ServiceManager
from tests.rpc.box import SHARED
from tests.rpc.certificates import Folder
from tests.support.fakes import MemoryDataplane
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("several load balancers")
T = TypeVar("T")


class RecordedRefusals(Refusals):
    """RecordedRefusals keeps the reason of every refusal, although at most one a second is logged."""

    def __init__(self) -> None:
        super().__init__("refused")
        self.reasons: list[str] = []

    def note(self, **fields: Any) -> None:
        self.reasons.append(fields["reason"])
        super().note(**fields)


class Member:
    """A Member is one load balancer with a new key and an empty disk. Only its BPF maps are in memory."""

    def __init__(self, directory: Path, ip: str, ports: tuple[int, int]) -> None:
        self.ip, self.address, self.api = ip, f"{ip}:{ports[0]}", f"{ip}:{ports[1]}"
        self.directory = directory
        self.contacts: tuple[str, ...] = (self.address,)
        self._api_port = ports[1]
        self._running = AsyncExitStack()

    def certify(self, folder: Folder) -> None:
        self.credentials = folder.issue(Role.LOAD_BALANCER, self.ip)
        self.credentials._reload_interval_s = float("inf")  # A later member with this address replaces the files.

    async def start(self) -> None:
        clock, refusals, tls = SystemClock(), RecordedRefusals(), self.credentials
        self.refusals = refusals
        streams = TcpStreams(self.address, self.contacts, refusals, tls)
        hello = Hello(self.address, self.contacts, SHARED, managed=True)
        founds = may_found(self.directory)
        self.consensus = RaftConsensus(hello, Disk(self.directory), LogCodec(), streams, clock, refusals, founds)
        self._running.push_async_callback(self.consensus.stop)
        tls.revoked = lambda: self.consensus.state.revoked
        me = Announce(0, self.address, self.api, gale.__version__, SHARED, False, False, self.contacts)
        self.controller = controller = Controller(me, self.consensus, MemoryDataplane(), clock)
        controller.features.append(RosterKeeper(controller, tls.who.key, partial(end_founding, self.directory)))
        self.operator = Operations(controller, FloatingAddresses(controller))
        server = await listen([self.api], API_LIMITS, tls)
        add_ManagementServiceServicer_to_server(
            ManagementApi(self.operator, self.contacts, self._api_port, tls), server
        )
        nodes = NodeApi(self.address, HeartbeatReceiver(controller), state=lambda: controller.state, key=tls.who.key)
        add_NodeServiceServicer_to_server(nodes, server)
        await server.start()
        self._running.push_async_callback(server.stop, None)
        await self.consensus.start(controller.wake)
        controller.features.append(RemovalMonitor(controller, tls, self.directory, self._api_port))
        self._running.callback(asyncio.create_task(controller.run()).cancel)

    async def stop(self) -> None:
        await self._running.aclose()

    def knows_its_removal(self) -> bool:
        return "removed" in self.controller.local_status().problems


class Site:
    """A Site has the authority and the members of one cluster."""

    def __init__(self, directory: Path) -> None:
        self.folder = Folder(directory / "tls")
        self.members: list[Member] = []
        self._admin = self.folder.issue(Role.OPERATOR, "admin")
        self._directory = directory
        raft, api = (int(address.rpartition(":")[2]) for address in free_addresses(2))
        self._ports = raft, api

    def machine(self, number: int) -> Member:
        member = Member(self._directory / str(len(self.members)), f"127.0.0.{number}", self._ports)
        member.certify(self.folder)
        self.members.append(member)
        return member

    async def found(self) -> Member:
        first = self.machine(1)
        allow_founding(first.directory)
        await first.start()
        await eventually(lambda: first.consensus.state.roster.voters == (first.address,))
        return first

    async def admit(self, through: Member, new: Member) -> None:
        key = new.credentials.who.key
        new.contacts = await retried(lambda: add_load_balancer(through.operator, new.address, key, AuditInfo()))

    async def join(self, through: Member, number: int) -> Member:
        new = self.machine(number)
        await self.admit(through, new)
        await new.start()
        await eventually(lambda: all(new.address in lb.consensus.state.roster.voters for lb in (through, new)))
        return new

    async def remove(self, through: Member, old: Member) -> None:
        async def unless_gone() -> None:
            if old.address in through.consensus.state.roster.addresses:
                await self.ask_to_remove(through, old)

        await retried(unless_gone)
        await eventually(lambda: old.address not in through.consensus.state.members)

    async def ask_to_remove(self, through: Member, old: Member) -> None:
        request = pb.RemoveLoadBalancerRequest(load_balancer=old.ip)
        await ask(Server(through.api, self._admin), "RemoveLoadBalancer", request, WAIT_S)

    async def recover(self, survivor: Member, *give_up: Member) -> pb.RecoverClusterResponse:
        request = pb.RecoverClusterRequest(give_up=[member.address for member in give_up])
        return await ask(Server(survivor.api, self._admin), "RecoverCluster", request, WAIT_S)

    async def aclose(self) -> None:
        for member in self.members:
            await member.stop()


async def retried(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call that fails, because on an overloaded machine an election may come at any time."""
    end_s = time.monotonic() + WAIT_S
    while True:
        try:
            return await call()
        except (ConsensusError, RemoteError):
            if time.monotonic() > end_s:
                raise
        await asyncio.sleep(0.1)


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


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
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
    await eventually(lambda: any("a third" in "".join(lb.controller.local_status().warnings) for lb in (first, second)))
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
    assert any(first.directory.glob("replaced-*.backup"))
    await refused(lambda: site.recover(first, second, third), "given up")
    await first.stop()
    again = await site.join(third, 1)
    assert again.consensus.state.roster.voters == (again.address, third.address)


async def test_the_backup_of_a_rolled_back_disk_has_its_last_change(site: Site, tmp_path: Path) -> None:
    """The commit index is stored only once a second, so a start does not know that this change was committed."""
    first = await site.found()
    await first.operator.commit_command(BanClients(0, ("192.0.2.7/32",), on=True))
    bans = first.consensus.state.bans
    early = shutil.copytree(first.directory, tmp_path / "early")
    await site.join(first, 2)
    await site.join(first, 3)
    await first.stop()
    shutil.rmtree(first.directory)
    early.rename(first.directory)
    await first.start()
    await eventually(lambda: first.consensus.status().replacements == 1 or any(first.directory.glob("*.backup")))
    (backup,) = first.directory.glob("replaced-*.backup")
    assert at_once(LogCodec().unpack_backup(backup.read_bytes())).state.bans == bans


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


async def test_a_node_follows_the_list_and_remembers_it(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "node"))
    first = await site.found()
    site.folder.issue(Role.NODE, "web")
    files = NodeTls(*(site.folder.path / name for name in ("ca.crt", "web.crt", "web.key")))
    config = NodeConfig("web", (first.api,), tls=files, address="127.0.0.9")
    agent = NodeAgent(config, lambda: config, ServiceManager.of({}))
    agent.open_wireguard()
    agent.bind_ports()
    agent.start()
    working = asyncio.create_task(agent.work_until_stopped())
    try:
        second = await site.join(first, 2)
        await eventually(lambda: [session.server for session in agent._sessions] == [first.api, second.api])
        await site.remove(second, first)
        await eventually(lambda: [(s.server, s.phase) for s in agent._sessions] == [(second.api, Phase.ROUTING.value)])
    finally:
        agent._leaving.set()
        await working
        await agent.say_goodbye()
    assert LoadBalancerList(config.load_balancers, tmp_path / "node").addresses == (second.api,)


async def test_a_removed_load_balancer_sends_a_returning_node_to_the_others(site: Site) -> None:
    first = await site.found()
    second = await site.join(first, 2)
    await site.remove(second, first)
    await eventually(first.knows_its_removal)
    # Whether the removal itself reaches the removed load balancer depends on timing, so give it that state.
    first.controller.consensus = Mock(wraps=first.consensus, state=second.consensus.state)
    async with node_link(Server(first.api, site.folder.issue(Role.NODE, "web"))) as link:
        assert list((await link.get_config(gale.__version__, WAIT_S)).load_balancers) == [second.ip]


async def test_a_load_balancer_with_another_address_than_in_its_log_is_not_ready(site: Site) -> None:
    first = await site.found()
    await first.stop()
    moved = site.machine(2)
    moved.directory = first.directory
    await moved.start()
    await eventually(lambda: "keeps its address" in "".join(moved.controller.local_status().not_ready_reasons))
