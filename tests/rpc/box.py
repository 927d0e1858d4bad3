"""Provides a test load balancer with real gRPC servers on loopback, and a node that talks to it."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
import structlog

import gale
from gale.config import EffectiveConfig, NodeConfig
from gale.config.node import NodeTls
from gale.contracts import FlowSource
from gale.core.changes.validation import Reserved
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import Announce
from gale.dataplane.settings import Listener
from gale.lb.api.operations import Operations
from gale.lb.checks.heartbeats import HeartbeatReceiver
from gale.lb.cluster.backups import StateBackups
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.routes import RouteAnnouncements
from gale.net.probe import Result
from gale.net.prober import Prober
from gale.node.prepare.preparer import PreparationLoop, Preparer
from gale.node.prepare.undo_log import UndoFile
from gale.node.session import LoadBalancerSession
from gale.rpc.client import Server
from gale.rpc.flow_client import fetch_replication
from gale.rpc.management.service import ManagementApi
from gale.rpc.management.wireguard import WireGuardControl
from gale.rpc.node_service import NodeApi
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.runtime.clock import SystemClock
from tests.support.control_loop import ControlLoop
from tests.support.ctl import keep_grpc_running
from tests.support.fakes import MemoryConsensus, MemoryDataplane
from tests.support.timeouts import WAIT_S, eventually

SHARED = SharedConfig(HealthPolicy(3, 1_000), (Service("default", 8080, 80),))
ADDRESS, GONE = "127.0.0.1:9090", "127.0.0.1:9091"
PRIVATE = ("127.0.0.1", "::1")


@dataclass
class Box:
    """A Box is one load balancer. Its control loop and servers are real; its Raft log and BPF maps are in memory."""

    nodes: str
    api: Server
    node_api: NodeApi
    gate: HeartbeatReceiver
    controller: ControlLoop
    floating: FloatingAddresses
    operator: Operations
    consensus: MemoryConsensus
    dataplane: MemoryDataplane

    async def add_peer(
        self,
        version: str = gale.__version__,
        address: str = GONE,
        api: str = "127.0.0.1:1",
        shared: SharedConfig = SHARED,
    ) -> None:
        """Put another load balancer into the log. By default, its API does not answer."""
        await self.consensus.propose(Announce(0, address, api, version, shared, False, False))

    async def announced_to(self, other: "Box") -> None:
        """Put this load balancer's API address into the other's log, so that the other can call it."""
        await other.add_peer(address=self.controller.address, api=self.api.address)

    def phase(self, name: str = "web") -> Phase | None:
        node = self.consensus.state.nodes.get(name)
        return node.phase if node else None


@asynccontextmanager
async def load_balancer(
    quorum: tuple[str, ...] = (ADDRESS,),
    me: str = ADDRESS,
    shared: SharedConfig = SHARED,
    listeners: tuple[Listener, ...] = (),
    in_force: EffectiveConfig | None = None,
    flow_source: FlowSource | None = None,
    wireguard: WireGuardControl | None = None,
    configures: bool = False,
    directory: Path | None = None,
) -> AsyncIterator[Box]:
    """Run a load balancer for the duration of the block. `configures` lets it accept configuration changes."""
    keep_grpc_running()
    # gale-ctl replaces sys.stdout and sys.stderr while it runs in this process. The log must not mix with its output.
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.__stderr__))
    consensus, dataplane = MemoryConsensus(me), MemoryDataplane()
    announce = Announce(0, me, "127.0.0.1:1", gale.__version__, shared, enforces=False, leads=False)
    controller = ControlLoop(announce, consensus, dataplane, SystemClock())
    floating = controller.floating_addresses(
        flow_source=flow_source, replication_source=lambda api: fetch_replication(Server(api))
    )
    controller.features += [
        floating,
        RouteAnnouncements(
            controller.local,
            controller.scheduler,
            dataplane,
            controller.health,
            controller.local_status,
            floating,
            AsyncMock(return_value=Result()),
            lambda state: "",
        ),
    ]
    changes = controller.configurator()
    controller.features += [changes] if configures else []
    operator = controller.operations(floating)
    controller.features.append(operator.statistics)
    nodes, api = grpc.aio.server(), grpc.aio.server()
    for_nodes, for_api = (f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}" for server in (nodes, api))
    node_api = NodeApi(ADDRESS, controller.heartbeats, listeners, PRIVATE)
    add_NodeServiceServicer_to_server(node_api, nodes)
    management = ManagementApi(
        operator,
        quorum,
        api_port=1,
        effective_config=lambda: in_force or EffectiveConfig(),
        wireguard=wireguard,
        changes=changes,
        backups=directory and StateBackups(controller.local, controller.scheduler, directory, Reserved()),
    )
    add_ManagementServiceServicer_to_server(management, api)
    await nodes.start()
    await api.start()
    loop = asyncio.create_task(controller.run())
    try:
        yield Box(
            for_nodes,
            Server(for_api),
            node_api,
            controller.heartbeats,
            controller,
            floating,
            operator,
            consensus,
            dataplane,
        )
    finally:
        loop.cancel()
        stopping = [asyncio.create_task(server.stop(None)) for server in (nodes, api)]
        _, unfinished = await asyncio.wait([loop, *stopping], timeout=WAIT_S)
        assert not unfinished, f"the load balancer has not stopped within {WAIT_S:g} s: {unfinished}"
        await asyncio.gather(*stopping)


@asynccontextmanager
async def node(
    server: str,
    prober: Prober | None = None,
    leaving: asyncio.Event | None = None,
    tls: NodeTls | None = None,
    secret: bytes = b"",
    **connection: Any,
) -> AsyncIterator[LoadBalancerSession]:
    """Run the session of a node called "web" with one load balancer, and stop it at the end of the block.

    `connection` has further fields of Server.
    """
    leaving, stop = leaving or asyncio.Event(), asyncio.Event()
    config = NodeConfig("web", (server,), weight=2, tls=tls)
    preparation = PreparationLoop(Preparer(UndoFile(), 1, "2001:db8::11"))
    session = LoadBalancerSession(
        config,
        Server(server, **connection),
        prober or Prober(None, 1, 1),
        preparation,
        leaving,
        stop,
        secret=lambda: secret,
    )
    task = asyncio.create_task(session.run())
    try:
        yield session
    finally:
        stop.set()
        await asyncio.wait_for(task, WAIT_S)


@asynccontextmanager
async def with_node(*arguments: Any, **options: Any) -> AsyncIterator[Box]:
    """Run a load balancer that sends traffic to the node "web"."""
    async with load_balancer(*arguments, **options) as box, node(box.nodes):
        await eventually(lambda: box.phase() is Phase.ROUTING)
        yield box
        box.consensus.quorum = True  # Otherwise the node would wait in vain for its goodbye to be committed.


@asynccontextmanager
async def configured(*arguments: Any, **options: Any) -> AsyncIterator[Box]:
    """Run a load balancer that accepts configuration changes, and has put its file into the log."""
    async with load_balancer(*arguments, configures=True, **options) as box:
        await eventually(lambda: box.consensus.state.revision == 1)
        yield box


@asynccontextmanager
async def pair(**options: Any) -> AsyncIterator[tuple[Box, Box]]:
    """Run two load balancers, each with a log of its own. The first one can call the second."""
    both = (ADDRESS, GONE)
    async with load_balancer(both, **options) as asked, load_balancer(both, GONE, **options) as other:
        await other.announced_to(asked)
        yield asked, other


@pytest.fixture(name="box")
async def box_with_node() -> AsyncIterator[Box]:
    async with with_node() as box:
        yield box


@pytest.fixture(name="box")
async def box_with_node_and_silent_peer() -> AsyncIterator[Box]:
    async with with_node((ADDRESS, GONE)) as box:
        yield box


@pytest.fixture(name="box")
async def configured_box(tmp_path: Path) -> AsyncIterator[Box]:
    async with configured(directory=tmp_path) as box:
        yield box
