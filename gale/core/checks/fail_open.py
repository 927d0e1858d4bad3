"""`node_health.fail_open`: while all members of a service fail their checks, those that accept connections stay.

Failures with one cause do not arrive together, and the first would cut its node's connections. So each failure is held
back for a moment, and for as long as all others fail too. Each load balancer decides that itself, before it reports.
"""

from collections.abc import Iterable, Mapping

from gale.core.checks.data_paths import services_by_check, tcp_check
from gale.core.checks.tally import MACHINE, CheckTarget, Subject
from gale.core.services.check import PING
from gale.core.state import ClusterState

WAIT_LEAST_MS = 2_000  # gale-nodes probe once a second, whatever `checks_timeout` is
PORTS_ASKED = 4


class FailOpen:
    def __init__(self) -> None:
        self.services = frozenset[str]()  # whose members all fail
        self._until_ms: Mapping[Subject, int] = {}
        self._signs: dict[Subject, tuple[CheckTarget, ...]] = {}
        self._shared_cause = set[Subject]()
        self._seen: object = None

    def look(
        self, state: ClusterState, ailing: Iterable[Subject], now_ms: int
    ) -> Mapping[Subject, tuple[CheckTarget, ...]]:
        """The failures to hold back, each with checks of which one must pass for that."""
        subjects = {each for each in ailing if each[0] in state.nodes and state.nodes[each[0]].phase.forwards}
        if self._seen != (subjects, state.generation):
            self._seen = subjects, state.generation
            self._compare(state, subjects)
        until_ms = now_ms + max(WAIT_LEAST_MS, state.shared.health.checks_timeout_ms)
        self._until_ms = {
            each: until_ms if each in self._shared_cause else self._until_ms.get(each, until_ms) for each in self._signs
        }
        return {each: signs for each, signs in self._signs.items() if self._until_ms[each] > now_ms}

    def _compare(self, state: ClusterState, subjects: set[Subject]) -> None:
        uses = {
            name: services_by_check(state.shared, state.nodes[name].info) for name in {name for name, _ in subjects}
        }
        failing, in_use, self._shared_cause = set[str](), set[Subject](), set()
        for service in {service.name for name, key in subjects for service, _ in uses[name].get(key, ())}:
            members = [
                (each.state, subjects & {(each.node.info.id, MACHINE), (each.node.info.id, each.key)})
                for each in state.members_of(state.shared.by_name[service])
                if each.node and each.state in ("routing", "draining")
            ]
            in_use.update(*(failures for _, failures in members))
            if {bool(failures) for phase, failures in members if phase == "routing"} == {True}:
                failing.add(service)
                self._shared_cause.update(*(failures for _, failures in members))
        self.services, self._signs = frozenset(failing), {}
        for name, key in in_use:
            info = state.nodes[name].info
            ports = sorted({port for service, port in uses[name].get(key, ()) if "tcp" in service.protocols})
            checks = [tcp_check(port) for port in ports[:PORTS_ASKED]] or [PING] * info.agentless
            self._signs[name, key] = tuple(CheckTarget(info.address, check) for check in checks)
