"""Turns everything that one load balancer observes into a status and a reason for each node and each member.

Seven mechanisms steer traffic. Where two of them disagree, the one that is higher in this table wins. Rows 2 to 6
make this load balancer's vote, and the majority of the votes in the Raft log decides. Without a quorum, this vote alone
does (private_state.py). Row 1 acts after that, only in this load balancer's own maps, and can only take traffic away.

|   | mechanism           | judges | effect                                                   | module              |
|---|---------------------|--------|----------------------------------------------------------|---------------------|
| 1 | retry marks         | a port | New connections avoid it while it accepts none.          | outliers.py         |
| 2 | data path probes    | both   | It is down if clients' packets reach it on no path. The  | data_paths.py       |
|   |                     |        | only load balancer that forwards them is not outvoted.   |                     |
| 3 | fail-open           | both   | A failed check or probe of gale-node is held back while  | fail_open.py        |
|   |                     |        | all members fail. Silence and goodbyes never are.        |                     |
| 4 | second checks       | a node | Its heartbeats count only while the check passes too.    | this module         |
| 5 | heartbeats, or else | a node | It is down after `checks_timeout` without a good one,    | failure_detector.py |
|   | machine checks      |        | or at once if it says so. A node that is down takes all  | tally.py            |
|   |                     |        | of its members out.                                      |                     |
| 6 | member checks       | member | It is up, draining or down in its own services only. A   | tally.py            |
|   |                     |        | listed node without a machine check is up while one of   |                     |
|   |                     |        | its member checks passes. A member that claims to be the | primaries.py        |
|   |                     |        | primary stays down while another one is in use.          |                     |

Votes on nodes are `Report` commands, and votes on members are `ReportMembers` commands. A failure is reported only
after the log knows whether the node's machine still answers (live_machines.py), because that decides whether open
connections are reset. Each report also says whether this load balancer doubts its own checks (self_doubt.py).

The tracker reads no clock and does no I/O. Its caller passes in the time and the committed state, sends the probes
that the tracker asks for, and logs its events.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace
from itertools import chain
from operator import is_
from typing import NamedTuple

from gale.core.admin.admin_commands import supports_agentless_nodes
from gale.core.conditions import Condition
from gale.core.config.shared_config import HealthPolicy, SharedConfig
from gale.core.health.checks.blocked_paths import BlockedPaths, stays_out
from gale.core.health.checks.causes import is_from_probe
from gale.core.health.checks.check_plan import CheckedNode, CheckPlan, CheckPlanner
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.fail_open import FailOpen
from gale.core.health.checks.failure_detector import FailureDetector
from gale.core.health.checks.heartbeat_refusals import HeartbeatRefusals, HeartbeatRefused
from gale.core.health.checks.live_machines import LiveMachines, life_probes
from gale.core.health.checks.outliers import Outliers
from gale.core.health.checks.partitions import PartitionGrace
from gale.core.health.checks.primaries import RivalPrimaries, is_demoted
from gale.core.health.checks.retirement import Retirement
from gale.core.health.checks.self_doubt import SERVER_REACH, SelfDoubt
from gale.core.health.checks.tally import MACHINE, CheckTally, CheckTarget, ProbeOutcome, Subject, Tallies
from gale.core.health.electorate import weighs_votes
from gale.core.health.member_health import next_report
from gale.core.health.node_health import identity_conflict, screen_report
from gale.core.state.cluster_state import BLOCKED, DOWN, UP, ClusterState, Floating, MemberState, Node, NodeInfo, Phase
from gale.core.state.commands import Report, ReportMembers
from gale.core.steps import Steps
from gale.core.text.host_port import host_of
from gale.core.text.listing import join_some
from gale.core.versions import ON_FAILURE_SINCE

TRIGGERING_CHECKS = 4  # Only the last few of a machine's checks trigger an evaluation, which reads all of them.
NAMES_SHOWN = 3  # in one message


class Health(NamedTuple):
    """Health is this load balancer's own opinion of a node or a member."""

    status: str  # UP, DRAIN, DOWN or BLOCKED, or empty while there is no opinion yet
    reason: str  # why a check fails; it can be set while the status is still UP


class CheckChanged(NamedTuple):
    """CheckChanged is the event that a check has begun to fail, or passes again if the reason is empty."""

    node: NodeInfo
    reason: str


class FollowUp(NamedTuple):
    """A FollowUp is the work that the tracker asks of its caller, who can spread it over several turns of the loop."""

    targets: Mapping[CheckTarget, bool]  # to probe from now on; True if the first probe may wait for all others
    subjects: Sequence[Subject]  # to pass to `evaluate`


class HealthTracker:
    """A HealthTracker holds all that the load balancer with the Raft address `me` knows about health."""

    def __init__(self, me: str, policy: HealthPolicy) -> None:
        self._me = me
        self._policy = policy
        self._leads = False
        self.detector = FailureDetector(me)
        self.plan = CheckPlan()
        self.tallies = Tallies()
        self.refusals = HeartbeatRefusals()
        self.outliers = Outliers()
        self.doubt = SelfDoubt()
        self._is_alone = False  # Its votes go to a private state.
        self._grace = PartitionGrace()
        self.second_checks: dict[str, str] = {}
        """The nodes that have both gale-node and a [[node]] check, with the address of their last heartbeat."""
        self.check_reasons: dict[Subject, str] = {}
        self.machines = LiveMachines(me)
        self.report_is_urgent = False  # The caller resets it when it has asked for a report.
        self.awaited_nodes: Set[str] = frozenset()  # Clients wait for these silent nodes (silent_members.py).
        self._planner = CheckPlanner()
        self.blocked_paths = BlockedPaths()
        self._fail_open = FailOpen()
        self._primaries = RivalPrimaries()
        self._retirement = Retirement()
        self._events: list[CheckChanged] = []
        self._second_check_passed = set[str]()
        self._failing = set[Subject]()
        self._member_votes: dict[Subject, str] = {}
        self._members_out = set[Subject]()  # the members whose check fails, and whose vote is not UP
        self._control_targets = set[CheckTarget]()  # plain TCP probes that tell why something else fails
        # These remember what was processed last, so that a step in a quiet cluster does not visit every node.
        self._listed_from: SharedConfig | None = None
        self._planned_for: tuple[tuple[object, ...], object] = (), None
        self._reported: tuple[object, int] | None = None  # the nodes of the state, and `machines.changes`

    # Time and the committed state.

    def tick(self, state: ClusterState, policy: HealthPolicy, leads: bool, now_ms: int, rest_ms: int = 0) -> None:
        """Note the passing of time. Call it at every step of the controller, before the other methods.

        `rest_ms` is how much longer than usual the controller has chosen to wait since its last step.
        """
        self._policy = policy
        self._leads = leads
        self.detector.tick(state, now_ms, rest_ms)
        self.machines.follow(state, now_ms)
        machines = set(map(host_of, state.load_balancers))
        has_remote = any(node.checks and node.info.address not in machines for node in state.nodes.values())
        self.doubt.colocated = machines if has_remote else set()
        self.doubt.update(
            self.plan,
            has_servers=any(node.checks for node in state.nodes.values()),
            has_agents=self.detector.has_agents,
            some_fail=self.detector.has_missed_nodes or bool(self._members_out),
            timeout_ms=policy.checks_timeout_ms,
            now_ms=now_ms,
        )

    def needs_attention(self, state: ClusterState) -> bool:
        """Return whether anything fails, or has yet to be decided, logged or reported."""
        return bool(
            self._failing
            or self._control_targets
            or self._fail_open.kept
            or self._fail_open.agent_reasons
            or self.machines.vouched
            or self.plan.delisted
            or self._events
            or self.refusals.has_events
            or self.detector.probes_are_late
            or self.detector.needs_self_call
            or self.detector.has_news(state, self._leads)
        )

    def follow_quorum(self, is_alone: bool, was_reported: bool, now_ms: int) -> None:
        """Note whether the votes go to a private state, and whether the log has taken over the last one's verdicts."""
        needs_grace = self.doubt.hears_no_server if is_alone else self._is_alone and not was_reported
        self._is_alone = is_alone
        self._grace.update(needs_grace, self.doubt.unanswered, self.tallies, self._policy.checks_timeout_ms, now_ms)

    # Heartbeats of gale-node.

    def heartbeat(self, state: ClusterState, info: NodeInfo, serving: bool, reason: str, now_ms: int) -> None:
        """Count one heartbeat, or refuse it. `reason` says why the node is not serving, in its own words."""
        if refusal := self.refusals.reason_for(state, info):
            self.refusals.refuse(info, refusal)
            return
        self.doubt.note_heartbeat(info.address, now_ms)
        name = info.id
        node = state.nodes.get(name)
        if not serving:
            self.machines.watch(name)
        self.machines.note(name, now_ms)
        probe_failed = not serving and is_from_probe(reason)
        self._fail_open.agent_reasons.pop(name, None)
        if probe_failed and self._policy.fail_open and node and node.phase.forwards:
            serving = self._fail_open.holds_back_agent(name, reason)
        if name in self.second_checks:
            self.report_is_urgent |= self.second_checks[name] != info.address  # The check has to be planned.
            self.second_checks[name] = info.address
            if serving and name not in self._second_check_passed:
                return  # It counts as a heartbeat that did not arrive.
        planned = self.plan.nodes.get(name) if serving and self.blocked_paths.at_fault else None
        if planned and MACHINE not in planned.checks and self._data_path_status(state, planned, MACHINE):
            self.detector.check_failed(name, self._first_reason(planned, MACHINE), now_ms, final=False)
            return  # It would swallow all of its clients, so this heartbeat does not count either.
        self.detector.record(info, serving, now_ms, reason)

    def goodbye(self, state: ClusterState, info: NodeInfo, now_ms: int) -> bool:
        """Note that a gale-node is stopping. Return False if the sender may not speak for this node."""
        node = state.nodes.get(info.id)
        if node is None or node.info.address != info.address or info.id in self.refusals.agentless:
            return False
        self.detector.goodbye(info.id)
        self.machines.watch(info.id).note(now_ms)
        return True

    # What to probe.

    def follow_listed_nodes(self, shared: SharedConfig) -> None:
        """Note which nodes the configuration lists with an address, and which only for a second check."""
        if shared is not self._listed_from:
            self._listed_from = shared
            self.refusals.agentless = {node.name for node in shared.nodes if node.address}
            names = (node.name for node in shared.nodes if not node.address)
            self.second_checks = {name: self.second_checks.get(name, "") for name in names}
            self._second_check_passed &= self.second_checks.keys()

    def plan_inputs_changed(self, state: ClusterState, file: SharedConfig, sources: OwnSources) -> bool:
        """Return whether anything that the plan depends on has changed since the last call."""
        by_identity = state.shared, file, state.nodes, state.floating
        by_value = sources, dict(self.second_checks), state.revision, state.why_unsupported(ON_FAILURE_SINCE)
        previous_identities, previous_values = self._planned_for
        self._planned_for = by_identity, by_value
        return by_value != previous_values or not all(map(is_, by_identity, previous_identities))

    def plan_changes(
        self, state: ClusterState, file: SharedConfig, sources: OwnSources, load_balancers: int
    ) -> Steps[dict[str, CheckedNode | None]]:
        """Compute the changes for `apply_plan`. The tracker may take observations between the steps."""
        self.follow_listed_nodes(state.in_force(file))
        # A lease may be late or lapse for a moment, and the verdicts on data paths must outlast that.
        assigned = (name for name, floating in state.floating.items() if floating.holder == self._me)
        sources = sources._replace(held={*sources.held, *assigned})
        if self._is_alone:  # It forwards for the addresses that it has taken over, whatever the log says.
            state = replace(state, floating={**state.floating, **dict.fromkeys(sources.held, Floating(self._me))})
        return self._planner.plan_changes(state, file, sources, dict(self.second_checks), self.plan, load_balancers)

    def apply_plan(self, state: ClusterState, changes: Mapping[str, CheckedNode | None], now_ms: int) -> FollowUp:
        """Put the changed plan into effect."""
        self._reported = None
        # A move changes only data paths. To evaluate the checks again then would count their last result twice.
        only_moved = {
            name
            for name, node in changes.items()
            if node and (old := self.plan.nodes.get(name))
            if replace(old, data_paths=node.data_paths, forwarders=node.forwarders, source_checks=node.source_checks)
            == node
        }
        self._stop_probing(self.plan.update(changes) - self._control_targets)
        may_wait: dict[CheckTarget, bool] = {}
        subjects: list[Subject] = []
        for name, node in changes.items():
            if node:
                has_flows = name in state.nodes and state.nodes[name].has_flows
                may_wait.update((target, not has_flows) for _, target in node.targets())
                subjects.extend((name, key) for key in node.checks if name not in only_moved)
        self._retirement.follow(self.plan.delisted, now_ms)
        if changes:
            self._forget_unplanned(changes.keys())
        added = self.tallies.add(may_wait)
        for target in added:  # A restart of gale-lb must not spare a failed server its `rise`.
            for name, key in self.plan.subjects[target]:
                if known := state.nodes.get(name):
                    is_down = key in known.results and known.results[key].result == DOWN
                    self.tallies[target].was_down |= is_down or (key == MACHINE and known.phase is Phase.FAILED)
        return FollowUp({target: may_wait[target] for target in added}, subjects)

    def _stop_probing(self, targets: Set[CheckTarget]) -> None:
        self.tallies.remove(targets)
        self.doubt.forget(targets)

    def _forget_unplanned(self, names: Set[str]) -> None:
        """Drop the results of these nodes' checks that are no longer in the plan."""
        for name, key in [subject for subject in self._member_votes | self.check_reasons if subject[0] in names]:
            node = self.plan.nodes.get(name)
            if node is None or (key not in node.checks and key not in node.data_paths):
                self._member_votes.pop((name, key), None)
                self.check_reasons.pop((name, key), None)
                self._failing.discard((name, key))
                self._primaries.services.pop((name, key), None)
                self._members_out.discard((name, key))

    # Results of probes.

    def record_result(self, state: ClusterState, target: CheckTarget, outcome: ProbeOutcome, now_ms: int) -> float:
        """Count the result of a scheduled probe. Return the seconds until the target is to be probed again."""
        pause_s = self.tallies.count(target, outcome, self._policy, now_ms)
        self.doubt.record(target, outcome, now_ms)
        if not outcome.has_run:
            self._skip_check(target, outcome.problem, now_ms)
        elif target.is_data_path:
            self.blocked_paths.record(target, passed=not outcome.problem)
        else:
            for name, key in self.plan.subjects.get(target, ()):
                if target in self.plan.nodes[name].checks[key][-TRIGGERING_CHECKS:]:
                    self.evaluate(state, (name, key), now_ms)
                if name in self.awaited_nodes and self.tallies[target].is_returning:
                    pause_s = 0
        return pause_s

    def _skip_check(self, target: CheckTarget, error: str, now_ms: int) -> None:
        """Leave the votes as they are. A server that has no verdict yet shows the error as its reason for waiting."""
        for name, key in () if target.is_data_path else self.plan.subjects.get(target, ()):
            node = self.plan.nodes[name]
            is_silent = any(other in self.doubt.unanswered for _, other in node.targets())
            if node.info.agentless and (key == MACHINE or MACHINE not in node.checks) and not is_silent:
                self.detector.check_skipped(name, now_ms)
            if not self.tallies[target].verdict:
                self.tallies[target].reason = error
                self._set_reason((name, key), node.info, self._first_reason(node, key))

    def review(self, state: ClusterState, now_ms: int) -> FollowUp:
        """Make the decisions that compare several checks: blocked data paths and fail-open.

        Call it every 200 ms for as long as the tracker `needs_attention`.
        """
        previously_kept = self._fail_open.kept
        previously_blocked = self.blocked_paths.nodes
        self.blocked_paths.direct.review(state, self.plan, self.tallies, self._failing, now_ms)
        controls = self.blocked_paths.review(state, self.plan, self.tallies)
        for node in filter(None, map(self.plan.nodes.get, previously_blocked | self.blocked_paths.nodes)):
            if not node.info.agentless and MACHINE not in node.checks:  # No result of a check would update this.
                self._set_reason((node.info.id, MACHINE), node.info, self._first_reason(node, MACHINE))
        controls |= self._fail_open.review(state, self._policy.fail_open, self._failing, self.tallies, now_ms)
        controls |= self.doubt.controls(self.plan, now_ms)
        self._stop_probing({target for target in self._control_targets - controls if target not in self.plan.subjects})
        self._control_targets = controls
        return FollowUp(dict.fromkeys(self.tallies.add(controls), False), list(previously_kept | self._fail_open.kept))

    def evaluate(self, state: ClusterState, subject: Subject, now_ms: int) -> None:
        """Update the vote on one machine or member from its tallies, by rows 2 to 6 of the table."""
        name, key = subject
        node = self.plan.nodes.get(name)
        if node is None or (key not in node.checks and (node.checks or node.lacks_command or node.only_paths)):
            return
        tallies = [self.tallies[target] for target in node.checks.get(key, ())]
        if not any(tally.failing for tally in tallies):
            self._failing.discard(subject)
        elif subject not in self._failing:
            self._failing.add(subject)
            # With `fall = 1`, the verdict comes before the next review can see whether all other members fail too.
            if self._policy.fail_open and any(tally.fall for tally in tallies):
                self._fail_open.kept.add(subject)
        primary_conflict = self._primaries.review(state, self.plan, self.tallies, subject)
        reason = self._first_reason(node, key) or primary_conflict
        self._set_reason(subject, node.info, reason)
        kept = subject in self._fail_open.kept
        if key != MACHINE:
            status = DOWN if primary_conflict else UP if kept else tallies[0].verdict
            if stays_out(state, self._me, self.plan, self.tallies, subject):
                status = BLOCKED
            status = self._data_path_status(state, node, key) or status
            self._vote_on_member(subject, Health(status, reason))
            if status not in ("", UP):
                self.vouch(state, name, now_ms)
        if key == MACHINE or (node.info.agentless and MACHINE not in node.checks):
            counts_as_passing = all(tally.counts_as_passing for tally in tallies)
            healthy = kept or (counts_as_passing and self._has_opinion(state, name, tallies))
            self._vote_on_machine(state, node, healthy, reason, now_ms, assumed=subject in self._failing)
            if not (kept or counts_as_passing):
                self.detector.check_failed(name, reason, now_ms, final=self._has_fallen(node, key, tallies))

    def awaits_check(self, member: MemberState) -> bool:
        """Return whether a member's own check has no verdict yet, or one that its state does not reflect yet.

        The state alone cannot tell: a healthy node's member is presumed healthy, and its passes stay out of the log.
        """
        if not (member.node and member.check and member.state in ("joining", "routing", "failed")):
            return False
        planned = self.plan.nodes.get(member.node.info.id)
        checks = chain.from_iterable(planned.checks.values()) if planned else ()
        verdict = next((self.tallies[target].verdict for target in checks if target.check == member.check), "")
        if not verdict and (votes := member.node.results.get(member.key)):
            verdict = votes.result
        return not verdict or (verdict == UP) != (member.state == "routing")

    def _first_reason(self, node: CheckedNode, key: str) -> str:
        """Return why the subject's first failing check fails, or else why one of its data paths is blocked."""
        for target in node.checks.get(key, ()):
            if reason := self.tallies[target].reason:
                return f"{target.check.at(target.address)}: {reason}"
        blocked = self.blocked_paths.reasons
        return min((blocked[path] for path in node.data_paths.get(key, ()) if path in blocked), default="")

    def _set_reason(self, subject: Subject, info: NodeInfo, reason: str) -> None:
        previous = self.check_reasons.pop(subject, "")
        if reason:
            self.check_reasons[subject] = reason
        # A refusal takes the place of the reason, but has an event of its own.
        if bool(previous) != bool(reason) and not (previous and previous == self.refusals.why(info)):
            self._events.append(CheckChanged(info, reason))

    def _data_path_status(self, state: ClusterState, node: CheckedNode, key: str) -> str:
        """Return DOWN or BLOCKED if all data paths of the subject are blocked, and otherwise an empty string.

        BLOCKED cannot be outvoted. It applies if all of the clients' packets pass through this load balancer, except in
        l2 and l3, whose paths every load balancer can probe.
        """
        if key not in node.data_paths or not node.data_paths[key] <= self.blocked_paths.at_fault:
            return ""
        is_direct = any(path and path.service_address for path in node.data_paths[key])
        return BLOCKED if node.forwarders[key] == self._me and state.config_in_log and not is_direct else DOWN

    def _has_opinion(self, state: ClusterState, name: str, tallies: Sequence[CheckTally]) -> bool:
        """Return whether every check has a verdict. Until then, a node keeps the vote that it has in the log."""
        if tallies and all(tally.verdict for tally in tallies):
            return True
        known = state.nodes.get(name)
        return bool(known and known.phase.forwards and known.checks.get(self._me, not tallies and self._leads))

    def _has_fallen(self, node: CheckedNode, key: str, tallies: Sequence[CheckTally]) -> bool:
        """Return whether a check has used up its own `fall`, so that the node need not wait for `checks_timeout`."""
        if not any(tally.fall and not tally.counts_as_passing for tally in tallies):
            return False
        return key == MACHINE or all(self._member_votes.get((node.info.id, other)) == DOWN for other in node.checks)

    def _vote_on_member(self, subject: Subject, health: Health) -> None:
        if not health.status or self._member_votes.get(subject) == health.status:
            return
        self._member_votes[subject] = health.status
        self._members_out.discard(subject)
        if health.status != UP and health.reason:
            self._members_out.add(subject)
        self._reported = None
        self.report_is_urgent = True

    def _vote_on_machine(
        self, state: ClusterState, node: CheckedNode, healthy: bool, reason: str, now_ms: int, assumed: bool
    ) -> None:
        """Pass a machine's result to the failure detector, where a good one counts like a heartbeat.

        `assumed` says that the machine counts as healthy although its check fails, because of fail-open or `fall`.
        """
        info = node.info
        path_status = self._data_path_status(state, node, MACHINE)
        if path_status == BLOCKED:
            self._fail_open.agent_reasons.pop(info.id, None)
            self.detector.record(info, False, now_ms, reason, probed=True)
        elif path_status == DOWN:
            self.detector.check_failed(info.id, reason, now_ms, final=False)
        awaits_probe = stays_out(state, self._me, self.plan, self.tallies, (info.id, MACHINE))
        if healthy and awaits_probe:  # A vote that lingered would readmit the node when the address arrives here.
            self.detector.check_failed(info.id, reason, now_ms, final=True)
        healthy = healthy and not path_status and not awaits_probe
        if info.agentless:
            if healthy:
                self._record_healthy_machine(state, node, now_ms, assumed)
        elif healthy:
            self._second_check_passed.add(info.id)
        else:
            self._second_check_passed.discard(info.id)

    def _record_healthy_machine(self, state: ClusterState, node: CheckedNode, now_ms: int, assumed: bool) -> None:
        """Count a good result of a node without gale-node as its heartbeat, unless its name or address is taken."""
        info = node.info
        known = state.nodes.get(info.id)
        if node.delisted:
            if known is None or known.phase is Phase.LEFT:
                return
            info = replace(known.info, leaving=known.info.leaving or info.id in self._retirement.draining)
        elif not supports_agentless_nodes(state):
            info = replace(info, agentless=False, backup=False)
        if refusal := identity_conflict(state, info):
            self.refusals.refuse(info, refusal)
            self.check_reasons[info.id, next(iter(node.checks), MACHINE)] = refusal
            return
        self._fail_open.agent_reasons.pop(info.id, None)
        self.detector.record(info, True, now_ms, probed=True, assumed=assumed)
        if not (assumed or any(self.doubt.is_slow(target) for _, target in node.targets())):
            self.doubt.contact_ms = now_ms  # Where checks are rare or missing, the last verdict has to do.
        if known and known.phase is Phase.JOINING:
            self.report_is_urgent = True

    # Machines that still answer (live_machines.py).

    def with_connections(self, state: ClusterState, name: str) -> Node | None:
        """Return the node if it may have connections that last only as long as its machine answers."""
        node = state.nodes.get(name)
        has_flows = node and (node.has_flows or name in self.awaited_nodes) and name not in self.machines.finished
        return node if node and has_flows and any(life_probes(state.shared, node)) else None

    def machines_to_watch(self, state: ClusterState, now_ms: int) -> list[str]:
        """Update which machines are watched, and return them. Call `vouch` and search for each of them."""
        failing = (subject[0] for subject in self._failing if not self.is_demoted(state, subject))
        names = {*failing, *self.detector.suspects(state, now_ms), *self.blocked_paths.nodes, *self.awaited_nodes}
        self.machines.watch_only(names | self.machines.logged, self._policy.checks_timeout_ms, now_ms)
        return list(self.machines.watched)

    def vouch(self, state: ClusterState, name: str, now_ms: int) -> None:
        """Vouch for a live machine, if this load balancer or the log has it or one of its members down."""
        signs, keys = self.machines.watched.get(name), set[str]()
        is_alive = signs and signs.is_alive(self._policy.checks_timeout_ms, now_ms)
        if is_alive and (node := self.with_connections(state, name)) and not self.is_demoted(state, (name, MACHINE)):
            checks = self.plan.nodes[name].checks if name in self.plan.nodes else {}
            down = {key for key in checks if self._member_votes.get((name, key)) in (DOWN, BLOCKED)}
            down |= {key for key, votes in node.results.items() if votes.result == DOWN}
            down = {key for key in down if not self.is_demoted(state, (name, key))}
            if down or not node.phase.forwards or self.detector.status(name, now_ms) == DOWN:
                keys = {MACHINE, *(key for key in down if key in checks and checks[key][0].check.selects_role)}
        self.machines.vouch(state, name, keys)

    def is_demoted(self, state: ClusterState, subject: Subject) -> bool:
        return is_demoted(state, self.plan, self.tallies, subject, self.detector.reason(subject[0]))

    # Nodes that the configuration no longer lists (retirement.py).

    def drain_delisted_nodes(self, state: ClusterState, now_ms: int) -> None:
        """Vote to drain the delisted nodes whose successors are ready."""
        timeout_ms = self._policy.checks_timeout_ms
        for name in self._retirement.start_draining(state, self.plan, self._failing, timeout_ms, now_ms):
            for key in self.plan.nodes[name].checks:
                self.evaluate(state, (name, key), now_ms)

    def dismiss(self, name: str, now_ms: int) -> None:
        """Report that a drained node has left, unless the configuration lists it again by now."""
        if name in self.plan.delisted:
            self.detector.dismiss(name, now_ms)

    # Votes, status and events.

    def node_report(self, state: ClusterState, wall_ms: int, now_ms: int) -> Report | None:
        """Return the votes on nodes that the log lacks. Call it again only after the previous report has ended."""
        due = self.detector.due(state, now_ms, self._leads, lambda name: self._delays_failure(state, name, now_ms))
        self._fail_open.forget_agents_except(self.detector.knows)
        observed = Report(wall_ms, self._me, due, self._doubt(state))
        report, refusals = screen_report(state, observed)
        self.refusals.update(observed, refusals)
        known = state.load_balancers.get(self._me)
        has_new_doubt = known and self.doubt.needs_own_report(known.doubt) and weighs_votes(state)
        return report if report.observations or has_new_doubt else None

    def _delays_failure(self, state: ClusterState, name: str, now_ms: int) -> bool:
        node = self.plan.nodes.get(name)
        if node and node.info.agentless:
            is_excused = self._grace.excuses(chain(*node.checks.values())) or (self._is_alone and not node.checks)
        else:
            is_excused = self._grace.applies
        self.vouch(state, name, now_ms)
        return (is_excused and self.detector.is_silent(name, now_ms)) or any(self.machines.unreported(state, [name]))

    def _delays_vote(self, subject: Subject) -> bool:
        """Return whether a vote on a member may rest on what a partition hid, such as another primary."""
        checks = self.plan.nodes[subject[0]].checks.get(subject[1], ())
        is_back = self._grace.applies and not self._is_alone
        return self._grace.excuses(checks) or (is_back and any(target.check.role == "master" for target in checks))

    def _doubt(self, state: ClusterState) -> str:
        return self.doubt.reason if self.doubt.reason and weighs_votes(state) else ""

    def member_report(self, state: ClusterState, wall_ms: int, now_ms: int) -> ReportMembers | None:
        """Return the votes on members and the entries for live machines that the log lacks."""
        if self._reported and self._reported[0] is state.nodes and self._reported[1] == self.machines.changes:
            return None
        ports = self.machines.unreported(state)
        votes = self._member_votes
        for name, key in list(votes) if self._primaries.services else ():
            if any(target.check.role == "master" for target in self.plan.nodes[name].checks.get(key, ())):
                self.evaluate(state, (name, key), now_ms)  # The state may use the other primary by now.
        if not self._grace.is_over:
            votes = {subject: vote for subject, vote in votes.items() if not self._delays_vote(subject)}
        report = next_report(state, self._me, votes, wall_ms, self.check_reasons, ports)
        if report is None and self._me in state.voters() and self._grace.is_over:
            self._reported = state.nodes, self.machines.changes
        return report and replace(report, doubt=self._doubt(state))

    def health_of(self, subject: Subject, now_ms: int) -> Health:
        """Return this load balancer's opinion of a member, or of a node if the key is MACHINE."""
        name, key = subject
        reason = self.check_reasons.get(subject, "")
        if key != MACHINE:
            return Health(self._member_votes.get(subject, ""), reason)
        reason = reason or self.detector.reason(name) or self._fail_open.agent_reasons.get(name, "")
        return Health(self.detector.status(name, now_ms), reason)

    def reasons_by_node(self, state: ClusterState, now_ms: int) -> dict[str, str]:
        """Return one line for each node that has a failing check or says that it is not serving."""
        agents = (*self._fail_open.agent_reasons, *sorted(self.detector.unhealthy & state.nodes.keys()))
        lines = {name: reason for name in agents if (reason := self.health_of((name, MACHINE), now_ms).reason)}
        check_lines: dict[str, set[str]] = {}
        for (name, key), reason in self.check_reasons.items():
            node = self.plan.nodes.get(name)
            check = node.info.requirements(state.shared).checks.get(key) if node and key != MACHINE else None
            prefix = f"service {join_some(list(dict.fromkeys(check.services)), NAMES_SHOWN)}: " if check else ""
            check_lines.setdefault(name, set()).add(prefix + reason)
        return lines | {name: join_some(sorted(reasons), NAMES_SHOWN, "; ") for name, reasons in check_lines.items()}

    def conditions(self, state: ClusterState) -> Iterator[Condition]:
        """Yield the problems that an operator should act on. One without a message does not hold."""
        yield self.doubt.error_condition
        in_use = (node for node in state.nodes.values() if node.phase.forwards)
        expected = (node for node in in_use if self._me in node.checks or node.info.reports_to > len(node.checks))
        is_cut_off = self.doubt.is_cut_off and any(expected)
        yield SERVER_REACH.because("no server answers its checks or sends it heartbeats" if is_cut_off else "")
        blocked = f"answers checks, but not at {min(self.blocked_paths.reasons.values(), default='')}"
        yield _naming("ways to nodes", "node", self.blocked_paths.nodes, blocked)
        kept = "fail their checks; those that accept connections stay in use"
        yield _naming("fail_open", "all nodes of service", self._fail_open.services, kept)
        missing = "is checked by a command that this machine's lb.toml lacks; copy the file to this load balancer"
        yield _naming("check commands", "node", self.plan.lacking_command, missing)
        rivals = "has several members that claim to be the primary; make all but one of them replicas"
        yield _naming("two primaries", "service", set[str]().union(*self._primaries.services.values()), rivals)

    def take_events(self) -> list[CheckChanged | HeartbeatRefused]:
        """Return the events for the log that have happened since the last call."""
        events: list[CheckChanged | HeartbeatRefused] = [*self._events, *self.refusals.take_events()]
        self._events.clear()
        return events


def _naming(code: str, before: str, names: Set[str], after: str) -> Condition:
    """Return a condition whose message names these nodes or services. It does not hold if there are none."""
    return Condition(code, f"{before} {join_some(sorted(names), NAMES_SHOWN)} {after}" if names else "")
