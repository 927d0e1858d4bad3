"""The nodes of [[node]] in lb.toml, which load balancers check themselves.

The files of the load balancers may differ, because they are reloaded one by one. Meanwhile the leader's list is in
force: it says which nodes there are, their weights and services. The others only count the checks of nodes that the log
knows, and keep checking those that their own list has lost until the leader has dismissed them. The leader drains such
a node first.
"""

from collections.abc import Iterable, Iterator, Mapping

from gale.core.services.check import TCP, Check
from gale.core.services.listed_node import ListedNode
from gale.core.services.service import Service
from gale.core.state import ClusterState, Node, NodeInfo, Phase


def info_of(node: ListedNode, reports_to: int, leaving: bool = False) -> NodeInfo:
    """`reports_to`: number of load balancers that check it."""
    return NodeInfo(
        node.name,
        node.address,
        node.weight,
        node.services,
        reports_to,
        node.address6,
        leaving,
        agentless=True,
        backup=node.backup,
        named_only=node.named_only,
    )


def checks_of(node: ListedNode, services: Iterable[Service]) -> tuple[Check, ...]:
    """A check without a port runs at each TCP port at which services ask the node."""
    check = node.check or TCP
    if not check.lacks_port:
        return (check,)
    served = (each for each in services if not node.services or each.name in node.services)
    return tuple(map(check.on, sorted({each.target_port for each in served if "tcp" in each.protocols})))


def lost(state: ClusterState, listed: Mapping[str, ListedNode]) -> Iterator[Node]:
    """Nodes without an agent that are in use, and no longer on this list. One with another address is another node."""
    for name, node in state.nodes.items():
        if node.info.agentless and node.phase not in (Phase.LEFT, Phase.BANNED):
            entry = listed.get(name)
            if entry is None or entry.address != node.info.address:
                yield node
