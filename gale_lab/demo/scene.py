"""Computes what the demo shows at one moment: the leader, the nodes' phases, and request rates and failures."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from gale_lab import view
from gale_lab.clients.request_stats import RequestCounts, Sample, sum_of
from gale_lab.topology import Topology, api_server, endpoint
from gale_lab.view import StatusReport

RATE_OVER_S = 1.0


@dataclass(frozen=True, slots=True)
class LbRow:
    """An LbRow describes one load balancer.

    `role` is what it reports about itself. It is None if its API does not reply, although its kernel may still be
    forwarding.
    """

    name: str
    # This is the address that clients connect to. It is empty if another load balancer holds the floating address.
    endpoint: str
    role: str | None
    rate: float
    failed: int


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A NodeRow describes one node.

    `phases` lists the distinct phases that the load balancers with a quorum report, or that all report if none has a
    quorum. It has one element when they agree.
    """

    name: str
    phases: tuple[str, ...]
    rate: float


@dataclass(frozen=True, slots=True)
class Scene:
    """A Scene is the state of the lab at one moment. `leadership` names the leader, or says why there is none."""

    at_s: float
    leadership: str
    lbs: tuple[LbRow, ...]
    nodes: tuple[NodeRow, ...]
    rate: float
    answered: int
    failed: int


def observe(
    at_s: float,
    topology: Topology,
    samples: Iterable[Sample],
    totals: Mapping[str, RequestCounts],
    reports: Mapping[str, StatusReport],
) -> Scene:
    """Build the scene for a monotonic time. Rates cover the last second of samples, and totals the whole run."""
    recent = [sample for sample in samples if sample.at_s > at_s - RATE_OVER_S]
    span = sum(sample.interval_s for sample in recent) or 1.0
    answering = {server: report for server, report in reports.items() if report.status}
    leading = view.leader(answering.values())
    with_quorum = [report for report in answering.values() if report.status and report.status["quorum"]]
    informed = with_quorum or list(answering.values())
    holding = view.holder(answering.values()) if topology.layout.floating else None
    lbs = []
    for lb in topology.lbs:
        at = endpoint(lb) if not topology.layout.floating or lb.private == holding else ""
        report = answering.get(api_server(lb))
        entry = view.own_entry(report) if report else None
        lbs.append(
            LbRow(
                lb.name,
                at,
                entry["role"] if entry else None,
                sum(sample.endpoints[at].ok for sample in recent if at) / span,
                totals[at].failed if at in totals else 0,
            )
        )
    lately = sum_of(sample.total for sample in recent)
    whole = sum_of(totals.values())
    nodes = tuple(
        NodeRow(
            node.name,
            tuple(sorted({view.phases(report).get(node.name, "unknown") for report in informed})) or ("unknown",),
            lately.nodes[node.name] / span,
        )
        for node in topology.node_instances
    )
    names = {lb.private: lb.name for lb in topology.lbs}
    leadership = f"{names[leading]} leads" if leading in names else _without_leader(answering.values())
    return Scene(at_s, leadership, tuple(lbs), nodes, lately.ok / span, whole.ok, whole.failed)


def _without_leader(answering: Collection[StatusReport]) -> str:
    """Explain why no leader can be named."""
    if not answering:
        return "no load balancer answers its API"
    if any(report.status and report.status["quorum"] for report in answering):
        return "load balancers name different leaders"
    return "no quorum, no leader"
