"""Client affinity: all connections of a client's address reach one node, in every mode."""

from dataclasses import replace

import pytest
from scapy.packet import Packet

from gale.linux.bpf.test_run import run_program
from tests.packet.direct import (
    CLIENT6,
    L4,
    SETTINGS,
    SLOTS,
    VERSIONS,
    WAYS,
    Direct,
    Way,
    a_node,
    from_client,
    ip,
    tcp,
    udp,
)
from tests.packet.oracle.slots import client_hash
from tests.packet.oracle.world import packed
from tests.packet.packets import CLIENT, SPORT

NODES = tuple(a_node(number) for number in (11, 12, 13))
AFFINE = replace(SETTINGS, listeners=tuple(replace(listener, affinity=True) for listener in SETTINGS.listeners))

every_version = pytest.mark.parametrize("version", VERSIONS)


@pytest.fixture(scope="module")
def loaded_affine(bpf: None) -> Direct:
    return Direct(AFFINE)


@pytest.fixture
def affine(loaded_affine: Direct) -> Direct:
    """Three nodes take turns with the slots."""
    loaded_affine.reset()
    for node in NODES:
        loaded_affine.set_node(node)
    loaded_affine.set_owners([NODES[number % 3].number for number in range(SLOTS)])
    return loaded_affine


def node_of(direct: Direct, packet: Packet) -> int:
    """The number of the node that gets the packet, by the packet path itself."""
    before = {node.number: direct.node_traffic(node) for node in NODES}
    direct.public(from_client(packet))
    (number,) = [node.number for node in NODES if direct.node_traffic(node) != before[node.number]]
    return number


@every_version
def test_all_connections_of_a_client_reach_one_node(affine: Direct, version: int) -> None:
    """Whatever service, protocol, port and mode."""
    used = set()
    for host in range(1, 17):
        client = CLIENT.rpartition(".")[0] + f".{host}" if version == 4 else f"{CLIENT6[:-1]}{host:x}"
        owner = NODES[client_hash(packed(client)) % SLOTS % 3].number
        sent = (
            ip(version, src=client) / transport(way, *flags, sport=SPORT + number)
            for way in (*WAYS, L4)
            for transport, flags in ((tcp, ("S",)), (udp, ()))
            for number in range(3)
        )
        assert {node_of(affine, packet) for packet in sent} == {owner}
        used.add(owner)
    assert used == {node.number for node in NODES}, "clients share the nodes"


@every_version
@pytest.mark.parametrize("way", [*WAYS, L4], ids=lambda way: way.name)
def test_it_is_explained(affine: Direct, way: Way, version: int) -> None:
    run_program(affine.explainers.fds["gale_explain_public"], bytes(from_client(ip(version) / tcp(way, "S"))))
    told = affine.maps["explanation"][0]
    slot = client_hash(packed({4: CLIENT, 6: CLIENT6}[version])) % SLOTS
    assert (told.slot, told.node) == (slot, NODES[slot % 3].number)


def test_without_affinity_connections_spread(direct: Direct) -> None:
    for node in NODES:
        direct.set_node(node)
    direct.set_owners([NODES[number % 3].number for number in range(SLOTS)])
    assert len({node_of(direct, ip(4) / tcp(WAYS[0], "S", sport=sport)) for sport in range(SPORT, SPORT + 32)}) == 3
