"""Finds out which machines still answer although they fail a check, so that their open connections are kept.

A machine is watched from the moment that a check of it fails or is overdue, or that its agent is overdue, reports a
failure or leaves. From then on, every response and heartbeat is a sign of life. Where there is none, the load balancer
searches for one: it sends probes, and looks whether the machine has sent packets to clients. The machine counts as
alive until `checks_timeout` after the last sign.

Before a load balancer votes against a live machine, it vouches for it in the Raft log, under the key MACHINE. Otherwise
the failure would reset the connections (state/on_failure.py). It vouches for a member with a role check separately,
under that check's key, and only while the member has neither answered with the wrong role nor been replaced.
"""

from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass
from itertools import islice
from math import inf

from gale.core.config.check import PING, Check
from gale.core.config.service import KEEP
from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.tally import CHECKS_IN_TIMEOUT, CheckTarget
from gale.core.state.cluster_state import ClusterState, Node, Phase
from gale.core.state.commands import RefusingPorts
from gale.core.state.on_failure import ALL_PORTS, MACHINE, member_endpoints
from gale.core.versions import LIVE_MACHINES_SINCE, ON_FAILURE_SINCE

PORTS_MAX = 64  # A report names at most this many ports, while the log does not accept ALL_PORTS.
PROBED_PORTS = 4  # A firewall may block the port of one service, and not that of another.
COUNT_PAUSE_MAX_MS = 60_000
SEARCHES_MIN = 2  # A live machine counts as dead only after so many searches, even if this process was suspended.


def life_probes(shared: SharedConfig, node: Node) -> Iterator[CheckTarget]:
    """Yield the probes for a silent machine, unless `on_failure` decides about all of its connections.

    A full listen queue drops SYNs, but an unsolicited ACK still gets a reset.
    """
    policies = ("",) if node.info.agentless else ("", KEEP)  # "keep" does not cover an agent that has left.
    ports = (endpoint.port for endpoint in member_endpoints(shared, node) if endpoint.service.on_failure in policies)
    probed = set[int]()
    for port in islice(ports, PORTS_MAX):
        if not probed:
            yield CheckTarget(node.info.address, PING)
        if port not in probed and len(probed) < PROBED_PORTS:
            probed.add(port)
            yield from (CheckTarget(node.info.address, Check(tcp=port), only_ack=ack) for ack in (False, True))


@dataclass(slots=True)
class Signs:
    """Signs are what is known about the life of one watched machine."""

    seen_ms: float = -inf  # the last sign of life
    searched_ms: float = -inf  # when the last search began
    searches: int = 0  # how many have ended since the last sign
    sent: tuple[float, int] = inf, 0  # its count of packets to clients, and when that was read
    count_at_ms: float = 0  # when its flows are counted next, if it has left
    pause_ms: int = 100  # the pause before that count

    @property
    def is_undecided(self) -> bool:
        return self.seen_ms == -inf and not self.searches

    def is_alive(self, timeout_ms: int, now_ms: int) -> bool:
        return self.seen_ms > -inf and (now_ms - self.seen_ms < timeout_ms or self.searches < SEARCHES_MIN)

    def needs_search(self, timeout_ms: int, now_ms: int) -> bool:
        """Return whether the last sign and the last search are older than checks and heartbeats usually get."""
        interval_ms = timeout_ms / CHECKS_IN_TIMEOUT
        return now_ms - self.seen_ms > 1.2 * interval_ms and now_ms - self.searched_ms > 0.6 * interval_ms

    def note(self, seen_ms: float) -> None:
        if seen_ms > self.seen_ms:
            self.seen_ms, self.searches = seen_ms, 0

    def count_packets(self, packets: int, now_ms: int) -> None:
        """Take more packets for a sign of life. They may be as old as the previous count."""
        if packets > self.sent[0]:
            self.note(self.sent[1])
        self.sent = packets, now_ms


class LiveMachines:
    """LiveMachines holds the machines that the load balancer with the Raft address `me` watches or vouches for."""

    def __init__(self, me: str) -> None:
        self._me = me
        self.watched: dict[str, Signs] = {}  # by the node's name
        self.vouched: dict[str, Set[str]] = {}  # the keys under which it vouches, by the node's name
        self.logged = set[str]()  # the nodes that keep connections, or for which somebody vouches, according to the log
        self.finished = set[str]()  # those among them that have left, and have no connections any more
        self.changes = 0  # It rises whenever there may be something new to report.
        self._nodes: object = None

    def watch(self, name: str) -> Signs:
        return self.watched.setdefault(name, Signs())

    def note(self, name: str, now_ms: int) -> None:
        """Record a sign of life. Those from before a machine was watched do not count, since it may have died since."""
        if signs := self.watched.get(name):
            signs.note(now_ms)

    def follow(self, state: ClusterState, now_ms: int) -> None:
        """Take over what the log has in this load balancer's name, from before a restart or from a late report."""
        if state.nodes is self._nodes:
            return
        self._nodes = state.nodes
        self.logged = {name for name, node in state.nodes.items() if node.refusing or node.keeps_flows}
        self.finished = {name for name in self.finished & self.logged if state.nodes[name].phase is Phase.LEFT}
        for name in self.logged - self.vouched.keys():
            if keys := self._own_entries(state.nodes[name]):
                self.vouched[name] = keys.keys()
                if name not in self.watched:
                    self.watch(name).note(now_ms)
                    if any(one.service.mode != "l4" for one in member_endpoints(state.shared, state.nodes[name])):
                        self.watched[name].count_at_ms = inf  # Its agent's last count was lost with the restart.

    def watch_only(self, names: Set[str], timeout_ms: int, now_ms: int) -> None:
        """Watch these machines, and forget the others unless an overdue check has recently led to a search."""
        recent = (name for name, signs in self.watched.items() if now_ms - signs.searched_ms < timeout_ms)
        self.watched = {name: self.watch(name) for name in sorted({*names, *recent, *self.vouched})}

    def left_to_count(self, state: ClusterState, now_ms: int) -> Iterator[tuple[Node, Signs]]:
        """Yield the nodes that have left with flows and whose count is due. Counts are costly, so they get rarer."""
        for name in sorted(self.logged - self.finished):
            node, signs = state.nodes.get(name), self.watched.get(name)
            if node and signs and node.keeps_flows and node.phase is Phase.LEFT and now_ms >= signs.count_at_ms:
                signs.pause_ms = min(COUNT_PAUSE_MAX_MS, 2 * signs.pause_ms)
                signs.count_at_ms = now_ms + signs.pause_ms
                yield node, signs

    def vouch(self, state: ClusterState, name: str, keys: Set[str]) -> None:
        """Set the keys under which this load balancer wants to vouch for a node."""
        if keys != self.vouched.get(name, set()):
            self.vouched[name] = keys
            self.changes += 1
        elif not keys and not (name in state.nodes and self._own_entries(state.nodes[name])):
            self.vouched.pop(name, None)

    def unreported(self, state: ClusterState, names: Iterable[str] = ()) -> Iterator[RefusingPorts]:
        """Yield the changes that the log lacks, for these nodes or for all. An entry without ports withdraws one."""
        if not state.config_in_log or self._me not in state.voters() or state.why_unsupported(ON_FAILURE_SINCE):
            return
        for name in names or self.vouched:
            if node := state.nodes.get(name):
                logged = self._own_entries(node)
                wanted = {key: _ports(state, node, key) for key in sorted(self.vouched.get(name, ()))}
                for key in wanted | logged:
                    if logged.get(key, ()) != wanted.get(key, ()):
                        yield RefusingPorts(name, key, wanted.get(key, ()))

    def _own_entries(self, node: Node) -> dict[str, tuple[int, ...]]:
        return {entry.check: entry.ports for entry in node.refusing if entry.load_balancer == self._me}


def _ports(state: ClusterState, node: Node, key: str) -> tuple[int, ...]:
    """Return the ports for a report. During an upgrade they are listed, and MACHINE must not cover role checks."""
    if not state.why_unsupported(LIVE_MACHINES_SINCE):
        return ALL_PORTS
    endpoints = member_endpoints(state.shared, node, key)
    return tuple(sorted({one.port for one in endpoints if key != MACHINE or not one.has_role})[:PORTS_MAX])
