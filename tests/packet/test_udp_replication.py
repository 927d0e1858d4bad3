"""Test which UDP flows are replicated, and that no SNAT port leads to two clients when replication fails."""

import asyncio
import random
from dataclasses import replace

import pytest
from scapy.layers.inet import UDP
from scapy.layers.l2 import Ether

from gale.core.floating.port_shares import udp_port_share
from gale.dataplane.flows.migration import TableMigration
from gale.dataplane.listening.directory import STAMP_LAG_S
from gale.linux.bpf.test_run import run_program
from gale.types import FlowChoice
from tests.packet.floating import SOURCE, TCP4, SyncingBalancer, adopt, flow_admin, move
from tests.packet.packets import CLIENT, NODE_B, SPORT, FrameBuilder

pytestmark = pytest.mark.thorough("it loads programs of its own")

Pair = tuple[SyncingBalancer, SyncingBalancer]
UDP4 = FrameBuilder(4, "udp")
OTHER = "198.51.100.99"
ONE_PORT = range(2_000, 2_001)
SHARES = [udp_port_share(name, "ab") for name in "ab"]


@pytest.fixture
def pair(floating_pair: Pair) -> Pair:
    for balancer, share in zip(floating_pair, SHARES, strict=True):
        balancer.sharing.set_cluster(share, False)
    floating_pair[0].hold_since_boot()
    return floating_pair


@pytest.fixture
def narrow(pair: Pair) -> Pair:
    """Provide the same pair, in which the holder's share has only one port."""
    pair[0].sharing.set_cluster(ONE_PORT, False)
    return pair


def kill_all(balancer: SyncingBalancer) -> int:
    with flow_admin(balancer) as admin:
        return asyncio.run(admin.kill(FlowChoice()))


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
    for _ in range(12):  # The kernel's clock hardly moves, so only a whole period is sure to bring a confirmation.
        wait(pair, (timeout_s + STAMP_LAG_S if timeout_s else 180) / 8)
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


def exchange(balancer: SyncingBalancer, datagrams: str) -> None:
    """Play a flow at the only port. Each letter is a question, an answer, or a pause of eight seconds."""
    for datagram in datagrams:
        if datagram == "_":
            balancer.idle(8)
        else:
            assert send(balancer) == ONE_PORT[0] if datagram == "q" else reply(balancer, ONE_PORT[0]) == CLIENT
    balancer.renewed.update(balancer.returns.indexes())


@pytest.mark.parametrize(
    ("datagrams", "timeout_s", "hold_s"),
    [("q", 0, 6), ("q", 3, 3), ("qa", 0, 30), ("qqa", 0, 30), ("qaa", 0, 30), ("qa", 5, 5), ("qa", 600, 30)],
)
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_port_is_kept_while_its_server_may_send(narrow: Pair, datagrams, timeout_s, hold_s, is_killed) -> None:
    first, _ = narrow
    first.set_idle_timeout(timeout_s)
    exchange(first, datagrams)
    assert not is_killed or kill_all(first) == 1
    first.idle(hold_s - 1)
    assert send(first, OTHER) == "no_port"
    first.idle(1 + STAMP_LAG_S)
    assert send(first, OTHER) == ONE_PORT[0]


def test_an_unanswered_flow_keeps_its_port_if_its_server_answers_others(narrow: Pair) -> None:
    first, _ = narrow
    exchange(first, "qa")
    first.idle(31)
    assert send(first, OTHER) == ONE_PORT[0]
    first.idle(29)
    assert send(first) == "no_port"


def test_a_slow_first_answer_does_not_reach_the_next_client_of_its_port(narrow: Pair) -> None:
    first, _ = narrow
    exchange(first, "q_")
    assert send(first, OTHER) == ONE_PORT[0], "so far, the server has never answered"
    assert reply(first, ONE_PORT[0]) == "uncertain_client"
    first.idle(24)
    assert (send(first), send(first, OTHER), reply(first, ONE_PORT[0])) == ("no_port", ONE_PORT[0], OTHER)


@pytest.mark.parametrize("datagrams", ["q_a", "qa_a", "qaqa_a"])
def test_after_one_late_datagram_every_flow_keeps_its_port_through_a_move(narrow: Pair, datagrams: str) -> None:
    """The standby learns of it from the stream. A crowded server's flows are then replicated from their start."""
    first, second = narrow
    exchange(first, datagrams)
    adopt(second, first.exported())
    second.sharing.set_cluster(ONE_PORT, False)
    wait(narrow, 400)
    move(first, second)
    assert send(second, OTHER) == ONE_PORT[0]
    assert send(second) == "no_port"
    assert reply(second, ONE_PORT[0]) == OTHER
    assert adopt(first, second.exported()) == [0]
    move(second, first)
    wait(narrow, 175)
    assert (send(first), reply(first, ONE_PORT[0])) == ("no_port", OTHER)


@pytest.mark.parametrize("pause_s", [0, 0.5, 8])
def test_the_first_late_datagrams_do_not_reach_the_next_client_of_their_port(narrow: Pair, pause_s: int) -> None:
    first, _ = narrow
    first.sharing.set_cluster(range(2_000, 2_002), False)
    ports = [send(first), send(first, port=SPORT + 1)]
    assert [reply(first, port) for port in ports] == [CLIENT] * 2
    first.renewed.update(first.returns.indexes())
    first.idle(40)
    assert reply(first, reused := send(first, OTHER)) == OTHER
    first.idle(pause_s)
    if not pause_s:  # Another flow shows that the server sends late.
        assert reply(first, reused ^ 1) == CLIENT
    assert reply(first, reused) == "uncertain_client"
    assert (send(first, OTHER), reply(first, reused)) == (reused, OTHER), "its own questions are still answered"


@pytest.mark.parametrize("has_borrowed", [False, True])
def test_a_returning_holder_distrusts_its_share_only_if_the_other_has_borrowed(pair: Pair, has_borrowed: bool) -> None:
    first, second = pair
    first.sharing.set_cluster(SHARES[0], False, may_borrow=True)
    reply(first, port := send(first))
    assert not first.sharing.borrows_ports()
    move(first, second)
    wait(pair, 7)
    if has_borrowed:
        first.sharing.note_borrowing()
    move(second, first)
    assert reply(first, port) == ("copy_expired" if has_borrowed else CLIENT)
    assert (send(first, OTHER) in SHARES[0][::16]) == has_borrowed


def test_beside_an_older_version_a_crowded_load_balancer_stays_within_its_share(pair: Pair) -> None:
    first, _ = pair
    first.sharing.set_cluster(range(2_000, 2_004), False)
    assert {send(first, port=port) for port in range(1, 12)} == {*range(2_000, 2_004), "no_port"}


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_port_is_reused_only_after_every_copy_has_expired(narrow: Pair, is_killed: bool) -> None:
    first, second = narrow
    port = subscribe(narrow)
    wait(narrow, 100)
    assert adopt(second, first.exported(everything=True)) == [0], "this must not make the copy younger"
    if is_killed:
        assert kill_all(first) == 1
    wait(narrow, 81)
    assert send(first, OTHER) == "no_port"
    assert reply(second, port) == "copy_expired"
    wait(narrow, 140)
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


def test_a_late_copy_does_not_take_a_port_of_the_holders_own_share(narrow: Pair) -> None:
    first, second = narrow
    port = subscribe(narrow)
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
    assert send(first) == "no_port"
    first.idle(31)
    assert send(first, OTHER) != port
    assert send(first) == port


def test_the_load_balancer_that_opened_a_flow_serves_it_after_any_pause(pair: Pair) -> None:
    port = subscribe(pair)
    wait(pair, 600)
    assert reply(pair[0], port) == CLIENT


def test_a_copy_stays_expired_when_its_port_joins_the_own_share(pair: Pair) -> None:
    first, second = pair
    port = subscribe(pair)
    wait(pair, 600)
    second.sharing.set_cluster(range(0), False)
    move(first, second)
    assert reply(second, port) == "copy_expired"


def test_a_copy_stays_expired_when_the_timeout_is_raised(pair: Pair) -> None:
    first, second = pair
    port = subscribe(pair)
    wait(pair, 600)
    second.set_idle_timeout(3_600)
    move(first, second)
    assert second.exported(everything=True) == []
    assert reply(second, port) == "copy_expired"
    assert send(second) != port


def test_a_copy_that_arrives_late_does_not_live_longer(pair: Pair) -> None:
    first, second = pair
    port = subscribe(pair)
    second.forget_flows()
    adopt(second, [replace(part, late_ms=100_000) for part in first.exported(everything=True)])
    second.idle(81)
    assert reply(second, port) == "copy_expired"


def test_a_load_balancer_that_is_alone_reserves_no_port(floating_pair: Pair) -> None:
    alone, _ = floating_pair
    reply(alone, port := send(alone))
    alone.idle(2)
    send(alone)
    alone.idle(181)
    assert send(alone, OTHER) == port


def test_a_larger_table_keeps_the_port_of_a_killed_flow(narrow: Pair) -> None:
    first, _ = narrow
    subscribe(narrow)
    assert kill_all(first) == 1
    larger = SyncingBalancer(replace(first.settings, flows=2 * first.settings.flows))
    larger.hold()
    larger.sharing.set_cluster(ONE_PORT, False)
    TableMigration(first.table("returns"), larger.table("returns"), larger.program).run(set())
    assert send(larger, OTHER) == "no_port"


def test_a_retried_question_reserves_its_port_only_briefly(narrow: Pair) -> None:
    first, second = narrow
    port = send(first)
    first.idle(2)
    send(first)
    assert reply(first, port) == CLIENT
    assert adopt(second, first.exported()) == [0]
    wait(narrow, 31)
    assert (send(first, OTHER), reply(second, port)) == ("no_port", "copy_expired")
    wait(narrow, 14)
    assert send(first, OTHER) == port


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_client_that_opens_its_flow_again_does_not_end_the_reservation(narrow: Pair, is_killed: bool) -> None:
    first, _ = narrow
    subscribe(narrow)
    assert not is_killed or kill_all(first) == 1
    wait(narrow, 1 if is_killed else 181)
    send(first)
    wait(narrow, 4)
    assert send(first, OTHER) == "no_port"


def test_a_colliding_copy_does_not_end_a_reservation(narrow: Pair) -> None:
    """The second load balancer lacks the flow, and gives its entry to a connection from another port."""
    first, second = narrow
    port = subscribe(narrow)
    (reserved,) = first.returns.indexes()
    move(first, second)
    syn = bytes(TCP4.from_client("S"))

    def take_the_entry(client_ports) -> bool:
        second.forget_flows()
        for client_port in client_ports:
            run_program(second.program.public_fd, syn[:34] + client_port.to_bytes(2) + syn[36:])
        return bool(second.returns.words[reserved])

    # Emptying the tables is slow, so the search first tries many ports at once.
    groups = filter(take_the_entry, (range(start, start + 64) for start in range(1_024, 65_536, 64)))
    assert any(take_the_entry([client_port]) for group in groups for client_port in group)
    second.set_flag("established")
    assert adopt(first, second.exported()) == [1]
    move(second, first)
    assert (send(first, OTHER), reply(first, port)) == ("no_port", CLIENT)


def test_a_flow_that_has_gone_on_unnoticed_keeps_its_port(narrow: Pair) -> None:
    first, second = narrow
    port = subscribe(narrow)
    move(first, second)
    for _ in range(5):
        wait(narrow, 100)
        assert reply(second, port) == CLIENT
    assert first.miss_replication(200) == 0, "it had expired before such a short gap"
    assert first.miss_replication(500) == 1
    move(second, first)
    assert (send(first, OTHER), reply(first, port)) == ("no_port", "copy_expired"), "the port may have been borrowed"
    wait(narrow, 213)
    assert send(first, OTHER) == port


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.release) for seed in (2, 3))])
def test_no_history_of_losses_and_moves_delivers_to_another_client(pair: Pair, seed: int) -> None:
    """Each load balancer has two ports. The node answers whoever has last sent from a port, as a real one would."""
    rng, holder, standby = random.Random(seed), *pair
    shares = {holder: range(2_000, 2_002), standby: range(3_000, 3_002)}
    for balancer, share in shares.items():
        balancer.sharing.set_cluster(share, False)
    peers, gap_s, is_cut, verdicts = {}, 0.0, False, set()
    for step in range(500):
        match rng.choice(("send", "send", "send", "wait", "wait", "move", "cut", "kill", "timeout")):
            case "send":
                if isinstance(port := send(holder, client := f"198.18.0.{rng.randrange(4)}"), int):
                    peers[port] = client
            case "wait":
                wait(pair, seconds := rng.choice((1.1, 1.1, 4, 20, 50, 170, 400)))
                if (gap_s := gap_s + seconds * is_cut) > 5:
                    standby.miss_replication(gap_s)
                    gap_s = 0
            case "move":
                move(holder, standby)
                holder, standby, gap_s = standby, holder, 0
            case "cut":
                if not (is_cut := not is_cut):
                    adopt(standby, holder.exported(everything=True))
                    gap_s = 0
            case "kill" if rng.random() < 0.3:
                kill_all(holder)
            case "timeout" if rng.random() < 0.3:
                timeout_s = rng.choice((0, 20, 600))
                for balancer in pair:
                    balancer.set_idle_timeout(timeout_s)
        for port, client in peers.items():
            if rng.random() < 0.3:
                verdicts.add(result := reply(holder, port))
                assert result == client or not result.startswith("198."), step
        changes = holder.exported()
        if not is_cut:
            adopt(standby, changes)
    assert "copy_expired" in verdicts
    assert verdicts & set(peers.values())
