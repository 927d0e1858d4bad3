"""Keeps the WireGuard keys and addresses of nodes in the state, and derives peers from them.

    Admit ──> key, address ──Rekey──> key and next key ──the node uses the next one: Rekey, done──> key
                    └──Expel──> address without a key

The keys of load balancers are in lb.toml instead, because Raft needs them to start.
"""

from collections.abc import Iterator, Mapping, Set
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

from gale.core.state.cluster_state import ClusterState, MeshNode, NodeInfo, Phase
from gale.core.state.commands import Admit, Expel, Rekey, WireGuardCommand
from gale.core.state.state_builder import StateBuilder
from gale.core.wireguard.peers import PeerState, WireGuardPeer, address6, is_key, own_addresses

# These functions apply committed commands to the state.


def apply_wireguard_command(draft: StateBuilder, command: WireGuardCommand) -> str:
    """Admit a node, rotate its key, or expel it. Returns an error, or an empty string."""
    match command:
        case Admit():
            return _admit(draft, command)
        case Rekey():
            return _rekey(draft, command)
        case Expel():
            _expel(draft, command)
            return ""


def _admit(draft: StateBuilder, command: Admit) -> str:
    if reason := _why_key_unusable(draft, command.node, command.key):
        return reason
    for name, other in draft.mesh.items():
        if name != command.node and other.address == command.address:
            return f"{command.address} is the address of node {name}: try again"
    known = draft.mesh.get(command.node)
    if known != MeshNode(command.key, command.address):
        cause = f"an operator invites it as {command.address}"
        draft.record(f"key of node {command.node}", "known" if known and known.key else "none", "invited", cause)
        draft.mesh = {**draft.mesh, command.node: MeshNode(command.key, command.address)}
    return ""


def _rekey(draft: StateBuilder, command: Rekey) -> str:
    """Store a node's next key, or switch to that key once the node uses it. Returns an error, or an empty string."""
    known = draft.mesh.get(command.node)
    if known is None or not known.key:
        return f"node {command.node} has no key"
    if command.key == known.key:
        return ""
    if not command.done:
        if reason := _why_key_unusable(draft, command.node, command.key):
            return reason
        draft.mesh = {**draft.mesh, command.node: replace(known, next_key=command.key)}
    elif command.key != known.next_key:
        # It may also have offered none, if this command is late.
        return f"node {command.node} has offered another key since"
    else:
        draft.record(f"key of node {command.node}", "known", "new", "it uses the key that it has offered")
        draft.mesh = {**draft.mesh, command.node: MeshNode(command.key, known.address)}
    return ""


def _expel(draft: StateBuilder, command: Expel) -> None:
    member = draft.mesh.get(command.node)
    if member is None or not member.key:
        return
    # The entry stays without a key, so that heartbeats that are still in flight do not bring the node back.
    draft.mesh = {**draft.mesh, command.node: MeshNode("", member.address)}
    draft.record(f"key of node {command.node}", "known", "none", "an operator expels it")
    if (node := draft.nodes.get(command.node)) and node.phase is not Phase.LEFT:
        draft.set_phase(node, Phase.LEFT, "an operator expels it", checks={}, banned_until_ms=None)


def _why_key_unusable(draft: StateBuilder, node: str, key: str) -> str:
    if not is_key(key):
        return "that is not a WireGuard key"
    taken = next((name for name, other in draft.mesh.items() if key in (other.key, other.next_key)), node)
    return "" if taken == node else f"the key belongs to node {taken}"


# These functions only read the state.


def why_not_admitted(members: Mapping[str, MeshNode], info: NodeInfo) -> str:
    """Return why a heartbeat must not count for this node, or an empty string if it may.

    WireGuard authenticates the sender's address, so the name must be the one that was invited with that address.
    """
    name, address = info.id, info.address
    own = members.get(name)
    if own and not own.key:
        return f"an operator has expelled it: gale-ctl node invite {name} lets it join again"
    if own and own.address != address:
        return f"node {name} was invited as {own.address}, but {address} claims to be that node"
    if own and info.address6 not in ("", address6(address)):
        return f"node {name} has the IPv6 address {address6(address)} in this network, and not {info.address6}"
    for other, member in members.items():
        if member.address == address and other != name:
            return f"{address} was given to node {other}, but claims to be node {name}"
    return ""


def free_address(state: ClusterState, node: str, network: str, taken: frozenset[str]) -> str:
    """Return the node's present address, or else the lowest free one. The result is empty if none is free."""
    inside = IPv4Network(network)
    if (known := state.mesh.get(node)) and IPv4Address(known.address) in inside:
        return known.address
    used = taken | {member.address for member in state.mesh.values()} | set(state.addresses)
    return next((text for address in inside.hosts() if (text := str(address)) not in used), "")


def unreachable_nodes(state: ClusterState, keys: Set[str]) -> list[str]:
    """Return the healthy nodes that have no session with this load balancer. `keys` are the peers that have one."""
    return sorted(
        name
        for name, member in state.mesh.items()
        if (node := state.nodes.get(name)) and node.phase is Phase.ROUTING and not {member.key, member.next_key} & keys
    )


def node_peers(members: Mapping[str, MeshNode], present: Mapping[str, PeerState]) -> Iterator[WireGuardPeer]:
    """Yield the peers of all nodes.

    A node that rotates its key is two peers for a moment. Its addresses move to the new key as soon as that has
    completed a handshake.
    """
    for member in members.values():
        if not member.key:
            continue
        own = own_addresses(member.address)
        state = present.get(member.next_key)
        changed = state is not None and state.handshake_s > 0
        yield WireGuardPeer(member.key, frozenset() if changed else own)
        if member.next_key:
            yield WireGuardPeer(member.next_key, own if changed else frozenset())


def in_use(members: Mapping[str, MeshNode], present: Mapping[str, PeerState]) -> Iterator[tuple[str, str]]:
    """Yield the name and the next key of each node that has started to use that key."""
    for name, member in members.items():
        if member.next_key and (state := present.get(member.next_key)) and state.handshake_s:
            yield name, member.next_key
