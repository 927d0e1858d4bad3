"""Computes what the demo shows at one moment: the active load balancer, the nodes' phases, and the clients' results."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from gale.core.status.terms import shown_state
from gale_lab import view
from gale_lab.clients.request_stats import RequestCounts, Sample, sum_of
from gale_lab.topology import Topology, api_server
from gale_lab.view import StatusReport

RATE_OVER_S = 1.0


@dataclass(frozen=True, slots=True)
class Row:
    """A Row describes one machine. `state` is a load balancer's role, or a node's phase.

    If the load balancers disagree about a node, it has each of their phases, separated by slashes.
    """

    name: str
    state: str
    rate: float


@dataclass(frozen=True, slots=True)
class Act:
    """An Act is one part of the demo. `down` names the machine that the demo has stopped for it, if any."""

    title: str
    down: str = ""


@dataclass(frozen=True, slots=True)
class Scene:
    """A Scene is the state of the lab at one moment. `kept` and `broken` count the long-lived connections."""

    at_s: float
    act: Act
    lbs: tuple[Row, ...]
    nodes: tuple[Row, ...]
    rate: float
    answered: int
    failed: int
    kept: int = 0
    broken: int = 0


def observe(
    at_s: float,
    act: Act,
    topology: Topology,
    samples: Iterable[Sample],
    totals: Mapping[str, RequestCounts],
    reports: Mapping[str, StatusReport],
) -> Scene:
    """Build the scene for a monotonic time. Rates cover the last second of samples, and totals the whole run."""
    recent = [sample for sample in samples if sample.at_s > at_s - RATE_OVER_S]
    span = sum(sample.interval_s for sample in recent) or 1.0
    lately, whole = sum_of(sample.total for sample in recent), sum_of(totals.values())
    # The last report of a machine that has lost its power stays until the next request times out.
    running = {api_server(lb) for lb in topology.lbs if lb.name != act.down}
    answering = {server: report for server, report in reports.items() if report.status and server in running}
    with_quorum = [report for report in answering.values() if report.status and report.status["quorum"]]
    informed = with_quorum or list(answering.values())
    lbs = []
    for lb in topology.lbs:
        if api_server(lb) not in answering:
            lbs.append(Row(lb.name, "no power" if lb.name == act.down else "no answer", 0))
        elif lb.private == view.holder(informed):
            lbs.append(Row(lb.name, "active", lately.ok / span))
        else:
            lbs.append(Row(lb.name, "standby", 0))
    nodes = []
    for node in topology.node_instances:
        phases = {shown_state(view.phases(report).get(node.name, "unknown")) for report in informed}
        nodes.append(Row(node.name, "/".join(sorted(phases)) or "unknown", lately.nodes[node.name] / span))
    return Scene(at_s, act, tuple(lbs), tuple(nodes), lately.ok / span, whole.ok, whole.failed)
