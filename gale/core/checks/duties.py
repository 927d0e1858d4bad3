"""Everything that one load balancer checks, by subject."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from gale.core.checks.tally import MACHINE, CheckTarget, Subject
from gale.core.checks.ways import OwnSources, nat_sources, served, sole_carrier, ways_to
from gale.core.listed_nodes import info_of, lost
from gale.core.services.members import checks_to_run
from gale.core.shared import SharedConfig
from gale.core.state import ClusterState, NodeInfo
from gale.core.steps import Steps


@dataclass(slots=True)
class CheckedNode:
    info: NodeInfo
    checks: dict[str, tuple[CheckTarget, ...]]  # by MACHINE or a member's key; all must pass
    ways: dict[str, set[CheckTarget | None]] = field(default_factory=dict)  # likewise; one must be open
    carriers: dict[str, str] = field(default_factory=dict)  # likewise: sole_carrier


@dataclass(slots=True)
class Duties:
    nodes: dict[str, CheckedNode] = field(default_factory=dict)
    subjects: dict[CheckTarget, list[Subject]] = field(default_factory=dict)  # that depend on each target
    lost: set[str] = field(default_factory=set)  # nodes that are no longer listed, and have not left yet
    foreign: list[str] = field(default_factory=list)  # nodes with a command that this machine's file lacks


def planning(
    state: ClusterState, file: SharedConfig, own: OwnSources, agents: Mapping[str, str], before: Duties, reports_to: int
) -> Steps[Duties]:
    """`agents`: name -> address of the nodes with gale-node that get a second check."""
    shared, duties, wanted = state.in_force(file), Duties(), checks_to_run(state, file)
    for name, duty in wanted.items():
        known = state.nodes.get(name)
        if duty.listed and duty.listed.address:
            info = info_of(duty.listed, reports_to)
        elif address := agents.get(name) or duty.address:
            info = replace(known.info, address=address, agentless=False) if known else NodeInfo(name, address)
        else:
            continue
        proxy_ports = shared.proxy_ports(name, info.address, info.services)
        checks: dict[str, tuple[CheckTarget, ...]] = {
            key: (CheckTarget(info.address, check, proxied=check.talks_at(proxy_ports)),)
            for key, check in duty.members.items()
        }
        if duty.machine:
            checks[MACHINE] = tuple(
                CheckTarget(info.address, check, proxied=check.talks_at(proxy_ports)) for check in duty.machine
            )
        duties.nodes[name] = CheckedNode(info, checks)
        part = info.part(shared)
        if any(
            each.command and each.command not in file.commands
            for each in (*part.machine, *(each.check for each in part.checks.values()))
        ):
            duties.foreign.append(name)
        yield
    yield from _finding_ways(duties, state, shared, own)
    for gone in lost(state, {name: duty.listed for name, duty in wanted.items() if duty.listed}):
        duties.lost.add(gone.info.id)
        duties.nodes[gone.info.id] = CheckedNode(gone.info, {})
    earlier = {node.info.address: node.checks for node in before.nodes.values()}
    for name, node in duties.nodes.items():
        node.checks = node.checks or earlier.get(node.info.address, {})  # it may still have flows
        for key, targets in (*node.checks.items(), *node.ways.items()):
            for target in filter(None, targets):
                duties.subjects.setdefault(target, []).append((name, key))
        yield
    return duties


def _finding_ways(duties: Duties, state: ClusterState, shared: SharedConfig, own: OwnSources) -> Steps[None]:
    sources = {}
    for service in shared.services if duties.nodes else ():
        sources[service.name] = nat_sources(shared, service, own)
        yield
    if not shared.floating and all(
        found <= {own.address} and shared.by_name[name].mode == "l4" for name, found in sources.items()
    ):
        return
    for node in duties.nodes.values():
        for key, uses in served(shared, node.info).items():
            ways = {way for each, port in uses for way in ways_to(node.info, each, port, sources[each.name], own)}
            if key in node.checks or (key == MACHINE and node.info.agentless):
                if any(ways):
                    node.ways[key] = ways
                node.carriers[key] = sole_carrier(shared, state.floating, (each for each, _ in uses))
            yield
