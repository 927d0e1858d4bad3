"""Tests gale-ctl capture over real gRPC, with data planes that have prepared packets."""

import asyncio
import io
import shutil
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.cli.subcommands.capture import Recording
from gale.cli.wording import Wording
from gale.rpc.client import ask
from gale.rpc.management.capture import CaptureMethods
from gale.rpc.v1 import api_pb2 as pb
from gale.types import CapturedPacket, PacketFilter
from tests.rpc.box import ADDRESS, GONE, Box, load_balancer
from tests.rpc.ctl import ctl, run_ctl
from tests.support.timeouts import eventually

MACS = Ether(src="02:00:00:00:00:01", dst="02:00:00:00:00:02")
BEFORE = bytes(MACS / IP(src="198.51.100.7", dst="192.0.2.80") / TCP(sport=40_000, dport=80, seq=5))
AFTER = bytes(MACS / IP(src="10.0.0.1", dst="10.0.0.11") / TCP(sport=1_234, dport=8_080, seq=5))
OPENED = CapturedPacket(1_700_000_000_123_456_789, "opened", "default", False, BEFORE, 54, AFTER, 54)
BANNED = replace(OPENED, time_ns=OPENED.time_ns + 1, verdict="banned", after=b"", after_length=0)


@dataclass
class PreparedCapture:
    """A PreparedCapture returns its packets once, and has missed three others. With `lapses`, it then ends."""

    packets: list[CapturedPacket]
    lapses: bool = False
    is_open: bool = True
    filters: list[PacketFilter] = field(default_factory=list)

    def start(self, wanted: PacketFilter) -> "PreparedCapture":
        self.filters.append(wanted)
        self.is_open, self.matched, self._waiting = True, len(self.packets) + 3, self.packets
        return self

    def take(self) -> tuple[list[CapturedPacket], list[str]]:
        packets, self._waiting = self._waiting, []
        self.is_open &= not (self.lapses and len(self.filters) == 1)
        return packets, []

    def close(self) -> None:
        self.is_open = False


def prepare(box: Box, *packets: CapturedPacket, lapses: bool = False) -> PreparedCapture:
    capture = PreparedCapture(list(packets), lapses)
    box.dataplane.capture = capture.start  # type: ignore[method-assign]
    return capture


def events(box: Box) -> list[tuple[str, str, str]]:
    return [(one.subject, one.before, one.who) for one in box.consensus.state.transitions if one.after == "captured"]


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    async with load_balancer((ADDRESS, GONE)) as box:
        await eventually(lambda: box.consensus.state.shared.services)
        yield box


async def test_lines_of_two_load_balancers_and_one_event(box: Box) -> None:
    async with load_balancer((ADDRESS, GONE), GONE) as other:
        await other.announced_to(box)
        await eventually(lambda: other.consensus.state.shared.services)
        captures = prepare(box, BANNED), prepare(other, OPENED)
        done = await run_ctl(box, "capture --client 198.51.100.0/24 --service default --duration 300ms", code=0)
    assert [" ".join(line.split()[2:]) for line in done.stdout.splitlines()] == [
        "default opened before 198.51.100.7:40000 > 192.0.2.80:80 tcp [S] seq 5 length 0",
        "default opened after 10.0.0.1:1234 > 10.0.0.11:8080 tcp [S] seq 5 length 0",
        "default banned before 198.51.100.7:40000 > 192.0.2.80:80 tcp [S] seq 5 length 0",
    ]
    assert done.stderr.splitlines()[1:] == ["2 packets captured, 6 missed: narrow the filter to miss fewer"]
    for capture in captures:
        assert ([str(wanted.clients) for wanted in capture.filters], capture.is_open) == (["198.51.100.0/24"], False)
    ((subject, before, who),) = events(box)
    assert (subject, before, events(other)) == ("client 198.51.100.0/24", "packets of service default", [])
    assert who.endswith(" at 127.0.0.1")


async def test_a_call_for_one_load_balancer_is_an_event_too(box: Box) -> None:
    prepare(box)
    await ask(box.api, "CapturePackets", pb.CapturePacketsRequest(here=True, verdict="banned"), 3)
    await eventually(lambda: events(box) == [("traffic", "packets with verdict banned", "somebody at 127.0.0.1")])


@pytest.mark.skipif(not shutil.which("tcpdump"), reason="needs tcpdump")
async def test_tcpdump_opens_the_file(box: Box, tmp_path: Path) -> None:
    prepare(box, OPENED, BANNED, BANNED)
    output = await ctl(box, "capture --count 2 -w", file := tmp_path / "a.pcapng")
    assert output.count("not capturing: ") == 1
    assert file.stat().st_mode & 0o777 == 0o600
    command = ["tcpdump", "-ttnr", "-"]
    read = (await asyncio.to_thread(subprocess.check_output, command, input=file.read_bytes())).decode()
    sources = "198.51.100.7.40000", "10.0.0.1.1234", "198.51.100.7.40000"
    assert [line.split()[:3] for line in read.splitlines()] == [["1700000000.123456", "IP", one] for one in sources]


async def test_an_interruption_is_reported(box: Box) -> None:
    prepare(box, OPENED, lapses=True)
    output = await ctl(box, "capture --count 2")
    assert "the capture has started again, and packets before now are missing" in output
    assert "2 packets captured, at least 6 missed" in output


def test_a_gap_is_not_counted_as_no_loss() -> None:
    recording = Recording(io.BytesIO(), False, Wording({}), 10)
    for _ in range(2):
        recording.add(pb.CapturePacketsResponse(load_balancers=[pb.CapturedPackets(address="lb", started=True)]))
    assert recording.summary == "0 packets captured, an unknown number missed"


async def test_an_older_load_balancer_is_named(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(CaptureMethods, "CapturePackets")
    async with load_balancer((ADDRESS, GONE), GONE) as other:
        await other.announced_to(box)
        prepare(box, OPENED)
        assert "not capturing: its version cannot capture packets: upgrade it" in await ctl(box, "capture --count 1")


async def test_mistakes(box: Box) -> None:
    prepare(box)
    for options, complaint in (
        ("--client nobody", "client 'nobody': write e.g."),
        ("--client 198.51.100.7:40000", "without a port"),
        ("--service shop", "no service is called shop"),
        ("--verdict dropped", "no verdict is called 'dropped'"),
        ("--duration soon", "write e.g."),
        ("-w /no/such/folder/file", "it cannot be written: No such file"),
        ("-w /dev/full", "it cannot be written: No space left"),
    ):
        done = await run_ctl(box, f"capture {options}", code=(1, 2))
        (line,) = done.output.splitlines()
        assert complaint in line
