"""Plans which probes one load balancer sends, and which nodes and members depend on each of them.

A new configuration is planned as a whole. After a commit that only changes nodes, only those nodes are planned again.
Otherwise each node that joins would cost time in proportion to the size of the cluster.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf

from gale.core.config.check import Check
from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.data_paths import OwnSources, data_paths_to, nat_sources, services_by_check, sole_forwarder
from gale.core.health.checks.source_checks import Comparison, SourceCheck, source_checks_of
from gale.core.health.checks.tally import MACHINE, CheckTarget, Subject
from gale.core.health.member_health import NodeCheckPlan, node_check_plan
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Phase
from gale.core.state.listed_nodes import info_of, is_delisted
from gale.core.steps import Steps

DIRECT_SERVICES_MAX = 16  # gale-node prepares its machine alike for all services, so only this many are probed.
_GONE = Phase.LEFT, Phase.BANNED


@dataclass(slots=True)
class CheckedNode:
    """A CheckedNode is the plan for one node. Its mappings are keyed by MACHINE or by the key of a member's check."""

    info: NodeInfo
    checks: dict[str, tuple[CheckTarget, ...]]  # All of a key's checks must pass.
    data_paths: dict[str, set[CheckTarget | None]] = field(default_factory=dict)  # One must be open. None always is.
    forwarders: dict[str, str] = field(default_factory=dict)  # the only load balancer that forwards to it, if any
    source_checks: dict[SourceCheck, list[tuple[str, str]]] = field(default_factory=dict)  # with their members
    delisted: bool = False  # The configuration no longer lists it, but it has not left yet.
    lacks_command: bool = False  # It is checked by a command that this machine's file does not have.
    only_paths: bool = False  # Its gale-node reports for it, and only its paths of l2 and l3 are probed.

    def targets(self) -> Iterable[tuple[str, CheckTarget]]:
        """Yield each target, with the key that depends on it."""
        groups = (*self.checks.items(), *self.data_paths.items())
        return ((key, target) for key, targets in groups for target in targets if target)

    def slow_keys(self) -> dict[str, float]:
        """Return the keys whose results may be rare, each with the longest time in ms between two results."""
        if not self.checks:
            return {} if self.only_paths else {MACHINE: inf}
        gaps_ms = {
            key: max(inf if target.check.interval_ms else target.check.timeout_ms for target in targets)
            for key, targets in self.checks.items()
        }
        return {key: gap_ms for key, gap_ms in gaps_ms.items() if gap_ms}


@dataclass(slots=True)
class CheckPlan:
    """A CheckPlan is the plan for all nodes, with indexes that save searching through them."""

    nodes: dict[str, CheckedNode] = field(default_factory=dict)
    subjects: dict[CheckTarget, list[Subject]] = field(default_factory=dict)  # that depend on each target
    comparisons: dict[SourceCheck, Comparison] = field(default_factory=dict)
    delisted: set[str] = field(default_factory=set)
    lacking_command: set[str] = field(default_factory=set)
    intervals_ms: Counter[int] = field(default_factory=Counter)  # how many checks have each; 0 is the default
    _slow_keys: dict[str, dict[str, float]] = field(default_factory=dict)

    def update(self, changes: Mapping[str, CheckedNode | None]) -> set[CheckTarget]:
        """Replace these nodes, or remove them for None. Return the targets that nothing depends on any more."""
        released = set[CheckTarget]()
        for name, node in changes.items():
            if previous := self.nodes.pop(name, None):
                for key, target in previous.targets():
                    self.subjects[target].remove((name, key))
                    self.intervals_ms[target.check.interval_ms] -= not target.is_data_path
                    released.add(target)
                for check in previous.source_checks.keys() - (node.source_checks if node else ()):
                    del self.comparisons[check]
                self.delisted.discard(name)
                self.lacking_command.discard(name)
                self._slow_keys.pop(name, None)
            if node:
                self._add(name, node)
        unused = {target for target in released if not self.subjects[target]}
        for target in unused:
            del self.subjects[target]
        return unused

    def _add(self, name: str, node: CheckedNode) -> None:
        self.nodes[name] = node
        for key, target in node.targets():
            self.subjects.setdefault(target, []).append((name, key))
            self.intervals_ms[target.check.interval_ms] += not target.is_data_path
        for check in node.source_checks:
            self.comparisons.setdefault(check, Comparison())
        if node.delisted:
            self.delisted.add(name)
        if node.lacks_command:
            self.lacking_command.add(name)
        if slow_keys := node.slow_keys():
            self._slow_keys[name] = slow_keys

    def slower_than(self, interval_ms: float) -> list[Subject]:
        """Return the subjects that may get no result within this time."""
        return [
            (name, key)
            for name, gaps in self._slow_keys.items()
            for key, gap_ms in gaps.items()
            if gap_ms > interval_ms
        ]


class CheckPlanner:
    """A CheckPlanner remembers the inputs of its last plan, so that it can plan only what has changed."""

    def __init__(self) -> None:
        self._basis: object = None  # the inputs that affect every node
        self._nodes: Mapping[str, Node] = {}
        self._agents: Mapping[str, str] = {}
        # The NAT source addresses of each service. It is None if clients' packets take the same path as the checks.
        self._sources: dict[str, set[str]] | None = None
        self._has_direct = False  # Some service has the mode l2 or l3.

    def plan_changes(
        self,
        state: ClusterState,
        file: SharedConfig,
        own: OwnSources,
        agents: Mapping[str, str],
        plan: CheckPlan,
        reports_to: int,
    ) -> Steps[dict[str, CheckedNode | None]]:
        """Return the changes for `plan.update`.

        `agents` has the address of each node that has gale-node and gets a second check. It must not change between the
        steps. `reports_to` is the number of load balancers.
        """
        shared = state.in_force(file)
        basis = shared, file, state.floating, own, state.config_in_log, reports_to
        checks_by_address = None
        if basis == self._basis:
            names = self._changed_names(state, agents)
        else:
            names = dict.fromkeys((*shared.listed, *state.nodes, *plan.nodes))
            # A new configuration may have given the machines other names.
            checks_by_address = {node.info.address: node.checks for node in plan.nodes.values()}
            yield from self._find_sources(shared, own)
        changes: dict[str, CheckedNode | None] = {}
        for name in names:
            wanted = node_check_plan(state, file, name)
            known = state.nodes.get(name)
            previous = plan.nodes.get(name)
            node: CheckedNode | None = None
            if known and is_delisted(known, wanted.listed if wanted else None):
                node = CheckedNode(known.info, {}, delisted=True)
            elif wanted and (info := _node_info(name, wanted, known, agents.get(name, ""), reports_to)):
                node = _checked_node(name, info, wanted, shared, file)
                self._add_data_paths(node, state, shared, own)
            elif known and self._has_direct and not (known.info.agentless or known.phase in _GONE):
                node = CheckedNode(known.info, {}, only_paths=True)
                self._add_data_paths(node, state, shared, own)
            if node and not (node.checks or node.only_paths):  # It may still have flows, so its previous checks go on.
                if checks_by_address is not None:
                    node.checks = checks_by_address.get(node.info.address, {})
                elif previous and previous.info.address == node.info.address:
                    node.checks = previous.checks
            if node != previous:
                changes[name] = node
            yield
        self._basis = basis
        self._nodes = state.nodes
        self._agents = agents
        return changes

    def _changed_names(self, state: ClusterState, agents: Mapping[str, str]) -> dict[str, None]:
        """List the names whose plan may have changed. A machine that only services name is called by its address."""
        names = [name for name, _ in agents.items() ^ self._agents.items()]
        previous = self._nodes
        if state.nodes is not previous:
            touched = [name for name, node in state.nodes.items() if previous.get(name) is not node]
            for name in (*touched, *(previous.keys() - state.nodes.keys())):
                old, new = previous.get(name), state.nodes.get(name)
                listed = state.shared.listed.get(name)
                if old is None and new and new.info.agentless and listed and listed.address == new.info.address:
                    continue  # It has joined just as it was planned.
                if _plan_inputs(old) != _plan_inputs(new):
                    names += (name, *(node.info.address for node in (old, new) if node))
        return dict.fromkeys(names)

    def _find_sources(self, shared: SharedConfig, own: OwnSources) -> Steps[None]:
        sources = {}
        paths_differ = bool(shared.floating)
        for service in shared.services:
            sources[service.name] = nat_sources(shared, service, own)
            paths_differ = paths_differ or service.mode != "l4" or not sources[service.name] <= {own.address}
            yield
        self._sources = sources if paths_differ else None
        self._has_direct = any(service.mode != "l4" for service in shared.services)

    def _add_data_paths(self, node: CheckedNode, state: ClusterState, shared: SharedConfig, own: OwnSources) -> None:
        if self._sources is None:
            return
        node.source_checks = source_checks_of(shared, node.info, node.checks, self._sources, own)
        for key, uses in services_by_check(shared, node.info).items():
            is_checked = key in node.checks or (key == MACHINE and node.info.agentless)
            if is_checked or (key == MACHINE and self._has_direct):
                paths, direct = set[CheckTarget | None](), 0
                for service, port in uses:
                    is_direct = service.mode != "l4"
                    direct += is_direct
                    if (node.info.agentless or direct <= DIRECT_SERVICES_MAX) if is_direct else is_checked:
                        paths.update(data_paths_to(node.info, service, port, self._sources[service.name], own))
                    else:
                        paths.add(None)
                if any(paths):
                    node.data_paths[key] = paths
                node.forwarders[key] = sole_forwarder(shared, state.floating, (service for service, _ in uses))


def _plan_inputs(node: Node | None) -> object:
    """Return the part of a node that its plan depends on."""
    return node and (node.info, node.phase in _GONE)


def _node_info(
    name: str, wanted: NodeCheckPlan, known: Node | None, agent_address: str, reports_to: int
) -> NodeInfo | None:
    """Describe the node to probe, or return None while its address is unknown.

    `agent_address` is the address from which its gale-node has sent heartbeats.
    """
    if wanted.listed and wanted.listed.address:
        return info_of(wanted.listed, reports_to)
    address = agent_address or wanted.address
    if not address:
        return None
    return replace(known.info, address=address, agentless=False) if known else NodeInfo(name, address)


def _checked_node(
    name: str, info: NodeInfo, wanted: NodeCheckPlan, shared: SharedConfig, file: SharedConfig
) -> CheckedNode:
    proxy_ports = shared.proxy_ports(name, info.address, info.services)

    def target(check: Check) -> CheckTarget:
        return CheckTarget(info.address, check, proxy_version=check.header_version(proxy_ports))

    checks: dict[str, tuple[CheckTarget, ...]] = {key: (target(check),) for key, check in wanted.members.items()}
    if wanted.machine:
        checks[MACHINE] = tuple(map(target, wanted.machine))
    required = info.requirements(shared)
    all_checks = *required.machine, *(member_check.check for member_check in required.checks.values())
    lacks_command = any(check.command and check.command not in file.commands for check in all_checks)
    return CheckedNode(info, checks, lacks_command=lacks_command)
