"""Test SNAT ports: no two flows to a node share one, and a port is reused only after its flow has ended."""

import pytest
from scapy.layers.inet import TCP, UDP
from scapy.layers.l2 import Ether
from scapy.packet import Packet

from gale.dataplane.flows import entry_state
from gale.dataplane.listening.own_ports import write_machine_ports
from tests.packet.balancer import NUMBERS, Balancer, Outcome
from tests.packet.cases import UDP4, UDP6, every_builder, every_tcp, every_udp
from tests.packet.packets import (
    BUILDERS,
    CLIENT,
    NEIGHBOUR,
    NODE_A,
    NODE_B,
    SECOND_VIP,
    SPORT,
    VIP,
    FrameBuilder,
    builder_id,
)

pytestmark = pytest.mark.thorough("it opens thousands of flows")

# These packet sequences end a connection, in both orders and from either side.
ENDINGS: dict[str, list[tuple[str, str]]] = {
    "client's FIN, then the node's": [("client", "FA"), ("node", "FA")],
    "node's FIN, then the client's": [("node", "FA"), ("client", "FA")],
    "client's RST": [("client", "R")],
    "node's RST": [("node", "RA")],
}
HALF_ENDINGS: dict[str, list[tuple[str, str]]] = {
    "nothing": [],
    "client's FIN": [("client", "FA")],
    "node's FIN": [("node", "FA")],
}

# These are the timeouts of bpf/flows/flow_timeout.h. The first line has those of TCP: after the end, during the
# handshake and after it. The second has those of UDP before and after a reply, and how long an established flow is safe
# from eviction. The third has how long a port is held back after a flow of TCP or UDP.
LINGER_S, OPENING_S, ESTABLISHED_S = 0.5, 60, 7440
UNANSWERED_S, ANSWERED_S, ACTIVE_S = 30, 180, 60
TIME_WAIT_S, UDP_HOLD_S = 60, 120
FIRST_FLIGHT = 16384
"""A node may send this many bytes before its client's first acknowledgement."""


def source_port(outcome: Outcome) -> int:
    frame = Ether(outcome.packet)
    return int(frame[TCP if TCP in frame else UDP].sport)


def establish(balancer: Balancer, builder: FrameBuilder) -> None:
    """Complete a handshake, and check that the flow keeps the client's port."""
    balancer.shake_hands(builder)
    balancer.private(builder.from_node())


def established(balancer: Balancer) -> bool:
    """Return whether the only flow is established, and check that both of its entries agree."""
    flags = [entry.flags for table in (balancer.flows, balancer.returns) for entry in table.entries()]
    assert len(flags) == 2
    assert ("established" in flags[0]) == ("established" in flags[1])
    return "established" in flags[0]


def play(balancer: Balancer, builder: FrameBuilder, script: list[tuple[str, str]]) -> None:
    for side, flags in script:
        outcome = (
            balancer.public(builder.from_client(flags, seq=1))
            if side == "client"
            else balancer.private(builder.from_node(flags))
        )
        assert outcome.verdict in ("forwarded", "returned")


def port_is_reused(balancer: Balancer, builder: FrameBuilder) -> bool:
    """Open a flow from another client with the same port, and return whether it gets that port."""
    outcome = balancer.public(builder.from_client("S", client=NEIGHBOUR))
    assert outcome.verdict == "opened"
    return source_port(outcome) == SPORT


@every_builder
def test_two_clients_with_one_port_are_told_apart(balancer: Balancer, builder: FrameBuilder) -> None:
    establish(balancer, builder)
    other = balancer.public(builder.from_client("S", client=NEIGHBOUR))
    port = source_port(other)
    assert port != SPORT
    assert port >= 1024
    other.must_be("opened", builder.to_node("S", sport=port))
    balancer.public(builder.from_client(client=NEIGHBOUR)).must_be("forwarded", builder.to_node(sport=port))
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
    balancer.private(builder.from_node(dport=port)).must_be("returned", builder.to_client(client=NEIGHBOUR))
    balancer.private(builder.from_node()).must_be("returned", builder.to_client())


@every_builder
def test_one_client_and_port_to_two_addresses_are_two_flows(balancer: Balancer, builder: FrameBuilder) -> None:
    establish(balancer, builder)
    port = source_port(balancer.public(builder.from_client("S", to=SECOND_VIP)))
    assert port != SPORT
    balancer.private(builder.from_node("SA", dport=port)).must_be(
        "returned", builder.to_client("SA", source=SECOND_VIP)
    )
    balancer.private(builder.from_node()).must_be("returned", builder.to_client(source=VIP))


def test_each_protocol_and_ip_version_has_its_own_ports(balancer: Balancer) -> None:
    """A node can distinguish these flows, so each keeps its client's port."""
    for builder in BUILDERS:
        establish(balancer, builder)
    for builder in BUILDERS:
        balancer.private(builder.from_node()).must_be("returned", builder.to_client())


@every_builder
def test_the_same_port_is_free_towards_another_node(balancer: Balancer, builder: FrameBuilder) -> None:
    establish(balancer, builder)
    balancer.set_slots(NODE_B)
    first = builder.from_client("S", client=NEIGHBOUR)
    balancer.public(first).must_be("opened", builder.to_node("S", node=NODE_B))


@pytest.mark.release
def test_a_thousand_clients_with_one_port(balancer: Balancer) -> None:
    """Every client gets its own SNAT port with its first packet, and none is refused."""
    builder = BUILDERS[0]
    ports = set()
    for number in range(1000):
        outcome = balancer.public(builder.from_client("S", client=f"198.18.{number // 250}.{number % 250}"))
        assert outcome.verdict == "opened"
        ports.add(source_port(outcome))
    assert len(ports) == 1000


@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS.keys())
@every_tcp
def test_a_port_is_free_once_its_connection_has_ended(
    balancer: Balancer, builder: FrameBuilder, ending: list[tuple[str, str]]
) -> None:
    establish(balancer, builder)
    play(balancer, builder, ending)
    assert not port_is_reused(balancer, builder), "the last acknowledgements are still on their way"
    balancer.reset()
    establish(balancer, builder)
    play(balancer, builder, ending)
    balancer.idle(TIME_WAIT_S if ending[0] == ("node", "FA") else LINGER_S)
    assert port_is_reused(balancer, builder)
    balancer.private(builder.from_node("SA")).must_be("returned", builder.to_client("SA", client=NEIGHBOUR))
    balancer.public(builder.from_client()).must_be("no_flow", builder.from_client())


@every_tcp
def test_a_port_that_a_node_may_hold_in_time_wait_is_held_back(balancer: Balancer, builder: FrameBuilder) -> None:
    """The node has closed first. The same client may reuse the port at once, and others only if no other is free."""
    establish(balancer, builder)
    play(balancer, builder, ENDINGS["node's FIN, then the client's"])
    balancer.idle(TIME_WAIT_S - 5)
    assert not port_is_reused(balancer, builder)
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S"))
    balancer.reset()
    establish(balancer, builder)
    play(balancer, builder, ENDINGS["node's FIN, then the client's"])
    balancer.hold_every_port()
    balancer.idle(LINGER_S)
    assert balancer.public(builder.from_client("S", client=NEIGHBOUR)).verdict == "opened"


@every_udp
def test_a_late_reply_reaches_its_client(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client())
    balancer.idle(UNANSWERED_S + 5)
    assert not port_is_reused(balancer, builder)
    balancer.private(builder.from_node()).must_be("returned", builder.to_client())


@pytest.mark.parametrize("ending", HALF_ENDINGS.values(), ids=HALF_ENDINGS.keys())
@every_tcp
def test_a_connection_that_has_not_ended_keeps_its_port(
    balancer: Balancer, builder: FrameBuilder, ending: list[tuple[str, str]]
) -> None:
    establish(balancer, builder)
    play(balancer, builder, ending)
    balancer.idle(ESTABLISHED_S - 5)
    assert not port_is_reused(balancer, builder)


@pytest.mark.parametrize("side", ["client", "node"])
@every_builder
def test_traffic_from_either_side_keeps_the_port(balancer: Balancer, builder: FrameBuilder, side: str) -> None:
    establish(balancer, builder)
    balancer.idle((ESTABLISHED_S if builder.tcp else ANSWERED_S) - 5)
    play(balancer, builder, [(side, "A")])
    balancer.idle(5)
    assert not port_is_reused(balancer, builder)


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("protocol", "is_answered", "pauses_s"),
    [
        ("tcp", True, (OPENING_S - 5, OPENING_S)),
        ("udp", False, (UNANSWERED_S - 5, UDP_HOLD_S - UNANSWERED_S, UDP_HOLD_S)),
        ("udp", True, (ANSWERED_S - 5, ANSWERED_S)),
    ],
)
def test_a_flow_that_is_not_established_loses_its_port_soon(
    balancer: Balancer, version: int, protocol: str, is_answered: bool, pauses_s: tuple[int, ...]
) -> None:
    """Another client asks for the port after each pause, and gets it only after the last one."""
    builder = FrameBuilder(version, protocol)
    balancer.public(builder.from_client("S"))
    if is_answered:
        balancer.private(builder.from_node("SA"))
    for number, pause_s in enumerate(pauses_s, 1):
        balancer.idle(pause_s)
        assert port_is_reused(balancer, builder) == (number == len(pauses_s))


def test_devices_with_one_source_port_do_not_get_each_others_datagrams() -> None:
    balancer = Balancer(shifts_ports=True)
    for builder in (UDP4, UDP6):
        port = source_port(balancer.public(builder.from_client(sport=5060)))
        balancer.private(builder.from_node(dport=port)).must_be("returned", builder.to_client(dport=5060))
        balancer.idle(ANSWERED_S + 5)
        assert source_port(balancer.public(builder.from_client(client=NEIGHBOUR, sport=5060))) != port
        balancer.private(builder.from_node(dport=port)).must_be("returned", builder.to_client(dport=5060))


@every_udp
def test_the_next_datagram_of_a_flow_that_is_over_begins_another(balancer: Balancer, builder: FrameBuilder) -> None:
    """The new flow goes to the slot's current owner."""
    establish(balancer, builder)
    balancer.set_slots(NODE_B)
    balancer.idle(ANSWERED_S)
    balancer.public(builder.from_client()).must_be("opened", builder.to_node(node=NODE_B))


@pytest.mark.parametrize("forged", ["R", "FA"])
@every_tcp
def test_a_forged_end_does_no_harm_while_the_node_sends(balancer: Balancer, builder: FrameBuilder, forged: str) -> None:
    establish(balancer, builder)
    balancer.private(builder.from_node("FA"))
    balancer.public(builder.from_client(forged))
    balancer.idle(LINGER_S)
    balancer.private(builder.from_node())
    assert not port_is_reused(balancer, builder)


@every_builder
def test_a_new_flow_is_stored_where_lookups_start(balancer: Balancer, builder: FrameBuilder) -> None:
    """It is, although the flows in the set's other entries ended earlier."""
    balancer.public(builder.from_client("S"))
    (first,) = balancer.flows.indexes()
    balancer.forget_flows()
    known = entry_state.flags()
    ended = (known["used"] | known["ended"]) << entry_state.FLAGS_SHIFT
    for way in range(4):
        balancer.flows.words[first ^ way] = ended | balancer.jiffies(-60 - way)
    balancer.public(builder.from_client("S"))
    assert [entry.index for entry in balancer.flows.entries() if entry.client_port == SPORT] == [first]


@every_tcp
def test_a_client_may_use_its_port_again(balancer: Balancer, builder: FrameBuilder) -> None:
    """The new flow goes to the slot's current owner, and replies reach the client."""
    establish(balancer, builder)
    play(balancer, builder, ENDINGS["client's RST"])
    balancer.idle(LINGER_S)
    balancer.set_slots(NODE_B)
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", node=NODE_B))
    balancer.private(builder.from_node("SA", node=NODE_B)).must_be("returned", builder.to_client("SA"))


@every_tcp
def test_reusing_a_port_at_once_starts_a_new_connection_in_the_same_flow(
    balancer: Balancer, builder: FrameBuilder
) -> None:
    establish(balancer, builder)
    play(balancer, builder, ENDINGS["client's RST"])
    balancer.public(builder.from_client("S")).must_be("forwarded", builder.to_node("S"))
    balancer.private(builder.from_node("SA", seq=1000))
    balancer.public(builder.from_client(ack=1001))
    assert established(balancer)
    balancer.idle(ESTABLISHED_S - 5)
    assert not port_is_reused(balancer, builder)


@every_builder
@pytest.mark.parametrize(("seq", "ack"), [(4711, 4712), (0xFFFFFFFF, FIRST_FLIGHT - 1)], ids=["usual", "Fast Open"])
def test_an_ack_of_the_nodes_sequence_number_establishes(
    balancer: Balancer, builder: FrameBuilder, seq: int, ack: int
) -> None:
    """With TCP Fast Open, the node may have sent much before that ACK. For UDP, any datagram after a reply will do."""
    balancer.public(builder.from_client("S"))
    assert not established(balancer)
    for early in (0, 1):  # The node has not chosen a number yet, and the entry's zero must not be taken for one.
        balancer.public(builder.from_client(ack=early))
        assert not established(balancer)
    balancer.private(builder.from_node("SA", seq=seq))
    assert not established(balancer)
    balancer.public(builder.from_client(ack=ack))
    assert established(balancer)


@pytest.mark.parametrize("ack", [0, 4711, 4712 + FIRST_FLIGHT, 4712 + 2**31, 4712 - FIRST_FLIGHT + 2**32, 0xFFFFFFFF])
@every_tcp
def test_a_forged_ack_does_not_establish(balancer: Balancer, builder: FrameBuilder, ack: int) -> None:
    """A sender that cannot see the node's packets does not know its sequence number."""
    balancer.public(builder.from_client("S"))
    balancer.public(builder.from_client(ack=ack))
    balancer.private(builder.from_node("SA", seq=4711))
    for flags in ("A", "PA", "FA", "SA"):
        balancer.public(builder.from_client(flags, ack=ack))
    assert not established(balancer)
    balancer.idle(OPENING_S)
    assert port_is_reused(balancer, builder)


@every_builder
def test_taking_a_port_keeps_the_flow_that_its_client_has_opened_since(
    balancer: Balancer, builder: FrameBuilder
) -> None:
    establish(balancer, builder)
    balancer.set_slots(NODE_B)
    balancer.maps.clear_node(NUMBERS[NODE_A])
    balancer.public(builder.from_client("S")).must_be("opened", builder.to_node("S", node=NODE_B))
    balancer.reset_nodes()
    balancer.set_slots(NODE_A)
    balancer.idle(ESTABLISHED_S)
    assert port_is_reused(balancer, builder)
    balancer.public(builder.from_client("A" if builder.tcp else "S", client=NEIGHBOUR)).must_be(
        "forwarded", builder.to_node()
    )
    if builder.tcp:
        balancer.public(builder.from_client()).must_be("forwarded", builder.to_node(node=NODE_B))


@every_builder
def test_a_flow_whose_port_went_to_another_opens_anew(balancer: Balancer, builder: FrameBuilder) -> None:
    """Two CPUs that race for a port can cause this. Ownership is checked once a second, and on every SYN."""
    establish(balancer, builder)
    balancer.returns.clear()
    assert port_is_reused(balancer, builder)
    if not builder.tcp:
        balancer.idle(2)
    outcome = balancer.public(builder.from_client("S"))
    outcome.must_be("opened", builder.to_node("S", sport=source_port(outcome)))
    assert source_port(outcome) != SPORT


@every_tcp
def test_a_flow_whose_fins_met_on_two_processors_has_ended(balancer: Balancer, builder: FrameBuilder) -> None:
    """Each CPU saw only one FIN. The next update of the entry ends the flow."""
    establish(balancer, builder)
    for flag in ("client_fin", "node_fin"):
        balancer.returns.set_flag(flag)
    balancer.idle(2)
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
    balancer.idle(LINGER_S)
    balancer.public(builder.from_client("S", client=NEIGHBOUR)).must_be("opened", builder.to_node("S"))


def refused_syn(balancer: Balancer, builder: FrameBuilder) -> Packet:
    """Let live flows hold every port towards the node, and return the SYN of a client that gets none."""
    establish(balancer, builder)
    balancer.hold_every_port()
    refused = builder.from_client("S", client=NEIGHBOUR, sport=SPORT + 1)
    for _ in range(3):
        balancer.public(refused).must_be("no_port", refused)
    return refused


@every_builder
def test_ports_come_free_again(balancer: Balancer, builder: FrameBuilder) -> None:
    refused = refused_syn(balancer, builder)
    balancer.idle(ESTABLISHED_S)
    balancer.public(refused).must_be("opened", builder.to_node("S", sport=SPORT + 1))


@every_builder
def test_all_ports_in_use(balancer: Balancer, builder: FrameBuilder) -> None:
    """If live flows hold every port towards the node, a new flow is refused.

    In this table, another node's ports map to the same entries, which can be evicted once their flows are idle.
    """
    refused = refused_syn(balancer, builder)
    balancer.public(builder.from_client()).must_be("forwarded", builder.to_node())
    balancer.set_slots(NODE_B)
    balancer.public(refused).must_be("no_room", refused)
    balancer.idle(ACTIVE_S)
    opened = balancer.public(refused)  # All flows are equally old, so a tick during the search decides which one goes.
    opened.must_be("opened", builder.to_node("S", node=NODE_B, sport=source_port(opened)))


@pytest.mark.release
@pytest.mark.parametrize("builder", [FrameBuilder(4, "tcp"), FrameBuilder(6, "udp")], ids=builder_id)
def test_flows_borrow_the_machines_ports_only_when_no_other_is_free(balancer: Balancer, builder: FrameBuilder) -> None:
    machine, maps = range(32_768, 61_000), balancer.program.maps

    def open_flows(client: str) -> set[int]:
        return {
            source_port(balancer.public(builder.from_client("S", client=client, sport=SPORT + n))) for n in range(50)
        }

    establish(balancer, builder)
    balancer.hold_every_port()
    held = balancer.returns.entries()
    write_machine_ports(maps, machine)
    try:
        for entry in held:
            if entry.source_port in machine:
                balancer.returns.words[entry.index] = 0
        assert all(port in machine for port in open_flows(NEIGHBOUR))
        assert maps["uplink"][0].ports_borrowed
        balancer.reset()
        ports = open_flows(CLIENT) | open_flows(NEIGHBOUR)
        assert len(ports.difference(machine, range(1_024))) == 100
    finally:
        maps["uplink"].clear()
