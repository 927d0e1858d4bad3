"""Implements the call that captures packets.

The caller polls, and each call extends the capture by a few seconds. So a capture ends in the same way whether its
caller is killed, frozen or cut off, and no load balancer has to keep a stream open.
"""

import asyncio
from dataclasses import dataclass, field

import structlog

from gale.contracts import Capture, Operator
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AuditInfo, Noted
from gale.errors import RemoteError, UnknownCallError
from gale.linux.bpf.headers import verdicts
from gale.rpc.audit import record_event
from gale.rpc.calls import Call, validating
from gale.rpc.fanout import Fanout
from gale.rpc.management.flows import flow_choice
from gale.rpc.to_dict import message_from
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import in_slices
from gale.types import PacketFilter

log = structlog.get_logger()

ASK_CAPTURE_S = 1.0
"""A silent load balancer delays a response by this long, which must not let the others' captures expire."""
TOO_OLD = "its version cannot capture packets: upgrade it"


@dataclass(frozen=True)
class CaptureMethods:
    """CaptureMethods captures on every load balancer, so the caller need not know which one gets a client."""

    _operator: Operator
    _fanout: Fanout
    _captures: dict[str, Capture] = field(default_factory=dict)
    _recording: set[asyncio.Task[None]] = field(default_factory=set)

    async def CapturePackets(self, request: pb.CapturePacketsRequest, call: Call) -> pb.CapturePacketsResponse:
        with validating():
            wanted = packet_filter(request, self._operator.state)
        author = call.author("", request.who if request.here else "")
        is_forwarded = author != call.author("")  # The load balancer that forwards a call records its event.
        request.who = author.who
        errors: dict[str, RemoteError] = {}

        async def own(me: str) -> pb.CapturedPackets:
            return await self._take(request, wanted, pb.CapturedPackets(address=me))

        parts = await self._fanout.ask_all("CapturePackets", request, own, pb.CapturedPackets, ASK_CAPTURE_S, errors)
        for part in parts:
            if isinstance(errors.get(part.address), UnknownCallError):
                part.error = TOO_OLD
        if not is_forwarded and any(part.started for part in parts):
            # Without a quorum the event waits for seconds, and the capture must not.
            recording = asyncio.create_task(record_event(self._operator, _event(wanted, author)))
            self._recording.add(recording)
            recording.add_done_callback(self._recording.discard)
        return pb.CapturePacketsResponse(load_balancers=parts)

    async def _take(
        self, request: pb.CapturePacketsRequest, wanted: PacketFilter, part: pb.CapturedPackets
    ) -> pb.CapturedPackets:
        """Fill in this load balancer's part of the response, and start the capture if it is not running."""
        for ended in [name for name, capture in self._captures.items() if not capture.is_open]:
            del self._captures[ended]
        if request.id not in self._captures:
            if request.stop:
                return part
            self._captures[request.id], part.started = self._operator.capture(wanted), True
            filters = {"client": str(wanted.clients or ""), "service": wanted.service, "verdict": wanted.verdict}
            log.info("capturing packets", who=request.who, **{name: text for name, text in filters.items() if text})
        capture = self._captures[request.id]
        if request.stop:
            capture.close()
        packets, notes = capture.take()
        part.matched = capture.matched
        part.notes.extend(notes)
        async for packet in in_slices(packets):
            part.packets.append(message_from(pb.CapturedPacket, packet))
        return part


def packet_filter(request: pb.CapturePacketsRequest, state: ClusterState) -> PacketFilter:
    """Validate a request, and return its filter. Raises ValueError."""
    choice = flow_choice(pb.FlowChoice(client=request.client, service=request.service), state)
    if choice.port:
        raise ValueError(f"client {request.client!r}: give an address or a network, without a port")
    if request.verdict and request.verdict not in {verdict.name for verdict in verdicts()}:
        raise ValueError(f"no verdict is called {request.verdict[:64]!r}: gale-ctl counters shows those that occur")
    return PacketFilter(choice.clients, request.service, request.verdict)


def _event(wanted: PacketFilter, author: AuditInfo) -> Noted:
    """Return the event for a capture. A client is its subject, because nodes may not read events about clients."""
    service = f" of service {wanted.service}" if wanted.service else ""
    verdict = f" with verdict {wanted.verdict}" if wanted.verdict else ""
    subject = f"client {wanted.clients}" if wanted.clients else "traffic"
    return Noted(0, subject, f"packets{service}{verdict}", "captured", "an operator runs gale-ctl capture", author)
