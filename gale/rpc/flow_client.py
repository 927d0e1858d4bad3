"""Receives the flows that another load balancer replicates. management/flow_sharing.py is the sending side."""

from collections.abc import AsyncGenerator

import grpc

from gale.rpc.client import Server, as_remote_error, fetch_local_status, open_channel, uses_tls
from gale.rpc.flow_messages import BATCH_MAX, FORM, flows_from_batch
from gale.rpc.v1 import api_pb2, api_pb2_grpc
from gale.types import FlowSyncMessage, MirrorToken, Replication

ASK_S = 1.0


async def follow_flows(
    server: Server, me: str, token: MirrorToken | None = None
) -> AsyncGenerator[FlowSyncMessage, None]:
    """Yield the flows that another load balancer replicates to the load balancer `me`, for as long as it sends them.

    Raises RemoteError, or UnknownCallError if the other load balancer's version does not replicate flows.
    """
    opened_with_tls, has_worked = uses_tls(server), False
    async with open_channel(server, ("grpc.max_receive_message_length", BATCH_MAX)) as channel:
        request = api_pb2.FollowFlowsRequest(load_balancer=me, form=FORM)
        if token:
            request.mirror_token, request.mirror_serial = token.token, token.serial
            request.own_addresses.extend(token.addresses)
        try:
            async for batch in api_pb2_grpc.ManagementServiceStub(channel).FollowFlows(request):
                has_worked = True
                yield flows_from_batch(batch)
                if uses_tls(server) and not opened_with_tls:
                    return  # The peer has TLS by now, so the caller must connect again.
        except grpc.aio.AioRpcError as error:
            raise as_remote_error(server, error, has_worked) from error


async def fetch_replication(server: Server) -> dict[str, Replication]:
    """Return how current another load balancer's copies of each peer's flows are. Raises RemoteError."""
    status = await fetch_local_status(server, ASK_S)
    return {
        peer: Replication(copies.lag_ms, copies.delay_ms, copies.mirrored, copies.lost)
        for peer, copies in status.replication.items()
    }
