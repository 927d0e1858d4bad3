"""Keeps the nodes in the replicated state in step with the [[node]] entries of lb.toml.

These listed nodes run no gale-node, so the load balancers send health checks to them. config/listed_node.py defines
the keys of an entry.

Such a node is identified by its address. It keeps its flows when it is renamed, and a new address makes it another
node. The leader's reports say which nodes exist, with their weights and services. All load balancers keep checking a
node that was removed from the list, until the leader has drained and dismissed it.
"""

from collections.abc import Mapping
from functools import lru_cache

from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Phase
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import AGENT_CONTINUES_SINCE


def info_of(node: ListedNode, reports_to: int, leaving: bool = False) -> NodeInfo:
    """Describe a listed node as a gale-node would. `reports_to` is the number of load balancers that check it."""
    return NodeInfo(
        node.name,
        node.address,
        node.weight,
        node.services,
        reports_to,
        node.address if ":" in node.address else node.address6,
        leaving,
        agentless=True,
        backup=node.backup,
        named_only=node.named_only,
    )


def nodes_to_show(state: ClusterState) -> Mapping[str, Node]:
    """Return the nodes for operators, including listed ones that are not in the log because they never passed."""
    since_ms = state.history[-1].time_ms if state.history else 0
    placeholders = _placeholder_cache(state.shared, since_ms)

    def unseen(name: str, node: ListedNode) -> Node:
        placeholders[name] = Node(info_of(node, 0) if node.address else NodeInfo(name, ""), 0, since_ms=since_ms)
        return placeholders[name]

    waiting = {
        name: placeholders.get(name) or unseen(name, node)
        for name, node in state.shared.listed.items()
        if (name not in state.nodes or (node.address and state.nodes[name].phase is Phase.LEFT))
        and not (
            node.named_only and any(not state.nodes[other].info.agentless for other in state.addresses.get(name, ()))
        )
    }
    return {**state.nodes, **waiting} if waiting else state.nodes


@lru_cache(maxsize=1)
def _placeholder_cache(shared: SharedConfig, since_ms: int) -> dict[str, Node]:
    """Cache the placeholders of one configuration, because the status asks every second, even while thousands join."""
    return {}


def rename_listed_nodes(draft: StateBuilder) -> None:
    """Give each machine the name that the list has for its address.

    A machine whose name went to another address is named by its own address.
    """
    listed = draft.shared.listed
    if listed is draft.state.shared.listed:
        return
    by_address = {node.address: name for name, node in listed.items()}
    present = {name: node for name, node in draft.nodes.items() if node.phase is not Phase.LEFT}
    names: dict[str, str] = {}  # This maps each new name to the old one.
    for name, node in sorted(present.items()):
        fallback = node.info.address if name in listed and listed[name].address else name
        new = by_address.get(node.info.address, fallback)
        if node.info.agentless and new != name:
            names.setdefault(new, name)
    while taken := (names.keys() & present.keys()) - set(names.values()):  # These names belong to nodes that keep them.
        names = {new: old for new, old in names.items() if new not in taken}
    draft.rename({old: new for new, old in names.items()}, "the list of nodes has changed")


def list_name(shared: SharedConfig) -> str:
    """Say where the listed nodes come from, for messages."""
    return "lb.toml or DNS" if shared.written.hostnames else "lb.toml"


def is_delisted(node: Node, entry: ListedNode | None) -> bool:
    """Return whether a node without gale-node is still in use, although it is no longer listed.

    `entry` is what the list has under the node's name. If it has another address, it is another node.
    """
    in_use = node.info.agentless and node.phase not in (Phase.LEFT, Phase.BANNED)
    return in_use and (entry is None or entry.address != node.info.address)


def replaced_by(known: ClusterState | StateBuilder, info: NodeInfo) -> str:
    """Return the name of the formerly listed node that this gale-node takes over, or an empty string.

    That node has the same address, and no [[node]] describes it any more. Its open connections continue.
    """
    state = known if isinstance(known, ClusterState) else known.state
    for name in () if info.agentless else known.addresses.get(info.address, ()):
        node, listed = known.nodes[name], state.shared.listed.get(name)
        has_entry = f"node {name}" in state.shared.entries or (listed and not listed.named_only)
        if name != info.id and not has_entry and is_delisted(node, None):
            return name if state.config_in_log and not state.why_unsupported(AGENT_CONTINUES_SINCE) else ""
    return ""
