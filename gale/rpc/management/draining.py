"""Asks all load balancers how many flows a draining node still has."""

from dataclasses import dataclass

import grpc

from gale.contracts import Operator
from gale.core.services.edits import find_members
from gale.rpc.fanout import Fanout
from gale.rpc.v1 import api_pb2 as pb


@dataclass(frozen=True)
class DrainingMethods:
    """DrainingMethods serves GetDraining, which `drain --wait` polls."""

    _operator: Operator
    _fanout: Fanout

    async def GetDraining(
        self, request: pb.GetDrainingRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetDrainingResponse:
        state = self._operator.state
        if request.service and not request.here:
            if not find_members(state, request.service, request.node):
                reason = f"service {request.service[:64]} has no member {request.node[:70]}"
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        elif request.node not in state.nodes and not request.here:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"no node is called {request.node[:64]}")
        return pb.GetDrainingResponse(load_balancers=await self.draining(request))

    async def draining(self, request: pb.GetDrainingRequest) -> list[pb.Draining]:
        """Return how many flows each load balancer still has to a node, or to its members in one service."""

        async def own(me: str) -> pb.Draining:
            if request.service:
                members = find_members(self._operator.state, request.service, request.node)
                numbers = [
                    member.number for member in members if member.number and member.node and member.node.has_flows
                ]
                flows = self._operator.member_flows_left(request.service, numbers) if members else None
                return pb.Draining(address=me, phase=members[0].state if members else "unknown", flows=flows)
            node = self._operator.state.nodes.get(request.node)
            phase = node.phase.value if node else "unknown"
            return pb.Draining(address=me, phase=phase, flows=self._operator.flows_left(request.node))

        return await self._fanout.ask_all("GetDraining", request, own, pb.Draining)

    async def count_flows(self, node: str) -> dict[str, int | None]:
        """Return the flows of a node on each load balancer, with None where the number is unknown."""
        parts = await self.draining(pb.GetDrainingRequest(node=node))
        return {part.address: part.flows if part.HasField("flows") and not part.error else None for part in parts}
