"""Declares the metrics of a load balancer, and derives their values from a snapshot. Nothing is counted here."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import compress, tee

from gale.core.config.limits import LIMIT_KEYS
from gale.core.flows.flow_rules import Reason
from gale.core.health.checks.failed_members import failed_members
from gale.core.machine.interface_checks import REDIRECTED
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.state.listed_nodes import nodes_to_show
from gale.types import NO_USAGE, Counters, LocalStatus, OpenConnections, Traffic
from gale.web.exposition import Family, FamilyRows, Row, one

BUILD = Family("gale_build_info", "Always 1: the version of gale.", ("version",))
READY = Family("gale_ready", "1 while this load balancer is ready for traffic, as /readyz reports.")
PROBLEM = Family(
    "gale_trouble",
    "1 while a part of gale-lb has a problem, which gale-ctl cluster status names.",
    ("part",),
)
LEADER = Family("gale_raft_leader", "1 while this load balancer is the Raft leader.")
QUORUM = Family("gale_raft_quorum", "1 while this load balancer is in contact with a majority.")
LEARNER = Family("gale_raft_learner", "1 while this load balancer is copying the log and does not vote yet.")
TERM = Family("gale_raft_term", "The current Raft term.")
APPLIED = Family("gale_raft_applied_index", "The index of the last log entry that has been applied.")
CONNECTED = Family("gale_raft_peer_connected", "1 while the other load balancer is connected.", ("load_balancer",))
DIFFERS = Family(
    "gale_configuration_differs",
    "1 while that load balancer has a different list of load balancers. A difference in a shared key counts too, if"
    " identical files are enforced or it runs a version before 0.5.",
    ("load_balancer",),
)
IGNORED = Family(
    "gale_load_balancer_ignored",
    "1 while no Raft messages are exchanged with the load balancer, or its reports do not count.",
    ("load_balancer",),
)
GENERATION = Family("gale_generation", "The generation of the forwarding view that the kernel's maps hold.")
COMMITTED = Family("gale_committed_generation", "The generation of the forwarding view that is committed.")
ATTACHED = Family(
    "gale_interface_attached",
    "Always 1: how the interface's program is attached: native, generic (slower) or tc.",
    ("interface", "how"),
)
NODE_INTERFACE = Family(
    "gale_interface_to_nodes",
    "Always 1: how packets get to an interface that leads to nodes: redirect (by XDP, also XDP_TX) or tc (slower).",
    ("interface", "how"),
)
LOST_FRAMES = Family(
    "gale_lost_frames_total",
    "Frames that an interface did not send after gale's verdict: refused, queue_full, link_down, too_big or dropped.",
    ("interface", "cause"),
)
HELD = Family("gale_address_held", "1 while this load balancer answers for the floating address.", ("address",))
ANNOUNCED = Family(
    "gale_routes_announced", '1 while this load balancer offers its addresses to BGP; only with announce = "route".'
)
ROUTED_CLIENTS = Family(
    "gale_routed_clients", "At least this many client addresses have sent it a SYN in the last minute; only with BGP."
)
LEASE = Family(
    "gale_address_lease_seconds",
    "The time for which this load balancer may still answer for the address.",
    ("address",),
)
FLOWS_SENT = Family(
    "gale_flows_told_total",
    "Flows and pinned connections of floating addresses sent to other load balancers, once per peer.",
)
FLOWS_RECEIVED = Family("gale_flows_heard_total", "Flows of floating addresses received from other load balancers.")
NOT_ADOPTED = Family("gale_flows_not_adopted_total", "Received flows that did not fit into the flow table.")
BEHIND = Family(
    "gale_flows_behind",
    "Flows that have been waiting for at least a second to be sent to the peer.",
    ("peer",),
)
REPAIRED = Family(
    "gale_dataplane_mended_total",
    "Repairs of maps, programs, addresses and routes that something other than gale-lb had changed.",
)
REFUSED = Family("gale_refused_total", "Refused connections and calls, by port: raft, checks, api or web.", ("port",))
KILLED = Family("gale_flows_killed_total", "Flows that operators have ended here, with gale-ctl flows kill.")
ENDED = Family("gale_flows_ended_total", "Open flows that this load balancer has ended, by reason.", ("reason",))
RECORDS = Family(
    "gale_connection_log_records_total",
    "Records of the connection log, by outcome: written, dropped or not_in_journal.",
    ("outcome",),
)
AWAITING_RESET = Family(
    "gale_flows_awaiting_reset", "Ended connections that are not reset yet because their server does not respond."
)
CERTIFICATE = Family(
    "gale_certificate_expiry_timestamp_seconds", "When this program's certificate expires; only with TLS."
)
NODES = Family("gale_nodes", "Nodes that the cluster knows, by phase.", ("phase",))
DRAINED = Family("gale_nodes_drained", "Nodes that an operator has set to drain.")
CLIENTS_BANNED = Family("gale_clients_banned", "Addresses and networks of clients that are banned.")
DEGRADED = Family(
    "gale_nodes_degraded", "Nodes that this load balancer has removed on its own while there is no quorum."
)
SERVICE_NODES = Family("gale_service_nodes", "Nodes that get new flows of the service.", ("service",))
MEMBERS_FAILED = Family(
    "gale_service_members_failed", "Members that have failed, alone or with their whole node.", ("service",)
)
MEMBER_FAILED = Family(
    "gale_member_failed",
    "Always 1: the member is out of its service because a check fails.",
    ("service", "member", "reason"),
)
UNANSWERED = Family(
    "gale_service_unanswered",
    "1 while no new flow of the service is answered, and otherwise absent.",
    ("service", "cause"),
)
LOST = Family(
    "gale_service_lost_flows_ratio",
    "The share of recent flows that fail through a shortage or a faulty member. It is absent unless that is a problem.",
    ("service", "cause"),
)
EVICTED = Family(
    "gale_service_flows_evicted_total",
    "Flows that were still in use when a full flow table evicted them.",
    ("service",),
)
REUSED = Family(
    "gale_service_ports_reused_total",
    "Source ports that went to another client before their UDP flow had expired. DNS on port 53 is not counted.",
    ("service",),
)
SCARCE = Family(
    "gale_capacity_low",
    "1 while the flow table (table) or a member's source ports (ports) are nearly used up, and otherwise absent.",
    ("resource", "service"),
)
FLOODED = Family(
    "gale_service_syn_flood", "1 while gale answers a SYN flood with cookies, and otherwise absent.", ("service",)
)
LIMITED = Family(
    "gale_service_limited_total",
    "Attempts to connect that exceeded a limit, by its key and by outcome: refused or reported. Repeated SYNs count.",
    ("service", "limit", "outcome"),
)
PACKETS = Family(
    "gale_packets_total",
    "Packets by verdict and by action: redirect, pass, drop, reply or keep.",
    ("verdict", "action"),
)
DIRECTION = ("direction",)
SERVICE_PACKETS = Family(
    "gale_service_packets_total",
    "Packets from clients to nodes (in) and from nodes to clients (out).",
    ("service", *DIRECTION),
)
SERVICE_BYTES = Family(
    "gale_service_bytes_total", "Bytes of IP packets from clients (in) and to clients (out).", ("service", *DIRECTION)
)
SERVICE_MOVED = Family(
    "gale_service_moved_slots",
    "In l2 and l3, recently moved slots whose open connections are pinned to their previous node.",
    ("service",),
)
SERVICE_FLOWS = Family("gale_service_flows_total", "New flows. In l2 and l3, these are TCP SYN packets.", ("service",))
SERVICE_OPEN = Family(
    "gale_service_open_connections",
    "Open TCP connections and UDP flows through this load balancer. Services of l2 and l3 have no count.",
    ("service",),
)
MEMBER_OPEN = Family(
    "gale_member_open_connections",
    "Open TCP connections and UDP flows through this load balancer to a member, in l4.",
    ("service", "member"),
)
MEMBER_MAXIMUM = Family(
    "gale_member_max_connections", "The member's maximum of open connections, if it has one.", ("service", "member")
)
NODE_PHASE = Family("gale_node_phase", "Always 1: the phase that the node is in.", ("node", "phase"))
NODE_FAILS = Family("gale_node_fails", "How many failures of the node count towards a ban.", ("node",))
NODE_PACKETS = Family(
    "gale_node_packets_total",
    "Packets from clients to the node (in) and from the node to clients (out).",
    ("node", *DIRECTION),
)
NODE_BYTES = Family(
    "gale_node_bytes_total", "Bytes of IP packets from clients (in) and to clients (out).", ("node", *DIRECTION)
)
NODE_FLOWS = Family("gale_node_flows_total", "New flows. In l2 and l3, these are TCP SYN packets.", ("node",))

PROBLEM_CODES = (
    "address conflict",
    "answers",
    "configuration",
    "consensus",
    "dataplane",
    "disk",
    "diverged",
    "floating addresses",
    "flows",
    "interfaces",
    "machine",
    "public link",
    "routes",
    "service addresses",
    "services",
    "verification",
)
"""gale_trouble always has a series for these codes. Any other code appears only while its problem lasts."""


@dataclass(frozen=True, slots=True)
class MetricsInput:
    """The MetricsInput is a snapshot of everything that the metrics are derived from."""

    state: ClusterState
    local: LocalStatus
    counters: Counters
    actions: Mapping[str, str]  # For each verdict, this says what happens to such a packet.
    refused: Mapping[str, int]  # This counts the refused connections of each port.
    ready: bool
    killed: int = 0  # This counts the flows that operators have ended.
    certificate_ends_s: float | None = None  # This is when the certificate expires. It is None without TLS.
    ended: Mapping[str, int] = field(default_factory=dict)  # This counts the ended flows by reason.
    awaiting_reset: int = 0
    opened: OpenConnections = field(default_factory=OpenConnections)


def collect_metrics(snapshot: MetricsInput, nodes: bool) -> Iterator[FamilyRows]:
    """Yield every metric with its rows. With `nodes`, this includes seven series for each node, and up to two
    for each member."""
    yield from _own_metrics(snapshot)
    yield from _raft_metrics(snapshot)
    yield from _traffic_metrics(snapshot)
    yield from _member_metrics(snapshot)
    if nodes:
        yield from _node_metrics(snapshot)


def _own_metrics(snapshot: MetricsInput) -> Iterator[FamilyRows]:
    """Yield the metrics of this load balancer's own state, its interfaces and its floating addresses."""
    state, local = snapshot.state, snapshot.local
    yield BUILD, one(1, local.version)
    yield READY, one(snapshot.ready)
    problems = local.problems
    yield PROBLEM, [((code,), code in problems) for code in sorted({*PROBLEM_CODES, *problems})]
    yield UNANSWERED, [(labels, 1) for labels in sorted(local.unanswered.items())]
    yield LOST, sorted(local.lost.items())
    yield EVICTED, [((service.name,), local.evicted.get(service.name, 0)) for service in state.shared.services]
    yield REUSED, [((service.name,), local.reused.get(service.name, 0)) for service in state.shared.services]
    yield SCARCE, [(labels, 1) for labels in local.scarce]
    yield FLOODED, [((service,), 1) for service in local.flooded]
    yield LIMITED, _limited_rows(snapshot)
    yield GENERATION, one(local.generation)
    yield COMMITTED, one(state.generation)
    yield ATTACHED, [((interface, how), 1) for interface, how in sorted(local.attachments.items())]
    node_interfaces = {
        interface: "redirect" if how == REDIRECTED else "tc" for interface, how in local.node_interfaces.items()
    }
    yield NODE_INTERFACE, [(labels, 1) for labels in sorted(node_interfaces.items())]
    yield LOST_FRAMES, sorted(local.lost_frames.items())
    names = [address.name for address in state.shared.floating]
    yield HELD, [((name,), name in local.leases) for name in names]
    yield LEASE, [((name,), local.leases.get(name, 0) / 1_000) for name in names]
    if local.unannounced is not None:
        yield ANNOUNCED, one(not local.unannounced)
    if local.routed_clients is not None:
        yield ROUTED_CLIENTS, one(local.routed_clients)
    if names:
        yield FLOWS_SENT, one(local.sharing.sent)
        yield FLOWS_RECEIVED, one(local.sharing.received)
        yield NOT_ADOPTED, one(local.sharing.not_adopted)
        yield BEHIND, [((peer,), flows) for peer, flows in sorted(local.sharing.behind.items())]
    yield REPAIRED, one(local.repairs)
    yield REFUSED, [((port,), count) for port, count in snapshot.refused.items()]
    yield KILLED, one(snapshot.killed)
    yield ENDED, [((str(reason),), snapshot.ended.get(reason, 0)) for reason in Reason]
    outcomes = ("written", "dropped", "not_in_journal")
    yield RECORDS, [((outcome,), local.connection_records.get(outcome, 0)) for outcome in outcomes]
    yield AWAITING_RESET, one(snapshot.awaiting_reset)
    if snapshot.certificate_ends_s is not None:
        yield CERTIFICATE, one(snapshot.certificate_ends_s)


def _limited_rows(snapshot: MetricsInput) -> Iterator[Row]:
    """Yield both counters of each configured limit. They begin at 0, so that Prometheus sees the first increase."""
    for service in snapshot.state.shared.services:
        if limits := service.limits:
            usage = snapshot.local.limits.get(service.name, NO_USAGE)
            for limit in compress(LIMIT_KEYS, (limits.has_maxima, limits.client_connections, limits.burst)):
                yield (service.name, limit, "refused"), usage.refused.get(limit, 0)
                yield (service.name, limit, "reported"), usage.reported.get(limit, 0)


def _maximum_rows(state: ClusterState) -> Iterator[Row]:
    for service in state.shared.services:
        members = state.members_of(service) if service.limits and service.limits.has_maxima else ()
        yield from (((service.name, entry.name), entry.max_connections) for entry in members if entry.max_connections)


def _raft_metrics(snapshot: MetricsInput) -> Iterator[FamilyRows]:
    state, me, raft = snapshot.state, snapshot.local.address, snapshot.local.consensus
    members = sorted({me, *state.load_balancers, *state.members})
    yield LEADER, one(raft.leader == me)
    yield QUORUM, one(raft.quorum)
    yield LEARNER, one(raft.learner)
    yield TERM, one(raft.term)
    yield APPLIED, one(raft.applied_index)
    yield CONNECTED, [((other,), other in raft.connected) for other in members if other != me]
    yield DIFFERS, [((lb,), bool(raft.differs.get(lb) or raft.ignored.get(lb) or state.differs(lb))) for lb in members]
    yield IGNORED, [((lb,), lb in raft.ignored or state.ignored(lb)) for lb in members]


def _traffic_metrics(snapshot: MetricsInput) -> Iterator[FamilyRows]:
    state, counters = snapshot.state, snapshot.counters
    phases = Counter(node.phase for node in nodes_to_show(state).values())
    services = {service.name: counters.services.get(service.name, Traffic()) for service in state.shared.services}
    yield NODES, [((phase.value,), phases[phase]) for phase in Phase]
    yield CLIENTS_BANNED, one(state.bans.networks)
    yield DRAINED, one(sum(node.drained for node in state.nodes.values()))
    yield DEGRADED, one(len(snapshot.local.degraded))
    yield SERVICE_NODES, (((name,), len(state.slot_owners(name))) for name in services)
    yield SERVICE_OPEN, [((name,), count) for name, count in snapshot.opened.services.items() if name in services]
    yield SERVICE_MOVED, [((name,), slots) for name, slots in counters.moved.items() if name in services]
    yield PACKETS, [((name, action), counters.verdicts.get(name, 0)) for name, action in snapshot.actions.items()]
    yield from _traffic_rows((SERVICE_PACKETS, SERVICE_BYTES, SERVICE_FLOWS), services)


def _member_metrics(snapshot: MetricsInput) -> Iterator[FamilyRows]:
    """Yield the metrics of failed members. They are found lazily, so that the search runs in time slices too."""
    listed, counted = tee(failed_members(snapshot.state, snapshot.local.reasons))

    def counts() -> Iterator[Row]:
        failed = Counter(failure.service for failure in counted)
        yield from (((name,), failed[name]) for name in snapshot.state.shared.by_name)

    yield MEMBER_FAILED, (((failure.service, failure.member, failure.cause), 1) for failure in listed)
    yield MEMBERS_FAILED, counts()


def _node_metrics(snapshot: MetricsInput) -> Iterator[FamilyRows]:
    nodes = nodes_to_show(snapshot.state)
    traffic = {
        name: snapshot.counters.nodes[node.number]
        for name, node in nodes.items()
        if node.number in snapshot.counters.nodes
    }
    yield NODE_PHASE, (((name, node.phase.value), 1) for name, node in nodes.items())
    yield NODE_FAILS, (((name,), node.fails) for name, node in nodes.items())
    yield from _traffic_rows((NODE_PACKETS, NODE_BYTES, NODE_FLOWS), traffic)
    yield MEMBER_MAXIMUM, _maximum_rows(snapshot.state)
    yield (
        MEMBER_OPEN,
        (
            ((service, member), count)
            for service, members in snapshot.opened.members.items()
            if service in snapshot.state.shared.by_name
            for member, count in members.items()
        ),
    )


def _traffic_rows(families: tuple[Family, Family, Family], traffic: Mapping[str, Traffic]) -> Iterator[FamilyRows]:
    """Yield the packets, bytes and flows of each service or node."""
    packets, octets, flows = families
    items = traffic.items()
    yield packets, (row for name, total in items for row in _in_and_out(name, total.in_packets, total.out_packets))
    yield octets, (row for name, total in items for row in _in_and_out(name, total.in_bytes, total.out_bytes))
    yield flows, (((name,), total.flows) for name, total in items)


def _in_and_out(name: str, inbound: int, outbound: int) -> tuple[Row, Row]:
    return ((name, "in"), inbound), ((name, "out"), outbound)
