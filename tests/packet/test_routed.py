"""Test routed addresses: clients reach every load balancer, and each opens flows with a source that it holds."""

import asyncio
import struct
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.flows.sources import number_sources, source_key, write_sources
from gale.dataplane.settings import DataplaneSettings
from gale.lb.floating.flow_reports import KEPT_MS, ReportRouter
from gale.types import FlowChoice
from tests.packet.balancer import SETTINGS
from tests.packet.cases import TCP4, TCP6, UDP4
from tests.packet.floating import SyncingBalancer, adopt, flow_admin
from tests.packet.packets import SIX, SPORT, VIP, FrameBuilder

SOURCES = ("10.0.0.50", "2001:db8:1::50"), ("10.0.0.51", "2001:db8:1::51")
ROUTED = replace(
    SETTINGS,
    floating=(
        FloatingAddress((VIP, SIX[VIP]), SOURCES[0], routed=True),
        FloatingAddress((), SOURCES[1], routed=True),
    ),
)
S = 1_000_000_000

every_builder = pytest.mark.parametrize("builder", [TCP4, TCP6, UDP4], ids=["TCP-IPv4", "TCP-IPv6", "UDP"])

pytestmark = pytest.mark.thorough("builds of its own")


class Routed(SyncingBalancer):
    """A Routed is a load balancer with routed floating addresses, whose leases the tests can set."""

    def __init__(self, settings: DataplaneSettings) -> None:
        super().__init__(settings)
        self.addresses = AddressAnnouncer(settings, self.program.maps)

    def reset(self) -> None:
        super().reset()
        write_sources(self.program.maps["sources"], self.settings, None)  # `sharing` reads them when it is created.

    def hold(self, *indexes: int) -> None:
        """Hold exactly these floating addresses, as if they had been acquired long ago."""
        for index in range(len(SOURCES)):
            self.addresses.serve(index, 1 << 40 if index in indexes else 0)
            since = struct.pack("=2Q", (1 << 40) * 1_000_000 if index in indexes else 0, 0)
            self.table("leases").update(index + 1, since)

    def expect_flow_updates(self, seconds: float) -> None:
        """Set for how long flows of other load balancers may still be missing."""
        self.addresses._awaited_until_ns = time.monotonic_ns() + round(seconds * S)
        self.addresses._moved = 0
        self.addresses._write_routing()


Pair = tuple[Routed, Routed]


@pytest.fixture(scope="module")
def programs(bpf: None) -> Iterator[Pair]:
    pair = Routed(ROUTED), Routed(replace(ROUTED, listeners=ROUTED.listeners[::-1], floating=ROUTED.floating[::-1]))
    yield pair
    for balancer in pair:
        balancer.addresses.close()


@pytest.fixture
def pair(programs: Pair) -> Pair:
    """Provide two load balancers that hold one source each, and number their listeners and sources differently."""
    for balancer in programs:
        balancer.reset()
        balancer.expect_flow_updates(0)
        balancer.hold(0)
    return programs


def source(pair_member: int, builder: FrameBuilder) -> str:
    return SOURCES[pair_member][builder.version == 6]


def replicate(sender: Routed, receiver: Routed) -> list[int]:
    """Pass on the changed flows, and return for each batch how many of them were refused."""
    return adopt(receiver, sender.exported())


@every_builder
def test_a_flow_opens_with_the_source_that_is_held_here(pair: Pair, builder: FrameBuilder) -> None:
    for number, balancer in enumerate(pair):
        opened = balancer.public(builder.from_client("S"))
        opened.must_be("opened", builder.to_node("S", source=source(number, builder)))


@every_builder
def test_another_load_balancer_continues_a_flow(pair: Pair, builder: FrameBuilder) -> None:
    first, second = pair
    first.establish(builder, source=source(0, builder))
    assert replicate(first, second) == [0]
    packet = builder.from_client("A", seq=2, ack=10)
    second.public(packet).must_be("forwarded", builder.to_node("A", source=source(0, builder), seq=2, ack=10))


@every_builder
def test_replies_follow_a_source_that_moves(pair: Pair, builder: FrameBuilder) -> None:
    first, second = pair
    first.establish(builder, source=source(0, builder))
    replicate(first, second)
    second.hold(0, 1)
    assert second.private(builder.from_node(to=source(0, builder), seq=10, ack=2)).verdict == "returned"


@pytest.mark.parametrize("has_older_versions", [False, True])
def test_a_client_proves_its_flow_through_another_load_balancer(pair: Pair, has_older_versions: bool) -> None:
    """The source has moved, but the router still sends the client to its former holder."""
    first, second = pair
    for balancer in pair:
        balancer.sharing.set_cluster(range(0), has_older_versions)
    first.establish(TCP4, source=source(0, TCP4))
    replicate(first, second)
    first.hold(1)
    second.hold(1)
    first.idle(1)
    reply = TCP4.from_node(to=source(0, TCP4), seq=7_000, ack=1 << 30, payload=b"data")
    assert second.private(reply).verdict == ("returned" if has_older_versions else "client_probed")
    first.public(TCP4.from_client(seq=1 << 30, ack=7_000))
    assert replicate(first, second) == ([] if has_older_versions else [0])
    assert second.private(reply).verdict == "returned"


@pytest.mark.parametrize("obstacle", ["a fresh timestamp", "the holder's copy"])
def test_the_first_answer_to_a_probe_is_reported_after_a_move(pair: Pair, obstacle: str) -> None:
    """Linux ignores further probes for 500 ms, so a connection whose first answer is missed pauses for 1.7 seconds."""
    first, second = pair
    for balancer in pair:
        balancer.sharing.set_cluster(range(0), False)
    first.establish(TCP4, source=source(0, TCP4))
    replicate(first, second)
    if obstacle != "a fresh timestamp":
        first.idle(1)
    time.sleep(0.02)  # The move has to come at least one jiffy after the last packet.
    for balancer in pair:
        balancer.addresses.expect_flow_updates()
        balancer.hold(1)
    reply = TCP4.from_node(to=source(0, TCP4), seq=7_000, ack=5_000, payload=b"data")
    assert second.private(reply).verdict == "client_probed"
    first.public(TCP4.from_client(seq=5_000, ack=7_000))
    if obstacle == "the holder's copy":
        assert adopt(first, second.exported(everything=True)) == [0]
    replicate(first, second)
    assert second.private(reply).verdict == "returned"


def test_a_client_ends_an_outdated_flow_through_another_load_balancer(pair: Pair) -> None:
    first, second = pair
    first.establish(TCP4, source=source(0, TCP4))
    replicate(first, second)
    foreign = TCP4.from_node(to=source(0, TCP4), seq=7_000, ack=1 << 30, payload=b"data")
    assert first.private(foreign).verdict == "client_probed"
    second.public(TCP4.from_client("R", seq=0))
    replicate(second, first)
    assert "ended" in first.returns.entries()[0].flags


def test_a_retransmission_does_not_make_the_next_reply_wait_for_a_report(pair: Pair) -> None:
    """The client's segments pass another load balancer, so the holder sees only the node's."""
    first, _ = pair
    first.establish(TCP4, source=source(0, TCP4))
    for seq, ack in ((10, 2), (14, 2), (10, 2), (18, 500)):
        first.idle(2)
        reply = TCP4.from_node(to=source(0, TCP4), seq=seq, ack=ack, payload=b"data")
        assert first.private(reply).verdict == "returned"


def test_a_syn_over_an_ended_copy_opens_a_flow_with_the_own_source(pair: Pair) -> None:
    first, second = pair
    first.establish(TCP4, source=source(0, TCP4))
    for _ in range(2):
        replicate(first, second)
        first.public(TCP4.from_client("R", seq=2))
    second.public(TCP4.from_client("S", seq=1 << 20)).must_be(
        "opened", TCP4.to_node("S", source=source(1, TCP4), seq=1 << 20)
    )


def test_datagrams_through_another_load_balancer_keep_a_flow_alive(pair: Pair) -> None:
    first, second = pair
    first.establish(UDP4, source=source(0, UDP4))
    first.sharing.set_cluster(range(SPORT, SPORT + 100), False)
    second.sharing.set_cluster(range(2_000, 2_100), False)
    second.holders[2] = 0x020000000909
    for _ in range(4):
        replicate(second, first)
        replicate(first, second)
        for balancer in pair:
            balancer.idle(100)
        assert second.public(UDP4.from_client()).verdict == "forwarded"


@pytest.mark.parametrize("is_replicated", [True, False])
def test_a_udp_flow_that_misses_the_move_of_its_source_opens_again(pair: Pair, is_replicated: bool) -> None:
    first, _ = pair
    first.establish(UDP4, source=source(0, UDP4))
    if is_replicated:
        first.exported()
    first.hold(0, 1)
    assert first.public(UDP4.from_client()).verdict == "forwarded"
    first.hold(1)
    verdict, number = ("forwarded", 0) if is_replicated else ("opened", 1)
    first.public(UDP4.from_client()).must_be(verdict, UDP4.to_node(source=source(number, UDP4)))


def test_a_late_flow_does_not_take_the_port_of_one_on_the_new_holder(pair: Pair) -> None:
    first, second = pair
    first.establish(TCP4, source=source(0, TCP4))
    late = first.exported()
    first.hold()
    second.hold(1)
    other = "198.51.100.8"
    assert second.public(TCP4.from_client("S", seq=1, client=other)).verdict == "opened"
    second.private(TCP4.from_node("SA", to=source(0, TCP4), dport=SPORT, seq=9, ack=2))
    second.public(TCP4.from_client("A", seq=2, ack=10, client=other))
    assert adopt(second, late) == [1]
    assert [flow.client for flow in second.returns.entries()] == [other]


def test_a_flow_is_counted_where_its_replies_arrive(pair: Pair) -> None:
    def counted() -> list[int]:
        counts = []
        for balancer in pair:
            with flow_admin(balancer) as admin:
                counts.append(sum(asyncio.run(admin.count(FlowChoice())).values()))
        return counts

    first, second = pair
    first.establish(TCP4, source=source(0, TCP4))
    replicate(first, second)
    assert counted() == [1, 0]
    first.hold()
    second.hold(0, 1)
    assert counted() == [0, 1]


def test_without_a_source_no_flow_opens(pair: Pair) -> None:
    first, _ = pair
    first.hold()
    first.table("leases").update(1, struct.pack("=2Q", 1, 0))
    assert first.public(TCP4.from_client("S")).verdict == "not_held"


def test_an_unknown_flow_is_awaited_while_updates_are_expected(pair: Pair) -> None:
    first, _ = pair
    assert first.public(TCP4.from_client("A")).verdict == "no_flow"
    first.expect_flow_updates(60)
    assert first.public(TCP4.from_client("A")).verdict == "flow_awaited"
    assert first.public(TCP4.from_client("S")).verdict == "opened"


def test_an_unknown_flow_is_not_reset_once_the_lease_is_no_longer_renewed(pair: Pair) -> None:
    first, _ = pair
    first.table("leases").update(1, struct.pack("=2Q", time.monotonic_ns() + S // 10, 0))
    assert first.public(TCP4.from_client("A")).verdict == "flow_awaited"


def test_a_source_keeps_its_number() -> None:
    first = number_sources([b"a", b"b"], {}, 128)
    assert first == {1: 0, 2: 1}
    assert number_sources([b"c", b"b"], {1: b"a", 2: b"b"}, 128) == {2: 1, 3: 0}
    assert number_sources([b"c", b"b"], {1: b"a", 2: b"b"}, 3) == {2: 1, 1: 0}, "flows of a are given up"


def test_the_flows_of_a_source_that_loses_an_ip_version_stay_with_its_table(pair: Pair) -> None:
    first, _ = pair
    table, edited = first.program.maps["sources"], replace(ROUTED.floating[0], source=SOURCES[0][:1])
    write_sources(table, replace(ROUTED, listeners=(), floating=(ROUTED.floating[1], edited)), table)
    assert [table[number].floating for number in (1, 2, 3)] == [2, 1, 2]
    table.update(3, bytes(len(table.lookup(3))))


def test_reports_go_only_to_the_holder_until_that_is_in_doubt(pair: Pair) -> None:
    """`second` forwards clients of both sources, and holds one of them."""
    first, second = pair
    for builder in (TCP4, TCP6):
        first.establish(builder, source=source(0, builder))
    replicate(first, second)
    second.idle(1)
    second.public(TCP4.from_client(seq=1 << 30, ack=7_000))
    second.public(TCP6.from_client("R", seq=2))
    second.establish(UDP4, source=source(1, UDP4))
    router, holders = ReportRouter(), {source_key(SOURCES[0]): "first"}
    assert not list(router.set_holders(holders, 0))
    changes = second.exported()
    routed = [routed for part in changes for routed in router.route(part, {"first", "third"}, 0)]
    (report,) = (part for peer, part in routed if peer == "first")
    assert (report.count, sum(part.count for peer, part in routed if not peer)) == (1, 2)
    assert {peer for part in changes for peer, _ in ReportRouter().route(part, {"first"}, 0)} == {""}
    assert {peer for part in changes for peer, _ in router.route(part, {"third"}, 0)} == {""}, "it is not connected"

    reply = TCP4.from_node(to=source(0, TCP4), seq=7_000, ack=1 << 30, payload=b"data")
    assert first.private(reply).verdict == "client_probed"
    first.sharing.adopt(report)
    assert first.private(reply).verdict == "returned"
    assert not list(router.set_holders(holders, KEPT_MS))
    assert list(router.set_holders({}, KEPT_MS)) == [("first", report)]
