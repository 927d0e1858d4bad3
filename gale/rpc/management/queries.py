"""Implements the read-only calls for status, services, nodes, configurations, counters and explanations."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from textwrap import shorten

import grpc

from gale.config import EffectiveConfig
from gale.contracts import Operator
from gale.core.listed_nodes import nodes_to_show
from gale.core.services.failed_members import Reasons
from gale.rpc.audit import catch_up
from gale.rpc.client import fetch_local_status
from gale.rpc.fanout import ASK_OTHERS_S, Fanout
from gale.rpc.management.dataplane import counters_message, explanation_message, packet_query, traffic_message
from gale.rpc.management.slot_shares import node_shares, service_statuses
from gale.rpc.management.status import cluster_status, local_status, node_status
from gale.rpc.v1 import api_pb2 as pb
from gale.types import OpenConnections

ASK_EXPLAIN_S = 30.0
"""This timeout is long, because the first call compiles the program that explains packets."""


@dataclass(frozen=True)
class QueryMethods:
    """QueryMethods serves the calls that do not change the replicated state. `ManagementApi` explains its fields."""

    _operator: Operator
    _fanout: Fanout
    _effective_config: Callable[[], EffectiveConfig]
    _small_only: Callable[[], Collection[str]]
    _unheld: Callable[[], Mapping[str, str]]

    async def GetLocalStatus(
        self, request: pb.GetLocalStatusRequest, context: grpc.aio.ServicerContext
    ) -> pb.LocalStatus:
        return local_status(self._operator.local_status())

    async def GetClusterStatus(
        self, request: pb.GetClusterStatusRequest, context: grpc.aio.ServicerContext
    ) -> pb.ClusterStatus:
        if request.strong:
            await catch_up(self._operator, context)
        own = local_status(self._operator.local_status())
        others = await self._fanout.ask_others(lambda server: fetch_local_status(server, ASK_OTHERS_S))
        status = await cluster_status(self._operator.state, own, others)
        status.unheld.update(self._unheld())
        return status

    async def GetCounters(
        self, request: pb.GetCountersRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetCountersResponse:
        async def own(me: str) -> pb.Counters:
            opened = await self._operator.open_connections() if request.with_open else OpenConnections()
            now_ms = round(1_000 * asyncio.get_running_loop().time())
            message = await counters_message(me, now_ms, await self._operator.counters(), self._operator.state)
            message.open_by_service.update(opened.services)
            message.open_by_node.update(opened.nodes)
            return message

        parts = await self._fanout.ask_all("GetCounters", request, own, pb.Counters)
        return pb.GetCountersResponse(load_balancers=parts)

    async def Explain(self, request: pb.ExplainRequest, context: grpc.aio.ServicerContext) -> pb.ExplainResponse:
        try:
            query = packet_query(request)
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))

        async def own(me: str) -> pb.Explanation:
            message = explanation_message(me, *await self._operator.explain(query), self._operator.state)
            message.warning = self._unheld().get(query.destination, "")
            return message

        parts = await self._fanout.ask_all("Explain", request, own, pb.Explanation, ASK_EXPLAIN_S)
        return pb.ExplainResponse(load_balancers=parts)

    async def VerifyDataplane(
        self, request: pb.VerifyDataplaneRequest, context: grpc.aio.ServicerContext
    ) -> pb.VerifyDataplaneResponse:
        async def own(me: str) -> pb.Verification:
            return pb.Verification(address=me, differences=self._operator.verify())

        parts = await self._fanout.ask_all("VerifyDataplane", request, own, pb.Verification)
        return pb.VerifyDataplaneResponse(load_balancers=parts)

    async def GetServices(
        self, request: pb.GetServicesRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetServicesResponse:
        state = self._operator.state
        local = self._operator.local_status()
        services = await service_statuses(state, request.name, Reasons(local.not_serving, local.check_reasons))
        if request.name and not services:
            names = shorten(", ".join(state.shared.by_name), 200, placeholder=" ...") or "none yet"
            reason = f"no service is called {request.name}: there are {names}"
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return pb.GetServicesResponse(services=services)

    async def GetNode(self, request: pb.GetNodeRequest, context: grpc.aio.ServicerContext) -> pb.GetNodeResponse:
        """Describe a node, with each load balancer's next hop and traffic for it."""
        state = self._operator.state
        node = nodes_to_show(state).get(request.name)

        async def own(me: str) -> pb.NodeAtLoadBalancer:
            local = self._operator.local_status()
            part = pb.NodeAtLoadBalancer(
                address=me,
                taken_away=request.name in local.degraded,
                refusing=[why for number, why in local.refusing if node and number in node.numbers],
                reached=[
                    pb.Reached(
                        address=hop.address,
                        trouble=hop.trouble,
                        interface=hop.interface,
                        mac=hop.mac,
                        router=hop.router,
                        vlan=hop.vlan,
                        mtu=hop.mtu,
                        handover=hop.handover,
                        small_only=hop.address in self._small_only(),
                    )
                    for hop in self._operator.reached(request.name)
                ],
            )
            if node:
                traffic = (await self._operator.counters()).nodes.get(node.number)
                part.traffic.CopyFrom(traffic_message(traffic) if traffic else pb.Traffic())
            return part

        if node is None and not request.here:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"no node is called {request.name}")
        parts = await self._fanout.ask_all("GetNode", request, own, pb.NodeAtLoadBalancer)
        if node is None:
            return pb.GetNodeResponse(load_balancers=parts)
        local = self._operator.local_status()
        not_serving = local.not_serving.get(request.name, "")
        reasons = Reasons(local.not_serving, local.check_reasons)
        return pb.GetNodeResponse(
            node=node_status(node, state, not_serving, request.name in local.doubted),
            shares=await node_shares(state, node, reasons) if node.number else (),
            load_balancers=parts,
        )

    async def GetConfiguration(
        self, request: pb.GetConfigurationRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetConfigurationResponse:
        async def own(me: str) -> pb.Configuration:
            config = self._effective_config()
            return pb.Configuration(
                address=me,
                shared=config.shared,
                hash=config.hash,
                own=config.own,
                warnings=config.warnings,
                serves={service: pb.Places(places=endpoints) for service, endpoints in config.serves.items()},
                machine=config.machine,
            )

        parts = await self._fanout.ask_all("GetConfiguration", request, own, pb.Configuration)
        return pb.GetConfigurationResponse(load_balancers=parts)
