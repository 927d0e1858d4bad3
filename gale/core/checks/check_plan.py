"""Plans everything that one load balancer checks, by subject.

A new configuration is planned whole. After a commit that only changes nodes, only those nodes are planned again:
otherwise each node that joins would cost as much as the cluster is large.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from gale.core.checks.data_paths import OwnSources, data_paths_to, nat_sources, services_by_check, sole_forwarder
from gale.core.checks.tally import MACHINE, CheckTarget, Subject
from gale.core.listed_nodes import info_of, is_delisted
from gale.core.services.member_health import NodeCheckPlan, node_check_plan
from gale.core.shared_config import SharedConfig
from gale.core.state import ClusterState, Node, NodeInfo, Phase
from gale.core.steps import Steps


@dataclass(slots=True)
class CheckedNode:
    info: NodeInfo
    checks: dict[str, tuple[CheckTarget, ...]]  # by MACHINE or a member's key; all must pass
    data_paths: dict[str, set[CheckTarget | None]] = field(default_factory=dict)  # likewise; one must be open
    forwarders: dict[str, str] = field(default_factory=dict)  # likewise: sole_forwarder
    lost: bool = False  # it is no longer listed, and has not left yet
    foreign: bool = False  # it has a command that this machine's file lacks

    def targets(self) -> Iterable[tuple[str, CheckTarget]]:
        """Yield each target, with the key that depends on it."""
        groups = (*self.checks.items(), *self.data_paths.items())
        return ((key, target) for key, targets in groups for target in targets if target)


@dataclass(slots=True)
class CheckPlan:
    nodes: dict[str, CheckedNode] = field(default_factory=dict)
    subjects: dict[CheckTarget, list[Subject]] = field(default_factory=dict)  # that depend on each target
    lost: set[str] = field(default_factory=set)  # names, as in CheckedNode
    foreign: set[str] = field(default_factory=set)

    def update(self, changes: Mapping[str, CheckedNode | None]) -> set[CheckTarget]:
        """Replace these nodes, or remove them for None. Returns the targets that nothing depends on any more."""
        unused = set[CheckTarget]()
        for name, node in changes.items():
            for key, target in self.nodes.pop(name).targets() if name in self.nodes else ():
                self.subjects[target].remove((name, key))
                unused.add(target)
            (self.lost.add if node and node.lost else self.lost.discard)(name)
            (self.foreign.add if node and node.foreign else self.foreign.discard)(name)
            if node:
                self.nodes[name] = node
                for key, target in node.targets():
                    self.subjects.setdefault(target, []).append((name, key))
        unused = {target for target in unused if not self.subjects[target]}
        for target in unused:
            del self.subjects[target]
        return unused


class CheckPlanner:
    """Remembers what the last plan followed from."""

    def __init__(self) -> None:
        self._basis: object = None
        self._nodes: Mapping[str, Node] = {}
        self._agents: Mapping[str, str] = {}
        self._sources: dict[str, set[str]] | None = None  # by service; None: clients' packets go as the checks do

    def plan_changes(
        self,
        state: ClusterState,
        file: SharedConfig,
        own: OwnSources,
        agents: Mapping[str, str],
        duties: CheckPlan,
        reports_to: int,
    ) -> Steps[dict[str, CheckedNode | None]]:
        """Return the changes for Duties.update. `agents`: name -> address of the nodes with gale-node that get a second
        check. It must not change meanwhile."""
        shared, earlier = state.in_force(file), None
        basis = shared, file, state.floating, own, bool(state.revision), reports_to
        if basis == self._basis:
            names = self._changed(state, agents)
        else:
            names = dict.fromkeys((*shared.listed, *state.nodes, *duties.nodes))
            earlier = {node.info.address: node.checks for node in duties.nodes.values()}  # names may have moved
            yield from self._finding_sources(shared, own)
        changes: dict[str, CheckedNode | None] = {}
        for name in names:
            duty, known, before = node_check_plan(state, file, name), state.nodes.get(name), duties.nodes.get(name)
            node: CheckedNode | None = None
            if known and is_delisted(known, duty.listed if duty else None):
                node = CheckedNode(known.info, {}, lost=True)
            elif duty and (node := _checked(name, duty, known, agents.get(name, ""), shared, file, reports_to)):
                self._add_ways(node, state, shared, own)
            if node and not node.checks:  # it may still have flows
                if earlier is not None:
                    node.checks = earlier.get(node.info.address, {})
                elif before and before.info.address == node.info.address:
                    node.checks = before.checks
            if node != before:
                changes[name] = node
            yield
        self._basis, self._nodes, self._agents = basis, state.nodes, agents
        return changes

    def _changed(self, state: ClusterState, agents: Mapping[str, str]) -> dict[str, None]:
        """List the names whose plan may have changed. A machine that only services name is called by its address."""
        names, before = [name for name, _ in agents.items() ^ self._agents.items()], self._nodes
        if state.nodes is not before:
            touched = [name for name, node in state.nodes.items() if before.get(name) is not node]
            for name in (*touched, *(before.keys() - state.nodes.keys())):
                old, new = before.get(name), state.nodes.get(name)
                listed = state.shared.listed.get(name)
                if old is None and new and new.info.agentless and listed and listed.address == new.info.address:
                    continue  # it has joined, just as it was planned
                if _bearing(old) != _bearing(new):
                    names += (name, *(node.info.address for node in (old, new) if node))
        return dict.fromkeys(names)

    def _finding_sources(self, shared: SharedConfig, own: OwnSources) -> Steps[None]:
        sources, differ = {}, bool(shared.floating)
        for service in shared.services:
            sources[service.name] = nat_sources(shared, service, own)
            differ = differ or service.mode != "l4" or not sources[service.name] <= {own.address}
            yield
        self._sources = sources if differ else None

    def _add_ways(self, node: CheckedNode, state: ClusterState, shared: SharedConfig, own: OwnSources) -> None:
        if (sources := self._sources) is None:
            return
        for key, uses in services_by_check(shared, node.info).items():
            data_paths = {
                way for each, port in uses for way in data_paths_to(node.info, each, port, sources[each.name], own)
            }
            if key in node.checks or (key == MACHINE and node.info.agentless):
                if any(data_paths):
                    node.data_paths[key] = data_paths
                node.forwarders[key] = sole_forwarder(shared, state.floating, (each for each, _ in uses))


def _bearing(node: Node | None) -> object:
    """The part of a node that its plan depends on."""
    return node and (node.info, node.phase in (Phase.LEFT, Phase.BANNED))


def _checked(
    name: str,
    duty: NodeCheckPlan,
    known: Node | None,
    agent: str,
    shared: SharedConfig,
    file: SharedConfig,
    reports_to: int,
) -> CheckedNode | None:
    """`agent`: the address from which its gale-node has checked in. None is returned while no address is known."""
    if duty.listed and duty.listed.address:
        info = info_of(duty.listed, reports_to)
    elif address := agent or duty.address:
        info = replace(known.info, address=address, agentless=False) if known else NodeInfo(name, address)
    else:
        return None
    proxy_ports = shared.proxy_ports(name, info.address, info.services)
    checks: dict[str, tuple[CheckTarget, ...]] = {
        key: (CheckTarget(info.address, check, proxied=check.sends_data_to(proxy_ports)),)
        for key, check in duty.members.items()
    }
    if duty.machine:
        checks[MACHINE] = tuple(
            CheckTarget(info.address, check, proxied=check.sends_data_to(proxy_ports)) for check in duty.machine
        )
    requirements = info.requirements(shared)
    all_checks = *requirements.machine, *(each.check for each in requirements.checks.values())
    foreign = any(each.command and each.command not in file.commands for each in all_checks)
    return CheckedNode(info, checks, foreign=foreign)
