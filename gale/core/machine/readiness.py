"""Decides whether a load balancer is ready, which is what /readyz tells routers and cloud load balancers.

Only a fault of this load balancer makes it unready. A fault that all load balancers share is no reason, because a
client would then find none of them. So a load balancer stays ready without a quorum, and when no node is healthy.
"""

from collections.abc import Iterator
from dataclasses import replace

from gale.core.conditions import Condition, Severity
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState, Phase

CATCHING_UP = Condition("catching up", severity=Severity.STATE, blocks_readiness=True)
NOT_ATTACHED = Condition("not attached", severity=Severity.STATE, blocks_readiness=True, withdraws_after_ms=0)
CUT_OFF = Condition("cut off", severity=Severity.STATE, blocks_readiness=True, withdraws_after_ms=0)
# When the last server dies or the first one returns, one load balancer is always ahead of the others or behind them.
NO_CHECKS = replace(CUT_OFF, withdraws_after_ms=3_000)
IGNORED = Condition("ignored", severity=Severity.STATE, blocks_readiness=True)
REMOVED = Condition("removed", blocks_readiness=True, withdraws_after_ms=0, blocks_addresses=True)
KEEPS_ADDRESS = (
    "in a cluster from gale-ctl cluster init, a load balancer keeps its address: add the old one to the interface"
    " again, and leave it in lb.toml; to move to a new one, see docs/RECOVERY.md#a-load-balancer-has-a-new-address"
)


def startup_conditions(caught_up: bool, attached: bool) -> Iterator[Condition]:
    """Yield a condition for each step that is still missing before this load balancer can forward."""
    if not caught_up:
        yield CATCHING_UP.because("it has not caught up with the Raft log since it started")
    if not attached:
        yield NOT_ATTACHED.because("its programs are not attached")


def ignored_condition(state: ClusterState, me: str) -> Condition:
    """Return a condition that holds if the cluster ignores this load balancer because of its configuration."""
    if not state.ignored(me):
        return IGNORED
    return IGNORED.because("its configuration differs and is not accepted", state.differs(me))


def not_on_load_balancer(shared: SharedConfig, name: str, address: str, services: tuple[str, ...] = ()) -> str:
    """Return why this node cannot run on a load balancer's machine, or an empty string if it can."""
    for service, _ in shared.members_on(name, address, services):
        if service.mode != "l4":
            return (
                f"{address} is an address of a load balancer, and service {service.name} has mode {service.mode}:"
                " use l4, or run the server on another machine"
            )
    return ""


def cut_off_condition(state: ClusterState, me: str, no_route: str, quorum: bool, isolated: bool) -> Condition:
    """Return a condition that holds if there are healthy nodes, but this load balancer reaches none of them.

    `no_route` says why the kernel has no route to any node, and is empty if it has one. `isolated` means that nothing
    has arrived from any node or load balancer for `checks_timeout`.
    """
    routing = [node for node in state.nodes.values() if node.phase is Phase.ROUTING]
    if not routing:
        return CUT_OFF
    if no_route:
        return CUT_OFF.because(f"it cannot reach any healthy node ({len(routing)} in total)", no_route)
    # The other load balancers get checks from nodes that are silent here. A node that has never reported to this load
    # balancer has no entry for it, and does not count as silent.
    if quorum and all(node.checks.get(me) == 0 for node in routing):
        return NO_CHECKS.because(
            f"it gets no checks from any healthy node ({len(routing)} in total)", "the other load balancers do"
        )
    # Silence of the nodes alone proves nothing: all agents may have been stopped while the servers keep running.
    if isolated and not quorum:
        return CUT_OFF.because(
            "it has no contact with any node or other load balancer", "is its private interface connected?"
        )
    return CUT_OFF
