"""Test the node's programs: which packets they decapsulate, what results, and how they clamp the MSS.

Chosen frames come first. Then a fuzzer compares the programs with an independent model in Python.
"""

from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP
from scapy.layers.inet6 import IPv6, IPv6ExtHdrDestOpt
from scapy.layers.l2 import ARP, Dot1AD, Dot1Q, Ether
from scapy.packet import Packet, Padding, Raw

from gale.dataplane.encoding.address import packed
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import same
from tests.packet.decap import ANY_SEGMENT, BALANCER, BALANCER6, NAMES, NODE, NODE6, SEGMENT, SEGMENT6, VIP, VIP6, Node
from tests.packet.oracle import ones_complement_sum

CLIENT, CLIENT6 = "198.51.100.7", "2001:db8:c::7"
UNKNOWN_HOST, UNKNOWN_HOST6 = "203.0.113.9", "2001:db8:9::9"
XDP_DROP, XDP_PASS = 1, 2
TC_NEXT = (1 << 32) - 1
"""This is TC_ACT_UNSPEC, after which the next filter runs."""

ETHER = Ether(src="02:00:00:00:02:01", dst="02:00:00:00:02:11")
TUNNELS = {4: IP(src=BALANCER, dst=NODE, ttl=64, flags="DF", id=0), 6: IPv6(src=BALANCER6, dst=NODE6, hlim=64)}
INSIDE = {
    4: IP(src=CLIENT, dst=VIP, ttl=63, id=7) / TCP(sport=40000, dport=80, flags="PA") / b"GET /",
    6: IPv6(src=CLIENT6, dst=VIP6, hlim=63, fl=5) / UDP(sport=40000, dport=53) / b"question",
}
TAGS = {
    "untagged": ETHER,
    "one VLAN": ETHER / Dot1Q(vlan=7, prio=3),
    "two VLANs": ETHER / Dot1AD(vlan=8) / Dot1Q(vlan=7),
}


@pytest.fixture(scope="module")
def node(bpf: None) -> Node:
    """Load the node's programs once. They need no reset, because their only state is their counters."""
    return Node((BALANCER, BALANCER6), (NODE, NODE6), {VIP: SEGMENT, VIP6: SEGMENT6, ANY_SEGMENT: 0})


def tunnelled(outer: int, inner: int, start: Packet = ETHER, **fields: Any) -> Packet:
    """Return a tunnel packet with these outer and inner IP versions. `fields` change the outer header."""
    header = TUNNELS[outer].copy()
    for name, value in fields.items():
        header.setfieldval(name, value)
    return start / header / INSIDE[inner]


def raw(packet: Packet, at: int, value: bytes) -> bytes:
    """Return a frame with the bytes at an offset replaced."""
    frame = bytes(packet)
    return frame[:at] + value + frame[at + len(value) :]


@pytest.mark.parametrize("tags", TAGS)
@pytest.mark.parametrize("inner", [4, 6])
@pytest.mark.parametrize("outer", [4, 6])
def test_a_tunnelled_packet_is_decapsulated(node: Node, outer: int, inner: int, tags: str) -> None:
    verdict, returned, frame = node.decap(bytes(tunnelled(outer, inner, TAGS[tags])))
    same(frame, TAGS[tags] / INSIDE[inner])
    assert (verdict, returned) == ("decapsulated", XDP_PASS)


@dataclass
class Row:
    """A Row is a packet and its expected verdict. If `output` is None, the packet must stay unchanged."""

    description: str
    packet: Packet | bytes
    verdict: str
    output: Packet | bytes | None = None


def marked(packet: Packet, ecn: int) -> Packet:
    """Return a copy of an IP packet with the given ECN bits."""
    packet = packet.copy()
    packet.setfieldval("tos" if packet.version == 4 else "tc", ecn)
    return packet


def outer_marked(outer: int, inside: Packet, ecn: int) -> Packet:
    return ETHER / marked(TUNNELS[outer], ecn) / inside


PLAIN = ETHER / INSIDE[4]
FRAGMENT = IP(src=CLIENT, dst=VIP, flags="MF", frag=64) / Raw(b"x" * 64)
ERROR = IP(src=UNKNOWN_HOST, dst=VIP) / ICMP(type=3, code=4) / IP(src=VIP, dst=CLIENT) / TCP(sport=80, dport=40000)
CE = 3

ROWS = [
    Row("padding stays behind it", bytes(tunnelled(4, 4)) + bytes(6), "decapsulated", PLAIN / Padding(bytes(6))),
    Row("a fragment inside", ETHER / TUNNELS[4] / FRAGMENT, "decapsulated", ETHER / FRAGMENT),
    Row("an ICMP error inside", ETHER / TUNNELS[4] / ERROR, "decapsulated", ETHER / ERROR),
    Row("a TTL of 1", tunnelled(4, 4, ttl=1), "decapsulated", PLAIN),
    *(
        Row(
            f"congestion, {outer} over {inner}, {ecn}",
            outer_marked(outer, marked(INSIDE[inner], ecn), CE),
            "decapsulated",
            ETHER / marked(INSIDE[inner], CE),
        )
        for outer in (4, 6)
        for inner in (4, 6)
        for ecn in (1, 2, 3)
    ),
    # These packets are neither changed nor counted.
    Row("ARP", ETHER / ARP(), ""),
    Row("a service's packet without a tunnel", PLAIN, ""),
    Row("a health check's reply", ETHER / IP(src=BALANCER, dst=NODE) / TCP(sport=7070), ""),
    Row("IPv6 TCP", ETHER / IPv6(src=BALANCER6, dst=NODE6) / TCP(), ""),
    Row("a fragment of a tunnel", tunnelled(4, 4, flags="MF"), ""),
    Row("a later fragment of a tunnel", tunnelled(4, 4, flags=0, frag=9), ""),
    Row("options on a tunnel", ETHER / IP(src=BALANCER, dst=NODE, options=b"\1\1\1\1") / INSIDE[4], ""),
    Row("options on an IPv6 tunnel", ETHER / IPv6(src=BALANCER6, dst=NODE6) / IPv6ExtHdrDestOpt() / INSIDE[4], ""),
    Row("three VLANs", ETHER / Dot1Q() / Dot1Q() / Dot1Q() / TUNNELS[4] / INSIDE[4], ""),
    Row("an Ethernet header alone", bytes(tunnelled(4, 4))[:14], ""),
    Row("half a VLAN tag", bytes(tunnelled(4, 4, TAGS["one VLAN"]))[:17], ""),
    Row("half an outer header", bytes(tunnelled(4, 4))[:33], ""),
    Row("half an outer IPv6 header", bytes(tunnelled(6, 4))[:53], ""),
    Row("an outer header of version 5", raw(tunnelled(4, 4), 14, b"\x55"), ""),
    # These are tunnels that do not belong to gale.
    Row("to another node", tunnelled(4, 4, dst=UNKNOWN_HOST), "not_this_node"),
    Row("to another node by IPv6", tunnelled(6, 6, dst=UNKNOWN_HOST6), "not_this_node"),
    Row("from an unknown host", tunnelled(4, 4, src=UNKNOWN_HOST), "not_a_load_balancer"),
    Row("from an unknown host by IPv6", tunnelled(6, 4, src=UNKNOWN_HOST6), "not_a_load_balancer"),
    Row("from this node", tunnelled(4, 4, src=NODE), "not_a_load_balancer"),
    Row("to the node itself", ETHER / TUNNELS[4] / IP(src=CLIENT, dst=NODE) / TCP(), "not_served"),
    Row("to no service", ETHER / TUNNELS[6] / IPv6(src=CLIENT6, dst=UNKNOWN_HOST6) / UDP(), "not_served"),
    # These packets are dropped.
    Row("no hop left outside", tunnelled(4, 4, ttl=0), "ttl_expired"),
    Row("no hop left outside, IPv6", tunnelled(6, 6, hlim=0), "ttl_expired"),
    Row("no hop left inside", ETHER / TUNNELS[4] / IP(src=CLIENT, dst=VIP, ttl=0) / TCP(), "ttl_expired"),
    Row("no hop left inside, IPv6", ETHER / TUNNELS[4] / IPv6(dst=VIP6, hlim=0) / TCP(), "ttl_expired"),
    Row("half a header inside", bytes(tunnelled(4, 4))[:53], "malformed"),
    Row("half an IPv6 header inside", bytes(tunnelled(4, 6))[:73], "malformed"),
    Row("IPv4 called IPv6", tunnelled(4, 4, proto=41), "malformed"),
    Row("IPv6 called IPv4", tunnelled(6, 6, nh=4), "malformed"),
    Row("an outer length beyond the frame", tunnelled(4, 4, len=500), "malformed"),
    Row("an outer length that cuts the packet", tunnelled(4, 4, len=64), "malformed"),
    Row("an outer IPv6 length beyond the frame", tunnelled(6, 6, plen=500), "malformed"),
    Row("an outer checksum that is wrong", tunnelled(4, 4, chksum=1), "malformed"),
    Row("congestion that the sender did not ask for", outer_marked(4, INSIDE[4], CE), "congested"),
    Row("congestion that the sender did not ask for, IPv6", outer_marked(6, INSIDE[6], CE), "congested"),
]
DROPS = {"malformed", "ttl_expired", "congested"}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.description)
def test_verdict_and_output(node: Node, row: Row) -> None:
    verdict, returned, frame = node.decap(bytes(row.packet))
    same(frame, row.output or row.packet)
    assert verdict == row.verdict == decapsulated(bytes(row.packet))[0], "the model must agree too"
    assert returned == (XDP_DROP if verdict in DROPS else XDP_PASS)


def test_every_verdict_is_reached() -> None:
    assert {row.verdict for row in ROWS} | {"clamped", "no_headroom"} == {"", *NAMES}


SYN_ACK = {
    4: ETHER / IP(src=VIP, dst=CLIENT) / TCP(sport=80, dport=40000, flags="SA"),
    6: ETHER / IPv6(src=VIP6, dst=CLIENT6) / TCP(sport=80, dport=40000, flags="SA"),
}


def with_options(version: int, *options: tuple[str, Any], flags: str = "SA", start: Packet = ETHER) -> Packet:
    packet = start / SYN_ACK[version].copy()[1]
    packet[TCP].options, packet[TCP].flags = list(options), flags
    return packet


NOTHING = ("NOP", None)
LINUX = (("SAckOK", b""), ("Timestamp", (1, 2)), NOTHING, ("WScale", 7))


@pytest.mark.parametrize("tags", TAGS)
@pytest.mark.parametrize("flags", ["S", "SA"])
@pytest.mark.parametrize(("version", "fits"), [(4, SEGMENT), (6, SEGMENT6)])
def test_an_mss_that_is_too_large_is_clamped(node: Node, version: int, fits: int, flags: str, tags: str) -> None:
    packet = with_options(version, ("MSS", 1460), *LINUX, flags=flags, start=TAGS[tags])
    verdict, returned, frame = node.clamp(bytes(packet))
    same(frame, with_options(version, ("MSS", fits), *LINUX, flags=flags, start=TAGS[tags]))
    assert (verdict, returned) == ("clamped", TC_NEXT)


@pytest.mark.parametrize("before", range(5))
def test_the_mss_option_may_be_at_any_offset(node: Node, before: int) -> None:
    """At an odd offset, the value enters the checksum with its bytes swapped."""
    for segment in (1441, 1460, 8960, 65535):
        packet = with_options(4, *[NOTHING] * before, ("MSS", segment))
        verdict, _, frame = node.clamp(bytes(packet))
        same(frame, with_options(4, *[NOTHING] * before, ("MSS", SEGMENT)))
        assert verdict == "clamped"


TIMES = ("Timestamp", (1, 2))
MSS = ("MSS", 1460)
UNCHANGED = {
    "as large as fits": with_options(4, ("MSS", SEGMENT)),
    "smaller": with_options(4, ("MSS", 536)),
    "no options": SYN_ACK[4],
    "other options": with_options(4, *LINUX),
    "the end of options comes first": with_options(4, ("EOL", None), MSS),
    "not a SYN": with_options(4, MSS, flags="A"),
    "another service": ETHER / IP(src=NODE, dst=CLIENT) / TCP(flags="SA", options=[MSS]),
    "a service that fits": ETHER / IP(src=ANY_SEGMENT, dst=CLIENT) / TCP(flags="SA", options=[MSS]),
    "UDP": ETHER / IP(src=VIP, dst=CLIENT) / UDP() / Raw(bytes(40)),
    "an option of length 0": raw(with_options(4, TIMES, MSS), 55, b"\0"),
    "an option of length 1": raw(with_options(4, TIMES, MSS), 55, b"\1"),
    "an MSS option of length 3": raw(with_options(4, MSS), 55, b"\3"),
    "an option that ends behind the header": raw(with_options(4, MSS), 54, b"\x08\x08"),
    "a header that ends behind the packet": raw(SYN_ACK[4], 46, b"\xf0"),
    "a header shorter than a header": raw(with_options(4, MSS), 46, b"\x40"),
    "half a header": bytes(SYN_ACK[4])[:50],
    "ARP": ETHER / ARP(),
}


@pytest.mark.parametrize("case", UNCHANGED)
def test_all_other_packets_leave_unchanged(node: Node, case: str) -> None:
    verdict, returned, frame = node.clamp(bytes(UNCHANGED[case]))
    same(frame, UNCHANGED[case])
    assert (verdict, returned) == ("", TC_NEXT)


# The model and the fuzzer

FRAMES = 30_000
SEGMENTS = {packed(VIP): SEGMENT, packed(VIP6): SEGMENT6, packed(ANY_SEGMENT): 0}
LOAD_BALANCERS, OWN = {packed(BALANCER), packed(BALANCER6)}, {packed(NODE), packed(NODE6)}
SHORTEST = 54
"""The kernel runs a TC program only on a frame that is long enough for an IP header."""
SIGNIFICANT_BYTES = (0, 1, 2, 3, 4, 5, 6, 20, 40, 41, 0x45, 0x46, 0x60, 0x81, 0x88, 0xA8, 0xFF)
"""These byte values have a meaning somewhere in the headers."""


@dataclass(frozen=True)
class Header:
    """A Header is a parsed IP header. `length` is its own size, and `whole` is that of the whole packet."""

    version: int
    length: int
    whole: int
    protocol: int | None
    ttl: int
    ecn: int
    source: bytes
    destination: bytes


def ip_at(frame: bytes) -> int | None:
    """Return the offset of the IP header, behind up to two VLAN tags, or None if the frame carries no IP."""
    at = 12
    for _ in range(2):
        if frame[at : at + 2] in (b"\x81\x00", b"\x88\xa8") and len(frame) >= at + 6:
            at += 4
    return at + 2 if frame[at : at + 2] in (b"\x08\x00", b"\x86\xdd") else None


def header(data: bytes, version: int) -> Header | None:
    """Parse an IP header. Its `protocol` is None if it has options or belongs to a fragment."""
    size = {4: 20, 6: 40}[version]
    if len(data) < size or data[0] >> 4 != version:
        return None
    number = int.from_bytes(data[2:4], "big")
    if version == 4:
        plain = data[0] & 15 == 5 and not int.from_bytes(data[6:8], "big") & 0x3FFF
        protocol = data[9] if plain else None
        mapped = bytes(10) + b"\xff\xff"
        return Header(4, 20, number, protocol, data[8], data[1] & 3, mapped + data[12:16], mapped + data[16:20])
    payload = int.from_bytes(data[4:6], "big")
    return Header(6, 40, 40 + payload, data[6], data[7], data[1] >> 4 & 3, data[8:24], data[24:40])


def decapsulated(frame: bytes) -> tuple[str, bytes]:
    """Return the expected verdict and frame. The verdict is "" if the packet is not counted."""
    at = ip_at(frame)
    outer = header(frame[at:], 4 if frame[at - 2] == 8 else 6) if at else None
    if at is None or outer is None or outer.protocol not in (4, 41):
        return "", frame
    if outer.destination not in OWN:
        return "not_this_node", frame
    if outer.source not in LOAD_BALANCERS:
        return "not_a_load_balancer", frame
    inside = frame[at + outer.length :]
    inner = header(inside, 6 if outer.protocol == 41 else 4)
    if inner is None:
        return "malformed", frame
    if inner.destination not in SEGMENTS:
        return "not_served", frame
    checksum_ok = outer.version == 6 or ones_complement_sum(frame[at : at + 20]) == 0xFFFF
    if at + outer.whole > len(frame) or outer.whole < outer.length + inner.whole or not checksum_ok:
        return "malformed", frame
    if not outer.ttl or not inner.ttl:
        return "ttl_expired", frame
    if outer.ecn == 3:
        if not inner.ecn:
            return "congested", frame
        inside = congested(inside, inner)
    return "decapsulated", frame[: at - 2] + (b"\x86\xdd" if inner.version == 6 else b"\x08\x00") + inside


def congested(packet: bytes, inner: Header) -> bytes:
    if inner.version == 6:
        return packet[:1] + bytes([packet[1] | 0x30]) + packet[2:]
    before = 0xFFFF - int.from_bytes(packet[10:12], "big")
    after = 0xFFFF - ((before + 3 - inner.ecn) % 0xFFFF or 0xFFFF)
    return packet[:1] + bytes([packet[1] | 3]) + packet[2:10] + after.to_bytes(2, "big") + packet[12:]


def mutated(rng: Random, frames: list[bytes], least: int = 14) -> bytes:
    """Return one of the valid frames with up to three bytes changed, and sometimes truncated or padded.

    Half of the time, the outer checksum is corrected afterwards. At least `least` bytes remain.
    """
    frame = bytearray(rng.choice(frames))
    for _ in range(rng.choice((0, 1, 1, 2, 3))):
        at = rng.randrange(12, min(len(frame), 100))
        frame[at] = rng.choice((rng.choice(SIGNIFICANT_BYTES), frame[at] ^ 1 << rng.randrange(8), rng.randrange(256)))
    if rng.random() < 0.1:
        del frame[rng.randrange(least, len(frame)) :]
    if rng.random() < 0.1:
        frame += bytes(rng.randrange(1, 9))
    ip = ip_at(bytes(frame))
    if ip and len(frame) >= ip + 20 and frame[ip] == 0x45 and rng.random() < 0.5:
        frame[ip + 10 : ip + 12] = bytes(2)
        frame[ip + 10 : ip + 12] = (0xFFFF - ones_complement_sum(bytes(frame[ip : ip + 20]))).to_bytes(2, "big")
    return bytes(frame)


@pytest.mark.thorough("long sequences")
@pytest.mark.parametrize("seed", [1, 2])
def test_tunnels(node: Node, seed: int) -> None:
    rng = Random(seed)
    good = [tunnelled(outer, inner, tags) for outer in (4, 6) for inner in (4, 6) for tags in TAGS.values()]
    good += [tunnelled(4, 4, tos=3), tunnelled(6, 6, tc=3), tunnelled(4, 6, src=UNKNOWN_HOST)]
    frames = [bytes(frame) for frame in good]
    before, expected = node.counters(), Counter[str]()
    for number in range(FRAMES):
        frame = mutated(rng, frames)
        verdict, output = decapsulated(frame)
        run = run_program(node.program.fds["gale_decap"], frame)
        expected[verdict] += 1
        assert run.returned == (XDP_DROP if verdict in DROPS else XDP_PASS), f"{verdict}: {number}: {frame.hex()}"
        if run.packet != output:
            same(run.packet, output)
    counted = {name: new - old for name, old, new in zip(NAMES, before, node.counters(), strict=True)}
    assert counted == {name: expected[name] for name in NAMES}
    assert set(NAMES) - {"clamped", "no_headroom"} <= set(expected)


def clamped(frame: bytes) -> bytes:
    """Return the frame as it should be after MSS clamping."""
    at = ip_at(frame)
    ip = header(frame[at:], 4 if frame[at - 2] == 8 else 6) if at else None
    if at is None or ip is None or ip.protocol != 6 or len(frame) < at + ip.length + 20:
        return frame
    tcp = at + ip.length
    size = (frame[tcp + 12] >> 4) * 4
    mss_limit = SEGMENTS.get(ip.source, 0)
    if not frame[tcp + 13] & 2 or size < 20 or len(frame) < tcp + size or not mss_limit:
        return frame
    offset = segment_at(frame[tcp : tcp + size])
    if not offset or int.from_bytes(frame[tcp + offset : tcp + offset + 2], "big") <= mss_limit:
        return frame
    output = bytearray(frame)
    output[tcp + offset : tcp + offset + 2] = mss_limit.to_bytes(2, "big")
    change = int.from_bytes(output[tcp : tcp + size]) - int.from_bytes(frame[tcp : tcp + size])
    check = 0xFFFF - int.from_bytes(frame[tcp + 16 : tcp + 18], "big")
    output[tcp + 16 : tcp + 18] = (0xFFFF - ((check + change) % 0xFFFF or 0xFFFF)).to_bytes(2, "big")
    return bytes(output)


def segment_at(tcp: bytes) -> int:
    """Return the offset of the MSS value in a TCP header, or 0 if there is none. An invalid option ends the search."""
    at = 20
    while at + 4 <= len(tcp) and tcp[at]:
        if tcp[at] == 2:
            return at + 2 if tcp[at + 1] == 4 else 0
        if tcp[at] != 1 and tcp[at + 1] < 2:
            return 0
        at += 1 if tcp[at] == 1 else tcp[at + 1]
    return 0


@pytest.mark.thorough("long sequences")
@pytest.mark.parametrize("seed", [1, 2])
def test_segments(node: Node, seed: int) -> None:
    rng = Random(seed)
    options = ([("MSS", 1460)], [("NOP", None), ("Timestamp", (1, 2)), ("MSS", 8960)], [("SAckOK", b""), ("MSS", 1460)])
    frames = [
        bytes(ETHER / ip / TCP(sport=80, dport=40000, flags="SA", options=chosen))
        for ip in (IP(src=VIP, dst=CLIENT), IPv6(src=VIP6, dst=CLIENT6), IP(src=ANY_SEGMENT, dst=CLIENT))
        for chosen in options
    ]
    frames += [bytes(tags / frame[14:]) for tags, frame in zip(list(TAGS.values())[1:], frames, strict=False)]
    before = node.counters()[NAMES.index("clamped")]
    changed = 0
    for _ in range(FRAMES):
        frame = mutated(rng, frames, SHORTEST)
        output = clamped(frame)
        run = run_program(node.program.fds["gale_clamp"], frame)
        assert run.returned == TC_NEXT
        if run.packet != output:
            same(run.packet, output)
        changed += output != frame
    assert node.counters()[NAMES.index("clamped")] - before >= changed > FRAMES // 10
