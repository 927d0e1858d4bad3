"""Builds the JSON of the status page from a snapshot. The page computes rates from two snapshots."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from gale.core.listed_nodes import nodes_to_show
from gale.core.services.failed_members import FailedMember, Reasons, failed_members
from gale.core.shown_events import redact_event
from gale.core.state import ClusterState, Node, Phase
from gale.linux.bpf.headers import Verdict, verdicts
from gale.runner import in_slices
from gale.types import Counters, LocalStatus, OpenConnections, Traffic
from gale.web.page_services import OUT_MAX, ServiceRows

NODES_MAX = 100
EVENTS_MAX = 30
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

    async def draw(
        self, snapshot: Snapshot, wanted: NodeFilter, with_clients: bool = False, service: str = "", search: str = ""
    ) -> dict[str, Any]:
        """Return the page's data, with the details of the service called `service`.

        `with_clients` says whether the visitor may learn the addresses of clients. `search` has words that the page
        looks for in server names, because it does not get all of those.
        """
        state, local = snapshot.state, snapshot.local
        by_service: dict[str, list[FailedMember]] = {}
        by_node: dict[str, list[FailedMember]] = {}
        async with self._lock:
            async for failure in in_slices(failed_members(state, Reasons(local.not_serving, local.check_reasons))):
                by_service.setdefault(failure.service, []).append(failure)
                by_node.setdefault(failure.node, []).append(failure)
            rows = ServiceRows(state, local, snapshot.counters, snapshot.opened, by_service)
            words = search[:FIND_MAX].lower().split()[:WORDS_MAX]
            services = [rows.summary(entry, words) async for entry in in_slices(state.shared.services)]
            details = await rows.details(service)
        phases, matching, shown = await self._nodes(snapshot, wanted, by_node)
        return {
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
            "load_balancers": [_load_balancer(address, snapshot) for address in _members(snapshot)],
            "without_holder": [name for name, floating in state.floating.items() if not floating.holder],
            "own_addresses": snapshot.own_addresses,
            "services": services,
            "details": details,
            "verdicts": _counted(self._verdicts, snapshot.counters.verdicts),
            "phases": {phase.value: phases[phase] for phase in Phase},
            "found": matching,
            "nodes": [_node(node, snapshot, by_node.get(node.info.id, [])) for node in shown],
            "events": [
                asdict(redact_event(event, with_clients=with_clients))
                for event in reversed(state.transitions[-EVENTS_MAX:])
            ],
        }

    async def _nodes(
        self, snapshot: Snapshot, wanted: NodeFilter, failing: Iterable[str]
    ) -> tuple[Counter[Phase], int, list[Node]]:
        """Return the node count of each phase, the number of matching nodes, and up to NODES_MAX of those.

        Nodes with problems come first. Requests take turns, so that many of them delay each other and not the event
        loop.
        """
        phases = Counter[Phase]()
        healthy: list[Node] = []
        unhealthy: list[Node] = []
        matching = 0
        with_failures = frozenset((*snapshot.local.degraded, *failing))
        async with self._lock:
            async for node in in_slices(nodes_to_show(snapshot.state).values()):
                phases[node.phase] += 1
                if wanted.fits(node):
                    matching += 1
                    is_healthy = node.phase is Phase.ROUTING and node.info.id not in with_failures
                    group = healthy if is_healthy else unhealthy
                    if len(group) < NODES_MAX:
                        group.append(node)
        return phases, matching, [*unhealthy, *healthy][:NODES_MAX]


def _members(snapshot: Snapshot) -> list[str]:
    return sorted({snapshot.local.address, *snapshot.state.load_balancers, *snapshot.state.members})


def _load_balancer(address: str, snapshot: Snapshot) -> dict[str, Any]:
    """Return the row of one load balancer, as this one sees it."""
    state, local = snapshot.state, snapshot.local
    replicated, raft = state.load_balancers.get(address), local.consensus
    here = address == local.address
    ignored = raft.ignored.get(address, "") or (state.differs(address) if state.ignored(address) else "")
    return {
        "address": address,
        "here": here,
        "leads": address == raft.leader,
        "heard": here or address in raft.connected,
        "version": replicated.version if replicated else "",
        "ignored": ignored,
        "differs": raft.differs.get(address, "") or state.differs(address),
        "holds": [name for name, floating in state.floating.items() if floating.holder == address],
        "drained": address in state.drained,
    }


def _node(node: Node, snapshot: Snapshot, failed: list[FailedMember]) -> dict[str, Any]:
    """Return the row of one node."""
    name = node.info.id
    reason = snapshot.local.not_serving.get(name, failed[0].reason if failed else "")
    if reason:
        remark = f"does not serve: {reason}"
    else:
        remark = node.stop_reason or node.info.why_not_in_all_services(snapshot.state.shared.services)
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
        "why": remark,
        "failed_in": list(dict.fromkeys(failure.service for failure in failed))[:OUT_MAX],
        "taken_away": name in snapshot.local.degraded,
        "open": snapshot.opened.nodes.get(name),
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
