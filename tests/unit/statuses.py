"""Statuses of clusters for tests of metrics and pages."""

from array import array
from dataclasses import replace

from gale.core.conditions import Condition
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.forwarding.slots import SlotTable
from gale.core.state.cluster_state import ClusterState, LoadBalancer, Node, NodeInfo, Phase, Reference
from gale.types import ConsensusStatus, Counters, LocalStatus, Traffic
from gale.web.metrics import MetricsInput

A, B, C = (f"192.168.1.{last}:9090" for last in (2, 3, 4))
SHARED = SharedConfig(HealthPolicy(), (Service("default", 8080, 80), Service("dns", 53, 53)))
TRAFFIC = Traffic(10, 1_000, 9, 900, 2)


def node(number: int, phase: Phase = Phase.ROUTING, fails: int = 0, drained: bool = False) -> Node:
    return Node(NodeInfo(f"web-{number}", f"10.0.0.{number}"), number, phase, fails=fails, drained=drained)


def seen() -> MetricsInput:
    """A leads three load balancers, of which C is not heard and is configured otherwise."""
    known = {lb: LoadBalancer(lb, "", "0.1.0", SHARED) for lb in (A, B)}
    known[C] = LoadBalancer(C, "", "0.1.0", replace(SHARED, services=()))
    nodes = [node(1), node(2, Phase.DRAINING, drained=True), node(3, Phase.FAILED, fails=4)]
    state = ClusterState(
        generation=7,
        reference=Reference(SHARED, enforced=True),
        members=(A, B, C),
        load_balancers=known,
        nodes={each.info.id: each for each in nodes},
        tables={"default": SlotTable(array("H", [1, 1, 0, 1]).tobytes(), bytes(8)), "dns": SlotTable.empty(4)},
    )
    status = ConsensusStatus(A, 3, True, 41, frozenset({A, B}))
    local = LocalStatus(
        A,
        "0.1.0",
        SHARED.hash,
        6,
        status,
        {},
        {"eth1": "native"},
        conditions=(Condition("dataplane", "no room"),),
        repairs=2,
    )
    counters = Counters({"forwarded": 10}, {"default": TRAFFIC}, {1: TRAFFIC, 99: TRAFFIC}, {"dns": 5})
    actions = {"forwarded": "redirect", "no_node": "drop"}
    return MetricsInput(
        state, local, counters, actions, {"raft": 5, "web": 0}, ready=False, killed=12, certificate_ends_s=1.8e9
    )


def many_nodes(count: int) -> MetricsInput:
    few = seen()
    nodes = {f"web-{number}": node(number) for number in range(1, count + 1)}
    counted = replace(few.counters, nodes=dict.fromkeys(range(1, count + 1), TRAFFIC))
    return replace(few, state=replace(few.state, nodes=nodes), counters=counted)
