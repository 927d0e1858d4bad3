"""The data of the status page at one moment. The page itself computes rates from two moments."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from gale.core.listed_nodes import nodes_to_show
from gale.core.services.failed_members import FailedMember, Reasons, failed_members
from gale.core.services.owners import owner_of
from gale.core.shared_config import Service
from gale.core.shown_events import redact_event
from gale.core.state import ClusterState, Node, Phase
from gale.linux.bpf.headers import Verdict, verdicts
from gale.runner import in_slices
from gale.types import Counters, LocalStatus, Traffic
from gale.web.metrics import owners

NODES_MAX = 100
EVENTS_MAX = 30
FIND_MAX = 64
OUT_MAX = 5


@dataclass(frozen=True, slots=True)
class Snapshot:
    """`clock_s`: of the counters, by a clock that never runs backwards."""

    clock_s: float
    state: ClusterState
    local: LocalStatus
    counters: Counters


@dataclass(frozen=True, slots=True)
class NodeFilter:
    """Which nodes: a part of the name or address, and a phase; empty: any."""

    find: str = ""
    phase: str = ""

    @classmethod
    def of(cls, query: Mapping[str, str]) -> "NodeFilter":
        return cls(query.get("find", "")[:FIND_MAX].lower(), query.get("phase", ""))

    def fits(self, node: Node) -> bool:
        if self.phase and node.phase != self.phase:
            return False
        return not self.find or self.find in node.info.id.lower() or any(self.find in a for a in node.info.addresses)


class PageData:
    """Builds the page's JSON."""

    def __init__(self) -> None:
        self._verdicts = verdicts()
        self._drawing = asyncio.Lock()

    async def draw(self, moment: Snapshot, wanted: NodeFilter, with_clients: bool = False) -> dict[str, Any]:
        """`with_clients` says whether the visitor may learn the addresses of clients."""
        state, local = moment.state, moment.local
        by_service, by_node = dict[str, list[FailedMember]](), dict[str, list[FailedMember]]()
        async with self._drawing:
            async for each in in_slices(failed_members(state, Reasons(local.not_serving, local.check_reasons))):
                by_service.setdefault(each.service, []).append(each)
                by_node.setdefault(each.node, []).append(each)
        phases, matching, shown = await self._nodes(moment, wanted, by_node)
        return {
            "address": local.address,
            "version": local.version,
            "clock_s": moment.clock_s,
            "unready": local.not_ready_reasons,
            "troubles": local.problems,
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
            "load_balancers": [_load_balancer(address, moment) for address in _members(moment)],
            "without_holder": [name for name, floating in state.floating.items() if not floating.holder],
            "services": [
                {
                    "name": service.name,
                    "nodes": owners(state.tables.get(service.name)),
                    "port": service.port,
                    "ports": service.ports,
                    "protocols": service.protocols,
                    "mode": service.mode,
                    "owner": owner_of(state, f"service {service.name}"),
                    "out": _members_out(state, service),
                    "failed": len(failed := by_service.get(service.name, [])),
                    "failures": [{"member": each.member, "reason": each.reason} for each in failed[:OUT_MAX]],
                    **asdict(moment.counters.services.get(service.name, Traffic())),
                }
                async for service in in_slices(state.shared.services)
            ],
            "verdicts": _counted(self._verdicts, moment.counters.verdicts),
            "phases": {phase.value: phases[phase] for phase in Phase},
            "found": matching,
            "nodes": [_node(node, moment, by_node.get(node.info.id, [])) for node in shown],
            "events": [
                asdict(redact_event(each, with_clients=with_clients))
                for each in reversed(state.transitions[-EVENTS_MAX:])
            ],
        }

    async def _nodes(
        self, moment: Snapshot, wanted: NodeFilter, failing: Iterable[str]
    ) -> tuple[Counter[Phase], int, list[Node]]:
        """Nodes by phase, how many match the filter, and up to NODES_MAX of these, those with problems first.

        Requests take turns, so that many of them wait for each other and not the loop for them.
        """
        phases, amiss, well, matching = Counter[Phase](), list[Node](), list[Node](), 0
        troubled = frozenset((*moment.local.degraded, *failing))
        async with self._drawing:
            async for node in in_slices(nodes_to_show(moment.state).values()):
                phases[node.phase] += 1
                if wanted.fits(node):
                    matching += 1
                    side = well if node.phase is Phase.ROUTING and node.info.id not in troubled else amiss
                    if len(side) < NODES_MAX:
                        side.append(node)
        return phases, matching, [*amiss, *well][:NODES_MAX]


def _members_out(state: ClusterState, service: Service) -> list[str]:
    """Members that take no new flows, where the list of nodes does not show it."""
    members = state.members_of(service) if service.nodes or service.check or state.shared.nodes else ()
    out = (each for each in members if not each.node or each.state != each.node.phase)
    return [f"{each.name} {each.state if each.node else 'joining'}" for each in out][:OUT_MAX]


def _members(moment: Snapshot) -> list[str]:
    return sorted({moment.local.address, *moment.state.load_balancers, *moment.state.members})


def _load_balancer(address: str, moment: Snapshot) -> dict[str, Any]:
    """As this one knows it."""
    state, local = moment.state, moment.local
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


def _node(node: Node, moment: Snapshot, failed: list[FailedMember]) -> dict[str, Any]:
    name = node.info.id
    why = moment.local.not_serving.get(name, failed[0].reason if failed else "")
    return {
        "name": name,
        "addresses": node.info.addresses,
        "phase": node.phase.value,
        "since_ms": node.since_ms,
        "weight": node.weight,
        "drained": node.drained,
        "fails": node.fails,
        "banned_until_ms": node.banned_until_ms,
        "why": f"does not serve: {why}"
        if why
        else node.stop_reason or node.info.why_not_in_all_services(moment.state.shared.services),
        "failed_in": list(dict.fromkeys(each.service for each in failed))[:OUT_MAX],
        "taken_away": name in moment.local.degraded,
        **asdict(moment.counters.nodes.get(node.number, Traffic())),
    }


def _counted(all_verdicts: Iterable[Verdict], counted: Mapping[str, int]) -> list[dict[str, Any]]:
    return [
        {"name": v.name, "action": v.action.value, "meaning": v.meaning, "packets": counted[v.name]}
        for v in all_verdicts
        if counted.get(v.name)
    ]
