"""Test the messages with which a load balancer tells the others about its SYN cookies, frame by frame."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Ether

from gale.dataplane.flows.client_resets import ClientResets, Destination, stale_acks
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pending_cookies import PROMPT_AT_S, PendingCookies
from gale.dataplane.inspection.taps import Tapped, Taps
from gale.dataplane.listening.local_addresses import mac_number
from gale.dataplane.programs.program import RESET_PROGRAM
from gale.dataplane.settings import Splicing
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from gale.linux.netlink import attach
from gale.types import PacketFilter
from tests.packet.cases import every_tcp
from tests.packet.floating import FLOATING, TCP4, SyncingBalancer
from tests.packet.mirror_rig import HOLDER, MEMBERS, STANDBY, Rig, connected, synack
from tests.packet.network import namespace
from tests.packet.packets import PUBLIC_MAC, SPORT, FrameBuilder
from tests.support.timeouts import WAIT_S

XDP_PASS, XDP_TX, TC_REDIRECT = 2, 3, 7
ETH_P_ALL, SOL_PACKET, PACKET_AUXDATA, PACKET_IGNORE_OUTGOING = 3, 263, 8, 23


@pytest.fixture(scope="module")
def loaded_rig(bpf: None) -> Iterator[tuple[Rig, str]]:
    """One set of programs receives its own messages, which saves the time for loading another."""
    listeners = (replace(one, cookies=Splicing.COOKIES_ALWAYS) for one in FLOATING.listeners if one.protocol == "tcp")
    balancer = SyncingBalancer(replace(FLOATING, listeners=tuple(listeners)))
    uplink = balancer.table("uplink")[0]
    uplink.mac = mac_number(bytes.fromhex(PUBLIC_MAC.replace(":", "")))
    balancer.table("uplink")[0] = uplink
    yield from connected(balancer, balancer)


@pytest.fixture
def rig(loaded_rig: tuple[Rig, str]) -> Iterator[Rig]:
    rig, name = loaded_rig
    rig.holder.hold()
    for table in ("pending_cookies", "floods"):
        rig.holder.table(table).clear()
    with namespace(name):
        rig.sending.update(HOLDER, {STANDBY: rig.receiving.invite(HOLDER)}, MEMBERS)
        rig.messages()
        yield rig


def answer_syn(rig: Rig, builder: FrameBuilder, port: int = SPORT) -> TCP:
    """Return the SYN/ACK that leaves TC."""
    program = rig.holder.program
    passed = run_program(program.public_fd, bytes(builder.from_client("S", sport=port, seq=99, payload=b"")))
    sent = run_program(program.fds[RESET_PROGRAM], passed.packet)
    assert (passed.returned, sent.returned) == (XDP_PASS, TC_REDIRECT)
    assert sent.packet == passed.packet[:-8], "the secret mark must not leave"
    return Ether(sent.packet)[TCP]


@every_tcp
def test_a_capture_has_the_cookie_without_its_mark(rig: Rig, builder: FrameBuilder) -> None:
    programs = [Tapped(rig.holder.program, lambda: rig.holder.maps.directory)]

    async def run() -> None:
        with closing(Taps(lambda: programs).capture(PacketFilter())) as capture:
            sent = bytes(answer_syn(rig, builder))
            (packet,), _ = capture.take()
        assert (packet.verdict, packet.after[-len(sent) :]) == ("cookie_sent", sent)
        assert packet.after_length == len(packet.after)

    asyncio.run(run())


@every_tcp
def test_only_the_holder_prompts_the_client_and_only_a_few_times(
    rig: Rig, builder: FrameBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    balancer, pending, frames = rig.standby, rig.standby.table("pending_cookies"), []
    cookie = answer_syn(rig, builder).seq
    pending.clear()
    assert rig.deliver(*rig.messages()) == "flow_mirrored"
    assert not rig.receiving.unusable
    monkeypatch.setattr(ClientResets, "send", lambda _, frame: frames.append(Ether(frame)))
    later = jiffies.now() + jiffies.ticks(PROMPT_AT_S[-1] + 1)
    monkeypatch.setattr(jiffies, "now", lambda: later)
    cookies = PendingCookies(FlowTables(balancer.program, balancer.maps, balancer.settings))
    balancer.table("leases").clear()
    cookies.prompt()
    assert not frames
    balancer.hold()
    for _ in range(10):
        cookies.prompt()
    keepalives = [(frame.dport, frame.seq, frame.ack) for frame in frames if frame.src == PUBLIC_MAC]
    assert keepalives == [(SPORT, cookie, 100)] * len(PROMPT_AT_S)
    assert not pending.items()


def test_a_cookie_is_forgotten_once_a_node_accepts_its_connection(rig: Rig) -> None:
    program, pending = rig.holder.program, rig.holder.table("pending_cookies")
    cookie = answer_syn(rig, TCP4, 5_000).seq
    (message,) = rig.messages()
    run_program(program.public_fd, bytes(TCP4.from_client(sport=5_000, seq=100, ack=cookie + 1, payload=b"")))
    assert len(pending) == 1
    reply = synack(TCP4, 5_000)
    reply[TCP].remove_payload()
    run_program(program.private_fd, bytes(6) + bytes(reply)[6:])
    assert rig.deliver(message) == "flow_mirrored"
    assert not pending.items()


@pytest.mark.parametrize("is_stripped", [False, True])
def test_a_vlan_tag_reaches_the_client_and_the_standby(rig: Rig, is_stripped: bool) -> None:
    """The frame really arrives on the public interface, because only then does the kernel take its tag out."""
    program, pending = rig.holder.program, rig.holder.table("pending_cookies")
    syn, tag = bytes(TCP4.from_client("S", sport=6_000, payload=b"")), bytes.fromhex("81000007")
    frame = marked = run_program(program.public_fd, syn[:12] + tag + syn[12:]).packet
    attach.attach_filter("lo", program.fds[RESET_PROGRAM], RESET_PROGRAM)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as public:
        public.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        public.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        public.bind(("lo", ETH_P_ALL))
        public.settimeout(WAIT_S)
        public.send(marked[:12] + is_stripped * bytes.fromhex("81000009") + marked[12:])
        while frame.endswith(marked[-8:]):
            frame, ((_, _, details),), *_ = public.recvmsg(200, 100)
    assert frame == marked[:12] + marked[16:-8]
    assert int.from_bytes(details[16:18], "little") == 7
    pending.clear()
    rig.deliver(*rig.messages())
    ((_, cookie),) = pending.entries()
    assert stale_acks(cookie.path, Destination(bytes(16), 80), (0, 0))[0][:16] == marked[:16]


def test_the_cookies_of_a_flood_leave_from_xdp(rig: Rig) -> None:
    syn = bytes(TCP4.from_client("S", payload=b""))
    actions = [run_program(rig.holder.program.public_fd, syn).returned for _ in range(300)]
    assert (set(actions[:128]), set(actions[200:])) == ({XDP_PASS}, {XDP_TX})


def test_a_frame_with_a_wrong_mark_is_left_alone(rig: Rig) -> None:
    program = rig.holder.program
    marked = run_program(program.public_fd, bytes(TCP4.from_client("S", payload=b""))).packet
    assert run_program(program.fds[RESET_PROGRAM], marked[:-1] + bytes([marked[-1] ^ 1])).returned != TC_REDIRECT
    assert not rig.messages()
