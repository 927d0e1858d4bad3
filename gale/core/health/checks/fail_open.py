"""Keeps the members that accept connections in use while all members of a service fail (`node_health.fail_open`).

Failures with a common cause do not arrive together, and the first one would reset its node's connections. So each
failure is held back for a moment, and then for as long as all other members fail too. Each load balancer decides this
for itself, before it votes. Plain TCP probes, the control probes, show whether a member still accepts connections.
"""

from collections.abc import Callable, Mapping, Set

from gale.core.config.check import PING
from gale.core.health.checks.data_paths import services_by_check, tcp_check
from gale.core.health.checks.tally import MACHINE, CheckTarget, Subject, Tallies
from gale.core.state.cluster_state import DOWN, ClusterState

HOLD_MIN_MS = 2_000  # gale-node probes its service once a second, whatever `checks_timeout` is.
CONTROL_PORTS_MAX = 4  # for each failing subject


class FailOpen:
    """FailOpen decides which failures this load balancer holds back."""

    def __init__(self) -> None:
        self.kept = set[Subject]()  # These fail, but are voted healthy.
        self.services = frozenset[str]()  # the services whose members all fail
        self.agent_reasons: dict[str, str] = {}  # the reason of each node in use whose gale-node reports a failed probe
        self._released_agents = set[str]()  # the nodes among these whose failure is no longer held back
        self._hold_until_ms: Mapping[Subject, int] = {}
        self._controls: dict[Subject, tuple[CheckTarget, ...]] = {}  # for each failing subject that is in use
        self._common_cause = set[Subject]()  # the failing subjects of `services`
        self._compared_for: object = None

    def holds_back_agent(self, name: str, reason: str) -> bool:
        """Note that a gale-node reports a failed probe, and return whether its node still counts as serving."""
        self.agent_reasons[name] = reason
        return name not in self._released_agents

    def forget_agents_except(self, is_known: Callable[[str], bool]) -> None:
        self.agent_reasons = {name: reason for name, reason in self.agent_reasons.items() if is_known(name)}

    def review(
        self, state: ClusterState, enabled: bool, failing: Set[Subject], tallies: Tallies, now_ms: int
    ) -> set[CheckTarget]:
        """Update `kept` from the subjects whose checks fail, and return the control probes that have to run."""
        candidates = {*failing, *((name, MACHINE) for name in self.agent_reasons)} if enabled else set()
        subjects = {(name, key) for name, key in candidates if name in state.nodes and state.nodes[name].phase.forwards}
        if self._compared_for != (subjects, state.view_key):
            self._compared_for = subjects, state.view_key
            self._compare_members(state, subjects)
        # A hold begins with the failure, and is renewed for as long as all members of a service fail.
        renewed_ms = now_ms + max(HOLD_MIN_MS, state.shared.health.checks_timeout_ms)
        self._hold_until_ms = {
            subject: renewed_ms if subject in self._common_cause else self._hold_until_ms.get(subject, renewed_ms)
            for subject in self._controls
        }
        held = {
            subject: targets for subject, targets in self._controls.items() if self._hold_until_ms[subject] > now_ms
        }
        self.kept = {subject for subject, targets in held.items() if _may_accept_connections(targets, tallies)}
        self._released_agents = {name for name in self.agent_reasons if (name, MACHINE) not in self.kept}
        return {target for targets in held.values() for target in targets}

    def _compare_members(self, state: ClusterState, subjects: set[Subject]) -> None:
        """Find the services whose members all fail, and choose the control probes of the failing subjects."""
        names = {name for name, _ in subjects}
        uses = {name: services_by_check(state.shared, state.nodes[name].info) for name in names}
        failing_services = set[str]()
        in_use = set[Subject]()
        self._common_cause = set()
        for service in {service.name for name, key in subjects for service, _ in uses[name].get(key, ())}:
            configured = state.shared.by_name[service]
            members = [
                (
                    member.node.info,
                    member.state,
                    subjects & {(member.node.info.id, MACHINE), (member.node.info.id, member.key)},
                )
                for member in state.members_of(configured)
                if member.node and member.state in ("routing", "draining")
            ]
            in_use.update(*(failures for _, _, failures in members))
            for version in state.client_versions(configured):  # A member of one IP version cannot replace the other's.
                reached = [
                    (phase, failures) for info, phase, failures in members if not version or info.address_for(version)
                ]
                routing = [failures for phase, failures in reached if phase == "routing"]
                if routing and all(routing):
                    failing_services.add(service)
                    self._common_cause.update(*(failures for _, failures in reached))
        self.services = frozenset(failing_services)
        self._controls = {}
        for name, key in in_use:
            info = state.nodes[name].info
            ports = sorted({port for service, port in uses[name].get(key, ()) if "tcp" in service.protocols})
            checks = [tcp_check(port) for port in ports[:CONTROL_PORTS_MAX]]
            if not checks and info.agentless:
                checks = [PING]
            self._controls[name, key] = tuple(CheckTarget(info.address, check) for check in checks)


def _may_accept_connections(controls: tuple[CheckTarget, ...], tallies: Tallies) -> bool:
    """Return False only if there are control probes and all of them are down."""
    return not controls or any(target not in tallies or tallies[target].verdict != DOWN for target in controls)
