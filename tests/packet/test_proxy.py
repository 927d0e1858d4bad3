"""Test the PROXY protocol frame by frame.

The client's first byte has the sequence number FIRST, which is so small that lowered numbers wrap around.
"""

import re
import struct
from collections import Counter
from dataclasses import replace
from ipaddress import ip_address
from random import Random
from socket import IPPROTO_TCP
from typing import Any

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Ether

from gale.dataplane.settings import DataplaneSettings, ListenerOption
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import MTU, SETTINGS, Balancer, Outcome
from tests.packet.fuzz import frames
from tests.packet.fuzz.proxy import Conversation, written
from tests.packet.oracle.checksum import checksum_of
from tests.packet.oracle.parse import ACK, SYN, Packet, parse
from tests.packet.oracle.proxy import NUMBERS, Segment, header
from tests.packet.packets import CLIENT, HEADER, SIX, SPORT, VIP, WEB, FrameBuilder, packet_of

FIRST = 10


def proxied(version: int) -> DataplaneSettings:
    """Return settings whose listeners send this version of the header."""
    options = ListenerOption.PROXY_PROTOCOL | (ListenerOption.PROXY_TEXT if version == 1 else ListenerOption.NONE)
    listeners = (listener for listener in SETTINGS.listeners if listener.protocol == "tcp")
    return replace(SETTINGS, listeners=tuple(replace(listener, options=options) for listener in listeners))


class Flow:
    """A Flow sends the frames of one proxied connection. `start` is the sequence number of the PROXY header."""

    def __init__(self, balancer: Balancer, builder: FrameBuilder, version: int) -> None:
        self.balancer, self.builder = balancer, builder
        client, service = (ip_address(builder.address(who)).packed for who in (CLIENT, VIP))
        self.header = header((client, SPORT), (service, WEB), version)
        self.start = (FIRST - len(self.header)) % NUMBERS
        self.full = bytes(MTU - HEADER[builder.version] - 20)

    def client(self, flags: str = "A", seq: int = FIRST, **more: Any) -> Outcome:
        return self.balancer.public(self.builder.from_client(flags, seq=seq, **more))

    def node(self, flags: str, ack: int) -> Outcome:
        return self.balancer.private(self.builder.from_node(flags, seq=int("S" not in flags), ack=ack))

    def answered(self) -> None:
        """Send the SYN and the SYN-ACK, and check how their numbers are translated."""
        self.client("S", FIRST - 1, payload=b"Fast Open").must_be(
            "opened", self.builder.to_node("S", seq=self.start - 1)
        )
        self.node("SA", self.start).must_be("returned", self.builder.to_client("SA", ack=FIRST))

    def carries(self, outcome: Outcome, data: bytes = b"") -> None:
        """Check that the frame carries the PROXY header, followed by `data`."""
        outcome.must_be("proxy_sent", self.builder.to_node("PA", seq=self.start, payload=self.header + data))

    def establish(self) -> dict[str, int]:
        """Return numbers with the handshake's `ack - seq`, as after a reply of the header's size."""
        self.answered()
        self.client()
        self.node("A", FIRST)
        return {"seq": FIRST, "ack": 1 + len(self.header)}

    @property
    def established(self) -> bool:
        return "established" in self.balancer.flows.entries()[0].flags


@pytest.fixture(params=[(4, 1), (4, 2), (6, 1), (6, 2)], ids=lambda param: "IPv{} header {}".format(*param))
def flow(balancer: Balancer, request: pytest.FixtureRequest) -> Flow:
    ip_version, version = request.param
    balancer.begin(proxied(version))
    return Flow(balancer, FrameBuilder(ip_version), version)


@pytest.mark.parametrize("data", [b"", b"odd"])
def test_the_handshake_carries_the_header_and_later_segments_stay(flow: Flow, data: bytes) -> None:
    flow.answered()
    flow.carries(flow.client(payload=data), data)
    assert not flow.established
    flow.node("A", FIRST).must_be("returned", flow.builder.to_client(seq=1, ack=FIRST))
    assert flow.established
    flow.client().must_be("forwarded", flow.builder.to_node(seq=FIRST))
    assert flow.client("S", FIRST - 1).packet[-7] == 0x10, "a late SYN becomes an ACK"
    assert flow.established


def test_a_header_in_a_bare_ack_is_kept_for_retransmission_until_it_is_acknowledged(flow: Flow) -> None:
    flow.answered()
    flow.client()
    ((_, pending),) = flow.balancer.table("pending_headers").entries()
    assert bytes(pending.header)[: pending.size] == flow.header
    flow.node("A", FIRST)
    assert not flow.balancer.table("pending_headers").items()


def test_the_duplicate_ack_for_a_full_segment_fetches_the_header(flow: Flow) -> None:
    flow.answered()
    assert flow.node("A", flow.start).verdict == "proxy_awaited", (
        "the client has not yet shown that it receives replies"
    )
    flow.client(payload=flow.full).must_be("forwarded", flow.builder.to_node(seq=FIRST, payload=flow.full))
    duplicate = flow.builder.from_node(seq=1, ack=flow.start)
    bounced = flow.builder.to_node("PA", seq=flow.start, payload=flow.header, ttl=64, id=0)
    packet_of(bounced).fl = 0
    for frame, times in ((duplicate, (7, 8)), (bounced, (8, 7))):
        frame[TCP].options = [("NOP", None), ("NOP", None), ("Timestamp", times)]
    flow.balancer.private(duplicate).must_be("proxy_repeated", bounced)
    assert [flow.node("A", flow.start).verdict for _ in range(2)] == ["proxy_repeated", "proxy_awaited"]


def test_a_reset_for_a_missing_header_is_kept_from_the_client_once(flow: Flow) -> None:
    flow.answered()
    flow.client(payload=flow.full)
    assert flow.node("R", 0).verdict == "proxy_awaited"
    flow.carries(flow.client(payload=flow.full))
    assert flow.node("R", 0).verdict == "returned"


def test_the_resets_for_a_whole_flight_are_kept_from_the_client(flow: Flow) -> None:
    flow.answered()
    flow.client(payload=flow.full)
    flow.client(seq=FIRST + len(flow.full), payload=flow.full)
    assert flow.node("R", 0).verdict == "proxy_awaited"
    flow.carries(flow.client(seq=FIRST + 2 * len(flow.full), payload=flow.full))
    assert flow.node("R", 0).verdict == "proxy_awaited", "this one answers the second segment, and not the header"
    flow.carries(flow.client(payload=flow.full))
    assert flow.node("R", 0).verdict == "returned"


def test_nothing_passes_before_the_first_byte(flow: Flow) -> None:
    flow.answered()
    assert flow.client(seq=flow.start, payload=flow.header).verdict == "proxy_refused"
    assert flow.client(ack=1 + len(flow.header), payload=flow.header).verdict == "proxy_refused"
    for fragment in flow.builder.fragments(flow.builder.from_client(seq=FIRST, payload=flow.header)):
        assert flow.balancer.public(fragment).verdict == "proxy_refused"


def test_a_client_cannot_guess_cookies_during_its_handshake(flow: Flow) -> None:
    """Each sequence number would be another guess, so whatever could lead to a header is replaced by gale's own."""
    flow.answered()
    for seq in (FIRST + 1, FIRST + 5_000, FIRST + 1_000_000):
        for data in (b"", b"P", b"PROXY TCP4", flow.header):
            flow.carries(flow.client(seq=seq, payload=data))
    flow.carries(flow.client(payload=flow.header.ljust(len(flow.full))))
    flow.carries(flow.client(payload=b"\r\n"), b"\r\n")  # An honest client needs no retransmission for this.
    flow.client(seq=FIRST + 2, payload=b"more").must_be(
        "forwarded", flow.builder.to_node(seq=FIRST + 2, payload=b"more")
    )


def test_the_next_connection_of_a_port_is_guarded_from_its_syn(flow: Flow) -> None:
    """The client may guess the node's sequence number, and need not wait for the SYN-ACK."""
    flow.establish()
    flow.client("R")
    flow.client("S", FIRST - 1)
    assert flow.client(seq=flow.start, ack=70_000, payload=flow.header).verdict == "proxy_refused"


def offset_change(outcome: Outcome, numbers: dict[str, int]) -> tuple[int, int]:
    sent = Ether(outcome.packet)[TCP]
    return sent.seq - numbers["seq"], sent.ack - numbers["ack"]


def test_only_segments_that_could_lead_to_a_header_are_moved_away_from_a_cookie(flow: Flow) -> None:
    numbers = flow.establish()
    assert offset_change(flow.client(payload=b"POST", **numbers), numbers) == (0, 0)
    assert offset_change(flow.client(seq=FIRST, ack=5_000), {"seq": FIRST, "ack": 5_000}) == (0, 0)
    seq, ack = offset_change(flow.client(**numbers), numbers)
    assert (3 < seq < 20, ack) == (True, 0)
    for flags, data in (("A", flow.header), ("A", b"P"), ("AU", b"x" + flow.header)):
        seq, ack = offset_change(flow.client(flags, payload=data, **numbers), numbers)
        assert (seq, -20 < ack < -3) == (0, True)


def test_after_a_nodes_reset_a_client_can_only_probe(flow: Flow) -> None:
    """Otherwise it could try one cookie after the other."""
    numbers = flow.establish()
    flow.node("R", 0)
    for seq in (FIRST, 1 << 20, 1 << 31):
        probe = Ether(flow.client(seq=seq, ack=numbers["ack"], payload=b"data").packet)[TCP]
        assert ((probe.ack - probe.seq) % (NUMBERS // 2), bytes(probe.payload)) == (1 << 30, b"")
        assert 0 < (seq - probe.seq) % NUMBERS <= NUMBERS // 2, "connection tracking refuses a number in the future"
    flow.node("A", FIRST)
    assert flow.client(payload=b"data").packet.endswith(b"data"), "the node has shown that it has the connection"


def is_guarded_after(flow: Flow, epochs: int) -> tuple[bool, ...]:
    """Age the filter, and return whether a replay is moved on the full path and then on the fast path."""
    flow.balancer.forget_flows()
    numbers = flow.establish()
    with flow.balancer.table("cookie_filter").mmap() as memory:
        for at in {match.start() // 8 * 8 for match in re.finditer(b"[^\0]", memory)}:
            (epoch,) = struct.unpack_from("=H", memory, at + 6)
            struct.pack_into("=H", memory, at + 6, (epoch - epochs) % (1 << 16))
    flow.balancer.idle(2)
    return tuple(offset_change(flow.client(**numbers), numbers) != (0, 0) for _ in range(2))


def test_cookies_are_remembered_for_one_whole_epoch(flow: Flow) -> None:
    """A real epoch may end during one of the two attempts."""
    assert all(is_guarded_after(flow, 1)) or all(is_guarded_after(flow, 1))
    assert not any(is_guarded_after(flow, 2))


def test_a_flow_whose_handshake_was_missed_continues_where_the_node_waits(flow: Flow) -> None:
    flow.answered()
    flow.balancer.table("handshakes").clear()
    assert not flow.client(payload=b"POST").packet.endswith(b"POST")
    flow.node("A", FIRST)
    for wrong in (flow.header, b"\r", b"PROXY TCP4"):
        assert flow.client(payload=wrong).verdict == "proxy_refused"
    flow.client(payload=b"POST").must_be("forwarded", flow.builder.to_node(seq=FIRST, payload=b"POST"))
    flow.node("A", FIRST + 4)
    assert flow.established


def test_an_error_quotes_the_syn_as_the_client_sent_it(flow: Flow) -> None:
    builder, cut, kind = flow.builder, HEADER[flow.builder.version] + 8, (11 if flow.builder.version == 4 else 3, 0)
    lowered = flow.client("S", FIRST - 1).packet[14:]
    sent = bytes(packet_of(builder.from_client("S", seq=FIRST - 1, ttl=63)))
    outcome = flow.balancer.private(builder.error_from_node(lowered[:cut], kind=kind))
    outcome.must_be("error_returned", builder.error_to_client(sent[:cut], kind=kind))


def sent_to_node(balancer: Balancer, client: frames.End, data: bytes, damage: int = 0) -> tuple[bytes, int]:
    """Open a connection from a client, and return the data that the node gets and the error of its checksum."""
    builder = FrameBuilder(4 if len(client[0]) == 4 else 6)
    service = ip_address(builder.address(VIP)).packed, WEB

    def run(program: int | None, macs: bytes, *ends: frames.End, segment: Segment) -> tuple[Packet, bytes]:
        payload = bytearray(written(segment, *ends, 0))
        payload[-1] ^= damage if segment.data else 0
        frame = frames.ethernet(macs, frames.ip(ends[0][0], ends[1][0], IPPROTO_TCP, bytes(payload)))
        sent = run_program(program or 0, frame).packet
        packet = parse(sent, True)
        assert isinstance(packet, Packet)
        return packet, sent[packet.transport : packet.end]

    public = balancer.program.public_fd, bytes(builder.from_client("S"))[:12], client, service
    syn, _ = run(*public, segment=Segment(SYN, FIRST - 1, 0))
    back = (syn.destination, syn.destination_port), (syn.source, syn.source_port)
    macs = bytes(builder.from_node("SA"))[:12]
    run(balancer.program.private_fd, macs, *back, segment=Segment(SYN | ACK, 0, syn.sequence + 1))
    packet, body = run(*public, segment=Segment(ACK, FIRST, 1, data))
    assert (packet.sequence + len(body) - 20) % NUMBERS == FIRST + len(data)
    return body[20:], checksum_of(frames.pseudo(packet.source, packet.destination, IPPROTO_TCP, len(body)) + body)


def test_a_text_header_spells_every_address_and_port_in_its_shortest_form(balancer: Balancer) -> None:
    """The IPv6 clients have every pattern of groups that are zero. The headers have both odd and even sizes."""
    balancer.begin(proxied(1))
    rng = Random(1)
    groups, octets = (1, 0xA, 0x10, 0xF0, 0x100, 0x9AF, 0x1000, 0xFEDC), (0, 9, 10, 99, 100, 255)
    clients = [bytes((rng.choice((1, 10, 203)), *rng.choices(octets, k=3))) for _ in range(40)]
    for zeroes in range(255):
        clients.append(b"".join((0 if zeroes >> group & 1 else rng.choice(groups)).to_bytes(2) for group in range(8)))
    for address in dict.fromkeys(clients):
        client, data = (address, rng.choice((1, 10, 999, 1_000, 10_000, 65_535))), rng.randbytes(rng.randrange(9))
        service = ip_address(VIP if len(address) == 4 else SIX[VIP]).packed, WEB
        assert sent_to_node(balancer, client, data) == (header(client, service, 1) + data, 0)


@pytest.mark.parametrize("port", [1_000, 10_000])
def test_a_wrong_checksum_stays_wrong_behind_a_text_header(balancer: Balancer, port: int) -> None:
    balancer.begin(proxied(1))
    _, error = sent_to_node(balancer, (ip_address(CLIENT).packed, port), b"data", damage=1)
    assert error


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("count", [300, pytest.param(4_000, marks=pytest.mark.release("it sends 130,000 frames"))])
def test_no_client_supplies_its_own_header(balancer: Balancer, count: int, version: int) -> None:
    balancer.begin(proxied(version))
    seen = Counter[str]()
    for port in range(10_000 - count // 2, 10_000 + count // 2):  # One more digit makes an even text header odd.
        Conversation(balancer, port, seen, version).run()
        if not port % 100:
            balancer.forget_flows()
    assert seen["right header"] > count
    assert seen["turned"] > count / 20
