"""Test that open flows continue unchanged when gale-lb restarts with another mode or target port for a service."""

from typing import Any, NamedTuple

import pytest
from scapy.layers.l2 import Ether
from scapy.packet import Packet

from gale.core.steps import at_once
from gale.dataplane.flows.cleanup import PinnedConnectionSweeper
from gale.dataplane.flows.pinned_connections import NEEDED_S, PinnedConnections
from gale.dataplane.listening import listeners
from gale.linux.bpf import jiffies
from tests.packet.balancer import SETTINGS, Balancer, with_listeners
from tests.packet.cases import every_builder, every_tcp, every_udp
from tests.packet.moving_slots import pass_time
from tests.packet.packets import NODE_A, NODE_MACS, PRIVATE_MAC, SPORT, WEB_ON_NODES, FrameBuilder, packet_of

pytestmark = pytest.mark.thorough("many cases")

OTHER_PORT = 9090
MODES = {"bridged": "l2", "tunnelled": "l3"}
LEARNING_S = SETTINGS.learning_s


def start_again(balancer: Balancer, **changes: Any) -> None:
    """Restart with changes to the service "web", and keep the flow tables."""
    settings = with_listeners(SETTINGS, "web", **changes)
    used = {entry.listener for entry in balancer.flows.entries()}
    learning = jiffies.ticks(SETTINGS.learning_s)
    directory = listeners.assign_numbers(
        settings.listeners, settings.services, balancer.maps.directory, used, jiffies.now(), learning
    )
    balancer.begin(settings, directory)


def bridged(packet: Packet) -> Packet:
    """Return the frame as l2 forwards it."""
    frame = packet.copy()
    frame[Ether].src, frame[Ether].dst = PRIVATE_MAC, NODE_MACS[NODE_A]
    return frame


def must_continue(balancer: Balancer, builder: FrameBuilder) -> None:
    """Check that the flow works in both directions, also on the full path after a second, and for ICMP errors."""
    for seconds in (0, 2, 0):
        balancer.idle(seconds)
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
        balancer.private(builder.from_node()).must_be("returned", builder.to_client())
    sent, seen = (bytes(packet_of(make(ttl=9))) for make in (builder.from_node, builder.to_client))
    balancer.public(builder.error_from_router(seen)).must_be("error_forwarded", builder.error_to_node(sent))


@every_builder
def test_another_target_port(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.shake_hands(builder)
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
    balancer.shake_hands(builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("S", sport=SPORT + 1))
    start_again(balancer, target_port=WEB_ON_NODES)
    must_continue(balancer, builder)
    other = builder.from_client(sport=SPORT + 1)
    balancer.public(other).must_be("forwarded", builder.to_node(sport=SPORT + 1, dport=OTHER_PORT))
    balancer.public(builder.from_client("S", sport=7_000)).must_be("opened", builder.to_node("S", sport=7_000))


@every_builder
def test_from_l4_to_l2(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.shake_hands(builder)
    start_again(balancer, mode="l2")
    must_continue(balancer, builder)
    new = builder.from_client("S", sport=SPORT + 1)
    balancer.public(new).must_be("bridged", bridged(new))
    later = builder.from_client(sport=SPORT + 1)
    balancer.public(later).must_be("bridged", bridged(later))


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
    balancer.shake_hands(builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", dport=OTHER_PORT))
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node(dport=OTHER_PORT))


@every_tcp
def test_the_last_ack_reaches_the_previous_port(balancer: Balancer, builder: FrameBuilder) -> None:
    """The node closes some time after the client. It stays in LAST-ACK until the client's acknowledgement arrives."""
    balancer.shake_hands(builder)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(builder.from_client("FA")).must_be("forwarded", builder.to_node("FA"))
    for _ in range(2):  # The second round is a retransmission, as if the first acknowledgement had been lost.
        balancer.idle(5)
        balancer.private(builder.from_node("FA")).must_be("returned", builder.to_client("FA"))
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())


@every_tcp
def test_the_wait_for_the_last_ack_starts_with_the_fin_of_the_node(balancer: Balancer, builder: FrameBuilder) -> None:
    """An entry that still had the time of the client's last packet would count as expired at once."""
    balancer.shake_hands(builder)
    balancer.public(builder.from_client("FA"))
    balancer.idle(600)
    balancer.private(builder.from_node("FA"))
    (flow,) = balancer.flows.entries()
    assert "ended" in flow.flags
    assert flow.age_s < 600


def sent(balancer: Balancer, builder: FrameBuilder, sport: int, flags: str = "A", seq: int = 1) -> str:
    """Send a client's packet, and return its verdict."""
    return balancer.public(builder.from_client(flags, sport=sport, seq=seq)).verdict


def advance_time(balancer: Balancer, seconds: float) -> None:
    pass_time(balancer.maps, balancer.table("strays"), seconds)


def sweep(balancer: Balancer) -> None:
    pinned = PinnedConnections(balancer.program.maps, balancer.maps, lambda number: 0)
    at_once(PinnedConnectionSweeper(pinned, balancer.maps).sweep())


def test_a_sweep_keeps_the_previous_listener_of_a_change_that_is_newer_than_itself(balancer: Balancer) -> None:
    start_again(balancer, mode="l2")
    sweep_began = jiffies.now() - 1
    start_again(balancer, mode="l3")
    balancer.maps.settle_listeners((), sweep_began)
    assert sent(balancer, FrameBuilder(4), SPORT) == "bridged"


class Change(NamedTuple):
    """A Change has the verdicts of a service's previous mode and of its new one."""

    old: str
    new: str


@pytest.fixture(params=[Change("bridged", "tunnelled"), Change("tunnelled", "bridged")], ids=["to l3", "to l2"])
def change(balancer: Balancer, request: pytest.FixtureRequest) -> Change:
    """Change the service between l2 and l3."""
    for verdict in request.param:
        start_again(balancer, mode=MODES[verdict])
    return request.param


@every_tcp
def test_new_connections_use_the_new_mode_throughout(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    for sport in range(SPORT, SPORT + 8):
        assert sent(balancer, builder, sport, "S", 99) == change.new
        assert {sent(balancer, builder, sport, seq=100 + size) for size in (0, 0, 1000)} == {change.new}
    advance_time(balancer, LEARNING_S + 1)
    assert sent(balancer, builder, SPORT, seq=50_000) == change.new


@every_tcp
def test_open_connections_keep_the_previous_mode_until_they_end(
    balancer: Balancer, builder: FrameBuilder, change: Change
) -> None:
    for seconds in (0, LEARNING_S - 1, LEARNING_S, 600):
        advance_time(balancer, seconds)
        assert sent(balancer, builder, SPORT) == change.old
    assert sent(balancer, builder, SPORT + 1) == change.new, "it was idle for the whole learning period"
    assert sent(balancer, builder, SPORT, "FA") == change.old
    assert sent(balancer, builder, SPORT, "S", 70_000) == change.new
    assert sent(balancer, builder, SPORT, seq=70_001) == change.new


@every_tcp
def test_a_forged_syn_changes_nothing(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    """The sender of a forged SYN cannot continue from it."""
    for _ in range(2):
        assert sent(balancer, builder, SPORT, "S", 1 << 30) == change.new
        assert sent(balancer, builder, SPORT) == change.old


@every_tcp
def test_a_reset_in_the_handshake_follows_the_syn(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    """A client sends such a RST if the node still has a socket of an older connection from the same port."""
    assert sent(balancer, builder, SPORT, "S", 1 << 30) == change.new
    assert sent(balancer, builder, SPORT, "R") == change.new
    assert sent(balancer, builder, SPORT) == change.old, "the RST has pinned nothing"


@every_tcp
def test_a_change_that_is_reverted_before_it_completes(
    balancer: Balancer, builder: FrameBuilder, change: Change
) -> None:
    sent(balancer, builder, SPORT, "S", 99)
    assert sent(balancer, builder, SPORT, seq=100) == change.new
    start_again(balancer, mode=MODES[change.old])
    assert sent(balancer, builder, SPORT, seq=200) == change.new
    assert sent(balancer, builder, SPORT + 1) == change.old, "it was open before both changes"
    assert sent(balancer, builder, SPORT + 2, "S", 99) == change.old
    assert sent(balancer, builder, SPORT + 2, seq=100) == change.old


@every_tcp
def test_a_restart_during_the_change(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    sent(balancer, builder, SPORT, "S", 99)
    start_again(balancer, mode=MODES[change.new])
    assert sent(balancer, builder, SPORT, seq=100) == change.new
    assert sent(balancer, builder, SPORT + 1) == change.old


@every_tcp
def test_a_change_completes(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    """Afterwards, packets need no extra lookup, and nodes no longer have to support the previous mode."""
    assert sent(balancer, builder, SPORT) == change.old
    advance_time(balancer, LEARNING_S + 1)
    sweep(balancer)
    assert sent(balancer, builder, SPORT) == change.old
    advance_time(balancer, NEEDED_S + 1)
    sweep(balancer)
    assert not balancer.maps.has_previous_listeners
    assert balancer.maps.directory.modes == {MODES[change.new], "l4"}
    assert sent(balancer, builder, SPORT) == change.new


@every_udp
def test_datagrams_use_the_new_mode_at_once(balancer: Balancer, builder: FrameBuilder, change: Change) -> None:
    for fragment in builder.fragments(builder.from_client(payload=bytes(64))):
        assert balancer.public(fragment).verdict == change.new


@every_tcp
def test_from_l3_to_l4_in_time(balancer: Balancer, builder: FrameBuilder) -> None:
    """A connection that was idle for the whole learning period goes to the current listener, which has no flow for
    it."""
    start_again(balancer, mode="l3")
    start_again(balancer)
    assert sent(balancer, builder, SPORT) == "tunnelled"
    advance_time(balancer, LEARNING_S + 1)
    assert sent(balancer, builder, SPORT) == "tunnelled"
    assert sent(balancer, builder, SPORT + 1) == "no_flow"
