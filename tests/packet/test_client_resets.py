"""Test the frames that make clients reset their connections when a node is gone, and the removal of flows."""

import socket
from typing import Any

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet
from scapy.utils import checksum as scapy_checksum

from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.packets import checksum
from gale.dataplane.flows.client_resets import Destination, stale_acks
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.flows.table import forget
from gale.linux.bpf.bpf_map import BpfMap
from tests.packet.balancer import Balancer, mac

CLIENT_MAC, OWN_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
CLIENT, CLIENT6, SERVICE, SERVICE6 = "198.51.100.7", "2001:db8:1::7", "192.0.2.80", "2001:db8::80"
PORT, SERVICE_PORT, FIRST = 40_000, 80, 1_000_000
FOUR, SIX = IP(src=SERVICE, dst=CLIENT, id=0, flags="DF"), IPv6(src=SERVICE6, dst=CLIENT6, hlim=64)


def entry(returns: BpfMap, client: str, tags: int = 0, vlan: tuple[int, ...] = ()) -> Any:
    path = returns.Leaf()
    path.client.bytes[:] = packed(client)
    path.client_port = socket.htons(PORT)
    path.macs[:] = mac(CLIENT_MAC + OWN_MAC)
    path.tags = tags
    for index, control in enumerate(vlan):
        path.vlan[index] = socket.htons(control)
    return path


@pytest.mark.parametrize(
    ("fields", "service", "headers"),
    [
        ({"client": CLIENT}, SERVICE, FOUR),
        ({"client": CLIENT6}, SERVICE6, SIX),
        ({"client": CLIENT, "tags": 1, "vlan": (0x6007,)}, SERVICE, Dot1Q(vlan=7, prio=3) / FOUR),
        ({"client": CLIENT, "tags": 2 | 4, "vlan": (8, 7)}, SERVICE, Dot1AD(vlan=8) / Dot1Q(vlan=7) / FOUR),
    ],
    ids=["IPv4", "IPv6", "VLAN", "two VLANs"],
)
def test_the_stale_ack_is_built_from_the_return_entry(
    loaded: Balancer, fields: dict, service: str, headers: Packet
) -> None:
    sent = stale_acks(entry(loaded.returns.map, **fields), Destination(packed(service), SERVICE_PORT), (FIRST - 1, 0))
    segment = TCP(sport=SERVICE_PORT, dport=PORT, flags="A", seq=FIRST - 1, ack=0, window=0xFFFF)
    assert sent == (bytes(Ether(dst=CLIENT_MAC, src=OWN_MAC) / headers / segment),)


def test_flows_of_listeners_that_are_gone_are_removed_and_no_others(balancer: Balancer) -> None:
    tables = [balancer.flows.map, balancer.returns.map]
    used, last = flags()["used"] << FLAGS_SHIFT, min(table.max_entries for table in tables) - 1
    indexes = {3: 5, 4: 6, last: 5}
    for table in tables:
        for index, listener in indexes.items():
            table[index] = table.Leaf(listener=listener, word=used | 9)
    assert sum(forget(tables, {5, 8})) == 4
    for table in tables:
        assert [bool(table[index].word & used) for index in indexes] == [False, True, False]
        assert table[3].word == 1 << 50, "readers must notice"
    assert sum(forget(tables, {5, 8})) == 0


@pytest.mark.parametrize("data", [b"", b"\1", b"\xff\xff", b"\xff\xfe", b"\xff" * 7, bytes(range(256)) * 5 + b"\x80"])
def test_the_checksum_is_that_of_rfc_1071(data: bytes) -> None:
    assert checksum(data) == (scapy_checksum(data) or 0xFFFF)
