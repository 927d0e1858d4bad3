"""Test that open flows continue unchanged when gale-lb restarts with another mode or target port for a service."""

from dataclasses import replace
from typing import Any

import pytest
from scapy.layers.l2 import Ether
from scapy.packet import Packet

from gale.dataplane.flows.cleanup import PinnedConnectionSweeper
from gale.dataplane.flows.pinned_connections import NEEDED_S, PinnedConnections
from gale.dataplane.listening import listeners
from gale.linux.bpf import jiffies
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.moving_slots import pass_time
from tests.packet.packets import (
    BUILDERS,
    NODE_A,
    NODE_MACS,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SOURCE,
    SPORT,
    VIP,
    WEB_ON_NODES,
    FrameBuilder,
    builder_id,
    packet_of,
)

pytestmark = pytest.mark.thorough("many cases")

OTHER_PORT = 9090

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
every_tcp = pytest.mark.parametrize("builder", [builder for builder in BUILDERS if builder.tcp], ids=builder_id)


def start_again(balancer: Balancer, **changes: Any) -> None:
    """Restart with changes to the service "web", and keep the flow tables."""
    changed = tuple(
        replace(listener, **changes) if listener.service == "web" else listener for listener in SETTINGS.listeners
    )
    used = {entry.listener for entry in balancer.flows.entries()}
    learning = jiffies.ticks(SETTINGS.learning_s)
    directory = listeners.assign_numbers(
        changed, SETTINGS.services, balancer.maps.directory, used, jiffies.now(), learning
    )
    balancer.begin(replace(SETTINGS, listeners=changed), directory)


def bridged(packet: Packet) -> Packet:
    """Return the frame as l2 forwards it."""
    frame = packet.copy()
    frame[Ether].src, frame[Ether].dst = PRIVATE_MAC, NODE_MACS[NODE_A]
    return frame


def establish(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    balancer.private(builder.from_node("SA"))
    balancer.public(builder.from_client())


def must_continue(balancer: Balancer, builder: FrameBuilder) -> None:
    """Check that the flow works in both directions, also on the full path after a second, and for ICMP errors."""
    for seconds in (0, 2, 0):
        balancer.idle(seconds)
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
        balancer.private(builder.from_node()).must_be("returned", builder.to_client())
    sent, seen = (bytes(packet_of(make(ttl=9))) for make in (builder.from_node, builder.to_client))
    balancer.public(builder.error((ROUTER_MAC, PUBLIC_MAC), (ROUTER, VIP), seen, ttl=64)).must_be(
        "error_forwarded", builder.error((PRIVATE_MAC, NODE_MACS[NODE_A]), (SOURCE, NODE_A), sent, ttl=63)
    )


@every_builder
def test_another_target_port(balancer: Balancer, builder: FrameBuilder) -> None:
    establish(balancer, builder)
    start_again(balancer, target_port=OTHER_PORT)
    must_continue(balancer, builder)
    new = builder.from_client("S", sport=SPORT + 1)
    balancer.public(new).must_be("opened", builder.to_node("S", sport=SPORT + 1, dport=OTHER_PORT))
    reply = builder.from_node("SA", sport=OTHER_PORT, dport=SPORT + 1)
    balancer.private(reply).must_be("returned", builder.to_client("SA", dport=SPORT + 1))
    must_continue(balancer, builder)


@every_builder
def test_a_change_that_is_reverted(balancer: Balancer, builder: FrameBuilder) -> None:
    """Flows of both target ports are open afterwards."""
    establish(balancer, builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("S", sport=SPORT + 1))
    start_again(balancer, target_port=WEB_ON_NODES)
    must_continue(balancer, builder)
    other = builder.from_client(sport=SPORT + 1)
    balancer.public(other).must_be("forwarded", builder.to_node(sport=SPORT + 1, dport=OTHER_PORT))
    balancer.public(builder.from_client("S", sport=7)).must_be("opened", builder.to_node("S", sport=7))


@every_builder
def test_from_l4_to_l2(balancer: Balancer, builder: FrameBuilder) -> None:
    establish(balancer, builder)
    start_again(balancer, mode="l2")
    must_continue(balancer, builder)
    new = builder.from_client("S", sport=SPORT + 1)
    balancer.public(new).must_be("bridged", bridged(new))
    balancer.public(builder.from_client(sport=SPORT + 1)).must_be(
        "bridged", bridged(builder.from_client(sport=SPORT + 1))
    )


@every_tcp
def test_from_l2_to_l4(balancer: Balancer, builder: FrameBuilder) -> None:
    """l2 keeps no flows, so a packet without a flow is taken to belong to a connection from before the change."""
    start_again(balancer, mode="l2")
    balancer.public(builder.from_client("S")).must_be("bridged", bridged(builder.from_client("S")))
    start_again(balancer)
    balancer.public(builder.from_client()).must_be("bridged", bridged(builder.from_client()))
    balancer.public(builder.from_client("S", sport=SPORT + 1)).must_be("opened", builder.to_node("S", sport=SPORT + 1))
    balancer.public(builder.from_client(sport=SPORT + 1)).must_be("forwarded", builder.to_node(sport=SPORT + 1))


@every_tcp
def test_a_syn_opens_a_flow_of_the_current_listener(balancer: Balancer, builder: FrameBuilder) -> None:
    """It does so even if the client has a flow of the previous listener."""
    establish(balancer, builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", dport=OTHER_PORT))
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node(dport=OTHER_PORT))


@every_tcp
def test_the_last_ack_reaches_the_previous_port(balancer: Balancer, builder: FrameBuilder) -> None:
    """The node closes some time after the client. It stays in LAST-ACK until the client's acknowledgement arrives."""
    establish(balancer, builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("FA")).must_be("forwarded", builder.to_node("FA"))
    for _ in range(2):  # The second round is a retransmission, as if the first acknowledgement had been lost.
        balancer.idle(5)
        balancer.private(builder.from_node("FA")).must_be("returned", builder.to_client("FA"))
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())


@every_tcp
def test_the_wait_for_the_last_ack_starts_with_the_fin_of_the_node(balancer: Balancer, builder: FrameBuilder) -> None:
    """An entry that still had the time of the client's last packet would count as expired at once."""
    establish(balancer, builder)
    balancer.public(builder.from_client("FA"))
    balancer.idle(600)
    balancer.private(builder.from_node("FA"))
    (flow,) = balancer.flows.entries()
    assert "ended" in flow.flags
    assert flow.age_s < 600


DSR_VERDICTS = {"l2": "bridged", "l3": "tunnelled"}
LEARNING_S = SETTINGS.learning_s


@pytest.fixture
def dsr(balancer: Balancer) -> Balancer:
    """Provide a load balancer without the pinned connections of other tests."""
    balancer.table("strays").clear()
    return balancer


def sent(balancer: Balancer, builder: FrameBuilder, sport: int, flags: str = "A", seq: int = 1) -> str:
    """Send a client's packet, and return its verdict."""
    return balancer.public(builder.from_client(flags, sport=sport, seq=seq)).verdict


def advance_time(balancer: Balancer, seconds: float) -> None:
    pass_time(balancer.maps, balancer.table("strays"), seconds)


def sweep(balancer: Balancer) -> None:
    pinned = PinnedConnections(balancer.program.maps, balancer.maps, lambda number: 0)
    for _ in PinnedConnectionSweeper(pinned, balancer.maps).sweep():
        pass


def test_a_sweep_keeps_the_previous_listener_of_a_change_that_is_newer_than_itself(dsr: Balancer) -> None:
    start_again(dsr, mode="l2")
    sweep_began = jiffies.now() - 1
    start_again(dsr, mode="l3")
    dsr.maps.settle_listeners((), sweep_began)
    assert sent(dsr, FrameBuilder(4), SPORT) == "bridged"


both_directions = pytest.mark.parametrize(("first", "second"), [("l2", "l3"), ("l3", "l2")])


@both_directions
@every_tcp
class TestBetweenL2AndL3:
    """These tests change a service from the mode `first` to the mode `second`."""

    def test_new_connections_use_the_new_mode_throughout(
        self, dsr: Balancer, builder: FrameBuilder, first: str, second: str
    ) -> None:
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        for sport in range(SPORT, SPORT + 8):
            assert sent(dsr, builder, sport, "S", 99) == DSR_VERDICTS[second]
            assert {sent(dsr, builder, sport, seq=100 + size) for size in (0, 0, 1000)} == {DSR_VERDICTS[second]}
        advance_time(dsr, LEARNING_S + 1)
        assert sent(dsr, builder, SPORT, seq=50_000) == DSR_VERDICTS[second]

    def test_open_connections_keep_the_previous_mode_until_they_end(
        self, dsr: Balancer, builder: FrameBuilder, first: str, second: str
    ) -> None:
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        for seconds in (0, LEARNING_S - 1, LEARNING_S, 600):
            advance_time(dsr, seconds)
            assert sent(dsr, builder, SPORT) == DSR_VERDICTS[first]
        assert sent(dsr, builder, SPORT + 1) == DSR_VERDICTS[second], "it was idle for the whole learning period"
        assert sent(dsr, builder, SPORT, "FA") == DSR_VERDICTS[first]
        assert sent(dsr, builder, SPORT, "S", 70_000) == DSR_VERDICTS[second]
        assert sent(dsr, builder, SPORT, seq=70_001) == DSR_VERDICTS[second]

    def test_a_forged_syn_changes_nothing(self, dsr: Balancer, builder: FrameBuilder, first: str, second: str) -> None:
        """The sender of a forged SYN cannot continue from it."""
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        for _ in range(2):
            assert sent(dsr, builder, SPORT, "S", 1 << 30) == DSR_VERDICTS[second]
            assert sent(dsr, builder, SPORT) == DSR_VERDICTS[first]

    def test_a_reset_in_the_handshake_follows_the_syn(
        self, dsr: Balancer, builder: FrameBuilder, first: str, second: str
    ) -> None:
        """A client sends such a RST if the node still has a socket of an older connection from the same port."""
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        assert sent(dsr, builder, SPORT, "S", 1 << 30) == DSR_VERDICTS[second]
        assert sent(dsr, builder, SPORT, "R") == DSR_VERDICTS[second]
        assert sent(dsr, builder, SPORT) == DSR_VERDICTS[first], "the RST has pinned nothing"

    def test_a_change_that_is_reverted_before_it_completes(
        self, dsr: Balancer, builder: FrameBuilder, first: str, second: str
    ) -> None:
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        sent(dsr, builder, SPORT, "S", 99)
        assert sent(dsr, builder, SPORT, seq=100) == DSR_VERDICTS[second]
        start_again(dsr, mode=first)
        assert sent(dsr, builder, SPORT, seq=200) == DSR_VERDICTS[second]
        assert sent(dsr, builder, SPORT + 1) == DSR_VERDICTS[first], "it was open before both changes"
        assert sent(dsr, builder, SPORT + 2, "S", 99) == DSR_VERDICTS[first]
        assert sent(dsr, builder, SPORT + 2, seq=100) == DSR_VERDICTS[first]

    def test_a_restart_during_the_change(self, dsr: Balancer, builder: FrameBuilder, first: str, second: str) -> None:
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        sent(dsr, builder, SPORT, "S", 99)
        start_again(dsr, mode=second)
        assert sent(dsr, builder, SPORT, seq=100) == DSR_VERDICTS[second]
        assert sent(dsr, builder, SPORT + 1) == DSR_VERDICTS[first]

    def test_it_completes(self, dsr: Balancer, builder: FrameBuilder, first: str, second: str) -> None:
        """Afterwards, packets need no extra lookup, and nodes no longer have to support the previous mode."""
        start_again(dsr, mode=first)
        start_again(dsr, mode=second)
        assert sent(dsr, builder, SPORT) == DSR_VERDICTS[first]
        advance_time(dsr, LEARNING_S + 1)
        sweep(dsr)
        assert sent(dsr, builder, SPORT) == DSR_VERDICTS[first]
        advance_time(dsr, NEEDED_S + 1)
        sweep(dsr)
        assert not dsr.maps.has_previous_listeners
        assert dsr.maps.directory.modes == {second, "l4"}
        assert sent(dsr, builder, SPORT) == DSR_VERDICTS[second]


@both_directions
@pytest.mark.parametrize("builder", [builder for builder in BUILDERS if not builder.tcp], ids=builder_id)
def test_datagrams_use_the_new_mode_at_once(dsr: Balancer, builder: FrameBuilder, first: str, second: str) -> None:
    start_again(dsr, mode=first)
    start_again(dsr, mode=second)
    for fragment in builder.fragments(builder.from_client(payload=bytes(64))):
        assert dsr.public(fragment).verdict == DSR_VERDICTS[second]


@every_tcp
def test_from_l3_to_l4_in_time(dsr: Balancer, builder: FrameBuilder) -> None:
    """A connection that was idle for the whole learning period goes to the current listener, which has no flow for
    it."""
    start_again(dsr, mode="l3")
    start_again(dsr)
    assert sent(dsr, builder, SPORT) == "tunnelled"
    advance_time(dsr, LEARNING_S + 1)
    assert sent(dsr, builder, SPORT) == "tunnelled"
    assert sent(dsr, builder, SPORT + 1) == "no_flow"
