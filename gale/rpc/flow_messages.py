"""Converts replicated flows to and from the messages that load balancers exchange."""

from gale.errors import RemoteError
from gale.rpc.v1 import flows_pb2 as pb
from gale.types import (
    SHARED_COOKIE_SIZE,
    SHARED_FLOW_SIZE,
    SHARED_PINNED_SIZE,
    SHARED_PROGRESS_SIZE,
    SHARED_ROUTE_SIZE,
    SHARED_SPLICE_SIZE,
    FlowSyncMessage,
    SharedFlows,
)

FORM = 1
"""This is the version of the entries' layout, struct shared_flow in bpf/abi.h. A new layout needs a new number."""
BATCH_MAX = 256 * 1024
"""This is the size limit of a received message, in bytes. gale sends smaller ones."""


def flow_batch(message: FlowSyncMessage) -> pb.FlowBatch:
    """Encode a batch of flows."""
    listeners = {
        number: pb.FlowListener(address=address, port=port, protocol=protocol)
        for number, (address, port, protocol) in message.flows.listeners.items()
    }
    flows = message.flows
    return pb.FlowBatch(
        listeners=listeners,
        entries=flows.entries,
        complete=message.complete,
        sources=dict(flows.sources),
        strays=flows.pinned,
        ways=flows.ways,
        cookies=flows.cookies,
        splices=flows.splices,
        progress=flows.progress,
        sent_ms=message.sent_ms,
        scanned_ms=message.scanned_ms,
        mirrored=message.mirrored,
        borrows_ports=message.borrows_ports,
        used_reserves=message.used_reserves,
    )


def flows_from_batch(batch: pb.FlowBatch) -> FlowSyncMessage:
    """Decode a batch of flows. Raises RemoteError if it is malformed."""
    for entries, size in (
        (batch.entries, SHARED_FLOW_SIZE),
        (batch.strays, SHARED_PINNED_SIZE),
        (batch.cookies, SHARED_COOKIE_SIZE),
        (batch.splices, SHARED_SPLICE_SIZE),
    ):
        if len(entries) % size:
            raise RemoteError(f"it sent {len(entries)} bytes: flows have {size} bytes each")
    for name, fields, size in (
        ("return routes", batch.ways, SHARED_ROUTE_SIZE),
        ("progress", batch.progress, SHARED_PROGRESS_SIZE),
    ):
        if len(fields) not in (0, len(batch.entries) // SHARED_FLOW_SIZE * size):
            raise RemoteError(f"it sent {len(fields)} bytes of {name}: each flow has {size}")
    listeners = {
        number: (listener.address, listener.port, listener.protocol) for number, listener in batch.listeners.items()
    }
    flows = SharedFlows(
        listeners,
        batch.entries,
        dict(batch.sources),
        batch.strays,
        batch.ways,
        batch.cookies,
        batch.splices,
        batch.progress,
    )
    return FlowSyncMessage(
        flows,
        batch.complete,
        batch.sent_ms if batch.HasField("sent_ms") else None,
        batch.scanned_ms if batch.HasField("scanned_ms") else None,
        batch.mirrored if batch.HasField("mirrored") else None,
        batch.borrows_ports,
        tuple(batch.used_reserves),
    )
