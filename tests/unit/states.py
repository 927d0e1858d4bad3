"""Builds replicated states for tests, by applying commands."""

import gale
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo
from gale.core.state.commands import Announce, Command, Observation, Passed, Report
from gale.core.state.outcome import Applied, Outcome, Rejected
from tests.unit.strategies import configure, put

A, B, C = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
SHARED = SharedConfig(HealthPolicy(3, 5_000, 2, 60_000), (Service("default", 8080, 80),))
WEB = NodeInfo("web", "10.1.0.1", reports_to=3)
DB = NodeInfo("db", "10.1.0.2", reports_to=3)


def announce(address: str, shared: SharedConfig = SHARED, *, leads: bool = False, enforces: bool = False) -> Announce:
    return Announce(0, address, "10.0.0.1:5555", gale.__version__, shared, enforces, leads)


def applied(state: ClusterState, *commands: Command) -> ClusterState:
    for command in commands:
        state, outcome = put(state, command)
        assert isinstance(outcome, Applied), outcome
        assert not outcome.refusals
    return state


def cluster(shared: SharedConfig = SHARED) -> ClusterState:
    """Return three load balancers of the present version, whose log holds this configuration."""
    announcements = (announce(address, shared, leads=address == A) for address in (A, B, C))
    return applied(ClusterState(), *announcements, configure(shared))


def seen(load_balancer: str, *observations: Observation, time_ms: int = 0) -> Report:
    return Report(time_ms, load_balancer, observations)


def routing(*infos: NodeInfo) -> ClusterState:
    passes = [seen(lb, *(Passed(info, count) for info in infos)) for count in (1, 2, 3) for lb in (A, B, C)]
    return applied(cluster(), *passes)


def node(state: ClusterState, info: NodeInfo = WEB) -> Node:
    return state.nodes[info.id]


def rise(state: ClusterState, info: NodeInfo = WEB) -> ClusterState:
    return applied(state, *(seen(lb, Passed(info, count)) for count in (1, 2, 3) for lb in (A, B)))


def owners(state: ClusterState) -> set[int]:
    return set(state.view().owners("default"))


def refusal(state: ClusterState, info: NodeInfo) -> str:
    """Return why a node's check is refused, or an empty string. A refused check must change no node."""
    after, outcome = put(state, seen(A, Passed(info, 1)))
    assert isinstance(outcome, Applied)
    assert not outcome.refusals or after.nodes == state.nodes
    return outcome.refusals[0].reason if outcome.refusals else ""


def rejection(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected)
    return outcome.reason


def from_snapshot(state: ClusterState) -> ClusterState:
    """Write the state to a snapshot, and read it again."""
    reader = SnapshotReader()
    reader.feed(b"".join(encode_snapshot(state, (b"", 1, 1), (b"", 2, 1))))
    return reader.finish()[0]
