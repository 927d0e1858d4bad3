"""Test the taps frame by frame: their filters, records, budgets and deadline. test_tap_live.py uses real sockets."""

import asyncio
import random
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from ipaddress import ip_network

import pytest
from scapy.layers.inet import ICMP, IP, IPOption_NOP
from scapy.layers.l2 import Ether

from gale.dataplane.encoding.links import VIA_TC
from gale.dataplane.host.reply_hook import ReplyCard
from gale.dataplane.inspection import taps
from gale.dataplane.inspection.taps import Reader, Tapped, Taps
from gale.dataplane.listening.directory import Directory
from gale.errors import DataplaneError
from gale.linux.bpf.test_run import run_program
from gale.types import CapturedPacket, PacketFilter, PacketSample
from tests.packet import dsr as direct
from tests.packet.balancer import LO, Balancer
from tests.packet.cases import TCP4, UDP4, every_builder
from tests.packet.dsr import DsrBalancer
from tests.packet.packets import CLIENT, NEIGHBOUR, NODE_A, PUBLIC_MAC, TLS, VIP, FrameBuilder


def tapped(balancer: Balancer) -> Tapped:
    return Tapped(balancer.program, lambda: balancer.maps.directory)


@pytest.fixture
def tap(balancer: Balancer) -> Iterator[Taps]:
    programs = [tapped(balancer)]
    with closing(Taps(lambda: programs)) as opened:
        yield opened
    assert not programs[0].word("tap_until")[0]


async def captured(tap: Taps, wanted: PacketFilter, send: Callable[[], object]) -> list[CapturedPacket]:
    with closing(tap.capture(wanted)) as capture:
        send()
        return capture.take()[0]


def of_client(address: str) -> PacketFilter:
    return PacketFilter(ip_network(address))


@every_builder
async def test_both_legs_of_a_flow_belong_to_its_client(balancer: Balancer, tap: Taps, builder: FrameBuilder) -> None:
    expected = []

    def send() -> None:
        for is_reply, side, frame in (
            (False, balancer.public, builder.from_client("S")),
            (True, balancer.private, builder.from_node("SA")),
            (False, balancer.public, builder.from_client("A", seq=1)),
            (False, balancer.public, builder.from_client("A", seq=1, payload=bytes(1000))),
            (True, balancer.private, builder.from_node("A", seq=1)),
            (True, balancer.private, builder.from_node("A", seq=1, ttl=1)),
        ):
            outcome = side(frame)
            sent = b"" if outcome.verdict == "ttl_expired" else outcome.packet
            expected.append((outcome.verdict, "web", is_reply, bytes(frame)[:224], len(frame), sent[:224], len(sent)))
        balancer.public(builder.from_client("S", client=NEIGHBOUR, sport=40_001))
        assert balancer.private(builder.from_node("SA", dport=40_001)).verdict == "returned"

    packets = await captured(tap, of_client(builder.address(CLIENT)), send)
    assert [verdict for verdict, *_ in expected][::5] == ["opened", "ttl_expired"]
    assert [
        (p.verdict, p.service, p.is_reply, p.before, p.before_length, p.after, p.after_length) for p in packets
    ] == expected
    assert abs(packets[0].time_ns - time.time_ns()) < 60e9


@pytest.mark.parametrize("card", [ReplyCard.OTHER, ReplyCard.PUBLIC])
async def test_a_reply_has_one_record_whether_xdp_forwards_it_or_not(
    balancer: Balancer, tap: Taps, card: ReplyCard
) -> None:
    def send() -> None:
        balancer.public(TCP4.from_client("S"))
        assert balancer.private_in_xdp(TCP4.from_node("SA"), card)
        assert not balancer.private_in_xdp(TCP4.from_node("A", seq=1, ttl=1), card)

    _, reply = await captured(tap, of_client(CLIENT), send)
    assert (reply.verdict, reply.after) == ("returned", bytes(TCP4.to_client("SA")))


@pytest.mark.parametrize("version", direct.VERSIONS)
@pytest.mark.parametrize("method", direct.METHODS, ids=lambda method: method.name)
async def test_direct_server_return(dsr: DsrBalancer, method: direct.Method, version: int) -> None:
    programs = [Tapped(dsr.program, lambda: Directory({}, services=dsr.settings.services))]
    frames = [direct.from_client(direct.ip(version) / direct.tcp(method, flags)) for flags in "SA"]
    tap, sent = Taps(lambda: programs), list[bytes]()
    packets = await captured(tap, PacketFilter(), lambda: sent.extend(dsr.public(frame).packet for frame in frames))
    assert [(p.verdict, p.service, p.after) for p in packets] == [(method.verdict, method.name, one) for one in sent]
    sampling = asyncio.create_task(tap.sample(method.name, 0.05))
    await asyncio.sleep(0)
    for frame in frames:
        dsr.public(frame)
    samples = await sampling
    assert [(sample.opens, sample.length) for sample in samples] == [(opens, len(frames[0]) - 14) for opens in (1, 0)]


@pytest.mark.parametrize(
    ("wanted", "verdicts"),
    [
        (PacketFilter(), "opened opened no_flow opened"),
        (of_client(CLIENT), "opened no_service other_protocol no_flow"),
        (of_client("198.51.100.0/24"), "opened opened no_service other_protocol no_flow"),
        (of_client("0.0.0.0/0"), "opened opened no_service other_protocol no_flow"),
        (of_client("2001:db8::/32"), "opened"),
        (PacketFilter(service="tls"), "opened"),
        (PacketFilter(service="gone"), ""),
        (PacketFilter(verdict="no_service"), "no_service"),
        (PacketFilter(ip_network(NEIGHBOUR), "web"), ""),
    ],
)
async def test_filters(balancer: Balancer, tap: Taps, wanted: PacketFilter, verdicts: str) -> None:
    frames = (
        TCP4.from_client("S"),
        TCP4.from_client("S", client=NEIGHBOUR, dport=TLS),
        TCP4.from_client("S", dport=81),
        Ether(dst=PUBLIC_MAC, src=PUBLIC_MAC) / IP(src=CLIENT, dst=VIP) / ICMP(),
        TCP4.from_client("A", sport=5, options=[IPOption_NOP()] * 4),
        FrameBuilder(6, "udp").from_client(),
    )
    packets = await captured(tap, wanted, lambda: [balancer.public(frame) for frame in frames])
    assert [packet.verdict for packet in packets] == verdicts.split()


@every_builder
async def test_packets_for_the_machine_itself_have_no_payload(
    balancer: Balancer, tap: Taps, builder: FrameBuilder
) -> None:
    frame = bytes(builder.from_client("A", dport=22, payload=b"secret"))
    (packet,) = await captured(tap, PacketFilter(verdict="no_service"), lambda: balancer.public(frame))
    assert (packet.before, packet.before_length, packet.after) == (frame[:-6], len(frame), b"")


async def test_the_marks_of_a_handover_are_replaced(balancer: Balancer, tap: Taps) -> None:
    balancer.public(TCP4.from_client("S"))
    redirected = balancer.public(TCP4.from_client("A")).packet
    too_big = TCP4.from_client("A", payload=bytes(1480))
    too_big[IP].flags = "DF"
    answer = balancer.public(too_big).packet
    balancer.set_node(1, NODE_A, link=VIA_TC, ifindex=LO)
    frames = TCP4.from_client("A"), too_big, TCP4.from_client("A", payload=bytes(1480))
    marked, through_tc = list[bytes](), balancer.table("globals").field("replies_through_tc")

    def send() -> None:
        through_tc[0] = 1
        marked.extend(run_program(balancer.program.public_fd, bytes(frame)).packet for frame in frames)
        through_tc[0] = 0

    packets = await captured(tap, PacketFilter(), send)
    mark = struct.pack("=Q", balancer.program.load_constants["HANDOVER_MARK"])
    assert [frame.startswith(mark) for frame in marked] == [True, False, True]
    assert marked[1] != answer
    assert [packet.after[:12] for packet in packets] == [redirected[:12], answer[:12], redirected[:12]]
    assert (packets[0].verdict, packets[0].after) == ("forwarded", redirected)


async def test_a_capture_is_bounded_and_counts_what_it_misses(balancer: Balancer, tap: Taps) -> None:
    with closing(tap.capture(PacketFilter(verdict="no_flow"))) as capture:
        taken, began_s = 0, time.monotonic()
        for _ in range(20):
            run_program(balancer.program.public_fd, bytes(TCP4.from_client("A")), 5_000)  # gale leaves it unchanged.
            await asyncio.sleep(0.01)
            taken += len(capture.take()[0])
        assert 448 + 300 < taken <= 448 + 2_000 * (time.monotonic() - began_s) + 40
        assert capture.matched == 100_000


def test_the_kernel_switches_the_tap_off_by_itself(balancer: Balancer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taps, "DEADLINE_S", 0.1)
    programs = [tapped(balancer)]
    with closing(Reader(lambda: programs, 0, PacketFilter())) as reader:
        reader.poll()
        time.sleep(0.2)
        assert balancer.public(TCP4.from_client("S")).verdict == "opened"
        assert not programs[0].word("tap_until")[0]
        assert (reader.poll(), reader.notes) == ([], ["gale-lb has paused, and packets of that time are missing"])


async def test_a_capture_ends_without_its_caller(balancer: Balancer, tap: Taps, monkeypatch) -> None:
    monkeypatch.setattr(taps, "ABANDONED_S", 0.1)
    captures = [tap.capture(PacketFilter()) for _ in taps.CAPTURING]
    with pytest.raises(DataplaneError, match="4 captures of packets are running here already"):
        tap.capture(PacketFilter())
    await asyncio.sleep(0.3)
    assert not any(capture.is_open for capture in captures)
    assert not tapped(balancer).word("tap_until")[0]
    tap.capture(PacketFilter())


async def test_a_quiet_site_gives_every_forwarded_packet_to_each_reader(balancer: Balancer, tap: Taps) -> None:
    with closing(tap.capture(PacketFilter())) as capture:
        samplings = [asyncio.create_task(tap.sample(service, 0.05)) for service in ("", "tls")]
        await asyncio.sleep(0)
        balancer.public(UDP4.from_client(payload=bytes(100)))
        balancer.private(UDP4.from_node())
        balancer.public(TCP4.from_client("A"))
        balancer.public(TCP4.from_client("S", dport=81))
        balancer.public(FrameBuilder(6, "tcp").from_client("S", dport=TLS))
        tls = PacketSample(FrameBuilder(6).address(CLIENT), "tls", 60, False, True, 1)
        web = PacketSample(CLIENT, "web", 128, False, True, 1), PacketSample(CLIENT, "web", 28, True, False, 1)
        assert await asyncio.gather(*samplings) == [[*web, tls], [tls]]
        assert len(capture.take()[0]) == 4


async def test_samples_of_bursts_are_few_and_unbiased(dsr: DsrBalancer) -> None:
    """One client sends early in each burst, another one late, and a third one opens a few connections in between."""
    programs = [Tapped(dsr.program, lambda: Directory({}, services=dsr.settings.services))]
    plan = {"198.51.100.1": ("A", 20_000), "198.51.100.2": ("S", 5), "198.51.100.3": ("A", 20_000)}
    frames = {
        client: bytes(direct.from_client(direct.ip(4, src=client) / direct.tcp(direct.L2, flags)))
        for client, (flags, _) in plan.items()
    }
    sampling, bursts = asyncio.create_task(Taps(lambda: programs).sample("", 1.5)), 0
    end_s = time.monotonic() + 1.2
    while time.monotonic() < end_s:
        await asyncio.sleep(random.uniform(0.001, 0.03))
        for client, (_, times) in plan.items():
            run_program(dsr.program.public_fd, frames[client], times)
        bursts += 1
    samples = await sampling
    estimates = Counter[str]()
    for sample in samples:
        estimates[sample.client] += sample.weight
    assert len(samples) < 5_000 * 1.5
    assert estimates["198.51.100.2"] == 5 * bursts
    for client in ("198.51.100.1", "198.51.100.3"):
        assert estimates[client] == pytest.approx(20_000 * bursts, rel=0.2)
