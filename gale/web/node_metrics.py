"""Serves the metrics and the readiness of gale-node: its checks, its service's probes and its host changes.

The site uses plain HTTP, because a node's certificate is valid only for clients.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from gale.core.state.cluster_state import Phase
from gale.core.status.node_counters import CheckCounters, Timing
from gale.web.exposition import CONTENT_TYPE, Family, FamilyRows, exposition, one
from gale.web.http import Handler, Request, Response
from gale.web.metrics import BUILD, CERTIFICATE, REFUSED
from gale.web.server import CachedResult, alive, read, readiness

PER_LOAD_BALANCER = ("load_balancer",)
SENT = Family("gale_checks_sent_total", "Heartbeats that were sent.", PER_LOAD_BALANCER)
ANSWERS = Family(
    "gale_check_answers_total",
    "Replies to heartbeats. A load balancer replies when something has changed, and otherwise to one in three.",
    PER_LOAD_BALANCER,
)
REFUSALS = Family(
    "gale_check_refusals_total",
    "Replies that refused the heartbeat. The agent's log has the reason.",
    PER_LOAD_BALANCER,
)
FAILED = Family(
    "gale_checks_failed_total",
    "Times that the load balancer could not be reached, closed the connection, or did not answer in time.",
    PER_LOAD_BALANCER,
)
ANSWERING = Family("gale_load_balancer_answers", "1 while the load balancer answers.", PER_LOAD_BALANCER)
PHASE = Family(
    "gale_told_phase", "Always 1: this node's phase, as the load balancer reports it.", (*PER_LOAD_BALANCER, "phase")
)
SERVING = Family(
    "gale_serving", "1 while this node reports to the load balancer that it is serving.", PER_LOAD_BALANCER
)
PREPARED = Family(
    "gale_prepared", "1 while this machine is configured for the load balancer's listeners.", PER_LOAD_BALANCER
)
CHANGES = Family(
    "gale_prepared_changes",
    "Changes to this machine that gale-node will undo, by kind: address, program or setting.",
    ("kind",),
)
TUNNEL = Family(
    "gale_tunnel_packets_total",
    "Packets of mode l3 at this node by verdict and action, since gale-node attached its programs.",
    ("verdict", "action"),
)
SERVICE_HEALTHY = Family("gale_service_well", "1 while the service passes its probe, or has no probe.")
PROBES = Family("gale_probes_total", "Probes of the service, by result: passed or failed.", ("result",))
PROBE_SECONDS = Family("gale_probe_seconds_total", "The total time that probes of the service have taken.", ("result",))

KINDS = ("address", "program", "setting")


@dataclass(frozen=True, slots=True)
class LoadBalancerChecks:
    """LoadBalancerChecks describes this node's session with one load balancer."""

    address: str
    checks: CheckCounters
    # This is the node's phase as the load balancer reports it. It is empty while that does not respond.
    phase: str = ""
    reason: str = ""  # This says why the node does not serve. It is empty if it does.
    preparation_error: str = ""  # This is the part of the reason that is due to the machine not being prepared.


@dataclass(frozen=True, slots=True)
class NodeMetricsInput:
    """The NodeMetricsInput is a snapshot of what a node knows about itself."""

    version: str
    load_balancers: Sequence[LoadBalancerChecks]
    healthy: bool
    probes: Mapping[str, Timing]  # The key is the result of the probes.
    changes: Mapping[str, int] = field(default_factory=dict)  # This counts the changes to this machine by kind.
    tunnel: Mapping[tuple[str, str], int] = field(default_factory=dict)  # This counts packets by verdict and action.
    refused: int = 0
    certificate_ends_s: float | None = None


def collect_node_metrics(snapshot: NodeMetricsInput) -> Iterator[FamilyRows]:
    """Yield every metric with its rows."""
    sessions = snapshot.load_balancers
    yield BUILD, one(1, snapshot.version)
    yield SENT, [((session.address,), session.checks.sent) for session in sessions]
    yield ANSWERS, [((session.address,), session.checks.answers) for session in sessions]
    yield REFUSALS, [((session.address,), session.checks.refusals) for session in sessions]
    yield FAILED, [((session.address,), session.checks.failed) for session in sessions]
    yield ANSWERING, [((session.address,), bool(session.phase)) for session in sessions]
    yield PHASE, [((session.address, session.phase), 1) for session in sessions if session.phase]
    yield SERVING, [((session.address,), not session.reason) for session in sessions]
    yield PREPARED, [((session.address,), not session.preparation_error) for session in sessions]
    yield CHANGES, [((kind,), snapshot.changes.get(kind, 0)) for kind in KINDS]
    yield TUNNEL, list(snapshot.tunnel.items())
    yield SERVICE_HEALTHY, one(snapshot.healthy)
    yield PROBES, [((result,), timing.times) for result, timing in snapshot.probes.items()]
    yield PROBE_SECONDS, [((result,), timing.seconds) for result, timing in snapshot.probes.items()]
    yield REFUSED, one(snapshot.refused, "web")
    if snapshot.certificate_ends_s is not None:
        yield CERTIFICATE, one(snapshot.certificate_ends_s)


def node_not_ready_reasons(snapshot: NodeMetricsInput) -> tuple[str, ...]:
    """Return a line for each load balancer that responds but sends this node no new flows, or one if none responds."""
    responding = [session for session in snapshot.load_balancers if session.phase]
    if not responding:
        return ("no load balancer answers",)
    reasons = []
    for session in responding:
        if session.phase != Phase.ROUTING:
            line = f"{session.address}: this node is {session.phase}"
            reasons.append(f"{line}: {session.reason}" if session.reason else line)
    return tuple(reasons)


class NodeSite:
    """The NodeSite answers the HTTP requests of gale-node. `take_snapshot` returns the node's current state."""

    def __init__(self, take_snapshot: Callable[[], NodeMetricsInput]) -> None:
        self._take_snapshot = take_snapshot
        self._metrics = CachedResult(self._exposition)
        self._paths: Mapping[str, Handler] = {
            "/metrics": self._serve_metrics,
            "/healthz": alive,  # This is 200 while the event loop runs.
            "/readyz": self._serve_readiness,  # This is 200 while every load balancer that responds sends traffic here.
        }

    async def answer(self, request: Request) -> Response:
        return await read(request, self._paths)

    async def _exposition(self) -> list[bytes]:
        return await exposition(collect_node_metrics(self._take_snapshot()))

    async def _serve_metrics(self, request: Request) -> Response:
        return Response(await self._metrics.get(), kind=CONTENT_TYPE)

    async def _serve_readiness(self, request: Request) -> Response:
        snapshot = self._take_snapshot()
        routing = sum(session.phase == Phase.ROUTING for session in snapshot.load_balancers)
        ready = f"{routing} of {len(snapshot.load_balancers)} load balancers send traffic to this node"
        return readiness(node_not_ready_reasons(snapshot), ready)
