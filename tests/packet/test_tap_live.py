"""Test the taps with real sockets: on every path, each packet of a service has exactly one record."""

import asyncio
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from ipaddress import ip_network

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.core.flows.captured_frames import describe
from gale.core.forwarding.plan import SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.inspection.taps import Taps
from gale.linux.bpf.headers import Action, verdicts
from gale.types import CapturedPacket, PacketFilter, PacketSample
from tests.packet import spliced
from tests.packet.balancer import wipe
from tests.packet.live import (
    SETTINGS,
    SLOTS,
    WEB,
    WEB_ON_NODES,
    assert_forwards,
    datagrams,
    exchange,
    sent_by_xdp,
    started,
    verdicts_since,
    with_private_card,
)
from tests.packet.machine import MAIL, NAMES, SITE, Machine, run_scenario
from tests.packet.network import CLIENT, NODE, PRIVATE, PRIVATE6, PUBLIC, Network, one_arm
from tests.packet.restarts import OpenConnections, until
from tests.packet.tun import NAME, tunnel

pytestmark = pytest.mark.thorough("loads the programs many times")

DATA = bytes(20_000)
PASSED = {verdict.name for verdict in verdicts() if verdict.action is Action.PASS}


def watched(
    dataplane: BpfDataplane, traffic: Callable[[], object], wanted: PacketFilter | None = None
) -> tuple[list[CapturedPacket], list[PacketSample]]:
    """Capture and sample some traffic. Without a filter, check the result against the counters."""

    async def run() -> tuple[list[CapturedPacket], list[PacketSample]]:
        with closing(Taps(lambda: [dataplane.tapped])) as taps:
            capture = taps.capture(wanted or PacketFilter())
            sampling = asyncio.create_task(taps.sample(wanted.service if wanted else "", 60))
            await asyncio.sleep(0)
            before = dataplane.verdicts()
            await asyncio.to_thread(traffic)
            await asyncio.sleep(0.3)  # The last ACKs may be delayed.
            counted = {name: count for name, count in verdicts_since(dataplane, before).items() if name not in PASSED}
            packets, notes = capture.take()
        assert (capture.matched, notes) == (len(packets), [])
        if wanted is None:
            assert Counter(packet.verdict for packet in packets if packet.verdict not in {*PASSED, "reset"}) == counted
        return packets, await sampling

    packets, samples = asyncio.run(run())
    mark = struct.pack("=Q", dataplane.tapped.program.load_constants["HANDOVER_MARK"])
    assert not any(mark[1:] in packet.before + packet.after for packet in packets)
    return packets, samples


@contextmanager
def arranged(net: Network, kind: str, hook: str) -> Iterator[tuple[Network, BpfDataplane]]:
    settings = replace(SETTINGS, hook=hook)
    with ExitStack() as stack:
        if kind == "one interface":
            net = stack.enter_context(one_arm())
            settings = replace(settings, public_interface="arm", private_interface="arm")
        elif kind == "tunnel":
            stack.enter_context(tunnel(net))
            settings = replace(settings, private_interface=NAME)
        elif kind == "replies in XDP":
            with_private_card(net)
        net.offload(net.client, "tx", "on" if hook == "tc" else "off")
        yield net, stack.enter_context(closing(started(net, settings)))


@pytest.mark.parametrize(
    ("kind", "hook"),
    [
        *(("two interfaces", hook) for hook in ("xdp", "tc")),
        *(
            pytest.param(kind, hook, marks=pytest.mark.release("more of the same"))
            for kind in ("one interface", "tunnel")
            for hook in ("xdp", "tc")
        ),
        ("replies in XDP", "xdp"),
    ],
)
def test_every_packet_has_one_record(net: Network, kind: str, hook: str) -> None:
    with arranged(net, kind, hook) as (net, dataplane):

        def traffic() -> None:
            assert_forwards(net, DATA, 4, 100)
            assert datagrams(net, PUBLIC, 1, 2000) == 1

        packets, samples = watched(dataplane, traffic)
        assert kind != "replies in XDP" or sent_by_xdp(net) > 10
    syn, synack = (Ether(packet.before) for packet in packets[:2])
    to_node, to_client = (Ether(packet.after) for packet in packets[:2])
    ends = [(frame[IP].src, frame[IP].dst, str(frame[TCP].flags)) for frame in (syn, to_node, synack, to_client)]
    assert ends == [(CLIENT, PUBLIC, "S"), (PRIVATE, NODE, "S"), (NODE, PRIVATE, "SA"), (PUBLIC, CLIENT, "SA")]
    assert [packet.is_reply for packet in packets] == [packet.verdict == "returned" for packet in packets]
    if (kind, hook) == ("two interfaces", "tc"):
        assert any(packet.after_length > 2_000 for packet in packets if not packet.is_reply), "none was merged"
    assert len(samples) == sum(packet.verdict not in PASSED for packet in packets)
    assert sum(sample.opens for sample in samples) == 5
    assert len({sample.client for sample in samples}) == 2
    assert 2 * len(DATA) < sum(sample.length for sample in samples if sample.is_reply) < 3 * len(DATA)


@pytest.mark.parametrize("hook", ["xdp", "tc"])
def test_a_reset_follows_the_segment_without_a_flow(net: Network, hook: str) -> None:
    with arranged(net, "two interfaces", hook) as (net, dataplane), net.connection() as (client, _):
        wipe(dataplane.tapped.program.maps, "flows")
        packets, _ = watched(dataplane, lambda: client.send(b"x"), PacketFilter(ip_network(CLIENT)))
        port = client.getsockname()[1]
    assert [(packet.verdict, bool(packet.before), bool(packet.after)) for packet in packets] == [
        ("no_flow", True, False),
        ("reset", False, True),
    ]
    assert describe(packets[1].after).startswith(f"{PUBLIC}:{WEB} > {CLIENT}:{port} tcp [R]")


def test_server_names_and_the_hairpin(net: Network) -> None:
    with spliced.spliced_site(net) as site:

        def connect() -> None:
            for service in ("named", "binary", "cookies"):
                with site.connection(service) as (client, server):
                    server.sendall(b"x")
                    assert client.recv(1) == b"x"

        packets, samples = watched(site.dataplane, connect, PacketFilter(service="binary"))
        assert {"cookie_sent", "opened", "returned"} <= {packet.verdict for packet in packets}
        assert {packet.service for packet in packets if packet.verdict in ("opened", "returned")} == {"binary"}
        assert [sample.service for sample in samples if sample.opens] == ["binary"]
        _, samples = watched(site.dataplane, connect)
        assert [sample.service for sample in samples if sample.opens] == ["named", "binary", "cookies"]


def test_a_client_and_a_server_on_the_load_balancer(net: Network) -> None:
    with closing(started(net)) as dataplane:
        here = replace(net, client=net.balancer)
        _, samples = watched(dataplane, lambda: exchange(here, DATA))
        assert {(sample.opens, sample.is_reply) for sample in samples} == {(True, False), (False, False), (False, True)}
        spliced.Site(net, dataplane, {}).add_node(2, PRIVATE, PRIVATE6)
        dataplane.perform(SetSlots("web", b"\2\0" * SLOTS))

        def connect() -> None:
            with replace(net, node=net.balancer).listen(WEB_ON_NODES, address=PRIVATE), net.connect(WEB):
                pass

        packets, samples = watched(dataplane, connect)
        assert [packet.verdict for packet in packets[:3]] == ["opened", "returned", "forwarded"]
        assert {sample.client for sample in samples} == {CLIENT}


def test_switching_loses_nothing_and_a_capture_continues_in_new_programs(net: Network) -> None:
    run_scenario(net, switch_and_replace)


async def switch_and_replace(machine: Machine) -> None:
    await machine.start(SITE, NAMES)
    connections, stop = OpenConnections(machine.net, machine.stack), threading.Event()

    def traffic() -> None:
        while not stop.wait(0.01):
            connections.assert_alive()

    sending = asyncio.create_task(asyncio.to_thread(traffic))
    programs, notes = machine.plane.inspection, list[str]()
    try:
        for _ in range(30):
            await machine.plane.sample_packets("", 0.005)
            await asyncio.sleep(0.005)
        assert machine.plane.inspection is programs
        capture = machine.plane.capture(PacketFilter(service="dns"))

        def is_replaced() -> bool:
            notes.extend(capture.take()[1])
            return machine.plane.settled and machine.plane.inspection is not programs

        machine.commit(SITE, NAMES, replace(MAIL, log=True))
        await until(machine.plane, is_replaced)
        await asyncio.sleep(0.1)
        is_replaced()
        await asyncio.sleep(0.2)
        assert {packet.service for packet in capture.take()[0]} == {"dns"}
        assert notes == ["the programs were replaced, and packets of that moment may be missing"]
    finally:
        stop.set()
        await sending
