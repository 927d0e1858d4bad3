"""Test that rewriting a node's packet keeps the kernel's running checksum of it correct.

A NIC may compute the sum of everything that it receives (CHECKSUM_COMPLETE). If gale changes the packet and that sum no
longer matches, the receiver rejects the packet. Since Linux 6.17, a test run can verify the sum.
"""

import errno

import pytest
from scapy.layers.inet import UDP
from scapy.packet import Packet

from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import Balancer
from tests.packet.packets import BUILDERS, NODE_A, SOURCE, FrameBuilder, builder_id, packet_of

CHECKSUM_COMPLETE = 1 << 2
"""This is BPF_F_TEST_SKB_CHECKSUM_COMPLETE of linux/bpf.h."""

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)


def must_agree(balancer: Balancer, packet: Packet | bytes, verdict: str) -> None:
    assert balancer.program.private_fd is not None
    before = balancer.counters()[verdict]
    try:
        run_program(balancer.program.private_fd, bytes(packet), flags=CHECKSUM_COMPLETE)
    except OSError as error:
        if error.errno == errno.EINVAL:
            pytest.skip("this kernel does not compare the sum of a packet")
        raise
    assert balancer.counters()[verdict] == before + 1


@pytest.fixture
def flow(balancer: Balancer, builder: FrameBuilder) -> Balancer:
    balancer.public(builder.from_client("S"))
    return balancer


@every_builder
def test_a_reply(flow: Balancer, builder: FrameBuilder) -> None:
    for payload in (b"", b"odd", bytes(range(64))):
        must_agree(flow, builder.from_node(payload=payload), "returned")


@every_builder
def test_fragments(flow: Balancer, builder: FrameBuilder) -> None:
    for fragment in builder.fragments(builder.from_node(payload=bytes(range(64)))):
        must_agree(flow, fragment, "returned")


@pytest.mark.parametrize("builder", [builder for builder in BUILDERS if not builder.tcp], ids=builder_id)
def test_a_datagram_without_a_checksum(flow: Balancer, builder: FrameBuilder) -> None:
    reply = builder.from_node(payload=b"data")
    reply[UDP].chksum = 0
    must_agree(flow, reply, "returned")


@every_builder
def test_an_error(flow: Balancer, builder: FrameBuilder) -> None:
    quoted = bytes(packet_of(builder.to_node(payload=b"data")))
    must_agree(
        flow, builder.error(("02:00:00:00:02:11", "02:00:00:00:02:01"), (NODE_A, SOURCE), quoted), "error_returned"
    )
