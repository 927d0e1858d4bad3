"""Builds the cluster for tests in which one load balancer loses contact with the others."""

from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Announce, Passed, Report
from tests.unit.strategies import put

ME, OTHER, THIRD = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
TIMEOUT_MS, EVERY_MS = 3_000, 1_000
SHARED = SharedConfig(HealthPolicy(3, TIMEOUT_MS), (Service("default", 8080, 80),))
NODES = tuple(NodeInfo(name, f"10.1.0.{number}", reports_to=3) for number, name in enumerate("abcd", 1))


def routing() -> ClusterState:
    """Return a state with four nodes that are healthy according to three load balancers."""
    state = ClusterState()
    for address in (ME, OTHER, THIRD):
        state, _ = put(state, Announce(0, address, "10.0.0.1:5555", "0.1.0", SHARED, False, address == ME))
    for address in (ME, OTHER, THIRD):
        state, _ = put(state, Report(0, address, tuple(Passed(info, 3) for info in NODES)))
    return state
