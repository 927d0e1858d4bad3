"""Divides the SNAT ports of UDP flows among the load balancers. bpf/failover/port_shares.h explains why."""

from collections.abc import Collection

from gale.core.state import ClusterState
from gale.core.versions import FLOW_PROGRESS_SINCE

PORTS = range(1_024, 65_536)


def udp_port_share(me: str, members: Collection[str]) -> range:
    """Return the ports from which a load balancer opens UDP flows. The range is empty if it is alone and has all."""
    ordered = sorted({me, *members})
    if len(ordered) == 1:
        return range(0)
    size = len(PORTS) // len(ordered)
    return PORTS[ordered.index(me) * size :][:size]


def has_older_versions(state: ClusterState) -> bool:
    """Return whether some load balancer does not send the progress of flows."""
    return bool(state.why_unsupported(FLOW_PROGRESS_SINCE))
