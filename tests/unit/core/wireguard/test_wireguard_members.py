"""Tests the nodes of gale's WireGuard network in the log, and the peers that are derived from them."""

from dataclasses import replace

import gale
from gale.core.admin.admin_commands import why_command_unsupported
from gale.core.state.cluster_state import ClusterState, MeshNode, Node, NodeInfo, Phase
from gale.core.state.commands import Admit, Announce, Expel, Passed, Rekey, Report
from gale.core.state.outcome import Applied
from gale.core.wireguard.nodes import free_address, in_use, node_peers, unreachable_nodes
from gale.core.wireguard.peers import PeerState, WireGuardPeer, address6, own_addresses
from gale.net.wireguard_keys import new_private_key, public_key
from tests.unit.states import applied, refusal, rejection
from tests.unit.strategies import LOAD_BALANCERS, PLAIN, put

A, B, C = (public_key(new_private_key()) for _ in range(3))
HOME, OTHER = "10.99.0.4", "10.99.0.5"


def announced(version: str = gale.__version__) -> ClusterState:
    """Return a state in which all load balancers have announced this version."""
    commands = (
        Announce(0, address, "10.0.0.1:5555", version, PLAIN, False, address == LOAD_BALANCERS[0], LOAD_BALANCERS)
        for address in LOAD_BALANCERS
    )
    return applied(ClusterState(), *commands)


INVITED = applied(ClusterState(), Admit(0, "web", A, HOME))


def test_a_node_is_invited_changes_its_key_and_is_expelled() -> None:
    assert INVITED.mesh == {"web": MeshNode(A, HOME)}
    offered = applied(INVITED, Rekey(0, "web", B))
    assert offered.mesh == {"web": MeshNode(A, HOME, B)}
    changed = applied(offered, Rekey(0, "web", B, done=True))
    assert changed.mesh == {"web": MeshNode(B, HOME)}
    assert put(changed, Rekey(0, "web", B, done=True))[1] == Applied()
    expelled = applied(changed, Expel(0, "web"), Expel(0, "web"))
    assert expelled.mesh == {"web": MeshNode("", HOME)}
    assert not list(node_peers(expelled.mesh, {}))


def test_conflicting_keys_and_addresses_are_refused() -> None:
    assert "the address of node web" in rejection(put(INVITED, Admit(0, "mail", B, HOME))[1])
    assert "the key belongs to node web" in rejection(put(INVITED, Admit(0, "mail", A, OTHER))[1])
    assert "not a WireGuard key" in rejection(put(INVITED, Admit(0, "mail", "AAAA", OTHER))[1])
    assert "has no key" in rejection(put(INVITED, Rekey(0, "mail", B))[1])
    assert "has no key" in rejection(put(applied(INVITED, Expel(0, "web")), Rekey(0, "web", B))[1])
    offered = applied(INVITED, Rekey(0, "web", B))
    assert "another key since" in rejection(put(offered, Rekey(0, "web", C, done=True))[1])


def test_a_check_counts_for_the_node_that_has_its_address() -> None:
    state = applied(announced(), Admit(0, "web", A, HOME))
    assert not refusal(state, NodeInfo("web", HOME))
    assert not refusal(state, NodeInfo("web", HOME, address6=address6(HOME)))
    assert "and not fd00::9" in refusal(state, NodeInfo("web", HOME, address6="fd00::9"))
    assert "was invited as 10.99.0.4" in refusal(state, NodeInfo("web", OTHER))
    assert "was given to node web" in refusal(state, NodeInfo("mail", HOME))
    assert not refusal(state, NodeInfo("mail", OTHER))
    state = applied(state, Report(0, LOAD_BALANCERS[0], (Passed(NodeInfo("web", HOME), 1),)), Expel(0, "web"))
    assert state.nodes["web"].phase is Phase.LEFT
    assert "expelled" in refusal(state, NodeInfo("web", HOME))


def test_the_address_follows_the_key_in_use() -> None:
    changing = {"web": MeshNode(A, HOME, B)}
    own = own_addresses(HOME)
    waiting = {key: PeerState(WireGuardPeer(key)) for key in (A, B)}
    assert list(node_peers(changing, waiting)) == [WireGuardPeer(A, own), WireGuardPeer(B)]
    assert not list(in_use(changing, waiting))
    used = {**waiting, B: replace(waiting[B], handshake_s=1)}
    assert list(node_peers(changing, used)) == [WireGuardPeer(A), WireGuardPeer(B, own)]
    assert list(in_use(changing, used)) == [("web", B)]


def test_addresses_are_given_from_the_network() -> None:
    taken = frozenset({"10.99.0.1", "10.99.0.2", "10.99.0.3"})
    assert free_address(ClusterState(), "web", "10.99.0.0/24", taken) == HOME
    assert free_address(INVITED, "web", "10.99.0.0/24", taken) == HOME
    assert free_address(INVITED, "mail", "10.99.0.0/24", taken) == OTHER
    assert free_address(INVITED, "web", "10.98.0.0/30", taken) == "10.98.0.1", "the network has changed"
    assert not free_address(ClusterState(), "mail", "10.99.0.0/30", taken | {"10.99.0.1"})


def test_older_load_balancers_keep_these_commands_out_of_the_log() -> None:
    old, new = announced("0.2.0"), announced("0.3.0")
    for command in (Admit(0, "web", A, HOME), Rekey(0, "web", B), Expel(0, "web")):
        assert "upgrade it first" in why_command_unsupported(old, command)
        assert not why_command_unsupported(new, command)


def test_only_healthy_nodes_count_as_unreachable() -> None:
    state = applied(INVITED, Admit(0, "db", B, OTHER))
    nodes = {
        name: Node(NodeInfo(name, address), number, phase)
        for number, (name, address, phase) in enumerate(
            [("web", HOME, Phase.ROUTING), ("db", OTHER, Phase.FAILED), ("own", "10.99.0.9", Phase.ROUTING)]
        )
    }
    state = replace(state, nodes=nodes)
    assert unreachable_nodes(state, {B}) == ["web"]
    assert unreachable_nodes(state, {A}) == []
