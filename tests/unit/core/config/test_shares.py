"""Tests which nodes get new flows and in which shares, with backups and slow starts."""

from collections import Counter
from dataclasses import replace

import gale
from gale.core.admin.admin_commands import without_unsupported_fields
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.next_proposal import next_proposal
from gale.core.state.cluster_state import ClusterState, NodeInfo, Phase
from gale.core.state.commands import (
    Announce,
    Command,
    Drain,
    Goodbye,
    NotServing,
    Passed,
    Report,
    SlowStart,
    StopWaiting,
)
from tests.unit.states import applied
from tests.unit.strategies import LOAD_BALANCERS, configure

ME = LOAD_BALANCERS[0]
WEB, DNS = Service("web", 80, 80), Service("dns", 53, 53)


class Cluster:
    """A Cluster has one load balancer, and nodes that become healthy with their first check."""

    def __init__(self, *services: Service) -> None:
        self.state = ClusterState()
        self.now_ms = 1_000_000
        shared = SharedConfig(HealthPolicy(checks_before_routing=1), services)
        self.put(Announce(self.now_ms, ME, "", gale.__version__, shared, False, True, (ME,)))
        self.put(configure(shared, self.now_ms))

    def put(self, command: Command) -> None:
        self.state = applied(self.state, command)

    def route(self, *nodes: NodeInfo) -> None:
        self.put(Report(self.now_ms, ME, tuple(Passed(node, 1) for node in nodes)))

    def slots(self, service: str = "web") -> dict[str, int]:
        """Count the slots of each node."""
        owned = Counter(memoryview(self.state.tables[service].owners).cast("H"))
        names = {node.number: name for name, node in self.state.nodes.items()}
        return {names[number]: count for number, count in owned.items()}


def node(name: str, **fields: object) -> NodeInfo:
    return NodeInfo(name, f"10.1.0.{ord(name)}", **fields)  # type: ignore[arg-type]


A, B = node("a"), node("b")
X, Y = node("x", backup=True), node("y", backup=True, weight=3)


def test_backups_get_flows_only_while_no_other_node_routes() -> None:
    cluster = Cluster(WEB)
    cluster.route(X, Y)
    cluster.put(StopWaiting(0, {"web": 1}))
    assert cluster.slots() == {"x": 4096, "y": 12288}
    cluster.route(A, B)
    assert cluster.slots() == {"a": 8192, "b": 8192}
    assert all(known.phase is Phase.ROUTING for known in cluster.state.nodes.values())
    cluster.route(replace(B, backup=True))
    assert cluster.slots() == {"a": 16384}
    cluster.route(B)
    assert cluster.slots() == {"a": 8192, "b": 8192}
    cluster.put(Report(0, ME, (NotServing("a"),)))
    assert cluster.slots() == {"b": 16384}
    cluster.put(Drain(0, "b", True))
    assert cluster.slots() == {"x": 4096, "y": 12288}, "open flows stay on the node that drains"
    cluster.put(Drain(0, "b", False))
    assert cluster.slots() == {"b": 16384}
    cluster.put(Report(0, ME, (Goodbye("b"),)))
    assert cluster.slots() == {"x": 4096, "y": 12288}


def test_a_backup_is_decided_for_each_service_separately() -> None:
    cluster = Cluster(WEB, DNS)
    cluster.route(node("a", services=("web",)), X)
    cluster.put(StopWaiting(0, {"dns": 1}))
    assert (cluster.slots(), cluster.slots("dns")) == ({"a": 16384}, {"x": 16384})


def test_a_backup_counts_as_an_ordinary_node_while_version_0_2_runs() -> None:
    """Version 0.2 knows no backups, so all load balancers ignore the flag until that one is upgraded."""
    cluster = Cluster(WEB)
    assert without_unsupported_fields(cluster.state, X) == X
    known = cluster.state.load_balancers[ME]
    mixed = replace(cluster.state, load_balancers={ME: known, "other": replace(known, version="0.2.0")})
    assert without_unsupported_fields(mixed, X) == replace(X, backup=False)
    assert without_unsupported_fields(mixed, replace(X, leaving=True)) == replace(X, backup=False, leaving=True)


SLOW = replace(WEB, slow_start_ms=30_000)


def leader_turns(cluster: Cluster, seconds: int) -> int:
    """Commit what the leader proposes during this time, ten times a second, and return the number of steps."""
    me = Announce(0, ME, "", gale.__version__, cluster.state.shared, False, True, (ME,))
    steps = 0
    for _ in range(10 * seconds):
        cluster.now_ms += 100
        proposal = next_proposal(cluster.state, me, leads=True, connected={ME}, time_ms=cluster.now_ms)
        if proposal:
            assert isinstance(proposal, SlowStart)
            cluster.put(proposal)
            steps += 1
    return steps


def test_a_node_that_begins_to_route_gets_its_share_in_steps() -> None:
    cluster = Cluster(SLOW, DNS)
    cluster.route(A)
    assert cluster.slots() == {"a": 16384}, "nobody else is there"
    assert leader_turns(cluster, 31) == 9
    cluster.route(B)
    assert cluster.slots("dns") == {"a": 8192, "b": 8192}, "that service has no slow start"
    shares = [cluster.slots()["b"]]
    for _ in range(10):
        leader_turns(cluster, 3)
        shares.append(cluster.slots()["b"])
    assert shares[0] == round(16384 / 11)
    assert shares == sorted(shares)
    assert shares[-1] == 8192 > shares[-3]
    assert not cluster.state.nodes["b"].slow_start
    assert leader_turns(cluster, 60) == 0


def test_nodes_that_begin_together_share_all_flows_and_take_their_steps_together() -> None:
    cluster = Cluster(SLOW)
    cluster.route(A, B, node("c", weight=2))
    assert cluster.slots() == {"a": 4096, "b": 4096, "c": 8192}
    assert leader_turns(cluster, 31) == 9
    assert cluster.slots() == {"a": 4096, "b": 4096, "c": 8192}


def test_a_node_that_comes_back_starts_slowly_again() -> None:
    cluster = Cluster(SLOW)
    cluster.route(A, B)
    leader_turns(cluster, 31)
    cluster.put(Report(cluster.now_ms, ME, (NotServing("b"),)))
    assert cluster.slots() == {"a": 16384}
    cluster.route(B)
    assert cluster.slots()["b"] == round(16384 / 11)
