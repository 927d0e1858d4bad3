"""gRPC clients: `OperatorLink` for the management API, `NodeLink` for health checks."""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.message import Message

from gale.errors import NoAnswerError, NotUpError, RefusedError, RemoteError, UnknownCallError
from gale.rpc.flow_messages import BATCH_MAX, FORM, flows_from_batch
from gale.rpc.source_address import connect_from
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2, api_pb2_grpc, node_pb2, node_pb2_grpc
from gale.types import FlowSyncMessage

if TYPE_CHECKING:
    from gale.net.tls import Credentials

# Calls never use a proxy, and reconnect to a restarted peer within a second.
CHANNEL = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)
ANSWER_MAX = 64 * 1024 * 1024
"""Bytes. The largest possible answer takes less than a third of this."""
TABLES_MAX = 8 << 20  # bytes of JSON in one change
TOO_LONG = "a change has 8 MiB at most: divide the services among several owners"
PIECE = 8 << 10  # characters in one message
USER = "gale-user"
"""The metadata key for the name of the user who runs gale-ctl."""


@dataclass(frozen=True, slots=True)
class Server:
    """The address of a gRPC server, and how to connect to it."""

    # "HOST:PORT", or "unix:PATH" of a socket on this machine.
    address: str
    # The client certificate. Without it the connection is not encrypted.
    credentials: "Credentials | None" = None
    # The user's name, for connections without a certificate.
    user: str = ""
    # The local address of the connection. Empty: the kernel chooses it.
    source: str = ""

    def __str__(self) -> str:
        return self.address


async def fetch_local_status(server: Server, timeout_s: float) -> api_pb2.LocalStatus:
    """Raises RemoteError."""
    answer: api_pb2.LocalStatus = await ask(server, "GetLocalStatus", api_pb2.GetLocalStatusRequest(), timeout_s)
    return answer


async def ask(server: Server, method: str, request: Message, timeout_s: float) -> Any:
    """Call one method of the management API on a new connection. Raises RemoteError."""
    async with operator_link(server) as link:
        return await link.ask(method, request, timeout_s)


def in_pieces(request: api_pb2.ApplyConfigRequest) -> Iterator[api_pb2.ApplyConfigRequest]:
    """The messages of one call of ApplyConfig."""
    tables, first = request.tables, api_pb2.ApplyConfigRequest()
    first.CopyFrom(request)
    first.tables = tables[:PIECE]
    yield first
    for begin in range(PIECE, len(tables), PIECE):
        yield api_pb2.ApplyConfigRequest(tables=tables[begin : begin + PIECE])


class OperatorLink:
    """A connection to the management API of a load balancer."""

    def __init__(self, server: Server, channel: grpc.aio.Channel) -> None:
        self._server = server
        self._stub = api_pb2_grpc.ManagementServiceStub(channel)

    async def ask(self, method: str, request: Message | Iterator[Message], timeout_s: float) -> Any:
        """Call a method of the management API. Raises RemoteError."""
        try:
            metadata = ((USER, self._server.user),) if self._server.user else None
            return await getattr(self._stub, method)(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            raise _as_remote_error(self._server, error) from error

    async def cluster_status(self, timeout_s: float, strong: bool = False) -> dict[str, Any]:
        """The data that `gale-ctl cluster status -o json` prints. `strong`: the latest committed state."""
        answer = await self.ask("GetClusterStatus", api_pb2.GetClusterStatusRequest(strong=strong), timeout_s)
        return to_dict(answer)

    async def set_drain(self, node: str, on: bool, timeout_s: float) -> api_pb2.SetDrainResponse:
        """Drain or undrain a node. Returns when this is committed. Raises RemoteError."""
        request = api_pb2.SetDrainRequest(node=node, on=on)
        answer: api_pb2.SetDrainResponse = await self.ask("SetDrain", request, timeout_s)
        return answer


@asynccontextmanager
async def operator_link(server: Server) -> AsyncIterator[OperatorLink]:
    async with _channel(server, ("grpc.max_receive_message_length", ANSWER_MAX)) as channel:
        yield OperatorLink(server, channel)


async def fetch_cluster_status(server: Server, timeout_s: float, strong: bool = False) -> dict[str, Any]:
    """Like OperatorLink.cluster_status, on a new connection."""
    async with operator_link(server) as link:
        return await link.cluster_status(timeout_s, strong)


async def set_drain(server: Server, node: str, on: bool, timeout_s: float) -> api_pb2.SetDrainResponse:
    """Like OperatorLink.set_drain, on a new connection."""
    async with operator_link(server) as link:
        return await link.set_drain(node, on, timeout_s)


async def follow_flows(server: Server, me: str) -> AsyncGenerator[FlowSyncMessage, None]:
    """The flows that a load balancer tells `me`, without end. Raises RemoteError, or UnknownCallError if its version
    tells none."""
    async with _channel(server, ("grpc.max_receive_message_length", BATCH_MAX)) as channel:
        request = api_pb2.FollowFlowsRequest(load_balancer=me, form=FORM)
        try:
            async for batch in api_pb2_grpc.ManagementServiceStub(channel).FollowFlows(request):
                yield flows_from_batch(batch)
        except grpc.aio.AioRpcError as error:
            raise _as_remote_error(server, error) from error


class NodeLink:
    """A node's connection to a load balancer."""

    def __init__(self, server: Server, channel: grpc.aio.Channel) -> None:
        self._server = server
        self._stub = node_pb2_grpc.NodeServiceStub(channel)

    async def get_config(self, version: str, timeout_s: float) -> node_pb2.GetConfigResponse:
        try:
            request = node_pb2.GetConfigRequest(version=version)
            answer: node_pb2.GetConfigResponse = await self._stub.GetConfig(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            raise _as_remote_error(self._server, error) from error
        return answer

    async def checks(self, checks: AsyncIterator[node_pb2.Check]) -> AsyncIterator[node_pb2.CheckReply]:
        """Send checks and yield the replies, until the load balancer ends the stream."""
        try:
            async for reply in self._stub.Checks(checks):
                yield reply
        except grpc.aio.AioRpcError as error:
            raise _as_remote_error(self._server, error) from error


@asynccontextmanager
async def node_link(server: Server) -> AsyncIterator[NodeLink]:
    async with _channel(server) as channel:
        yield NodeLink(server, channel)


@asynccontextmanager
async def _channel(server: Server, *more: tuple[str, int]) -> AsyncIterator[grpc.aio.Channel]:
    """Raises NoAnswerError if it cannot connect from `server.source`."""
    if not server.source:
        async with _open(server, server.address, (*CHANNEL, *more)) as channel:
            yield channel
        return
    proved = ("grpc.ssl_target_name_override", server.address.rpartition(":")[0])
    async with (
        connect_from(server.source, server.address) as target,
        _open(server, target, (*CHANNEL, *more, proved)) as channel,
    ):
        yield channel


def _open(server: Server, target: str, options: Sequence[tuple[str, int | str]]) -> grpc.aio.Channel:
    host = server.address.rpartition(":")[0]
    if server.credentials is None or server.address.startswith("unix:") or host in server.credentials.peers_without_tls:
        return grpc.aio.insecure_channel(target, options=options)
    ca, cert, key = server.credentials.pem()
    proof = grpc.ssl_channel_credentials(ca, key, cert)
    return grpc.aio.secure_channel(target, proof, options=options)


def _as_remote_error(server: Server, error: grpc.aio.AioRpcError) -> RemoteError:
    match error.code():
        case grpc.StatusCode.UNAVAILABLE:
            if why := _why_unavailable(error.details() or "", server):
                return NoAnswerError(f"{server}: {why}")
            return NotUpError(f"{server}: no connection: is gale-lb running there?")
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return NotUpError(f"{server}: no answer in time: is that machine up, and the port let through?")
        case grpc.StatusCode.UNIMPLEMENTED:
            return UnknownCallError(
                f"{server}: it does not know the question: is that the api_port, and of our version?"
            )
        case grpc.StatusCode.RESOURCE_EXHAUSTED if "larger than max" in (error.details() or ""):
            return RemoteError(f"{server}: its answer is too long: ask for less, by --limit, --node or --service")
        case grpc.StatusCode.INVALID_ARGUMENT:
            return RefusedError(f"refused: {error.details()}", server=str(server))
        case grpc.StatusCode.PERMISSION_DENIED | grpc.StatusCode.RESOURCE_EXHAUSTED:
            return RemoteError(f"{server}: refused: {error.details()}")
        case grpc.StatusCode.FAILED_PRECONDITION:
            return RefusedError(f"{error.details()}", server=str(server))
        case grpc.StatusCode.ABORTED:
            return RemoteError(f"{server}: {error.details()}")
        case code:
            return RemoteError(f"{server}: {code.name.lower()}: {error.details()}")


def _why_unavailable(details: str, server: Server) -> str:
    """The likely cause of a failed connection, from gRPC's error text. Empty: nothing listens there."""
    if re.search("CERTIFICATE_VERIFY_FAILED|Verification Check failed", details):
        return "refused by us: its certificate is not a load balancer's for this address, under our ca"
    if "Permission denied" in details:
        return "not permitted: be root, or in the group gale"
    if "resolving" in details:
        return "no address is known for that name"
    if re.search("No route to host|unreachable|timed out", details):
        return "no way there: is that machine up, and the port let through?"
    if "handshake failed" in details:
        return "no TLS: has the gale-lb there a [tls]?"
    if re.search("Socket closed|reset by peer|Broken pipe", details):
        if server.credentials:
            return "it closes the connection: was this certificate issued by the ca in that gale-lb's [tls]?"
        remedy = "give --ca, --cert and --key (or GALE_CA, GALE_CERT and GALE_KEY), or use sudo on that machine"
        # Only gale-ctl sends the name of a user. The other programs take their certificate from their file.
        remedy = remedy if server.user else "add [tls] to this machine's configuration"
        return f"it closes the connection, probably because it requires TLS: {remedy}"
    return ""
