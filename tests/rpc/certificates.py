"""Provides a directory of test certificates, and a gRPC server that can require them."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc

from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import NodeInfo
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.rate_limit import API_LIMITS, Limits
from gale.net.tls import Credentials
from gale.rpc.node_service import NodeApi
from gale.rpc.server import listen
from gale.rpc.v1 import node_pb2
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.types import NodeStatus
from tests.support.ports import free_port


class Folder:
    """A Folder holds a CA and the certificates that it issues. Its credentials reread their files on every use."""

    def __init__(self, path: Path) -> None:
        path.mkdir(exist_ok=True)
        self.path = path
        self.ca = make_ca(datetime.now(UTC))
        write(path, "ca", self.ca)

    def issue(self, role: Role, name: str, *, age_days: int = 0) -> Credentials:
        """Issue a certificate that is `age_days` old. Raises HostError if it has already expired."""
        now = datetime.now(UTC) - timedelta(days=age_days)
        write(self.path, name, issue(self.ca, Identity(role, name), now))
        return self.credentials(name)

    def credentials(self, stem: str) -> Credentials:
        return Credentials(
            self.path / "ca.crt", self.path / f"{stem}.crt", self.path / f"{stem}.key", reload_interval_s=0
        )

    def load_balancer(self) -> Credentials:
        return self.issue(Role.LOAD_BALANCER, "127.0.0.1")


class HeartbeatReceiver:
    """This fake accepts every check, and counts the checks of each node."""

    def __init__(self) -> None:
        self.checks: dict[str, int] = {}

    def policy(self) -> HealthPolicy:
        return HealthPolicy(3, 1_000)

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        self.checks[info.id] = self.checks.get(info.id, 0) + 1
        return NodeStatus("routing")

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        return NodeStatus("left")


@asynccontextmanager
async def started(server: grpc.aio.Server) -> AsyncIterator[None]:
    await server.start()
    try:
        yield
    finally:
        await server.stop(None)


@asynccontextmanager
async def serving(
    credentials: Credentials | None,
    *handlers: grpc.GenericRpcHandler,
    gate: HeartbeatReceiver | None = None,
    limits: Limits = API_LIMITS,
    host: str = "127.0.0.1",
) -> AsyncIterator[str]:
    """Run a gRPC server the way gale-lb does, and yield its address."""
    address = f"{host}:{free_port()}"
    server = await listen([address], limits, credentials)
    server.add_generic_rpc_handlers(handlers)
    if gate:
        add_NodeServiceServicer_to_server(NodeApi("127.0.0.1:9090", gate), server)
    async with started(server):
        yield address


def echo(service: str, methods: Sequence[str]) -> grpc.GenericRpcHandler:
    """Return a gRPC service whose methods send the request's bytes back."""

    async def answer(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        return request

    handlers = {method: grpc.unary_unary_rpc_method_handler(answer) for method in methods}
    return grpc.method_handlers_generic_handler(service, handlers)


def heartbeat(**fields: Any) -> node_pb2.Check:
    """Return a check from the healthy node "web", with these fields changed."""
    usual = {"node": "web", "weight": 1, "reports_to": 1, "condition": node_pb2.CONDITION_SERVING}
    return node_pb2.Check(**usual | fields)
