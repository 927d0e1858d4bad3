"""Decides which data paths (data_paths.py) are blocked, from the results of their probes.

A path is named once it has had no answer for `checks_timeout`, and for at least five seconds.
"""

from collections import Counter

from gale.core.config.service import ip_version
from gale.core.health.checks.causes import REFUSED, cause_of
from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.data_paths import services_by_check
from gale.core.health.checks.direct_paths import DirectPaths
from gale.core.health.checks.tally import INITIAL_PROBES, MACHINE, CheckTarget, Subject, Tallies
from gale.core.state.cluster_state import BLOCKED, DOWN, ClusterState, Phase

LONE_FAILURES = 2
"""A path is singled out once another server has answered the same source before so many of its failures in a row.

One is not enough, because that probe may have been under way while the source began or ceased to work.
"""


class BlockedPaths:
    """BlockedPaths decides which data paths are blocked.

    A path is blocked if its probe is down while a control probe of the same port, from this load balancer's own
    address, passes. Otherwise the server itself has failed, which is for the health checks to find.

    A blocked path from a floating source counts against its server only if it is singled out. If no server answers that
    source, the fault may be this load balancer's, and the address has to move instead
    (floating/evidence/address_check.py). A path that has worked does not count against a service's last member either,
    because a firewall's limit for each source may drop the probes at peak load while most clients are served.

    The paths of l2 and l3 have other rules (direct_paths.py). Their results are included here.
    """

    def __init__(self) -> None:
        self.reasons: dict[CheckTarget, str] = {}  # for each blocked path
        self.at_fault = set[CheckTarget]()  # the blocked paths that count against their servers
        self.nodes = set[str]()  # the nodes that have a blocked path
        self.direct = DirectPaths()
        self._answers = Counter[str]()  # how many probes from each source address were answered
        # For each failing path, this has `_answers` of its source at its last failure, and its lone failures so far.
        self._suspects: dict[CheckTarget, tuple[int, int]] = {}
        # A path whose server has failed too needs so many failures in a row, because the earlier ones prove nothing.
        self._failures_needed: dict[CheckTarget, int] = {}

    def note_answer(self, source: str) -> None:
        """Note that some server has accepted a probe from this source address."""
        self._answers[source] += 1

    def record(self, path: CheckTarget, passed: bool) -> None:
        """Note the result of a probe of this path."""
        if path.service_address:
            self.direct.has_failures |= not passed
            return
        if passed:
            self.note_answer(path.source)
        answers = self._answers[path.source]
        before, lone_failures = self._suspects.get(path, (answers, 0))
        if not passed:
            is_lone = answers > before or lone_failures >= LONE_FAILURES
            self._suspects[path] = answers, lone_failures + 1 if is_lone else 0
        elif path in self._suspects and path not in self.at_fault:
            del self._suspects[path]

    def review(self, state: ClusterState, plan: CheckPlan, tallies: Tallies) -> set[CheckTarget]:
        """Update the blocked paths, and return the control probes that have to run."""
        self._suspects = {
            path: counts for path, counts in self._suspects.items() if path in tallies and tallies[path].failing
        }
        already_blocked, self.at_fault = self.at_fault, set()
        needed, self._failures_needed = self._failures_needed, {}
        self.reasons = {}
        self.nodes = set()
        controls = set[CheckTarget]()
        for path, (answers, lone_failures) in self._suspects.items():
            controls.add(control := _control_of(path, plan))
            tally = tallies[path]
            if control in tallies and tallies[control].failed:
                needed[path] = tally.failed + LONE_FAILURES
                self._suspects[path] = answers, lone_failures if path in already_blocked else 0
            if tally.failed and path in needed:
                self._failures_needed[path] = needed[path]
            keeps_failing = tally.verdict == DOWN and tally.failed >= needed.get(path, 1)
            port_is_open = control in tallies and tallies[control].passed >= INITIAL_PROBES
            lacks_ipv6 = path.address != control.address and cause_of(tally.reason) == REFUSED
            fails_alone = lone_failures >= LONE_FAILURES or lacks_ipv6
            if path in already_blocked or (keeps_failing and port_is_open):
                if path in already_blocked or fails_alone or path.source not in state.shared.floating_sources:
                    self.at_fault.add(path)
                self.reasons[path] = _describe_blocked_path(path, tally.reason, fails_alone)
                self.nodes.add(plan.subjects[path][0][0])
        self._spare_last_members(state, plan, {p for p in self.at_fault - already_blocked if tallies[p].has_passed})
        for path in (path for path in self.direct.named if path in plan.subjects and tallies[path].reason):
            name = plan.subjects[path][0][0]
            remedy = f"prepare the node for {path.mode}" if plan.nodes[name].info.agentless else "check its firewall"
            endpoint = f"{path.service_address} port {path.check.tcp}"
            self.reasons[path] = f"{endpoint}, the path of clients' packets: {tallies[path].reason}; {remedy}"
            self.nodes.add(name)
        self.at_fault |= self.direct.at_fault
        return controls | self.direct.controls

    def _spare_last_members(self, state: ClusterState, plan: CheckPlan, paths: set[CheckTarget]) -> None:
        """Acquit those of the paths whose service has no healthy member on an open path, and no other site."""
        blocked = {(path.address, path.check.tcp) for path in self.reasons}
        by_service: dict[tuple[str, int], set[CheckTarget]] = {}
        for path in paths:
            for service, port in services_by_check(state.shared, plan.nodes[plan.subjects[path][0][0]].info)[MACHINE]:
                if port == path.check.tcp and not service.withdraw_when_down:
                    by_service.setdefault((service.name, ip_version(path.address)), set()).add(path)
        for (name, version), own_paths in by_service.items():
            healthy = (member for member in state.members_of(state.shared.by_name[name]) if member.state == "routing")
            endpoints = ((member.node.info.address_for(version), member.port) for member in healthy if member.node)
            if all((address, port) in blocked for address, port in endpoints if address):
                self.at_fault -= own_paths


def stays_out(state: ClusterState, me: str, plan: CheckPlan, tallies: Tallies, subject: Subject) -> bool:
    """Return whether a subject that is out must wait for a probe of its data path, whatever its checks say.

    Only the forwarder can send that probe, so the others follow its vote. When the address moves, the subject
    therefore stays out until the new forwarder has probed it too.
    """
    name, key = subject
    node = plan.nodes[name]
    known, forwarder = state.nodes.get(name), node.forwarders.get(key, "")
    if known is None or forwarder not in state.load_balancers or state.ignored(forwarder):
        return False
    if key != MACHINE:
        is_out = key in known.results and known.results[key].by.get(forwarder) == BLOCKED
    else:
        is_own_fault = forwarder in known.checks and state.load_balancers[forwarder].doubt
        is_out = known.phase is Phase.FAILED and not known.checks.get(forwarder) and not is_own_fault
    if not is_out or forwarder != me:
        return is_out
    return all(path and _may_be_blocked(path, plan, tallies) for path in node.data_paths.get(key, {None}))


def _may_be_blocked(path: CheckTarget, plan: CheckPlan, tallies: Tallies) -> bool:
    """Return whether a path has never passed a probe here, and the server's own failure does not explain that."""
    control = tallies.get(_control_of(path, plan))
    return not (path.service_address or tallies[path].has_passed or (control and control.failed))


def _control_of(path: CheckTarget, plan: CheckPlan) -> CheckTarget:
    name, _ = plan.subjects[path][0]
    return CheckTarget(plan.nodes[name].info.address, path.check)


def _describe_blocked_path(path: CheckTarget, problem: str, fails_alone: bool) -> str:
    remedy = "allow that source in the node's firewall"
    if not fails_alone:
        remedy = "no other node answers that source, so check the network from this load balancer too"
    elif ":" in path.address:
        remedy += ", and let its server listen on IPv6"
    return f"{path.address} port {path.check.tcp} from {path.source}, the path of clients' packets: {problem}; {remedy}"
