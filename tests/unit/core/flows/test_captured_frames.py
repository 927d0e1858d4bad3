"""Tests how captured frames are trimmed and described, also when they are cut off or malformed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Dot1Q, Ether
from scapy.packet import Packet

from gale.core.flows.captured_frames import describe, headers_only, without_padding

MACS = Ether(src="02:00:00:00:00:01", dst="02:00:00:00:00:02")
FOUR, SIX = IP(src="198.51.100.7", dst="192.0.2.80"), IPv6(src="2001:db8::7", dst="2001:db8::80")
SEGMENT = TCP(sport=1, dport=2, flags="PA", seq=3, ack=4, options=[("MSS", 1400)]) / b"data"


@pytest.mark.parametrize(
    ("packet", "line"),
    [
        (Dot1Q() / FOUR / SEGMENT, "198.51.100.7:1 > 192.0.2.80:2 tcp [P.] seq 3 ack 4 length 4"),
        (SIX / UDP(sport=1, dport=2) / b"data", "[2001:db8::7]:1 > [2001:db8::80]:2 udp length 4"),
        (
            SIX / FOUR / ICMP(type=3, code=4),
            "2001:db8::7 > 2001:db8::80 tunnel: 198.51.100.7 > 192.0.2.80 icmp type 3 code 4",
        ),
        (IP(src="10.0.0.1", dst="10.0.0.2", frag=1, proto=17) / b"more data", "10.0.0.1 > 10.0.0.2 fragment"),
        (Dot1Q(type=0x88CC), "02:00:00:00:00:01 > 02:00:00:00:00:02 type 88cc"),
    ],
)
def test_lines(packet: Packet, line: str) -> None:
    assert describe(bytes(MACS / packet)) == line


@pytest.mark.parametrize("ip", [FOUR, SIX, Dot1Q() / FOUR])
def test_trimming(ip: Packet) -> None:
    frame = bytes(MACS / ip / SEGMENT)
    assert without_padding(frame + b"mark", len(frame) + 8) == (frame, len(frame))
    assert without_padding(frame[:-2], len(frame)) == (frame[:-2], len(frame))
    assert headers_only(frame, len(MACS / ip)) == frame[:-4]
    assert headers_only(frame, 0) == frame[: len(MACS / ip)]


@given(
    st.sampled_from([b"", *(bytes(MACS / ip / SEGMENT) for ip in (FOUR, SIX, SIX / FOUR))]),
    st.integers(0, 100),
    st.binary(),
)
def test_any_frame_can_be_described_and_trimmed(frame: bytes, cut: int, rest: bytes) -> None:
    frame = frame[:cut] + rest
    assert describe(frame)
    assert frame.startswith(headers_only(frame, cut))
    assert frame.startswith(without_padding(frame, len(frame))[0])
