"""Provides a test load balancer with real gRPC servers on loopback, and a node that talks to it."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import structlog

import gale
from gale.config import EffectiveConfig, NodeConfig
from gale.contracts import FlowSource
from gale.core.changes.validation import Reserved
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import Announce
from gale.dataplane.settings import Listener
from gale.lb.api.operations import Operations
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
from tests.support.timeouts import WAIT_S

SHARED = SharedConfig(HealthPolicy(3, 1_000), (Service("default", 8080, 80),))
ADDRESS = "127.0.0.1:9090"
PRIVATE = ("127.0.0.1", "::1")


class Box:
    """A Box is one load balancer. Its control loop and servers are real; its Raft log and BPF maps are in memory."""

    def __init__(
        self,
        nodes: int,
        api: int,
        controller: ControlLoop,
        floating: FloatingAddresses,
        operator: Operations,
        consensus: MemoryConsensus,
        dataplane: MemoryDataplane,
    ) -> None:
        self.nodes = f"127.0.0.1:{nodes}"
        self.api = Server(f"127.0.0.1:{api}")
        self.controller = controller
        self.gate = controller.heartbeats
        self.floating = floating
        self.operator = operator
        self.consensus = consensus
        self.dataplane = dataplane

    async def announced_to(self, other: "Box") -> None:
        """Put this load balancer's API address into the other's log, so that the other can call it."""
        await other.consensus.propose(
            Announce(0, self.controller.address, self.api.address, gale.__version__, SHARED, False, False)
        )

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
    ports = [server.add_insecure_port("127.0.0.1:0") for server in (nodes, api)]
    add_NodeServiceServicer_to_server(NodeApi(ADDRESS, controller.heartbeats, listeners, PRIVATE), nodes)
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
        yield Box(ports[0], ports[1], controller, floating, operator, consensus, dataplane)
    finally:
        loop.cancel()
        stopping = [asyncio.create_task(server.stop(None)) for server in (nodes, api)]
        _, unfinished = await asyncio.wait([loop, *stopping], timeout=WAIT_S)
        assert not unfinished, f"the load balancer has not stopped within {WAIT_S:g} s: {unfinished}"
        await asyncio.gather(*stopping)


@asynccontextmanager
async def node(
    server: str, prober: Prober | None = None, leaving: asyncio.Event | None = None, source: str = ""
) -> AsyncIterator[LoadBalancerSession]:
    """Run the session of a node called "web" with one load balancer, and stop it at the end of the block."""
    leaving, stop = leaving or asyncio.Event(), asyncio.Event()
    config = NodeConfig("web", (server,), weight=2)
    preparation = PreparationLoop(Preparer(UndoFile(), 1, "2001:db8::11"))
    session = LoadBalancerSession(
        config, Server(server, source=source), prober or Prober(None, 1, 1), preparation, leaving, stop
    )
    task = asyncio.create_task(session.run())
    try:
        yield session
    finally:
        stop.set()
        await asyncio.wait_for(task, WAIT_S)


GONE = "127.0.0.1:9091"
