"""Test client affinity: in every mode, all connections from one client address reach the same node."""

import pytest
from scapy.packet import Packet

from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import with_listeners
from tests.packet.dsr import (
    CLIENT6,
    L4,
    METHODS,
    SETTINGS,
    SLOTS,
    DsrBalancer,
    Kind,
    a_node,
    each_kind,
    from_client,
    ip,
    tcp,
    udp,
)
from tests.packet.oracle.slots import client_hash
from tests.packet.oracle.world import packed
from tests.packet.packets import CLIENT, SPORT

NODES = tuple(a_node(number) for number in (11, 12, 13))


@pytest.fixture(scope="module")
def loaded_affine(bpf: None) -> DsrBalancer:
    return DsrBalancer(with_listeners(SETTINGS, affinity=True))


@pytest.fixture
def affine(loaded_affine: DsrBalancer) -> DsrBalancer:
    """Provide a load balancer with client affinity, whose slots belong to three nodes in turn."""
    loaded_affine.reset()
    for node in NODES:
        loaded_affine.set_node(node)
    loaded_affine.share_slots(*NODES)
    return loaded_affine


def node_of(dsr: DsrBalancer, packet: Packet) -> int:
    """Send a packet, and return the number of the node whose traffic counters grew."""
    before = {node.number: dsr.node_traffic(node) for node in NODES}
    dsr.public(from_client(packet))
    (number,) = [node.number for node in NODES if dsr.node_traffic(node) != before[node.number]]
    return number


@pytest.mark.parametrize("version", [4, 6])
def test_all_connections_of_a_client_reach_one_node(affine: DsrBalancer, version: int) -> None:
    """The service, protocol, port and mode make no difference."""
    used = set()
    for host in range(1, 17):
        client = CLIENT.rpartition(".")[0] + f".{host}" if version == 4 else f"{CLIENT6[:-1]}{host:x}"
        owner = NODES[client_hash(packed(client)) % SLOTS % 3].number
        sent = (
            ip(version, src=client) / transport(method, *flags, sport=SPORT + number)
            for method in (*METHODS, L4)
            for transport, flags in ((tcp, ("S",)), (udp, ()))
            for number in range(3)
        )
        assert {node_of(affine, packet) for packet in sent} == {owner}
        used.add(owner)
    assert used == {node.number for node in NODES}, "clients share the nodes"


@each_kind([*METHODS, L4], [tcp])
def test_an_explanation_names_the_clients_slot(affine: DsrBalancer, kind: Kind) -> None:
    syn = from_client(ip(kind.version) / kind.segment(flags="S"))
    run_program(affine.explainers.fds["gale_explain_public"], bytes(syn))
    explanation = affine.maps["explanation"][0]
    slot = client_hash(packed(kind.address(CLIENT))) % SLOTS
    assert (explanation.slot, explanation.node) == (slot, NODES[slot % 3].number)
