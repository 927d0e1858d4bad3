"""Runs a cluster that manages its list of load balancers, with real Raft, TLS and gRPC on loopback addresses."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import gale
from gale.cli.setup.files import allow_founding
from gale.codec.log import LogCodec
from gale.config import NodeConfig
from gale.config.node import NodeTls
from gale.core.cluster.handshake import Hello
from gale.core.state.commands import Announce, AuditInfo
from gale.errors import ConsensusError, RemoteError
from gale.lb.cluster.founding import end_founding, may_found
from gale.lb.cluster.removal import RemovalMonitor
from gale.lb.cluster.roster_keeper import RosterKeeper
from gale.net.identities import Role
from gale.net.rate_limit import API_LIMITS
from gale.node.agent import NodeAgent
from gale.raft.consensus import RaftConsensus
from gale.raft.disk import Disk
from gale.raft.tcp import TcpStreams
from gale.rpc.client import Server, ask
from gale.rpc.management.roster import add_load_balancer
from gale.rpc.management.service import ManagementApi
from gale.rpc.node_service import NodeApi
from gale.rpc.server import listen
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.runtime.clock import SystemClock
from gale.runtime.log import Refusals
from gale.runtime.systemd import ServiceManager
from tests.rpc.box import SHARED
from tests.rpc.certificates import Folder
from tests.rpc.ctl import ctl
from tests.support.control_loop import ControlLoop
from tests.support.fakes import MemoryDataplane
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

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

    has_authority = False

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
        me = Announce(0, self.address, self.api, gale.__version__, SHARED, False, False, self.contacts)
        self.controller = controller = ControlLoop(me, self.consensus, MemoryDataplane(), clock)
        controller.features.append(
            RosterKeeper(
                controller.local,
                controller.scheduler,
                controller.programmed,
                tls.who.key,
                partial(end_founding, self.directory),
            )
        )
        self.operator = controller.operations()
        admissions = controller.admissions()
        admissions.guard(tls, self.has_authority, ())
        self.consensus.judge_peers(admissions.why_not_peer)
        controller.features.append(admissions)
        server = await listen([self.api], API_LIMITS, tls)
        add_ManagementServiceServicer_to_server(
            ManagementApi(self.operator, self.contacts, self._api_port, tls), server
        )
        nodes = NodeApi(
            self.address, controller.heartbeats, state=lambda: controller.state, key=tls.who.key, agents=admissions
        )
        add_NodeServiceServicer_to_server(nodes, server)
        await server.start()
        self._running.push_async_callback(server.stop, None)
        await self.consensus.start(controller.scheduler.wake)
        controller.features.append(
            RemovalMonitor(controller.local, controller.conditions, tls, self.directory, self._api_port)
        )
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

    async def ctl(self, member: Member, line: str, code: int = 0) -> str:
        ca, cert, key = (self.folder.path / name for name in ("ca.crt", "admin.crt", "admin.key"))
        return await ctl(Server(member.api), line, "--ca", ca, "--cert", cert, "--key", key, code=code)

    @asynccontextmanager
    async def agent(self, first: Member) -> AsyncIterator[NodeAgent]:
        """Run the agent of a node whose file names only this load balancer."""
        self.folder.issue(Role.NODE, "web")
        files = NodeTls(*(self.folder.path / name for name in ("ca.crt", "web.crt", "web.key")))
        config = NodeConfig("web", (first.api,), tls=files, address="127.0.0.9")
        agent = NodeAgent(config, lambda: config, ServiceManager.of({}))
        agent.open_wireguard()
        agent.bind_ports()
        agent.start()
        working = asyncio.create_task(agent.work_until_stopped())
        try:
            yield agent
        finally:
            agent._leaving.set()
            await working
            await agent.say_goodbye()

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
