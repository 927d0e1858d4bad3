"""Test that a node's TCP data reaches only the client of its connection, whatever replication has lost."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Ether

from gale.dataplane.flows.probe_numbers import Numbers
from tests.packet.balancer import Outcome
from tests.packet.cases import every_tcp
from tests.packet.floating import TCP4, SyncingBalancer, adopt, move, source_of
from tests.packet.packets import CLIENT, FrameBuilder

pytestmark = pytest.mark.thorough("it loads programs of its own")

Pair = tuple[SyncingBalancer, SyncingBalancer]


@dataclass
class Connection:
    """A Connection has the next byte of each of its ends. All connections want the same SNAT port."""

    builder: FrameBuilder = TCP4
    client: str = CLIENT
    up: int = 1_000_000
    down: int = 500_000_000

    def open(self, balancer: SyncingBalancer) -> "Connection":
        replace(self, up=self.up - 1).client_sends(balancer, "S")
        assert replace(self, down=self.down - 1).node_sends(balancer, "SA", b"").verdict == "returned"
        self.client_sends(balancer)
        return self

    def client_sends(self, balancer: SyncingBalancer, flags: str = "A") -> Outcome:
        numbers = {"seq": self.up % 2**32, "ack": self.down % 2**32}
        return balancer.public(self.builder.from_client(flags, client=self.client, **numbers))

    def node_sends(self, balancer: SyncingBalancer, flags: str = "PA", payload: bytes = b"secret") -> Outcome:
        numbers = {"seq": self.down % 2**32, "ack": self.up % 2**32}
        return balancer.private(self.builder.from_node(flags, to=source_of(self.builder), payload=payload, **numbers))

    def later(self, up: int, down: int) -> "Connection":
        return replace(self, up=self.up + up, down=self.down + down)


def inherited(pair: Pair, builder: FrameBuilder = TCP4) -> Connection:
    """Open a connection at the first load balancer, replicate it, and move the address to the second one."""
    first, second = pair
    connection = Connection(builder).open(first)
    assert adopt(second, first.exported()) == [0]
    move(first, second)
    return connection


def assert_withheld(outcome: Outcome) -> None:
    assert outcome.verdict in ("wrong_connection", "client_probed")
    assert outcome.verdict == "wrong_connection" or not Ether(outcome.packet)[TCP].payload


@every_tcp
@pytest.mark.parametrize("last_of_client", ["", "A", "S", "FA", "R"])
def test_an_outdated_copy_delivers_nothing(floating_pair: Pair, builder: FrameBuilder, last_of_client: str) -> None:
    """A node that reuses a port in TIME-WAIT continues just after its old numbers. Here the client's are close too."""
    old, holder = inherited(floating_pair, builder), floating_pair[1]
    for flags in ("PA", "SA", "FA", "RA", "", "PA"):
        if last_of_client:
            old.client_sends(holder, last_of_client)
        assert_withheld(old.later(3_000, 65_537).node_sends(holder, flags))


@pytest.mark.parametrize("client_sends", [False, True])
def test_a_former_holder_doubts_its_own_flows_when_the_address_returns(floating_pair: Pair, client_sends: bool) -> None:
    first, second = floating_pair
    old = Connection().open(first)
    first.idle(1.1)
    move(second, first)
    if client_sends:
        old.client_sends(first)
    assert_withheld(old.later(3_000, 65_537).node_sends(first))
    assert old.node_sends(first).verdict == "returned"


def test_a_holder_that_has_not_noticed_a_second_one_delivers_nothing_of_it(floating_pair: Pair) -> None:
    holder, _ = floating_pair
    assert_withheld(Connection().open(holder).later(1 << 28, 65_537).node_sends(holder))


def test_a_new_flow_ignores_the_handshake_of_another_client(floating_pair: Pair) -> None:
    holder, _ = floating_pair
    Connection().client_sends(holder, "S")
    foreign = Connection(up=77_000_000)
    assert foreign.node_sends(holder, "SA", b"").verdict == "wrong_connection"
    assert foreign.node_sends(holder, "A", b"").verdict == "returned"
    foreign.client_sends(holder)
    assert_withheld(foreign.node_sends(holder))


def test_a_syn_with_the_numbers_of_a_challenge_ack_gets_no_data(floating_pair: Pair) -> None:
    """The node answers a SYN from the port of a lost connection with that connection's numbers."""
    holder, _ = floating_pair
    foreign = Connection(up=77_000_000)
    foreign.later(-1, 0).client_sends(holder, "S")
    assert_withheld(foreign.node_sends(holder))
    foreign.client_sends(holder)
    assert_withheld(foreign.node_sends(holder))


def test_a_former_client_gains_nothing_by_repeating_the_numbers_of_its_probes(floating_pair: Pair) -> None:
    foreign, holder = inherited(floating_pair).later(1 << 28, 65_537), floating_pair[1]
    for _ in range(3):
        assert_withheld(outcome := foreign.node_sends(holder))
        probe = Ether(outcome.packet)[TCP]
        Connection(up=probe.ack, down=probe.seq + 1).client_sends(holder)
    replace(foreign, up=0).client_sends(holder)
    assert_withheld(foreign.node_sends(holder))
    foreign.later(-5_000, -5_000).client_sends(holder)
    probe, own = Ether(foreign.node_sends(holder).packet)[TCP], Numbers(foreign.down - 5_000, foreign.up - 5_000)
    assert (probe.seq, probe.ack) == own.guess(), "a close guess does not reveal the numbers"


@pytest.mark.parametrize("sends", [Connection.client_sends, partial(Connection.node_sends, payload=b"")])
def test_any_reset_ends_a_copy_unless_it_answers_a_guess(floating_pair: Pair, sends: Callable[..., Outcome]) -> None:
    connection, holder = inherited(floating_pair), floating_pair[1]
    guessed = Connection(TCP4, CLIENT, *Numbers(connection.up, connection.down).guess())
    for numbers, ends in ((guessed, False), (guessed.later(1, 1), True)):
        sends(numbers, holder, "R")
        assert ("ended" in holder.returns.entries()[0].flags) == ends


@pytest.mark.parametrize(("up", "down"), [(0, 0), (0, -1), (0, 1 << 31), (5_000_000, 0)])
def test_a_flow_in_one_direction_needs_nothing_from_its_client(floating_pair: Pair, up: int, down: int) -> None:
    assert inherited(floating_pair).later(up, down).node_sends(floating_pair[1]).verdict == "returned"


@every_tcp
def test_a_listening_client_is_asked_for_its_numbers(floating_pair: Pair, builder: FrameBuilder) -> None:
    now, holder = inherited(floating_pair, builder).later(700, 1 << 30), floating_pair[1]
    outcome = now.node_sends(holder)
    probe = Ether(outcome.packet)
    assert (outcome.verdict, probe[TCP].seq, probe[TCP].ack) == ("client_probed", now.down - 1, now.up)
    del probe[TCP].chksum
    assert bytes(probe) == outcome.packet
    now.client_sends(holder)
    assert now.node_sends(holder).verdict == "returned"
    assert "unproven" not in holder.returns.entries()[0].flags


def test_a_flow_of_an_older_version_is_probed_whatever_its_flags_are(floating_pair: Pair) -> None:
    holder, _ = floating_pair
    connection = Connection().open(holder)
    holder.table("sequences").update(holder.returns.indexes()[0], bytes(8))
    holder.set_flag("claimed")
    outcome = connection.node_sends(holder)
    assert (outcome.verdict, Ether(outcome.packet)[TCP].ack) == ("client_probed", connection.up)


def test_a_transfer_in_both_directions_continues_with_the_next_retransmission(floating_pair: Pair) -> None:
    """Each end repeats its oldest unacknowledged byte, and has received more than the other one knows."""
    now, holder = inherited(floating_pair).later(1 << 30, 1 << 30), floating_pair[1]
    now.later(-90_000, -7_000).client_sends(holder)
    now.later(-90_000, 0).client_sends(holder)
    assert_withheld(now.later(0, 40_000).node_sends(holder))
    assert now.node_sends(holder).verdict == "returned"


def test_losses_and_forged_syns_do_not_disturb_a_proven_flow(floating_pair: Pair) -> None:
    holder, _ = floating_pair
    connection = Connection().open(holder)
    assert connection.later(3_000_000, -900_000).node_sends(holder).verdict == "returned"
    for flags, up in (("S", 6), ("R", 7)):
        Connection(up=up).client_sends(holder, flags)
    assert "ended" not in holder.returns.entries()[0].flags
    assert connection.later(3_000_000, 0).node_sends(holder).verdict == "returned"


def test_a_client_connects_again_over_its_own_outdated_copy(floating_pair: Pair) -> None:
    holder = floating_pair[1]
    again = inherited(floating_pair).later(1 << 29, 1 << 29).open(holder)
    assert again.node_sends(holder).verdict == "returned"


def test_a_long_upload_is_exported_again(floating_pair: Pair) -> None:
    holder, _ = floating_pair
    connection = Connection().open(holder)
    holder.exported()
    for up, exported in ((1_000, 0), (3_000_000, 1), (3_001_000, 0)):
        connection.later(up, 0).node_sends(holder, "A", b"")
        assert len(holder.exported()) == exported


def test_no_history_of_losses_and_moves_delivers_to_another_client(floating_pair: Pair) -> None:
    """The node's one port serves client after client, and half of the messages never arrive, or arrive late."""
    rng, (holder, standby), delayed, verdicts = random.Random(1), floating_pair, [], set()
    current = Connection().open(holder)
    everybody = [current]
    for step in range(150):
        match rng.choice(("reuse", "stream", "move", "talk")):
            case "reuse":
                holder.forget_flows()
                current = Connection(TCP4, f"198.18.0.{step}", rng.getrandbits(32), current.down + 65_537)
                everybody.append(current.open(holder))
            case "stream":
                delayed += [(standby, part) for part in holder.exported(everything=True) if rng.random() < 0.5]
                if delayed and rng.random() < 0.7:
                    receiver, part = delayed.pop(rng.randrange(len(delayed)))
                    adopt(receiver, [part])
            case "move":
                move(holder, standby)
                holder, standby = standby, holder
            case "talk":
                current.up += rng.randrange(2_000)
                for connection in everybody[-3:]:
                    connection.client_sends(holder)
        outcome = current.node_sends(holder)
        verdicts.add(outcome.verdict)
        if outcome.verdict == "returned":
            assert Ether(outcome.packet).payload.dst == current.client, step
            current.down += len(b"secret")
    assert verdicts >= {"returned", "client_probed"}
