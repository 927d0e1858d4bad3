"""Builds the JSON of the status page from a snapshot.

Each key called `cluster_traffic` has figures of all load balancers. The counters beside it are this machine's own.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from gale.contracts import PastStatistics
from gale.core.state.cluster_state import ClusterState, Node, Phase, Transition
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.status.events import describe_event, redact_event
from gale.core.status.facts import Problem
from gale.core.status.names import short_names, with_names, without_replaced
from gale.core.status.nodes import NodeRow
from gale.core.status.repeats import Repeated, group_repeats
from gale.core.status.server_events import fold_server_events
from gale.core.status.services import ServiceRows
from gale.core.status.terms import IGNORED, SHOWN_STATES, node_state, shown_role, shown_state, urgency
from gale.installed.manual import with_manual_paths
from gale.linux.bpf.headers import Verdict, verdicts
from gale.rpc.management.cluster_verdict import cluster_verdict, describe_cluster
from gale.rpc.management.status import Answers, with_findings_of_all
from gale.rpc.verdict import load_balancer_names, role_of, shown_routes
from gale.runtime.runner import in_slices, run_steps
from gale.types import Counters, LocalStatus, OpenConnections, Traffic
from gale.web.page_services import OUT_MAX, PageServices
from gale.web.page_traffic import ClusterTraffic

NODES_MAX = 100
EVENTS_MAX = 30
PROBLEMS_MAX = 200
FIND_MAX = 64
WORDS_MAX = 4


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A Snapshot is a load balancer's state at one moment. `clock_s` is the monotonic time of its counters."""

    clock_s: float
    state: ClusterState
    local: LocalStatus
    counters: Counters
    opened: OpenConnections = field(default_factory=OpenConnections)
    own_addresses: tuple[str, ...] = ()  # Services without addresses of their own are offered at these.
    peers: Answers = field(default_factory=dict)  # The verdict needs the problems and leases of the others too.
    unheld: Mapping[str, str] = field(default_factory=dict)  # This is the field of ClusterStatus.
    traffic: ClusterTraffic = field(default_factory=ClusterTraffic)


@dataclass(frozen=True, slots=True)
class NodeFilter:
    """A NodeFilter selects nodes by a part of their name or address, and by phase. An empty field matches all."""

    find: str = ""
    phase: str = ""

    @classmethod
    def of(cls, query: Mapping[str, str]) -> "NodeFilter":
        return cls(query.get("find", "")[:FIND_MAX].lower(), query.get("phase", ""))

    def fits(self, node: Node) -> bool:
        if self.phase and node.phase != self.phase:
            return False
        return self.find in node.info.id.lower() or any(self.find in address for address in node.info.addresses)


class PageData:
    """PageData builds the JSON that the status page polls. Its keys are public."""

    def __init__(self) -> None:
        self._verdicts = verdicts()
        self._lock = asyncio.Lock()
        self._grouped: dict[bool, tuple[Sequence[Transition], list[Repeated]]] = {}

    async def draw(
        self,
        snapshot: Snapshot,
        wanted: NodeFilter,
        with_clients: bool = False,
        service: str = "",
        search: str = "",
        statistics: PastStatistics | None = None,
    ) -> dict[str, Any]:
        """Return the page's data, with the details of the service called `service`.

        `with_clients` says whether the visitor may learn the addresses of clients. `search` has words that the page
        looks for in server names, because it does not get all of those.
        """
        state, local = snapshot.state, with_findings_of_all(snapshot.local, snapshot.peers)
        rows = ServiceRows(state, local.reasons)
        cluster = describe_cluster(state, local, snapshot.peers)
        holds = {lb["address"]: frozenset(lb["holds"]) for lb in cluster["load_balancers"]}
        held = frozenset[str]().union(*holds.values())
        async with self._lock:
            await run_steps(rows.find_failures())
            page = PageServices(state, local, snapshot.counters, snapshot.opened, rows, holds, snapshot.traffic)
            words = search[:FIND_MAX].lower().split()[:WORDS_MAX]
            services = [page.summary(entry, words) async for entry in in_slices(state.shared.services)]
            details = await page.details(service, statistics)
        phases, matching, shown = await self._nodes(snapshot, wanted, rows)
        is_seen = all(row["cluster_traffic"] for _, row in services)
        names = load_balancer_names(cluster["load_balancers"])
        host_names = {lb["address"]: lb["host_name"] for lb in cluster["load_balancers"]}
        verdict = cluster_verdict(state, local, snapshot.peers, snapshot.unheld, [health for health, _ in services])
        problems = verdict.problems[:PROBLEMS_MAX]
        events = await self._grouped_events(state.transitions, with_clients)
        with_former = short_names(without_replaced({**local.consensus.host_names, **host_names}, host_names))
        return {
            **verdict._replace(problems=problems).as_dict(),
            "wording": _wording(problems, local.warnings, cluster["load_balancers"], events, with_former),
            "problem_count": len(verdict.problems),
            "name": names[local.address],
            "address": local.address,
            "version": local.version,
            "clock_s": snapshot.clock_s,
            "unready": local.not_ready_reasons,
            "troubles": local.problems,
            "warnings": local.warnings,
            "cluster": {
                "leader": local.consensus.leader or "",
                "quorum": local.consensus.quorum,
                "term": local.consensus.term,
                "index": local.consensus.applied_index,
                "generation": local.generation,
                "committed": state.generation,
                "revision": state.revision,
                "interfaces": local.attachments,
            },
            "load_balancers": [
                _load_balancer(lb, names[lb["address"]], snapshot) async for lb in in_slices(cluster["load_balancers"])
            ],
            "without_holder": [name for name, floating in state.floating.items() if not floating.holder],
            "unheld_addresses": [
                ip for ip, entry in state.shared.floating_by_address.items() if entry.name not in held
            ],
            "unserved": sorted({name for problem in verdict.problems for name in problem.services}),
            "missing_traffic": snapshot.traffic.missing,
            "cluster_verdicts": [row for row in map(snapshot.traffic.verdict, self._verdicts) if row["packets"]],
            "own_addresses": snapshot.own_addresses,
            "services": [row for _, row in services],
            "details": details,
            "verdicts": _counted(self._verdicts, snapshot.counters.verdicts),
            "phases": {phase.value: phases[phase] for phase in Phase},
            "found": matching,
            "nodes": [_node(node, snapshot, rows.nodes.row(node), is_seen) for node in shown],
            "events": [
                _event(redact_event(event, with_clients=with_clients))
                for event in reversed(state.transitions[-EVENTS_MAX:])
            ],
        }

    async def _grouped_events(self, events: Sequence[Transition], with_clients: bool) -> list[Repeated]:
        """Return the latest groups of equal events. That reads all events, so the result is kept until they change."""
        async with self._lock:
            known, groups = self._grouped.get(with_clients, ((), []))
            if known is not events:
                redacted = (redact_event(event, with_clients=with_clients) for event in events)
                folded = await run_steps(fold_server_events(redacted))
                groups = (await run_steps(group_repeats(folded)))[-EVENTS_MAX:]
                self._grouped[with_clients] = events, groups
        return groups

    async def _nodes(
        self, snapshot: Snapshot, wanted: NodeFilter, rows: ServiceRows
    ) -> tuple[Counter[Phase], int, list[Node]]:
        """Return the node count of each phase, the number of matching nodes, and up to NODES_MAX of those.

        Failed nodes come first. Requests take turns, so that many of them delay each other and not the event
        loop.
        """
        phases = Counter[Phase]()
        groups: dict[int, list[Node]] = {}
        matching = 0
        async with self._lock:
            async for node in in_slices(nodes_to_show(snapshot.state).values()):
                phases[node.phase] += 1
                if wanted.fits(node):
                    matching += 1
                    words = node_state(node.phase, rows.failed_in(node), node.drained)
                    if len(group := groups.setdefault(urgency(words), [])) < NODES_MAX:
                        group.append(node)
        return phases, matching, [node for rank in sorted(groups) for node in groups[rank]][:NODES_MAX]


def _load_balancer(lb: Mapping[str, Any], name: str, snapshot: Snapshot) -> dict[str, Any]:
    """Return the row of one load balancer, from its LoadBalancerStatus."""
    local, address = snapshot.local, lb["address"]
    role, floating = shown_role(lb["role"], lb["in_contact"]), snapshot.state.shared.floating_by_address
    routed = {entry.name: entry.public for entry in snapshot.state.shared.floating if entry.routed}
    return {
        **{key: lb[key] for key in ("address", "reason", "version", "drained")},
        "name": name,
        "role": role,
        "serving": role_of(lb, lb["holds"], routed, len(snapshot.state.shared.floating) > len(routed)),
        "held_addresses": sorted(ip for ip, entry in floating.items() if entry.name in lb["holds"]),
        "routes": shown_routes(lb),
        "traffic": snapshot.traffic.load_balancer(address),
        "here": address == local.address,
        "leads": address == local.consensus.leader,
        "heard": address == local.address or lb["in_contact"],
        "ignored": lb["reason"] if lb["role"] == IGNORED else "",
        "differs": local.consensus.differs.get(address, "") or snapshot.state.differs(address),
        "holds": lb["holds"],
    }


def _wording(
    problems: Iterable[Problem],
    warnings: Iterable[str],
    load_balancers: Iterable[Mapping[str, Any]],
    events: Sequence[Repeated],
    names: Mapping[str, str],
) -> dict[str, Any]:
    """Return the texts as the page shows them. The other keys keep the Raft addresses and the stored states."""

    def worded(text: str) -> str:
        return with_manual_paths(with_names(text, names))

    return {
        "states": SHOWN_STATES,
        "problems": [{"text": worded(problem.text), "next_step": worded(problem.next_step)} for problem in problems],
        "warnings": list(map(worded, warnings)),
        "reasons": {lb["address"]: worded(lb["reason"]) for lb in load_balancers},
        "events": [
            {
                "sequence": event.sequence,
                "time_ms": event.time_ms,
                "text": describe_event(event.subject, event.before, event.after, event.cause, names),
                "who": names.get(event.who, event.who),
                "times": times,
                "since_ms": since_ms,
            }
            for event, times, since_ms in reversed(events)
        ],
    }


def _event(event: Transition) -> dict[str, Any]:
    return {**asdict(event), "text": describe_event(event.subject, event.before, event.after, event.cause)}


def _node(node: Node, snapshot: Snapshot, row: NodeRow, is_seen: bool) -> dict[str, Any]:
    """Return the row of one node. `is_seen` says that the figures of all holders are known."""
    name = node.info.id
    return {
        "name": name,
        "addresses": node.info.addresses,
        "hostnames": snapshot.state.shared.hostnames_by_address.get(node.info.address, ()),
        "phase": node.phase.value,
        "since_ms": node.since_ms,
        "weight": node.weight,
        "drained": node.drained,
        "fails": node.fails,
        "banned_until_ms": node.banned_until_ms,
        "state": row.state,
        "shown_state": shown_state(row.state),
        "why": row.reason,
        "failed_in": row.failed_in[:OUT_MAX],
        "taken_away": name in snapshot.local.degraded,
        "open": snapshot.opened.nodes.get(name),
        "cluster_traffic": snapshot.traffic.node(name) if is_seen else None,
        **asdict(snapshot.counters.nodes.get(node.number, Traffic())),
    }


def _counted(all_verdicts: Iterable[Verdict], counted: Mapping[str, int]) -> list[dict[str, Any]]:
    return [
        {
            "name": verdict.name,
            "action": verdict.action.value,
            "meaning": verdict.meaning,
            "packets": counted[verdict.name],
        }
        for verdict in all_verdicts
        if counted.get(verdict.name)
    ]
