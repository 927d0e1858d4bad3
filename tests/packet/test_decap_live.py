"""Test the node's clamping of the MSS on a real interface, with checksum offloading. test_prepare.py has tunnels."""

import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address
from time import monotonic

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.packet import Packet

from tests.packet.decap_live import PORT, SEGMENT, VIP, VIP6, prepare_node
from tests.packet.network import NODE, NODE6, Network, namespace
from tests.packet.oracle import ones_complement_sum
from tests.support.timeouts import WAIT_S

SOL_PACKET, PACKET_VNET_HEADER = 263, 15
VNET_HEADER, NEEDS_CHECKSUM = 10, 1
ETH_P_ALL = 3
SYN_ACK = 0x12


@pytest.fixture(scope="module")
def net(shared_net: Network) -> Iterator[Network]:
    """Provide a node that has VIP and the programs. The test runs on the load balancer, as its client."""
    prepare_node(shared_net, "eth0")
    for address, through in ((VIP, NODE), (VIP6, NODE6)):
        shared_net.ip(shared_net.balancer, "route", "add", address, "via", through)
    with namespace(shared_net.balancer):
        yield shared_net


@pytest.mark.parametrize("offload", ["on", "off"])
@pytest.mark.parametrize("address", [VIP, VIP6], ids=["IPv4", "IPv6"])
def test_the_checksum_of_a_clamped_syn_ack(net: Network, address: str, offload: str) -> None:
    """The checksum is complete, or it is the pseudo header's sum if the NIC has to complete it. The connection
    opens."""
    net.offload(net.node, "tx", offload)
    raw_socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with raw_socket, net.listen(PORT, address=address):
        raw_socket.setsockopt(SOL_PACKET, PACKET_VNET_HEADER, 1)
        raw_socket.bind(("private", 0))
        raw_socket.settimeout(WAIT_S)
        with socket.create_connection((address, PORT), WAIT_S) as client:
            client.sendall(b"x")
            assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SEGMENT
        flags, packet = syn_ack(raw_socket, address)
    assert dict(packet[TCP].options)["MSS"] == SEGMENT
    assert bool(flags & NEEDS_CHECKSUM) == (offload == "on")
    segment = bytes(packet[TCP])
    pseudo = ip_address(packet.src).packed + ip_address(packet.dst).packed
    pseudo += struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    if offload == "on":
        assert packet[TCP].chksum == ones_complement_sum(pseudo)
    else:
        assert ones_complement_sum(pseudo + segment) == 0xFFFF


def syn_ack(raw_socket: socket.socket, address: str) -> tuple[int, Packet]:
    """Wait for a SYN-ACK from an address, and return the flags of its VNET header and the packet."""
    end = monotonic() + WAIT_S
    while monotonic() < end:
        frame = raw_socket.recv(65536)
        packet = (IP if address == VIP else IPv6)(frame[VNET_HEADER + 14 :])
        if TCP in packet and packet.src == address and packet[TCP].flags == SYN_ACK:
            return frame[0], packet
    raise TimeoutError(f"no SYN/ACK from {address} within 5 s")
