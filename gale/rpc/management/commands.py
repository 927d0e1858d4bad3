"""Implements the admin commands for nodes and for the leader, and the call that lists events.

Any load balancer accepts a command, and responds once it is committed. The log records its author (see audit.py).
"""

from dataclasses import dataclass
from datetime import UTC, datetime

from gale.contracts import Operator
from gale.core.admin.admin_commands import BAN_MAX_MS, BAN_TOO_LONG, WEIGHT_MAX
from gale.core.state import commands as c
from gale.core.state.cluster_state import Node, Transition
from gale.core.status.events import redact_event
from gale.core.text.host_port import host_of
from gale.core.text.names import is_node_name
from gale.errors import ConsensusError, ErrorKind, RemoteError
from gale.rpc.audit import record_event
from gale.rpc.auth import called_by_node
from gale.rpc.calls import Call, CallError, InvalidRequestError, wait_until
from gale.rpc.client import Server, ask
from gale.rpc.fanout import Fanout
from gale.rpc.management.status import node_status
from gale.rpc.to_dict import message_from
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import in_slices

HAND_OVER_S = 3.0


@dataclass(frozen=True)
class CommandMethods:
    """CommandMethods serves the calls that drain, ban and weight nodes, change the leader, and list events."""

    _operator: Operator
    _fanout: Fanout

    async def SetDrain(self, request: pb.SetDrainRequest, call: Call) -> pb.SetDrainResponse:
        author = call.author(request.why)
        command = c.Drain(time_ms=0, node=request.node, on=request.on, audit=author)
        node = await self._commit_for_node(command, call)
        return pb.SetDrainResponse(phase=node.phase.value, drained=node.drained)

    async def SetBan(self, request: pb.SetBanRequest, call: Call) -> pb.NodeStatus:
        author = call.author(request.why)
        if request.for_ms > BAN_MAX_MS:
            raise InvalidRequestError(BAN_TOO_LONG)
        command: c.NodeCommand
        if request.on:
            command = c.Ban(time_ms=0, node=request.node, for_ms=request.for_ms, audit=author)
        else:
            command = c.Unban(time_ms=0, node=request.node, audit=author)
        return node_status(await self._commit_for_node(command, call), self._operator.state)

    async def SetWeight(self, request: pb.SetWeightRequest, call: Call) -> pb.NodeStatus:
        if request.weight > WEIGHT_MAX:
            raise InvalidRequestError(f"weight {request.weight}: 1 to {WEIGHT_MAX} is allowed, or 0 for the node's own")
        author = call.author(request.why)
        command = c.SetWeight(time_ms=0, node=request.node, weight=request.weight, audit=author)
        return node_status(await self._commit_for_node(command, call), self._operator.state)

    async def HandOver(self, request: pb.HandOverRequest, call: Call) -> pb.HandOverResponse:
        """Transfer the leadership, and wait until there is a new leader.

        The load balancer that the operator calls records the command, and forwards it to the leader with `here` set.
        """
        to = await named_load_balancer(self._fanout, request.to)
        before = self._leader()
        if not before:
            raise CallError("there is no leader")
        author = call.author(request.why)
        if not request.here:  # Even if `to` leads already, the event keeps it from handing over by itself.
            await call.commit(c.HandOver(time_ms=0, to=to, audit=author))
        if to == before:
            return pb.HandOverResponse(leader=before)
        try:
            await self._hand_over(before, to, request.here)
        except (ConsensusError, RemoteError) as error:
            if not request.here:
                event = c.Noted(
                    time_ms=0,
                    subject="leader",
                    before=f"to be {to or 'another one'}",
                    after=before,
                    cause=f"it was not handed over: {error}",
                    audit=c.AuditInfo(author.who),
                )
                await record_event(self._operator, event)
            raise CallError(str(error), kind=error.kind) from None
        if not await wait_until(lambda: self._leader() not in ("", before), HAND_OVER_S):
            raise CallError(f"{before} was asked to hand over, and there is no new leader yet")
        return pb.HandOverResponse(leader=self._leader())

    async def _hand_over(self, leader: str, to: str, here: bool) -> None:
        """Hand over if this is the leader, or else ask the leader to. Raises ConsensusError or RemoteError."""
        if leader == self._operator.address:
            await self._operator.hand_over(to)
        elif here:
            raise ConsensusError(
                f"{self._operator.address} is no longer the leader: try again", kind=ErrorKind.TRY_AGAIN
            )
        elif load_balancer := self._operator.state.load_balancers.get(leader):
            request = pb.HandOverRequest(to=to, here=True)
            await ask(Server(load_balancer.api, self._fanout.credentials), "HandOver", request, HAND_OVER_S)
        else:
            raise ConsensusError(
                f"the leader, {leader}, has not announced itself yet: try again", kind=ErrorKind.TRY_AGAIN
            )

    def _leader(self) -> str:
        return self._operator.local_status().consensus.leader or ""

    async def GetEvents(self, request: pb.GetEventsRequest, call: Call) -> pb.GetEventsResponse:
        if not request.after:
            await self._fanout.learn_names()  # gale-ctl asks for them next.
        newer = [event for event in self._operator.state.transitions if event.sequence > request.after]
        return pb.GetEventsResponse(events=[_event(event) async for event in in_slices(newer[-request.most :])])

    async def _commit_for_node(self, command: c.NodeCommand, call: Call) -> Node:
        """Commit a command, and return its node as it is afterwards."""
        if not is_node_name(command.node):
            raise InvalidRequestError(f"{command.node[:64]!r} is not a valid node name")
        await call.commit(command)
        return self._operator.state.nodes[command.node]


async def named_load_balancer(fanout: Fanout, text: str) -> str:
    """Return the Raft address for a host name, "IP" or "IP:PORT", or refuse the call. Empty stays empty."""
    matches = [address for address in fanout.quorum if text in (address, host_of(address))]
    if text and not matches:
        await fanout.learn_names()  # A name is unique only if no absent load balancer has it too.
        names = fanout.names()
        matches = [address for address in fanout.quorum if names.get(address) == text]
    if text and len(matches) != 1:
        raise InvalidRequestError(f"{text[:64]!r} is not a load balancer: there are {', '.join(fanout.quorum)}")
    return matches[0] if text else ""


def _event(transition: Transition) -> pb.Event:
    """Convert an event to a message. Client addresses are hidden if the caller is a node."""
    transition = redact_event(transition, with_clients=not called_by_node.get())
    time = datetime.fromtimestamp(transition.time_ms / 1000, UTC)
    return message_from(pb.Event, transition, time=time.isoformat(timespec="milliseconds"))
