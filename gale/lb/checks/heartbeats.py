"""Takes the checks and goodbyes that gale-node sends (gale.contracts.NodeGate)."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from gale.core.admin_commands import without_unsupported_fields
from gale.core.state import NodeInfo, Phase
from gale.errors import DataplaneError
from gale.lb.controller import Controller
from gale.types import NodeStatus

GOODBYE_S = 2.0  # for a goodbye to be committed


class HeartbeatReceiver:
    def __init__(self, controller: Controller) -> None:
        self._controller, self.policy = controller, controller.policy

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        lb = self._controller
        info = without_unsupported_fields(lb.state, info)
        if refusal := lb.refused.reason_for(lb.state, info):
            lb.refused.refuse(info, refusal)
        else:
            lb.watch.check(info, serving, lb.clock.monotonic_ms(), reason)
        status = self._node_status(info)
        if info.leaving:
            with suppress(DataplaneError):  # it has been logged, and the node asks again
                if status.phase == "unknown" and lb.reconciler.attached:
                    return replace(status, flows=0)
                return replace(status, flows=lb.reconciler.flows_left(lb.state, info.id))
        return status

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        lb = self._controller
        node = lb.state.nodes.get(info.id)
        if node is None or node.info.address != info.address or info.id in lb.refused.listed:
            return self._node_status(info)
        lb.watch.goodbye(info.id)
        lb.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                while self._node_status(info).phase not in (Phase.LEFT.value, Phase.BANNED.value):
                    await lb.stepped()
        return self._node_status(info)

    def _node_status(self, info: NodeInfo) -> NodeStatus:
        lb = self._controller
        node = lb.state.nodes.get(info.id)
        phase = node.phase.value if node and node.info.address == info.address else "unknown"
        lacks = info.why_not_in_all_services(lb.state.shared.services)
        proxy_ports = lb.state.shared.proxy_ports(info.id, info.address, info.services)
        return NodeStatus(phase, lb.refused.why(info), lacks, proxy_ports=proxy_ports)
