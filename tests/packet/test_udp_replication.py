"""Test which UDP flows are replicated, and that no SNAT port leads to two clients when replication fails."""

import asyncio

import pytest
from scapy.layers.inet import UDP
from scapy.layers.l2 import Ether

from gale.core.floating.port_shares import udp_port_share
from gale.types import FlowChoice
from tests.packet.floating import SOURCE, SyncingBalancer, adopt, flow_admin, move
from tests.packet.packets import CLIENT, NODE_B, SPORT, FrameBuilder

Pair = tuple[SyncingBalancer, SyncingBalancer]
UDP4 = FrameBuilder(4, "udp")
OTHER = "198.51.100.99"
SHARES = [udp_port_share(name, "ab") for name in "ab"]


@pytest.fixture
def pair(floating_pair: Pair) -> Pair:
    for balancer, share in zip(floating_pair, SHARES, strict=True):
        balancer.sharing.set_cluster(share, False)
    return floating_pair


def send(balancer: SyncingBalancer, client: str = CLIENT, port: int = SPORT) -> int | str:
    """Send a client's datagram, and return its SNAT port, or its verdict if it reaches no node."""
    outcome = balancer.public(UDP4.from_client(client=client, sport=port))
    return Ether(outcome.packet)[UDP].sport if outcome.verdict in ("opened", "forwarded") else outcome.verdict


def reply(balancer: SyncingBalancer, port: int) -> str:
    """Send a node's datagram, and return its client, or its verdict if it reaches none."""
    outcome = balancer.private(UDP4.from_node(to=SOURCE, dport=port))
    return Ether(outcome.packet).payload.dst if outcome.verdict == "returned" else outcome.verdict


def subscribe(pair: Pair) -> int:
    """Replicate a flow whose client has asked once, and return its port."""
    first, second = pair
    reply(first, port := send(first))
    first.idle(1.1)
    reply(first, port)
    assert adopt(second, first.exported()) == [0]
    return port


def wait(pair: Pair, seconds: float) -> None:
    for balancer in pair:
        balancer.idle(seconds)


@pytest.mark.parametrize("members", ["ab", "cab", "abcdefg"])
def test_the_shares_divide_all_ports(members: str) -> None:
    assert sorted(port for me in members for port in udp_port_share(me, members)) == list(range(1_024, 65_536))
    assert not udp_port_share("a", "a")


def test_a_question_is_not_replicated_even_if_its_answer_is_slow(pair: Pair) -> None:
    first, _ = pair
    port = send(first)
    send(first)
    first.idle(3)
    assert reply(first, port) == reply(first, port) == CLIENT
    assert first.exported() == first.exported(everything=True) == []


@pytest.mark.parametrize("sender", ["client", "node"])
@pytest.mark.parametrize("timeout_s", [0, 9])
def test_a_flow_in_one_direction_outlasts_its_timeout_and_a_move(pair: Pair, sender: str, timeout_s: int) -> None:
    first, second = pair
    for balancer in pair:
        balancer.set_idle_timeout(timeout_s)
    port = send(first)
    for _ in range(12):
        wait(pair, (timeout_s or 180) / 8)
        assert send(first) == port if sender == "client" else reply(first, port) == CLIENT
        adopt(second, first.exported())
    second.set_slots(NODE_B)
    move(first, second)
    assert (reply(second, port), send(second)) == (CLIENT, port)


def test_a_flow_that_was_not_replicated_does_not_meet_one_of_the_next_holder(pair: Pair) -> None:
    first, second = pair
    port = send(first)
    move(first, second)
    assert port in SHARES[0]
    assert send(second, OTHER) in SHARES[1]
    assert reply(second, port) == "flow_awaited"


def test_a_crowded_load_balancer_stays_within_its_share(pair: Pair) -> None:
    first, _ = pair
    first.sharing.set_cluster(range(2_000, 2_004), False)
    assert {send(first, port=port) for port in range(1, 12)} == {*range(2_000, 2_004), "no_port"}


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_port_is_reused_only_after_every_copy_has_expired(pair: Pair, is_killed: bool) -> None:
    first, second = pair
    first.sharing.set_cluster(range(2_000, 2_001), False)
    port = subscribe(pair)
    wait(pair, 100)
    assert adopt(second, first.exported(everything=True)) == [0], "this must not make the copy younger"
    if is_killed:
        with flow_admin(first) as admin:
            assert asyncio.run(admin.kill(FlowChoice())) == 1
    wait(pair, 81)
    assert send(first, OTHER) == "no_port"
    assert reply(second, port) == "copy_expired"
    wait(pair, 110)
    assert send(first, OTHER) == port
    move(first, second)
    assert reply(second, port) == "copy_expired"
    assert send(second) in SHARES[1]


def test_datagrams_that_bypass_the_holder_do_not_keep_a_copy_alive(pair: Pair) -> None:
    first, second = pair
    port = subscribe(pair)
    move(second, first)
    second.idle(100)
    assert send(second) == port
    second.idle(100)
    assert send(second) != port


def test_a_late_copy_does_not_take_a_port_of_the_holders_own_share(pair: Pair) -> None:
    first, second = pair
    first.sharing.set_cluster(range(2_000, 2_001), False)
    port = subscribe(pair)
    second.hold()
    first.forget_flows()
    assert send(first, OTHER) == port
    assert adopt(first, second.exported(everything=True)) == [1]
    assert reply(first, port) == OTHER


def test_a_port_to_which_a_node_still_sends_is_the_last_choice(pair: Pair) -> None:
    """The load balancer has rebooted, and has not got the subscription back."""
    first, _ = pair
    first.sharing.set_cluster(range(2_000, 2_002), False)
    port = send(first, OTHER)
    first.forget_flows()
    assert reply(first, port) == "not_a_reply"
    assert send(first, OTHER) != port
    assert send(first) == port


def test_the_load_balancer_that_opened_a_flow_serves_it_after_any_pause(pair: Pair) -> None:
    port = subscribe(pair)
    wait(pair, 600)
    assert reply(pair[0], port) == CLIENT
