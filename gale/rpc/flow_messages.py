"""Flows of floating addresses as messages between load balancers."""

from gale.errors import RemoteError
from gale.rpc.v1 import flows_pb2 as pb
from gale.types import (
    SHARED_COOKIE_SIZE,
    SHARED_FLOW_SIZE,
    SHARED_PINNED_SIZE,
    SHARED_ROUTE_SIZE,
    FlowSyncMessage,
    SharedFlows,
)

FORM = 1
"""Of the entries: struct shared_flow of bpf/abi.h. Another layout gets another number."""
BATCH_MAX = 256 * 1024
"""Bytes of a message. gale sends less."""


def flow_batch(told: FlowSyncMessage) -> pb.FlowBatch:
    listeners = {
        number: pb.FlowListener(address=address, port=port, protocol=protocol)
        for number, (address, port, protocol) in told.flows.listeners.items()
    }
    flows = told.flows
    return pb.FlowBatch(
        listeners=listeners,
        entries=flows.entries,
        complete=told.complete,
        sources=dict(flows.sources),
        strays=flows.strays,
        ways=flows.ways,
        cookies=flows.cookies,
    )


def flows_from_batch(batch: pb.FlowBatch) -> FlowSyncMessage:
    """Raises RemoteError for a malformed message."""
    for entries, size in (
        (batch.entries, SHARED_FLOW_SIZE),
        (batch.strays, SHARED_PINNED_SIZE),
        (batch.cookies, SHARED_COOKIE_SIZE),
    ):
        if len(entries) % size:
            raise RemoteError(f"it told {len(entries)} bytes: flows have {size} bytes each")
    if len(batch.ways) not in (0, len(batch.entries) // SHARED_FLOW_SIZE * SHARED_ROUTE_SIZE):
        raise RemoteError(f"it told {len(batch.ways)} bytes of ways: each flow has {SHARED_ROUTE_SIZE}")
    listeners = {number: (each.address, each.port, each.protocol) for number, each in batch.listeners.items()}
    flows = SharedFlows(listeners, batch.entries, dict(batch.sources), batch.strays, batch.ways, batch.cookies)
    return FlowSyncMessage(flows, batch.complete)
