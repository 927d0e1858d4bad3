"""Checks listed nodes and members from this load balancer, and reports the verdicts (core/checks/).

A machine's good results go to the failure detector, like the checks that gale-node sends, and its failures count as
silence. The verdicts on members go to the log directly.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from math import inf
from operator import is_

import structlog

from gale.core.admin_commands import supports_agentless_nodes
from gale.core.apply import identity_conflict
from gale.core.checks.check_plan import CheckedNode, CheckPlan, CheckPlanner
from gale.core.checks.data_paths import OwnSources, describe_blocked_path
from gale.core.checks.fail_open import FailOpen
from gale.core.checks.tally import FIRST, MACHINE, CheckTally, CheckTarget, Subject
from gale.core.conditions import Condition
from gale.core.services.member_health import next_report
from gale.core.services.on_failure import AGENT
from gale.core.shared_config import SharedConfig
from gale.core.state import BLOCKED, DOWN, UP, ClusterState, Node, Phase
from gale.core.versions import ON_FAILURE_SINCE
from gale.lb.checks.direct_probe import DirectProbe
from gale.lb.checks.port_probes import ClosedPortProber
from gale.lb.checks.schedule import CheckSchedule
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.lb.proposer import Proposer
from gale.log import LogRateLimiter
from gale.net.probe import Result, probe
from gale.net.source_ports import HIGHEST, SourcePorts
from gale.runner import in_slices, run_steps
from gale.types import LocalStatus

log = structlog.get_logger()

LOOK_S = 0.2  # less than a third of the shortest `checks_timeout`
JUDGING = 4  # of a machine's checks, so many lead to a look at all of them
NAMED = 3  # in one line


class NodeChecks(Feature):
    """`drained`: whether a draining node has no flows left on any load balancer."""

    name = "reports of checks"

    def __init__(
        self,
        controller: Controller,
        sources: Callable[[], OwnSources],
        drained: Callable[[str], Awaitable[bool]],
        source_for: Callable[[str, str], str] = lambda _address, source: source,
    ) -> None:
        self._lb, self._watch, self._now_ms = controller, controller.watch, controller.clock.monotonic_ms
        self._schedule, self._direct = CheckSchedule(controller.policy, self._check, self._counted), DirectProbe()
        self._finder = ClosedPortProber(controller, self.ask)
        self._adopted: object = None  # the nodes of the last state that was searched for closed ports
        self._examined = Counter[Subject]()  # whose failed result waits for the finder
        self._sources, self._drained, self._source_for = sources, drained, source_for
        self._duties, self._planner, self._fail_open = CheckPlan(), CheckPlanner(), FailOpen()
        self._listed_from: object = None  # the configuration that `_take_list` saw last
        self._proposer = Proposer(controller.consensus, lambda *_: controller.wake())
        self._lines = LogRateLimiter("more checks of nodes changed than this")
        self._outdated = asyncio.Event()
        self._planned_for: tuple[tuple[object, ...], object] = (), None
        self._ports: dict[str, SourcePorts] = {}
        self._service_ports = set[int]()
        self._ports_from: object = None  # the configuration that has them
        # By node: subjects whose results may come seldom, each with the longest time between two of them.
        self._seldom: dict[str, list[tuple[Subject, float]]] = {}
        self._controls = set[CheckTarget]()  # whether a port accepts connections, asked while something else fails
        self._failing_ways = set[CheckTarget]()
        self._closed: dict[CheckTarget, str] = {}  # way -> why
        self._ailing, self._spared = set[Subject](), set[Subject]()
        self._reasons: dict[Subject, str] = {}
        self._verdicts: dict[Subject, str] = {}  # on members
        self._reported: object = None  # the nodes of a state that had all of them
        self._reported_changes = 0  # of closed ports
        self._lost_ms: dict[str, int] = {}  # since when each lost node is so
        self._leaving = set[str]()
        self._take_list()

    def step(self, state: ClusterState) -> None:
        lb = self._lb
        objects = state.shared, lb.me.shared, state.nodes, state.floating
        values = self._sources(), dict(self._watch.doubted), state.revision, state.why_unsupported(ON_FAILURE_SINCE)
        if values != self._planned_for[1] or not all(map(is_, objects, self._planned_for[0])):
            self._planned_for = objects, values
            self._outdated.set()
        closed = self._watch.closed
        if self._adopted is not state.nodes:
            self._adopted = state.nodes
            for name in closed.adopt(state):
                if closed.of(name, AGENT):
                    self._watch.expect(name, self._now_ms())
        self._finder.step()
        self._watch.is_behind = self._schedule.is_behind
        known = self._reported is state.nodes and self._reported_changes == closed.changes
        if self._proposer.idle and not known and lb.consensus.status().quorum:
            time_ms = lb.clock.wall_ms()
            if report := next_report(state, lb.address, self._verdicts, time_ms, self._reasons, closed.news(state)):
                self._proposer.propose(report)
            elif lb.address in state.voters():
                self._reported, self._reported_changes = state.nodes, closed.changes

    def status(self, status: LocalStatus) -> LocalStatus:
        reasons: dict[str, list[str]] = {}
        shared = self._lb.state.shared
        for (name, key), reason in self._reasons.items():
            node = self._duties.nodes.get(name)
            check = node.info.requirements(shared).checks.get(key) if node and key != MACHINE else None
            whose = f"service {_some(list(dict.fromkeys(check.services)), ', ')}: " if check else ""
            reasons.setdefault(name, []).append(whose + reason)
        told = {name: _some(sorted(set(lines)), "; ") for name, lines in reasons.items()}
        not_serving = {**self._watch.ailing, **status.not_serving, **told}
        return replace(status, not_serving=not_serving, check_reasons=dict(self._reasons))

    async def run(self) -> None:
        """Check until cancelled."""
        self._outdated.set()
        try:
            async with asyncio.TaskGroup() as group:
                for work in (
                    self._schedule.run,
                    self._finder.run,
                    self._follow,
                    self._look,
                    self._repeat,
                    self._see_off,
                ):
                    group.create_task(work())
        finally:
            self._direct.close()

    # What is checked.

    def _take_list(self) -> None:
        shared = self._lb.state.in_force(self._lb.me.shared)
        if shared is not self._listed_from:
            self._listed_from = shared
            self._lb.refused.listed = {node.name for node in shared.nodes if node.address}
            self._watch.doubt(node.name for node in shared.nodes if not node.address)

    async def _follow(self) -> None:
        while await self._outdated.wait():
            self._outdated.clear()
            self._take_list()
            state, me, duties, agents = self._lb.state, self._lb.me, self._duties, dict(self._watch.doubted)
            plan = self._planner.plan_changes(state, me.shared, self._sources(), agents, duties, len(me.members) or 1)
            changes = await run_steps(plan)
            self._avoid_ports(state.in_force(me.shared))
            self._reported = None
            for name, node in changes.items():
                self._seldom.pop(name, None)
                if node and (seldom := self._seldom_of(name, node)):
                    self._seldom[name] = seldom
            self._schedule.remove(duties.update(changes) - self._controls)
            self._schedule.add(
                {
                    target: name not in state.nodes or not state.nodes[name].has_flows
                    for name, node in changes.items()
                    for _, target in (node.targets() if node else ())
                }
            )
            self._lost_ms = {name: self._lost_ms.get(name, self._now_ms()) for name in duties.lost}
            self._leaving &= duties.lost
            if changes:
                self._forget(changes.keys())
            async for subject in in_slices([(n, key) for n, node in changes.items() if node for key in node.checks]):
                self._judge(subject)

    def _avoid_ports(self, shared: SharedConfig) -> None:
        """Checks must not leave from a port of a service."""
        if shared is not self._ports_from:
            self._ports_from = shared
            ports = {port for service in shared.services for port, _ in service.all_ports() if port <= HIGHEST}
            if ports != self._service_ports:
                self._service_ports, self._ports = ports, {}

    def _seldom_of(self, name: str, node: CheckedNode) -> list[tuple[Subject, float]]:
        found = [((name, MACHINE), inf)] * (not node.checks)
        for key, targets in node.checks.items():
            if longest_ms := max(inf if each.check.interval_ms else each.check.timeout_ms for each in targets):
                found.append(((name, key), longest_ms))
        return found

    def _forget(self, names: Set[str]) -> None:
        """Drop what is known of these nodes' checks that no longer run."""
        for name, key in [subject for subject in self._verdicts | self._reasons if subject[0] in names]:
            node = self._duties.nodes.get(name)
            if node is None or (key not in node.checks and key not in node.data_paths):
                self._verdicts.pop((name, key), None)
                self._reasons.pop((name, key), None)
                self._ailing.discard((name, key))
                self._watch.member(name, key, "")

    async def _check(self, target: CheckTarget, timeout_s: float) -> Result:
        """Run a scheduled check. If it fails, find out whether the services' ports merely refuse new connections."""
        result = await self.ask(target, timeout_s)
        if result.problem and not result.drain and not target.source and (tally := self._schedule.tallies.get(target)):
            subjects = Counter(self._duties.subjects.get(target, ()))
            self._examined.update(subjects)
            for subject in subjects:
                await self._finder.after_check(subject, target, result.problem, tally.verdict == DOWN)
            for subject, count in subjects.items():
                if (left := self._examined.pop(subject) - count) > 0:
                    self._examined[subject] = left
        return result

    async def ask(self, target: CheckTarget, timeout_s: float) -> Result:
        if target.service_address:
            node = self._lb.state.node_at(target.address)
            for hop in self._lb.dataplane.inspection.nodes.reached(node.number) if node else ():
                if hop.address == target.address and not hop.trouble:
                    return await self._direct.ask(target, hop, timeout_s)
            return Result()  # clients' packets are not sent there either
        source = self._source_for(target.address, target.source)
        if source not in self._ports:
            self._ports[source] = SourcePorts(source or self._sources().address, self._service_ports)
        own = target.source and self._sources()
        result = await probe(target.check, timeout_s, target.address, self._ports[source], target.proxied)
        return Result() if own and own != self._sources() else result  # without the lease no answer arrives

    # What follows from results.

    def _counted(self, target: CheckTarget, tally: CheckTally) -> None:
        if not target.source:
            for name, key in self._duties.subjects.get(target, ()):
                if target in self._duties.nodes[name].checks[key][-JUDGING:]:
                    self._judge((name, key))
        elif tally.failed:
            self._failing_ways.add(target)

    def _judge(self, subject: Subject) -> None:
        name, key = subject
        node = self._duties.nodes.get(name)
        if node is None or (key not in node.checks and (node.checks or name in self._duties.foreign)):
            return
        tallies = [(target, self._schedule.tallies[target]) for target in node.checks.get(key, ())]
        failing = any(tally.failing for _, tally in tallies)
        if failing and subject not in self._ailing and self._lb.policy().fail_open and any(t.fall for _, t in tallies):
            self._spared.add(subject)  # with fall = 1 there was no time to see whether all others fail too
        (self._ailing.add if failing else self._ailing.discard)(subject)
        reasons = [f"{target.check.at(target.address)}: {tally.reason}" for target, tally in tallies if tally.reason]
        reasons += sorted(self._closed[way] for way in node.data_paths.get(key, ()) if way in self._closed)
        reason = reasons[0] if reasons else ""
        self._tell(subject, node, reason)
        spared = subject in self._spared
        if key != MACHINE:
            self._vote(subject, self._barred(node, key) or (UP if spared else tallies[0][1].verdict), reason)
        if key == MACHINE or (node.info.agentless and MACHINE not in node.checks):
            # After a start or a new check, a node stays as the log has it until there is a verdict.
            known = self._lb.state.nodes.get(name)
            stays = (
                known and known.phase.forwards and known.checks.get(self._lb.address, not tallies and self._lb.leads)
            )
            decided = tallies and all(tally.verdict for _, tally in tallies)
            holds = all(tally.holds for _, tally in tallies)
            self._report(node, spared or (holds and bool(stays or decided)), reason)
            if not (spared or holds):
                final = any(tally.fall and not tally.holds for _, tally in tallies)
                final = final and (key == MACHINE or all(self._verdicts.get((name, k)) == DOWN for k in node.checks))
                self._watch.check_failed(name, reason, self._now_ms(), final)

    def _barred(self, node: CheckedNode, key: str) -> str:
        """The verdict if all ways of clients are closed. Where they all lead through here, nobody may outvote it."""
        if key not in node.data_paths or not node.data_paths[key] <= self._closed.keys():
            return ""
        return BLOCKED if node.forwarders[key] == self._lb.address and self._lb.state.revision else DOWN

    def _vote(self, subject: Subject, verdict: str, reason: str) -> None:
        if verdict and self._verdicts.get(subject) != verdict:
            self._verdicts[subject], self._reported = verdict, None
            self._watch.member(*subject, "" if verdict == UP else reason)
            self._lb.wake()

    def _report(self, node: CheckedNode, well: bool, reason: str) -> None:
        info, state, barred = node.info, self._lb.state, self._barred(node, MACHINE)
        if barred == BLOCKED:
            self._watch.check(info, False, self._now_ms(), reason, listed=True)
        known, carrier = state.nodes.get(info.id), node.forwarders.get(MACHINE, "")
        if known and known.phase is Phase.FAILED and carrier != self._lb.address and carrier in state.voters():
            well = well and bool(known.checks.get(carrier))  # it may have said BLOCKED
        if not info.agentless:
            self._watch.second_check(info.id, well and not barred)
        if barred == DOWN:
            self._watch.check_failed(info.id, reason, self._now_ms(), final=False)
        if barred or not well or not info.agentless:
            return
        if info.id in self._duties.lost:
            if known is None or known.phase is Phase.LEFT:
                return
            info = replace(known.info, leaving=known.info.leaving or info.id in self._leaving)
        elif not supports_agentless_nodes(state):
            info = replace(info, agentless=False, backup=False)
        if refusal := identity_conflict(state, info):
            self._lb.refused.refuse(info, refusal)
            self._reasons[info.id, next(iter(node.checks), MACHINE)] = refusal
            return
        self._watch.check(info, True, self._now_ms(), listed=True)
        if known and known.phase is Phase.JOINING:
            self._lb.wake()

    def _tell(self, subject: Subject, node: CheckedNode, reason: str) -> None:
        before = self._reasons.pop(subject, "")
        if reason:
            self._reasons[subject] = reason
        if (
            bool(before) != bool(reason)
            and before != (self._lb.refused.why(node.info) or None)
            and self._lines.may(self._now_ms())
        ):
            if reason:
                log.warning("node does not pass its check", node=node.info.id, address=node.info.address, reason=reason)
            else:
                log.info("node passes its check", node=node.info.id, address=node.info.address)

    # What needs a look at several checks.

    async def _look(self) -> None:
        while True:
            self._lines.settle(self._now_ms())
            spared = self._spared
            controls = self._compare_ways() | self._spare()
            if controls != self._controls:
                self._schedule.remove(each for each in self._controls - controls if each not in self._duties.subjects)
                self._schedule.add(dict.fromkeys(controls, False))
                self._controls = controls
            lacking = "is checked by a command that lb.toml does not have here: copy the file to this load balancer"
            self._problem("check commands", sorted(self._duties.foreign), f"node {{}} {lacking}")
            async for subject in in_slices(spared | self._spared):
                self._judge(subject)
            self._forget_closed_ports()
            await asyncio.sleep(LOOK_S)

    async def _repeat(self) -> None:
        """Repeat the verdicts of checks that run less often than the failure detector needs results."""
        judged_ms = 0
        while True:
            if self._now_ms() - judged_ms >= 1_000 * (self._schedule.interval_s - LOOK_S):
                judged_ms, usual_ms = self._now_ms(), 1_000 * self._schedule.interval_s
                seldom = [subject for each in self._seldom.values() for subject, ms in each if ms > usual_ms]
                async for subject in in_slices(seldom):
                    self._judge(subject)
            await asyncio.sleep(LOOK_S)

    def _forget_closed_ports(self) -> None:
        """Forget them where the node is healthy again, or where no check would notice the death of its machine."""
        watch, closed = self._watch, self._watch.closed

        def fails(name: str, key: str) -> bool:
            if key == AGENT:
                return watch.is_not_serving(name)
            return (name, key) in self._ailing or (name, key) in self._examined

        def is_watched(name: str, key: str) -> bool:
            if key == AGENT:
                return not watch.is_silent(name, self._now_ms())
            node = self._duties.nodes.get(name)
            # The checks that replace this one get the time to find the closed ports again.
            targets = (target for each in node.checks.values() for target in each) if node else ()
            tallies = self._schedule.tallies
            return not tallies or bool(node and key in node.checks) or not all(tallies[t].verdict for t in targets)

        closed.tidy(self._lb.state, fails, is_watched)

    def _compare_ways(self) -> set[CheckTarget]:
        """A way is closed if it fails while the same port answers this load balancer's own address."""
        tallies, controls, names = self._schedule.tallies, set[CheckTarget](), set[str]()
        self._failing_ways = {way for way in self._failing_ways if way in tallies and tallies[way].failing}
        before, self._closed = self._closed, {}
        for way in self._failing_ways:
            info = self._duties.nodes[self._duties.subjects[way][0][0]].info
            controls.add(control := CheckTarget(info.address, way.check))
            tally, answers = tallies[way], tallies.get(control)
            if way in before or (tally.verdict == DOWN and tally.failed and answers and answers.passed >= FIRST):
                self._closed[way] = describe_blocked_path(way, tally.reason)
                names.add(info.id)
        why = min(self._closed.values(), default="")
        self._problem("ways to nodes", sorted(names), f"node {{}} answers checks, but not at {why}")
        return controls

    def _spare(self) -> set[CheckTarget]:
        state, tallies = self._lb.state, self._schedule.tallies
        wanted = self._lb.policy().fail_open
        ailing = self._ailing | {(name, MACHINE) for name in self._watch.ailing} if wanted else ()
        held = self._fail_open.look(state, ailing, self._now_ms())
        self._spared = {
            subject
            for subject, signs in held.items()
            if not signs or any(sign not in tallies or tallies[sign].verdict != DOWN for sign in signs)
        }
        self._watch.given_up = {name for name in self._watch.ailing if (name, MACHINE) not in self._spared}
        kept = "all nodes of service {} fail their checks: those that accept connections stay in use"
        self._problem("fail_open", sorted(self._fail_open.services), kept)
        return {sign for signs in held.values() for sign in signs}

    def _problem(self, requirements: str, names: Sequence[str], text: str) -> None:
        message = text.replace("{}", _some(names, ", "), 1) if names else ""
        self._lb.conditions.report(Condition(requirements, message))

    # Nodes that are no longer listed.

    async def _see_off(self) -> None:
        """They drain once their successors route. The leader dismisses them after their last flow."""
        while True:
            await asyncio.sleep(LOOK_S)
            state, lost = self._lb.state, self._duties.lost
            nodes = [node for name in lost if (node := state.nodes.get(name)) and node.phase is not Phase.LEFT]
            coming = self._coming(state) if nodes else set()
            for info in (node.info for node in nodes if node.info.id not in self._leaving):
                overdue = self._now_ms() - self._lost_ms[info.id] > self._lb.policy().checks_timeout_ms
                if not coming or (overdue and info.address not in coming):
                    self._leaving.add(info.id)
                    for key in self._duties.nodes[info.id].checks:
                        self._judge((info.id, key))
            with suppress(TimeoutError):
                async with asyncio.timeout(10 * LOOK_S):
                    for node in random.sample(nodes, len(nodes)):
                        if self._lb.leads and await self._may_go(node) and node.info.id in self._duties.lost:
                            self._watch.dismiss(node.info.id, self._now_ms())
                            self._lb.wake()

    def _coming(self, state: ClusterState) -> set[str]:
        """Addresses of listed nodes that do not route yet, and have not failed."""
        return {
            node.info.address
            for name, node in self._duties.nodes.items()
            if name not in self._duties.lost
            and (name not in state.nodes or state.nodes[name].phase in (Phase.JOINING, Phase.LEFT))
            and any((name, key) not in self._ailing for key in node.checks)
        }

    async def _may_go(self, node: Node) -> bool:
        if node.keeps_flows:
            return await self._drained(node.info.id)
        if node.phase is not Phase.DRAINING:
            return not node.phase.forwards
        return node.info.leaving and await self._drained(node.info.id)


def _some(words: Sequence[str], between: str) -> str:
    return between.join(words[:NAMED]) + (f" and {len(words) - NAMED} more" if len(words) > NAMED else "")
