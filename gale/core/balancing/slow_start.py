"""Implements a service's `slow_start`, in which a node that becomes healthy gets its share of flows in steps.

The node begins at step 1 when its phase changes. Each further step is an entry of the log that the leader proposes, so
all load balancers take it together.
"""

from collections.abc import Iterable, Mapping

from gale.core.config.shared_config import Service
from gale.core.state.cluster_state import SLOW_START_STEPS, ClusterState, Node

TICK_MS = 1_000  # Steps are due at whole seconds, so that one log entry serves many nodes.


def due_steps(node: Node, services: Iterable[Service], now_ms: int) -> Mapping[str, int]:
    """Return the step that a node should have reached in each service whose slow start has not finished."""
    steps = {}
    for service in services:
        if service.slow_start_ms and service.name in node.slow_start:
            routed_ms = now_ms // TICK_MS * TICK_MS - node.slow_since_ms.get(service.name, node.since_ms)
            step = max(routed_ms * SLOW_START_STEPS // service.slow_start_ms, node.slow_start[service.name])
            if step < SLOW_START_STEPS:
                steps[service.name] = step
    return steps


def step_is_due(state: ClusterState, now_ms: int) -> bool:
    """Return whether any node should advance to another step."""
    services = state.shared.services
    return any(
        node.slow_start and due_steps(node, services, now_ms) != node.slow_start for node in state.nodes.values()
    )
