"""Implements the calls that list and move floating addresses, and that drain a load balancer."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import grpc

from gale.contracts import Operator
from gale.core import commands as c
from gale.core.state import ClusterState, Floating
from gale.rpc.audit import author_of_call, commit
from gale.rpc.client import fetch_local_status
from gale.rpc.fanout import ASK_OTHERS_S, Fanout
from gale.rpc.management.commands import named_load_balancer
from gale.rpc.management.status import held_by, rfc3339
from gale.rpc.v1 import api_pb2 as pb

MOVE_S = 3.0
"""A move may take this long. A planned one takes milliseconds, but a dead holder's lease must expire first."""
POLL_S = 0.02


@dataclass(frozen=True)
class AddressMethods:
    """AddressMethods serves the calls about floating addresses."""

    _operator: Operator
    _fanout: Fanout

    async def GetAddresses(
        self, request: pb.GetAddressesRequest, context: grpc.aio.ServicerContext
    ) -> pb.GetAddressesResponse:
        """List the floating addresses. Leases, conflicts and replication backlogs come from each load balancer."""
        own = self._operator.local_status()
        leases = dict(own.leases)
        behind = {own.address: own.sharing.behind}
        conflicts = dict(own.conflicts)
        others = await self._fanout.ask_others(lambda server: fetch_local_status(server, ASK_OTHERS_S))
        for answer in others.values():
            if isinstance(answer, pb.LocalStatus):
                leases.update(answer.leases)
                conflicts.update(answer.conflicts)
                behind[answer.address] = answer.behind
        statuses = address_statuses(self._operator.state, leases, behind)
        for status in statuses:
            status.conflicts.update({ip: conflicts[ip] for ip in _all_of(status) if ip in conflicts})
        return pb.GetAddressesResponse(addresses=statuses)

    async def MoveAddress(self, request: pb.MoveAddressRequest, context: grpc.aio.ServicerContext) -> pb.AddressStatus:
        """Commit a move, and wait until the new holder has the address."""
        to = await self._load_balancer(request.to, context)
        author = author_of_call(context, request.why, self._operator.address)
        await commit(self._operator, c.MoveAddress(time_ms=0, address=request.address, to=to, audit=author), context)

        def status() -> pb.AddressStatus:
            own = self._operator.local_status()
            statuses = address_statuses(self._operator.state, own.leases, {own.address: own.sharing.behind})
            return next(entry for entry in statuses if request.address in _all_of(entry))

        if not await _within(MOVE_S, lambda: status().holder == to):
            now = status()
            reason = f"{now.holder or 'nobody'} still holds {now.address}, {MOVE_S:g} s after the command"
            await context.abort(grpc.StatusCode.ABORTED, f"{reason}: see gale-ctl address list")
        return status()

    async def DrainLoadBalancer(
        self, request: pb.DrainLoadBalancerRequest, context: grpc.aio.ServicerContext
    ) -> pb.DrainLoadBalancerResponse:
        load_balancer = await self._load_balancer(request.load_balancer, context)
        author = author_of_call(context, request.why, self._operator.address)
        command = c.DrainLoadBalancer(time_ms=0, load_balancer=load_balancer, on=request.on, audit=author)
        await commit(self._operator, command, context)
        if request.on:
            await _within(MOVE_S, lambda: not held_by(self._operator.state, load_balancer))
        return pb.DrainLoadBalancerResponse(
            load_balancer=load_balancer,
            drained=load_balancer in self._operator.state.drained,
            addresses=held_by(self._operator.state, load_balancer) if request.on else (),
        )

    async def _load_balancer(self, text: str, context: grpc.aio.ServicerContext) -> str:
        if not text:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "name a load balancer by its IP address")
        return await named_load_balancer(self._fanout, text, context)


def address_statuses(
    state: ClusterState, leases: Mapping[str, int], behind: Mapping[str, Mapping[str, int]]
) -> list[pb.AddressStatus]:
    """Return the status of each floating address, in the order of the configuration.

    `leases` has the milliseconds that are left of each address's lease. `behind` has, for each holder, the number of
    flows that it has not yet sent to each other load balancer.
    """
    statuses = []
    for address in state.shared.floating:
        floating = state.floating.get(address.name, Floating())
        statuses.append(
            pb.AddressStatus(
                address=address.name,
                public=address.public,
                source=address.source,
                ranges=address.ranges,
                in_use=[ip for ip, parent in state.shared.ranged.items() if parent is address],
                holder=floating.holder,
                since=rfc3339(floating.since_ms) if floating.holder else "",
                lease_ms=leases.get(address.name),
                to=floating.to,
                cause=floating.cause if floating.to else "",
                prefer=address.prefer,
                behind=behind.get(floating.holder),
            )
        )
    return statuses


def _all_of(status: pb.AddressStatus) -> tuple[str, ...]:
    return (status.address, *status.public, *status.source, *status.in_use)


async def _within(seconds: float, condition: Callable[[], bool]) -> bool:
    """Wait up to `seconds` for a condition to become true, and return whether it did."""
    for _ in range(round(seconds / POLL_S)):
        if condition():
            return True
        await asyncio.sleep(POLL_S)
    return condition()
