"""Receives the heartbeats and goodbyes of gale-node, and tells each node its status (gale.contracts.NodeGate)."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from gale.core.admin.admin_commands import without_unsupported_fields
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import MAX_NODES, ClusterState, NodeInfo, Phase
from gale.errors import DataplaneError
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import Reconciler
from gale.lb.loop.scheduler import StepScheduler
from gale.types import NodeStatus

GOODBYE_S = 2.0  # the longest wait for a goodbye to be committed


class HeartbeatReceiver:
    """A HeartbeatReceiver passes what the gRPC service for nodes receives on to the health tracker."""

    def __init__(
        self, lb: LocalLoadBalancer, scheduler: StepScheduler, health: HealthTracker, reconciler: Reconciler
    ) -> None:
        self._lb = lb
        self._scheduler = scheduler
        self._health = health
        self._reconciler = reconciler
        self.policy = lb.policy
        # Most heartbeats repeat the previous one while nothing is committed, so each node's last status is kept.
        self._statuses: dict[str, tuple[NodeInfo, NodeStatus]] = {}
        self._statuses_for: ClusterState | None = None

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        """Take one heartbeat. A node that is about to stop is also told how many flows it has left here."""
        lb, state = self._lb, self._lb.state
        info = without_unsupported_fields(state, info)
        self._health.heartbeat(state, info, serving, reason, lb.clock.monotonic_ms())
        self._scheduler.wake_if_health_changed(self._health, state)
        status = self._node_status(info)
        if info.leaving:
            with suppress(DataplaneError):  # The error has been logged, and the node asks again.
                if status.phase == "unknown" and self._reconciler.programmed.attached:
                    return replace(status, flows=0)
                return replace(status, flows=self._reconciler.flows_left(lb.state, info.id))
        return status

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        """Take a node's goodbye, and wait up to GOODBYE_S for the log to know it."""
        lb = self._lb
        if self._health.goodbye(lb.state, info, lb.clock.monotonic_ms()):
            self._scheduler.wake()
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_S):
                    while self._node_status(info).phase not in (Phase.LEFT.value, Phase.BANNED.value):
                        await self._scheduler.stepped()
        return self._node_status(info)

    def _node_status(self, info: NodeInfo) -> NodeStatus:
        state, refusal = self._lb.state, self._health.refusals.why(info)
        if state is not self._statuses_for or len(self._statuses) > MAX_NODES:
            self._statuses, self._statuses_for = {}, state
        known = self._statuses.get(info.id)
        if known and known[0] is info and known[1].refusal == refusal:
            return known[1]
        node = state.nodes.get(info.id)
        phase = node.phase.value if node and node.info.address == info.address else "unknown"
        lacks = info.why_not_in_all_services(state.shared.services)
        proxy_ports = state.shared.proxy_ports(info.id, info.address, info.services)
        status = NodeStatus(phase, refusal, lacks, proxy_ports=proxy_ports)
        self._statuses[info.id] = info, status
        return status
