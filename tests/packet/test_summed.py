"""A card may sum up all that arrives (CHECKSUM_COMPLETE). What gale makes of a node's packet must have the sum that the
kernel keeps of it, or its receiver refuses it. The kernel compares, since Linux 6.17."""

import errno

import pytest
from scapy.layers.inet import UDP
from scapy.packet import Packet

from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import Balancer
from tests.packet.packets import NODE_A, SOURCE, TALKS, Talk, packet_of, talk_name

SUMMED = 1 << 2
"""linux/bpf.h, BPF_F_TEST_SKB_CHECKSUM_COMPLETE"""

every_talk = pytest.mark.parametrize("talk", TALKS, ids=talk_name)


def must_agree(balancer: Balancer, packet: Packet | bytes, verdict: str) -> None:
    assert balancer.program.private_fd is not None
    before = balancer.counters()[verdict]
    try:
        run_program(balancer.program.private_fd, bytes(packet), flags=SUMMED)
    except OSError as error:
        if error.errno == errno.EINVAL:
            pytest.skip("this kernel does not compare the sum of a packet")
        raise
    assert balancer.counters()[verdict] == before + 1


@pytest.fixture
def flow(balancer: Balancer, talk: Talk) -> Balancer:
    balancer.public(talk.from_client("S"))
    return balancer


@every_talk
def test_an_answer(flow: Balancer, talk: Talk) -> None:
    for payload in (b"", b"odd", bytes(range(64))):
        must_agree(flow, talk.from_node(payload=payload), "returned")


@every_talk
def test_fragments(flow: Balancer, talk: Talk) -> None:
    for fragment in talk.fragments(talk.from_node(payload=bytes(range(64)))):
        must_agree(flow, fragment, "returned")


@pytest.mark.parametrize("talk", [talk for talk in TALKS if not talk.tcp], ids=talk_name)
def test_without_a_checksum_of_its_own(flow: Balancer, talk: Talk) -> None:
    answer = talk.from_node(payload=b"data")
    answer[UDP].chksum = 0
    must_agree(flow, answer, "returned")


@every_talk
def test_an_error(flow: Balancer, talk: Talk) -> None:
    quoted = bytes(packet_of(talk.to_node(payload=b"data")))
    must_agree(flow, talk.error(("02:00:00:00:02:11", "02:00:00:00:02:01"), (NODE_A, SOURCE), quoted), "error_returned")
