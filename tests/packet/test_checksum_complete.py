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
from tests.packet.cases import every_builder
from tests.packet.packets import FrameBuilder, packet_of

CHECKSUM_COMPLETE = 1 << 2
"""This is BPF_F_TEST_SKB_CHECKSUM_COMPLETE of linux/bpf.h."""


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


@every_builder
def test_replies_fragments_and_errors(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    replies = [builder.from_node(payload=payload) for payload in (b"", b"odd", bytes(range(64)))]
    replies += builder.fragments(replies[-1])
    if not builder.tcp:
        replies.append(builder.from_node(payload=b"without a checksum"))
        replies[-1][UDP].chksum = 0
    for reply in replies:
        must_agree(balancer, reply, "returned")
    quoted = bytes(packet_of(builder.to_node(payload=b"data")))
    must_agree(balancer, builder.error_from_node(quoted), "error_returned")
