"""Test the node's programs on a real interface, with real sockets and checksum offloading."""

import socket
import struct
from collections.abc import Iterator
from time import monotonic

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.packet import Packet

from gale.dataplane.encoding.address import packed
from gale.dataplane.programs.program import load_source
from gale.linux.bpf.compiler import source
from gale.linux.netlink.attach import attach_filter, attach_xdp
from tests.packet.decap_live import PORT, SEGMENT, VIP, VIP6, fill
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, Network, namespace, network
from tests.packet.oracle import ones_complement_sum
from tests.support.timeouts import WAIT_S

SOL_PACKET, PACKET_VNET_HEADER = 263, 15
VNET_HEADER, NEEDS_CHECKSUM = 10, 1
ETH_P_ALL = 3
SYN_ACK = 0x12


@pytest.fixture(scope="module")
def net(bpf: None) -> Iterator[Network]:
    """Provide a node that has VIP and the programs. The load balancer's namespace acts as its client."""
    program = load_source(source("node/decap.c"), [], {"gale_decap": "xdp", "gale_clamp": "tc"})
    fill(program)
    with network() as net:
        for address, through in ((VIP, NODE), (VIP6, NODE6)):
            net.ip(net.node, "address", "add", address, "dev", "lo")
            net.ip(net.balancer, "route", "add", address, "via", through)
        with namespace(net.node):
            attach_xdp("eth0", program.fds["gale_decap"], "gale_decap")
            attach_filter("eth0", program.fds["gale_clamp"], "gale_clamp", "egress")
        yield net


@pytest.mark.parametrize("offload", ["on", "off"])
@pytest.mark.parametrize("address", [VIP, VIP6], ids=["IPv4", "IPv6"])
def test_the_checksum_of_a_clamped_syn_ack(net: Network, address: str, offload: str) -> None:
    """The checksum is complete, or it is the pseudo header's sum if the NIC has to complete it. The connection
    opens."""
    net.offload(net.node, "tx", offload)
    with namespace(net.balancer):
        raw_socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with raw_socket, net.listen(PORT, address=address):
        raw_socket.setsockopt(SOL_PACKET, PACKET_VNET_HEADER, 1)
        raw_socket.bind(("private", 0))
        raw_socket.settimeout(WAIT_S)
        with namespace(net.balancer), socket.create_connection((address, PORT), WAIT_S) as client:
            client.sendall(b"x")
            assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SEGMENT
        flags, packet = syn_ack(raw_socket, address)
    assert dict(packet[TCP].options)["MSS"] == SEGMENT
    assert bool(flags & NEEDS_CHECKSUM) == (offload == "on")
    segment = bytes(packet[TCP])
    pseudo = packed(packet.src) + packed(packet.dst) if address == VIP6 else address_bytes(packet)
    pseudo += struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    if offload == "on":
        assert packet[TCP].chksum == ones_complement_sum(pseudo)
    else:
        assert ones_complement_sum(pseudo + segment) == 0xFFFF


def address_bytes(packet: Packet) -> bytes:
    return socket.inet_aton(packet.src) + socket.inet_aton(packet.dst)


def syn_ack(raw_socket: socket.socket, address: str) -> tuple[int, Packet]:
    """Wait for a SYN-ACK from an address, and return the flags of its VNET header and the packet."""
    end = monotonic() + WAIT_S
    while monotonic() < end:
        frame = raw_socket.recv(65536)
        packet = (IP if address == VIP else IPv6)(frame[VNET_HEADER + 14 :])
        if TCP in packet and packet.src == address and packet[TCP].flags == SYN_ACK:
            return frame[0], packet
    raise TimeoutError(f"no SYN/ACK from {address} within 5 s")


@pytest.mark.parametrize("outer", [4, 6])
@pytest.mark.parametrize("address", [VIP, VIP6], ids=["IPv4", "IPv6"])
def test_a_tunnelled_datagram_is_served(net: Network, address: str, outer: int) -> None:
    """The node receives a datagram through a tunnel, and replies directly from the service's address."""
    own = PRIVATE if address == VIP else PRIVATE6
    tunnel = IP(src=PRIVATE, dst=NODE) if outer == 4 else IPv6(src=PRIVATE6, dst=NODE6)
    with (
        net.datagrams(net.node, address, PORT) as node,
        net.datagrams(net.balancer, own) as client,
        namespace(net.balancer),
    ):
        port = client.getsockname()[1]
        inside = (IP if address == VIP else IPv6)(src=own, dst=address) / UDP(sport=port, dport=PORT) / b"question"
        send(net, bytes(tunnel / inside), outer)
        request, requester = node.recvfrom(100)
        node.sendto(b"answer", requester)
        reply, replier = client.recvfrom(100)
    assert (request, reply) == (b"question", b"answer")
    assert requester[:2] == (own, port)
    assert replier[:2] == (address, PORT)


def send(net: Network, packet: bytes, version: int) -> None:
    """Send a complete IP packet to the node."""
    mac = bytes.fromhex(neighbour(net).replace(":", ""))
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw_socket:
        raw_socket.bind(("private", 0))
        own = raw_socket.getsockname()[4]
        raw_socket.send(mac + own + (b"\x08\x00" if version == 4 else b"\x86\xdd") + packet)


def neighbour(net: Network) -> str:
    (line,) = [line for line in net.ip(net.node, "-o", "link", "show", "eth0").splitlines() if line]
    return line.split("link/ether ")[1].split()[0]
