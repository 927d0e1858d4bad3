"""Recognises a server that is alive and only takes no new connections, so that its open ones are kept.

A server that stops gracefully closes its listening port first and then finishes its open connections
(state/on_failure.py). So after a failed check, the load balancer probes the node's service ports. If a port refuses
the connection, its flows go on. Otherwise they are reset. The ports of a busy server count as closed without a probe.
Such a server turns its check away, or leaves it unanswered while its machine shows signs of life.

Most of this module keeps the list of closed ports in step with the Raft log. The log must know them before it learns of
the failure, or the failure would reset those connections. A port that accepts connections again stays on the list until
its node is healthy, because a restarted server needs a few checks to return.

Ports are listed by node and by the key of the check that failed. Two keys are special: MACHINE is the load balancers'
check of the whole node, and AGENT is the check that gale-node runs.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from gale.core.config.check import PING, Check
from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.causes import NO_ANSWER, REFUSED, cause_of, is_busy, shows_life
from gale.core.health.checks.tally import CHECKS_IN_TIMEOUT, CheckTarget, Subject
from gale.core.state.cluster_state import DOWN, ClusterState, Node
from gale.core.state.commands import RefusingPorts
from gale.core.state.on_failure import AGENT, MACHINE, member_endpoints
from gale.core.versions import ON_FAILURE_SINCE

PORTS_MAX = 64  # At most this many ports are probed after one failed check.

Endpoint = tuple[str, int]  # an address and a port
Causes = Mapping[Endpoint, str]  # the results of port probes
SubjectTest = Callable[[str, str], bool]  # It takes the name of a node and the key of a check.


def endpoints_to_probe(shared: SharedConfig, node: Node, key: str, refused: bool) -> list[Endpoint]:
    """List the endpoints at which a refusal would keep connections open after the check `key` has failed.

    `refused` says whether the check itself was refused.
    """
    endpoints: dict[Endpoint, None] = {}
    for service, _, port, member_key in member_endpoints(shared, node, key):
        if member_key is None:  # The node is no longer a member, and may be finishing flows on any of its ports.
            endpoints.update(dict.fromkeys((node.info.address, own_port) for own_port in node.ports))
        # With an explicit `on_failure`, a closed port makes no difference, so only services without it are probed. In
        # l2 and l3 a server may listen on the service's address alone, and the node's address then always refuses.
        # There, a closed port counts only if the check itself was refused too.
        if not service.on_failure and "tcp" in service.protocols and (refused or service.mode == "l4"):
            only_ipv6 = service.node_versions == (6,)
            endpoints[node.info.address6 if only_ipv6 and node.info.address6 else node.info.address, port] = None
        if len(endpoints) >= PORTS_MAX:
            break
    return list(endpoints)[:PORTS_MAX]


def life_probes(shared: SharedConfig, node: Node, key: str) -> Iterator[CheckTarget]:
    """Yield the probes for a silent server. A full listen queue drops SYNs, but an unsolicited ACK gets a reset."""
    for address, port in endpoints_to_probe(shared, node, key, refused=True)[:1]:
        syn = CheckTarget(address, Check(tcp=port))
        yield from (syn, syn._replace(only_ack=True), CheckTarget(address, PING))


class ClosedPorts:
    """ClosedPorts holds the closed ports that one load balancer has found. `me` is its Raft address.

    Results of port probes are passed in as causes (causes.py). The cause is empty where a port accepts the connection.
    """

    def __init__(self, me: str, check_reasons: Mapping[Subject, str]) -> None:
        self._me, self._check_reasons = me, check_reasons
        self.by_node: dict[str, dict[str, tuple[int, ...]]] = {}  # the ports, by node and by the key of a check
        self.changes = 0  # It rises with every change of `by_node`.
        self.waiting_agents: dict[str, str] | None = None
        """The reason of each gale-node whose failure waits for port probes. It is None while nothing sends probes."""
        self._unanswered = Counter[Subject]()  # consecutive rounds of port probes that speak against closed ports
        self._busy: dict[Subject, set[tuple[str, str]]] = {}  # the subjects that were busy, with their `_replicas`
        self._adopted_from: object = None

    # After a failed check of this load balancer.

    def probes_after_check(
        self, state: ClusterState, subject: Subject, target: CheckTarget, problem: str, was_down: bool
    ) -> tuple[dict[Endpoint, str], list[Endpoint]]:
        """Return the causes that the failed check has shown by itself, and the endpoints that are left to probe."""
        name, key = subject
        node = state.nodes.get(name)
        cause = REFUSED if shows_life(problem) else cause_of(problem)
        known = self.of(name, key)
        may_be_stopping = shows_life(problem) or (cause != NO_ANSWER and not was_down)
        if node is None or not node.has_flows or not (known or may_be_stopping) or self._is_replaced(state, subject):
            return {}, []
        wanted = endpoints_to_probe(state.shared, node, key, cause == REFUSED)
        if shows_life(problem):
            self._busy.setdefault(subject, set()).update(self._replicas(state, node, key, target.check))
            return dict.fromkeys(wanted, REFUSED), []
        if not may_be_stopping:  # One closed port is enough to find out whether the machine is still alive.
            closed = [(address, port) for address, port in wanted if port in known]
            wanted = closed[:1] or [(node.info.address, known[0])]
        checked = target.address, target.check.probed_port
        causes = {checked: cause} if checked in wanted and (target.check.is_bare or cause == REFUSED) else {}
        return causes, [endpoint for endpoint in wanted if endpoint not in causes]

    def record_after_check(self, subject: Subject, target: CheckTarget, problem: str, causes: Causes) -> None:
        """Record one round of port probes. A machine that stops responding altogether loses its closed ports.

        A server that was busy loses them as soon as it answers its check wrongly, as a demoted primary does.
        """
        self.add_refused(*subject, causes)
        self._unanswered[subject] += 1
        seen = set(causes.values())
        is_demoted = subject in self._busy and not is_busy(problem)
        if REFUSED in seen or not (seen == {NO_ANSWER} or target.check.protocol or is_demoted):
            del self._unanswered[subject]
        elif is_demoted or self._unanswered[subject] >= (target.check.fall or CHECKS_IN_TIMEOUT):
            del self._unanswered[subject]
            self.drop(*subject)

    def _replicas(self, state: ClusterState, node: Node, key: str, check: Check) -> Iterator[tuple[str, str]]:
        """Yield each service whose primary this node seems to be, with each node that may be promoted in its place."""
        for service, number, port, _ in member_endpoints(state.shared, node, key):
            if (check.role == "master" or check.probed_port != port) and state.slot_owners(service.name) == {number}:
                for (name, _), reason in self._check_reasons.items():
                    if name != node.info.id and not is_busy(reason) and cause_of(reason) != REFUSED:
                        yield service.name, name

    def _is_replaced(self, state: ClusterState, subject: Subject) -> bool:
        replicas = ((service, state.nodes.get(name)) for service, name in self._busy.get(subject, ()))
        return any(node and state.slot_owners(service).intersection(node.numbers) for service, node in replicas)

    # After a failed probe of gale-node.

    def wait_for_probes(self, name: str, reason: str) -> None:
        """Hold back the failure that a gale-node has reported until the ports of its node are probed."""
        if self.waiting_agents is not None:
            self.waiting_agents[name] = reason

    def stop_waiting(self, name: str) -> bool:
        """Release the failure of a gale-node, and return whether it was waiting."""
        return bool(self.waiting_agents and self.waiting_agents.pop(name, None))

    @staticmethod
    def probes_after_agent(state: ClusterState, name: str, reason: str) -> tuple[dict[Endpoint, str], list[Endpoint]]:
        """Return the causes that a failure with this reason has shown by itself, and the endpoints left to probe."""
        node, busy = state.nodes.get(name), is_busy(reason)
        wanted = endpoints_to_probe(state.shared, node, AGENT, busy or cause_of(reason) == REFUSED) if node else []
        return (dict.fromkeys(wanted, REFUSED), []) if busy else ({}, wanted)

    # The list of closed ports.

    def of(self, name: str, key: str) -> tuple[int, ...]:
        return self.by_node.get(name, {}).get(key, ())

    def add_refused(self, name: str, key: str, causes: Causes) -> None:
        self._add(name, key, (port for (_, port), cause in causes.items() if cause == REFUSED))

    def _add(self, name: str, key: str, ports: Iterable[int]) -> None:
        known = self.of(name, key)
        merged = tuple(sorted({*known, *ports})[:PORTS_MAX])
        if merged != known:
            self.by_node.setdefault(name, {})[key] = merged
            self.changes += 1

    def drop(self, name: str, key: str) -> None:
        if self.by_node.get(name, {}).pop(key, None):
            self.changes += 1

    def adopt(self, state: ClusterState) -> list[str]:
        """Take over the ports that the log has under this load balancer's name, so that they are withdrawn in time.

        They may stem from before a restart, or from a report that was committed late. Return the nodes concerned.
        """
        if state.nodes is self._adopted_from:
            return []
        self._adopted_from = state.nodes
        names = [name for name, node in state.nodes.items() if node.refusing and name not in self.by_node]
        for name in names:
            for key, ports in self._logged(state.nodes[name]).items():
                self._add(name, key, ports)
                self._busy.setdefault((name, key), set())  # The log does not say, and a demotion must not be missed.
        return names

    def expire(self, state: ClusterState, still_fails: SubjectTest, is_watched: SubjectTest) -> None:
        """Forget the ports of nodes and members that are healthy again, have no flows, are replaced or not watched.

        `still_fails` says whether this load balancer sees the check fail. `is_watched` says whether it would notice if
        the machine died.
        """

        def matters(name: str, key: str) -> bool:
            node = state.nodes.get(name)
            return bool(node and node.has_flows and (still_fails(name, key) or _is_out(node, key)))

        self._busy = {subject: replicas for subject, replicas in self._busy.items() if matters(*subject)}
        for name, ports_by_key in list(self.by_node.items()):
            for key in list(ports_by_key):
                if not (matters(name, key) and is_watched(name, key)) or self._is_replaced(state, (name, key)):
                    self.drop(name, key)
            if not ports_by_key and not (name in state.nodes and self._logged(state.nodes[name])):
                del self.by_node[name]

    def unreported(self, state: ClusterState) -> Iterator[RefusingPorts]:
        """Yield the changes that the log lacks. An entry without ports withdraws an earlier one."""
        if not self._log_accepts_ports(state):
            return
        for name, ports_by_key in self.by_node.items():
            if node := state.nodes.get(name):
                logged = self._logged(node)
                for key in {**logged, **ports_by_key}:
                    if logged.get(key) != ports_by_key.get(key) and (node.has_flows or key not in ports_by_key):
                        yield RefusingPorts(name, key, ports_by_key.get(key, ()))

    def delays_failure(self, state: ClusterState, name: str) -> bool:
        """Return whether a failure of this node must wait until the log knows its closed ports."""
        if name in (self.waiting_agents or ()):
            return True
        ports_by_key, node = self.by_node.get(name), state.nodes.get(name)
        if not (ports_by_key and node and node.has_flows and self._log_accepts_ports(state)):
            return False
        return not ports_by_key.keys() <= self._logged(node).keys()

    def _log_accepts_ports(self, state: ClusterState) -> bool:
        return state.config_in_log and self._me in state.voters() and not state.why_unsupported(ON_FAILURE_SINCE)

    def _logged(self, node: Node) -> dict[str, tuple[int, ...]]:
        return {entry.check: entry.ports for entry in node.refusing if entry.load_balancer == self._me}


def _is_out(node: Node, key: str) -> bool:
    """Return whether the log has taken the node, or its member with this key, out of service for a failure."""
    if node.keeps_flows:
        return True
    return key not in (MACHINE, AGENT) and key in node.results and node.results[key].result == DOWN
