"""The metrics of gale-node: its checks, the probes of its service, and its changes to this machine."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from gale.core.node_counters import CheckCounters, Timing
from gale.core.state import Phase
from gale.web.exposition import CONTENT_TYPE, Family, FamilyRows, exposition, one
from gale.web.http import Handler, Request, Response
from gale.web.metrics import BUILD, CERTIFICATE, REFUSED
from gale.web.server import CachedResult, alive, read, readiness

OTHER_END = ("load_balancer",)
SENT = Family("gale_checks_sent_total", "Checks that were sent.", OTHER_END)
ANSWERS = Family("gale_check_answers_total", "Replies to checks. Only some checks ask for a reply.", OTHER_END)
REFUSALS = Family("gale_check_refusals_total", "Replies that refused the check.", OTHER_END)
FAILED = Family(
    "gale_checks_failed_total",
    "Times that the load balancer could not be reached, closed the connection, or did not answer in time.",
    OTHER_END,
)
HEARD = Family("gale_load_balancer_answers", "1 while the load balancer answers.", OTHER_END)
PHASE = Family(
    "gale_told_phase", "Always 1: this node's phase, as the load balancer reports it.", (*OTHER_END, "phase")
)
SERVING = Family("gale_serving", "1 while this node reports to the load balancer that it is serving.", OTHER_END)
PREPARED = Family("gale_prepared", "1 while this machine is configured for the load balancer's listeners.", OTHER_END)
CHANGES = Family("gale_prepared_changes", "Changes that gale-node has made to this machine and will undo.", ("kind",))
TUNNEL = Family(
    "gale_tunnel_packets_total",
    "Packets of mode l3 at this node by verdict and by the resulting action.",
    ("verdict", "action"),
)
SERVICE_HEALTHY = Family("gale_service_well", "1 while the service passes its probe, or has no probe.")
PROBES = Family("gale_probes_total", "Probes of the service.", ("result",))
PROBE_SECONDS = Family("gale_probe_seconds_total", "The total time that probes of the service have taken.", ("result",))

KINDS = ("address", "program", "setting")


@dataclass(frozen=True, slots=True)
class LoadBalancerChecks:
    """A load balancer. `phase`: of this node, as it says; empty while it does not answer. `reason`: why this node does
    not serve, `hindrance`: what of it is for want of preparation; each empty if there is nothing."""

    address: str
    checks: CheckCounters
    phase: str = ""
    reason: str = ""
    hindrance: str = ""


@dataclass(frozen=True, slots=True)
class NodeMetricsInput:
    """What a node knows of itself at one moment. `probes`: by result; `changes`: on its machine, by kind; `tunnel`:
    packets by verdict and what becomes of such a packet."""

    version: str
    load_balancers: Sequence[LoadBalancerChecks]
    well: bool
    probes: Mapping[str, Timing]
    changes: Mapping[str, int] = field(default_factory=dict)
    tunnel: Mapping[tuple[str, str], int] = field(default_factory=dict)
    refused: int = 0
    certificate_ends_s: float | None = None


def collect_node_metrics(seen: NodeMetricsInput) -> Iterator[FamilyRows]:
    """Every metric with its values."""
    ends = seen.load_balancers
    yield BUILD, one(1, seen.version)
    yield SENT, [((end.address,), end.checks.sent) for end in ends]
    yield ANSWERS, [((end.address,), end.checks.answers) for end in ends]
    yield REFUSALS, [((end.address,), end.checks.refusals) for end in ends]
    yield FAILED, [((end.address,), end.checks.failed) for end in ends]
    yield HEARD, [((end.address,), bool(end.phase)) for end in ends]
    yield PHASE, [((end.address, end.phase), 1) for end in ends if end.phase]
    yield SERVING, [((end.address,), not end.reason) for end in ends]
    yield PREPARED, [((end.address,), not end.hindrance) for end in ends]
    yield CHANGES, [((kind,), seen.changes.get(kind, 0)) for kind in KINDS]
    yield TUNNEL, list(seen.tunnel.items())
    yield SERVICE_HEALTHY, one(seen.well)
    yield PROBES, [((result,), spent.times) for result, spent in seen.probes.items()]
    yield PROBE_SECONDS, [((result,), spent.seconds) for result, spent in seen.probes.items()]
    yield REFUSED, one(seen.refused, "web")
    if seen.certificate_ends_s is not None:
        yield CERTIFICATE, one(seen.certificate_ends_s)


def node_not_ready_reasons(seen: NodeMetricsInput) -> tuple[str, ...]:
    """Why this node is sent no new flows by some load balancer, a line each; empty when all that answer route to it."""
    if not any(end.phase for end in seen.load_balancers):
        return ("no load balancer answers",)
    return tuple(
        f"{end.address}: this node is {end.phase}{end.reason and ': '}{end.reason}"
        for end in seen.load_balancers
        if end.phase not in ("", Phase.ROUTING)
    )


class NodeSite:
    """`look`: what there is to be seen now."""

    def __init__(self, look: Callable[[], NodeMetricsInput]) -> None:
        self._look = look
        self._metrics = CachedResult(self._exposition)
        self._paths: Mapping[str, Handler] = {
            "/metrics": self._tell_metrics,
            "/healthz": alive,  # 200 while the loop turns
            "/readyz": self._tell_readiness,  # 200 while every load balancer that answers routes to this node
        }

    async def answer(self, request: Request) -> Response:
        return await read(request, self._paths)

    async def _exposition(self) -> list[bytes]:
        return await exposition(collect_node_metrics(self._look()))

    async def _tell_metrics(self, request: Request) -> Response:
        return Response(await self._metrics.get(), kind=CONTENT_TYPE)

    async def _tell_readiness(self, request: Request) -> Response:
        seen = self._look()
        routing = sum(end.phase == Phase.ROUTING for end in seen.load_balancers)
        ready = f"{routing} of {len(seen.load_balancers)} load balancers send traffic to this node"
        return readiness(node_not_ready_reasons(seen), ready)
