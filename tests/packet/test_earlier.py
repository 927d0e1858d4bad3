"""A start of gale-lb with another mode or target port of a service: flows that are open go on as they began."""

from dataclasses import replace
from typing import Any

import pytest
from scapy.layers.l2 import Ether
from scapy.packet import Packet

from gale.dataplane import listeners
from gale.dataplane.flows.pinned_connections import NEEDED_S, PinnedConnections, PinnedConnectionSweeper
from gale.linux.bpf import jiffies
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.moving import pass_time
from tests.packet.packets import (
    NODE_A,
    NODE_MACS,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER,
    ROUTER_MAC,
    SOURCE,
    SPORT,
    TALKS,
    VIP,
    WEB_ON_NODES,
    Talk,
    packet_of,
    talk_name,
)

OTHER_PORT = 9090

every_talk = pytest.mark.parametrize("talk", TALKS, ids=talk_name)
every_tcp = pytest.mark.parametrize("talk", [talk for talk in TALKS if talk.tcp], ids=talk_name)


def start_again(balancer: Balancer, **changes: Any) -> None:
    """With changes of the service "web"; what flows know stays."""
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
    """As l2 sends it on."""
    frame = packet.copy()
    frame[Ether].src, frame[Ether].dst = PRIVATE_MAC, NODE_MACS[NODE_A]
    return frame


def establish(balancer: Balancer, talk: Talk) -> None:
    balancer.public(talk.from_client("S"))
    balancer.private(talk.from_node("SA"))
    balancer.public(talk.from_client())


def must_go_on(balancer: Balancer, talk: Talk) -> None:
    """In both directions, and still after a second, when more is looked at; errors, too."""
    for seconds in (0, 2, 0):
        balancer.quiet(seconds)
        balancer.public(talk.from_client()).must_be("forwarded", talk.to_node())
        balancer.private(talk.from_node()).must_be("returned", talk.to_client())
    sent, seen = (bytes(packet_of(make(ttl=9))) for make in (talk.from_node, talk.to_client))
    balancer.public(talk.error((ROUTER_MAC, PUBLIC_MAC), (ROUTER, VIP), seen, ttl=64)).must_be(
        "error_forwarded", talk.error((PRIVATE_MAC, NODE_MACS[NODE_A]), (SOURCE, NODE_A), sent, ttl=63)
    )


@every_talk
def test_another_target_port(balancer: Balancer, talk: Talk) -> None:
    establish(balancer, talk)
    start_again(balancer, target_port=OTHER_PORT)
    must_go_on(balancer, talk)
    new = talk.from_client("S", sport=SPORT + 1)
    balancer.public(new).must_be("opened", talk.to_node("S", sport=SPORT + 1, dport=OTHER_PORT))
    answer = talk.from_node("SA", sport=OTHER_PORT, dport=SPORT + 1)
    balancer.private(answer).must_be("returned", talk.to_client("SA", dport=SPORT + 1))
    must_go_on(balancer, talk)


@every_talk
def test_a_change_that_is_taken_back(balancer: Balancer, talk: Talk) -> None:
    """Flows of both are open then."""
    establish(balancer, talk)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(talk.from_client("S", sport=SPORT + 1))
    start_again(balancer, target_port=WEB_ON_NODES)
    must_go_on(balancer, talk)
    other = talk.from_client(sport=SPORT + 1)
    balancer.public(other).must_be("forwarded", talk.to_node(sport=SPORT + 1, dport=OTHER_PORT))
    balancer.public(talk.from_client("S", sport=7)).must_be("opened", talk.to_node("S", sport=7))


@every_talk
def test_from_l4_to_l2(balancer: Balancer, talk: Talk) -> None:
    establish(balancer, talk)
    start_again(balancer, mode="l2")
    must_go_on(balancer, talk)
    new = talk.from_client("S", sport=SPORT + 1)
    balancer.public(new).must_be("bridged", bridged(new))
    balancer.public(talk.from_client(sport=SPORT + 1)).must_be("bridged", bridged(talk.from_client(sport=SPORT + 1)))


@every_tcp
def test_from_l2_to_l4(balancer: Balancer, talk: Talk) -> None:
    """Nobody knows a connection that was stateless, so what is not known is taken for one."""
    start_again(balancer, mode="l2")
    balancer.public(talk.from_client("S")).must_be("bridged", bridged(talk.from_client("S")))
    start_again(balancer)
    balancer.public(talk.from_client()).must_be("bridged", bridged(talk.from_client()))
    balancer.public(talk.from_client("S", sport=SPORT + 1)).must_be("opened", talk.to_node("S", sport=SPORT + 1))
    balancer.public(talk.from_client(sport=SPORT + 1)).must_be("forwarded", talk.to_node(sport=SPORT + 1))


@every_tcp
def test_a_syn_begins_a_flow_of_the_present_service(balancer: Balancer, talk: Talk) -> None:
    """Also where the client had one of the earlier."""
    establish(balancer, talk)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(talk.from_client("S")).must_be("opened", talk.to_node("S", dport=OTHER_PORT))
    balancer.public(talk.from_client()).must_be("forwarded", talk.to_node(dport=OTHER_PORT))


@every_tcp
def test_the_last_ack_reaches_the_previous_port(balancer: Balancer, talk: Talk) -> None:
    """The node closes some time after the client. It stays in LAST-ACK until the client's acknowledgement arrives."""
    establish(balancer, talk)
    start_again(balancer, target_port=OTHER_PORT)
    balancer.public(talk.from_client("FA")).must_be("forwarded", talk.to_node("FA"))
    for _ in range(2):  # The second round is a retransmission, as if the first acknowledgement had been lost.
        balancer.quiet(5)
        balancer.private(talk.from_node("FA")).must_be("returned", talk.to_client("FA"))
        balancer.public(talk.from_client()).must_be("forwarded", talk.to_node())


@every_tcp
def test_the_wait_for_the_last_ack_starts_with_the_fin_of_the_node(balancer: Balancer, talk: Talk) -> None:
    """An entry that still had the time of the client's last packet would count as expired at once."""
    establish(balancer, talk)
    balancer.public(talk.from_client("FA"))
    balancer.quiet(600)
    balancer.private(talk.from_node("FA"))
    (flow,) = balancer.flows.entries()
    assert "ended" in flow.flags
    assert flow.age_s < 600


DIRECT = {"l2": "bridged", "l3": "tunnelled"}
LEARNING_S = SETTINGS.learning_s


@pytest.fixture
def direct(balancer: Balancer) -> Balancer:
    """What earlier tests have left of connections is gone."""
    balancer.table("strays").clear()
    return balancer


def sent(balancer: Balancer, talk: Talk, sport: int, flags: str = "A", seq: int = 1) -> str:
    """The verdict on a packet of a client."""
    return balancer.public(talk.from_client(flags, sport=sport, seq=seq)).verdict


def later(balancer: Balancer, seconds: float) -> None:
    pass_time(balancer.maps, balancer.table("strays"), seconds)


def sweep(balancer: Balancer) -> None:
    strays = PinnedConnections(balancer.table("strays"), balancer.maps, lambda number: 0)
    for _ in PinnedConnectionSweeper(strays, balancer.maps).sweep():
        pass


each_way = pytest.mark.parametrize(("first", "second"), [("l2", "l3"), ("l3", "l2")])


@each_way
@every_tcp
class TestBetweenL2AndL3:
    def test_new_connections_go_the_new_way_whole(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        for sport in range(SPORT, SPORT + 8):
            assert sent(direct, talk, sport, "S", 99) == DIRECT[second]
            assert {sent(direct, talk, sport, seq=100 + size) for size in (0, 0, 1000)} == {DIRECT[second]}
        later(direct, LEARNING_S + 1)
        assert sent(direct, talk, SPORT, seq=50_000) == DIRECT[second]

    def test_what_was_open_goes_on_until_it_ends(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        for seconds in (0, LEARNING_S - 1, LEARNING_S, 600):
            later(direct, seconds)
            assert sent(direct, talk, SPORT) == DIRECT[first]
        assert sent(direct, talk, SPORT + 1) == DIRECT[second], "nobody had heard of it for too long"
        assert sent(direct, talk, SPORT, "FA") == DIRECT[first]
        assert sent(direct, talk, SPORT, "S", 70_000) == DIRECT[second]
        assert sent(direct, talk, SPORT, seq=70_001) == DIRECT[second]

    def test_a_forged_syn_changes_nothing(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        """Who cannot go on from it has not sent it."""
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        for _ in range(2):
            assert sent(direct, talk, SPORT, "S", 1 << 30) == DIRECT[second]
            assert sent(direct, talk, SPORT) == DIRECT[first]

    def test_taken_back_before_it_has_completed(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        sent(direct, talk, SPORT, "S", 99)
        assert sent(direct, talk, SPORT, seq=100) == DIRECT[second]
        start_again(direct, mode=first)
        assert sent(direct, talk, SPORT, seq=200) == DIRECT[second]
        assert sent(direct, talk, SPORT + 1) == DIRECT[first], "it was open before any of it"
        assert sent(direct, talk, SPORT + 2, "S", 99) == DIRECT[first]
        assert sent(direct, talk, SPORT + 2, seq=100) == DIRECT[first]

    def test_a_start_in_between(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        sent(direct, talk, SPORT, "S", 99)
        start_again(direct, mode=second)
        assert sent(direct, talk, SPORT, seq=100) == DIRECT[second]
        assert sent(direct, talk, SPORT + 1) == DIRECT[first]

    def test_it_completes(self, direct: Balancer, talk: Talk, first: str, second: str) -> None:
        """Then packets pay for it no more, and nobody asks nodes for what it was."""
        start_again(direct, mode=first)
        start_again(direct, mode=second)
        assert sent(direct, talk, SPORT) == DIRECT[first]
        later(direct, LEARNING_S + 1)
        sweep(direct)
        assert sent(direct, talk, SPORT) == DIRECT[first]
        later(direct, NEEDED_S + 1)
        sweep(direct)
        assert not direct.maps.changing
        assert direct.maps.directory.modes == {second, "l4"}
        assert sent(direct, talk, SPORT) == DIRECT[second]


@each_way
@pytest.mark.parametrize("talk", [talk for talk in TALKS if not talk.tcp], ids=talk_name)
def test_datagrams_go_the_new_way_at_once(direct: Balancer, talk: Talk, first: str, second: str) -> None:
    start_again(direct, mode=first)
    start_again(direct, mode=second)
    for fragment in talk.fragments(talk.from_client(payload=bytes(64))):
        assert direct.public(fragment).verdict == DIRECT[second]


@every_tcp
def test_from_l3_to_l4_in_time(direct: Balancer, talk: Talk) -> None:
    """What nobody has heard of for too long is the present service's, which does not know it."""
    start_again(direct, mode="l3")
    start_again(direct)
    assert sent(direct, talk, SPORT) == "tunnelled"
    later(direct, LEARNING_S + 1)
    assert sent(direct, talk, SPORT) == "tunnelled"
    assert sent(direct, talk, SPORT + 1) == "no_flow"
