"""Remembers which ports of failing nodes refuse connections, until the log knows it (services/on_failure.py).

The log must know it before it learns of the failure, or the failure would reset the connections. A port that accepts
connections again stays on the list until its node is healthy: a restarted server needs a few checks to return.
"""

from collections.abc import Callable, Iterable, Iterator

from gale.core.commands import RefusingPorts
from gale.core.services.on_failure import AGENT, MACHINE, member_endpoints
from gale.core.shared_config import SharedConfig
from gale.core.state import DOWN, ClusterState, Node, Refusing
from gale.core.versions import ON_FAILURE_SINCE

PORTS_MAX = 64  # that are tried after one failed check
Question = Callable[[str, str], bool]  # about a node's name and the key of a check


def ports_to_try(shared: SharedConfig, node: Node, key: str, refused: bool) -> list[tuple[str, int]]:
    """List the addresses and ports at which a refusal would keep connections after the check `key` has failed.
    `refused`: the check itself was refused."""
    found: dict[tuple[str, int], None] = {}
    for service, _, port, member_key in member_endpoints(shared, node, key):
        if member_key is None:
            found.update(dict.fromkeys((node.info.address, own) for own in node.ports))
        # In l2 and l3 a server may listen on the service's address alone. The node's address then always refuses.
        if not service.on_failure and "tcp" in service.protocols and (refused or service.mode == "l4"):
            only6 = service.needs_address6 and node.info.address6 and all(":" in each for each in service.addresses)
            found[node.info.address6 if only6 else node.info.address, port] = None
        if len(found) >= PORTS_MAX:
            break
    return list(found)[:PORTS_MAX]


class ClosedPorts:
    """What one load balancer has found. `me` is its quorum address."""

    def __init__(self, me: str) -> None:
        self._me = me
        self.found: dict[str, dict[str, tuple[int, ...]]] = {}  # node -> key of a check -> ports
        self.awaited: dict[str, str] | None = None
        """The gale-nodes whose failure waits until their ports are tried, with its reason. None: nobody tries them."""
        self.changes = 0

    def adopt(self, state: ClusterState) -> list[str]:
        """Take over what the log has in this load balancer's name, so that it is withdrawn in time. It may stem from
        before a restart, or from a report that was committed late. Returns the nodes concerned."""
        names = [name for name, node in state.nodes.items() if node.refusing and name not in self.found]
        for name in names:
            for key, ports in self._logged(state.nodes[name]).items():
                self.add(name, key, ports)
        return names

    def of(self, name: str, key: str) -> tuple[int, ...]:
        return self.found.get(name, {}).get(key, ())

    def as_state(self, name: str) -> tuple[Refusing, ...]:
        return tuple(Refusing(self._me, key, ports) for key, ports in self.found.get(name, {}).items())

    def add(self, name: str, key: str, ports: Iterable[int]) -> None:
        known = self.of(name, key)
        if (more := tuple(sorted({*known, *ports})[:PORTS_MAX])) != known:
            self.found.setdefault(name, {})[key] = more
            self.changes += 1

    def drop(self, name: str, key: str) -> None:
        if self.found.get(name, {}).pop(key, None):
            self.changes += 1

    def tidy(self, state: ClusterState, fails: Question, is_watched: Question) -> None:
        """Forget the ports of nodes and members that are healthy again, or have no flows. `fails`: this load balancer
        still sees the check fail. `is_watched`: it would notice if the machine died."""
        for name, checks in list(self.found.items()):
            node = state.nodes.get(name)
            for key in list(checks):
                if not (node and node.has_flows and (fails(name, key) or _is_out(node, key)) and is_watched(name, key)):
                    self.drop(name, key)
            if not checks and not (node and self._logged(node)):
                del self.found[name]

    def news(self, state: ClusterState) -> Iterator[RefusingPorts]:
        """Yield what the log lacks."""
        for name, checks in self.found.items() if self._counts(state) else ():
            if node := state.nodes.get(name):
                logged = self._logged(node)
                for key in {**logged, **checks}:
                    if logged.get(key) != checks.get(key) and (node.has_flows or key not in checks):
                        yield RefusingPorts(name, key, checks.get(key, ()))

    def delays(self, state: ClusterState, name: str) -> bool:
        """Whether a failure of this node must not be reported yet."""
        if self.awaited and name in self.awaited:
            return True
        checks, node = self.found.get(name), state.nodes.get(name)
        if not (checks and node and node.has_flows and self._counts(state)):
            return False
        return not checks.keys() <= self._logged(node).keys()

    def _counts(self, state: ClusterState) -> bool:
        return bool(state.revision) and self._me in state.voters() and not state.why_unsupported(ON_FAILURE_SINCE)

    def _logged(self, node: Node) -> dict[str, tuple[int, ...]]:
        return {each.check: each.ports for each in node.refusing if each.load_balancer == self._me}


def _is_out(node: Node, key: str) -> bool:
    return node.keeps_flows or (
        key not in (MACHINE, AGENT) and key in node.results and node.results[key].result == DOWN
    )
