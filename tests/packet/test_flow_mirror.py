"""Test the messages with which one load balancer's kernel sends its new TCP flows to another one, frame by frame."""

import random
import struct
from collections.abc import Iterator
from dataclasses import replace
from itertools import product

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.l2 import Ether

from gale.core.cluster.signing_keys import SigningKeys
from gale.dataplane.flows.probe_numbers import Numbers
from gale.dataplane.programs.key_slots import write_keys
from gale.dataplane.programs.program import Secrets
from gale.dataplane.settings import ListenerOption
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import clear_globals
from tests.packet.cases import every_tcp
from tests.packet.dsr import on_one_cpu
from tests.packet.floating import FLOATING, OTHERS, SOURCE, TCP4, SyncingBalancer, adopt, source_of
from tests.packet.mirror_rig import HOLDER, MEMBERS, STANDBY, THIRD, Rig, connected, synack
from tests.packet.network import namespace
from tests.packet.packets import NODE_B, SECOND_VIP, SPORT, FrameBuilder

pytestmark = pytest.mark.thorough("it loads programs of its own")

MESSAGE_SIZE = 184


@pytest.fixture(scope="module")
def loaded_rig(bpf: None) -> Iterator[tuple[Rig, str]]:
    yield from connected(SyncingBalancer(FLOATING), SyncingBalancer(OTHERS))


@pytest.fixture
def rig(loaded_rig: tuple[Rig, str]) -> Iterator[Rig]:
    rig, name = loaded_rig
    for balancer in (rig.holder, rig.standby):
        balancer.reset()
        balancer.hold()  # This also writes the floating addresses.
        for table in ("leases", "mirror"):
            balancer.table(table).clear()
        clear_globals(balancer.program.maps, "ends_written", "ends_sent", "incomplete")
    rig.holder.hold()
    with namespace(name):
        rig.sending.update(HOLDER, {STANDBY: rig.receiving.invite(HOLDER)}, MEMBERS)
        rig.messages()
        yield rig


def flags(balancer: SyncingBalancer) -> list[set[str]]:
    return [set(flow.flags & {"established", "ended"}) for flow in balancer.returns.entries()]


@every_tcp
def test_a_flow_continues_at_the_standby(rig: Rig, builder: FrameBuilder) -> None:
    (message,) = rig.accept(builder)
    datagram = Ether(message)
    assert (datagram[IP].src, datagram[IP].dst, datagram[UDP].dport) == ("10.9.0.1", "10.9.0.2", 9090)
    assert datagram[UDP].sport != 9090, "Raft's connected socket must not get it"
    assert datagram[IP].len == datagram[UDP].len + 20 == len(message) - 14
    del datagram[IP].chksum
    assert bytes(datagram) == message
    rig.standby.set_slots(NODE_B)
    assert rig.deliver(message) == "flow_mirrored"
    assert flags(rig.standby) == [set()], "the client has not completed the handshake"
    rig.standby.hold()
    ack = builder.from_client(seq=100, ack=10)
    rig.standby.public(ack).must_be("forwarded", rig.holder.public(ack).packet)
    assert flags(rig.standby) == [{"established"}]
    assert rig.receiving.has_received(HOLDER, range(1, 2))
    assert not rig.receiving.has_received(HOLDER, range(2, 9))


@every_tcp
def test_only_progress_of_the_node_establishes_a_copy(rig: Rig, builder: FrameBuilder) -> None:
    """A node answers a probe even while it still waits for the end of the handshake."""
    rig.deliver(*rig.accept(builder))
    rig.standby.hold()
    for seq, expected in ((10, set()), (1 << 20, {"established"})):
        assert rig.standby.private(builder.from_node(to=source_of(builder), seq=seq, ack=100)).verdict == "returned"
        assert flags(rig.standby) == [expected]
    assert [part.count for part in rig.standby.exported()] == [1]


def test_each_handshake_is_sent_once_and_only_for_floating_addresses(rig: Rig) -> None:
    assert len(rig.accept()) == 1
    rig.holder.private(synack(TCP4))
    rig.holder.public(TCP4.from_client("S", to=SECOND_VIP))
    assert rig.holder.private(TCP4.from_node("SA")).verdict == "returned"
    assert rig.holder.private(synack(TCP4, port=7)).verdict == "not_a_reply"
    assert rig.messages() == []


def test_each_peer_accepts_only_its_own_message(rig: Rig) -> None:
    token = rig.receiving.invite(HOLDER)
    rig.sending.update(HOLDER, {STANDBY: token, THIRD: replace(token, token=token.token + 8)}, MEMBERS)
    messages = {Ether(message)[IP].dst: message for message in rig.accept()}
    assert [rig.deliver(messages[to]) for to in ("10.9.0.3", "10.9.0.2")] == ["mirror_refused", "flow_mirrored"]
    rig.sending.update(HOLDER, {}, [STANDBY])
    assert len(rig.accept(port=7)) == 1, "a load balancer that has left the cluster gets nothing"


def test_messages_pass_during_a_change_of_the_key_and_the_old_key_ends(rig: Rig) -> None:
    stages = [SigningKeys(), SigningKeys(b"", b"new"), SigningKeys(b"new", b""), SigningKeys(b"new", b"new")]
    for port, (sender, receiver) in enumerate(product(reversed(stages), repeat=2), 1):  # It ends with the usual keys.
        write_keys(rig.holder.program.maps, sender)
        write_keys(rig.standby.program.maps, receiver)
        is_valid = sender.current in (receiver.current, receiver.other)
        assert rig.deliver(*rig.accept(port=port)) == ("flow_mirrored" if is_valid else "mirror_refused")


def test_a_message_is_accepted_once_in_any_order(rig: Rig) -> None:
    messages = [message for port in (1, 2, 3) for message in rig.accept(port=port)]
    assert {rig.deliver(message) for message in reversed(messages)} == {"flow_mirrored"}
    rig.standby.forget_flows()
    assert {rig.deliver(message) for message in messages} == {"mirror_refused"}
    assert rig.standby.returns.entries() == rig.messages() == []


@pytest.mark.parametrize(("lost", "verdict"), [(1_022, "flow_mirrored"), (1_030, "mirror_refused")])
def test_a_message_that_too_many_have_overtaken_is_refused(rig: Rig, lost: int, verdict: str) -> None:
    (old,) = rig.accept()
    rig.sending._find(STANDBY).sent += lost
    assert rig.deliver(*rig.accept(port=7)) == "flow_mirrored"
    assert rig.deliver(old) == verdict


def test_a_rebooted_holder_does_not_reuse_serial_numbers(rig: Rig) -> None:
    for port in (1, 2):
        assert rig.deliver(*rig.accept(port=port)) == "flow_mirrored"
        rig.holder.table("mirror").clear()
        rig.sending.update(HOLDER, {STANDBY: rig.receiving.invite(HOLDER)}, MEMBERS)


def test_a_rebooted_standby_refuses_recorded_messages(rig: Rig) -> None:
    (message,) = rig.accept()
    rig.standby.table("mirror").clear()
    assert rig.deliver(message) == "mirror_refused"
    rig.receiving.invite(HOLDER)
    assert rig.deliver(message) == "mirror_refused"


def test_a_message_from_another_cluster_is_refused(rig: Rig) -> None:
    stranger = SyncingBalancer(OTHERS, Secrets(1, 2))
    stranger.table("mirror").update(0, rig.standby.table("mirror").lookup(0))
    (message,) = rig.accept()
    assert replace(rig, standby=stranger).deliver(message) == "mirror_refused"


def test_no_damaged_message_changes_anything(rig: Rig) -> None:
    """Every single bit is flipped, and then random parts are replaced, cut off and inserted."""
    (message,) = rig.accept()
    genuine, rng = bytes(6) + message[6:], random.Random(1)
    start = len(genuine) - MESSAGE_SIZE

    def flipped(bit: int) -> bytes:
        return (int.from_bytes(genuine) ^ 1 << bit).to_bytes(len(genuine))

    def mangled() -> bytes:
        at = rng.randrange(start - 40, len(genuine))
        return genuine[:at] + rng.randbytes(rng.randrange(40)) + genuine[at + rng.randrange(40) :]

    damaged = [*map(flipped, range(8 * MESSAGE_SIZE)), *(mangled() for _ in range(5_000))]
    before, state = rig.standby.counters(), rig.standby.table("mirror").lookup(0)
    for frame in damaged:
        if not frame.endswith(genuine[start:]):
            run_program(rig.standby.program.private_fd, frame)
    moved = {name for name, count in rig.standby.counters().items() if count != before[name]}
    assert moved == {"mirror_refused", "not_a_reply"}
    assert (rig.standby.returns.entries(), rig.standby.table("mirror").lookup(0)) == ([], state)
    assert rig.deliver(message) == "flow_mirrored"


@on_one_cpu()  # Each CPU passes its count on only in steps.
def test_a_flood_is_mirrored_only_up_to_a_limit(rig: Rig) -> None:
    """The limit counts for one second, so the test starts that second again before each handshake."""
    table = rig.holder.table("globals")

    def sent(port: int) -> int:
        rig.holder.public(TCP4.from_client("S", sport=port, seq=99))
        reply = bytes(synack(TCP4, port))
        table.field("counted_since")[:] = struct.pack("=Q", jiffies.now())
        run_program(rig.holder.program.private_fd, reply)
        return len(rig.messages())

    table.field("incomplete")[:] = struct.pack("=q", 19_999)
    assert [sent(1), sent(2)] == [1, 0]
    assert rig.sending.sent_to(STANDBY) == 2, "the standby can tell that one is missing"
    for port in (1, 2):
        rig.holder.public(TCP4.from_client(sport=port, seq=100, ack=10))
    assert sent(3) == 1, "completed handshakes do not count"


@on_one_cpu()
def test_handshakes_that_complete_write_nothing_to_the_shared_count(rig: Rig) -> None:
    shared = rig.holder.table("globals").field("incomplete").cast("q")
    for port in range(1, 101):
        rig.holder.table("globals").field("counted_since")[:] = struct.pack("=Q", jiffies.now())
        rig.holder.public(TCP4.from_client("S", sport=port, seq=99))
        run_program(rig.holder.program.private_fd, bytes(synack(TCP4, port)))
        if port <= 50:
            assert shared[0] == 0
            rig.holder.public(TCP4.from_client(sport=port, seq=100, ack=10))
    assert shared[0] == 48, "the other 50 are incomplete"


def test_xdp_leaves_only_the_synack_of_a_connection_to_tc(rig: Rig) -> None:
    rig.holder.public(TCP4.from_client("S", sport=1, seq=99))
    assert rig.holder.private_in_xdp(synack(TCP4, 1)) is None
    run_program(rig.holder.program.private_fd, bytes(synack(TCP4, 1)))
    assert len(rig.messages()) == 1
    rig.holder.public(TCP4.from_client("FA", sport=1, seq=100, ack=10))
    assert rig.holder.private_in_xdp(TCP4.from_node("FA", to=SOURCE, dport=1, seq=10, ack=101)).verdict == "returned"
    assert flags(rig.holder) == [{"established", "ended"}]


def test_ends_travel_with_later_messages_and_short_connections_need_no_stream(rig: Rig) -> None:
    rig.deliver(*rig.accept())
    rig.holder.public(TCP4.from_client(seq=100, ack=10))
    rig.holder.public(TCP4.from_client("R", seq=100))
    assert rig.holder.exported() == []
    rig.deliver(*rig.accept(port=7))
    has_ended = {flow.client_port: "ended" in flow.flags for flow in rig.standby.returns.entries()}
    assert has_ended == {SPORT: True, 7: False}


@pytest.mark.parametrize(("arrived_ago_s", "is_kept"), [(0, True), (9, False)])
def test_new_flows_spare_a_flow_that_ended_just_before_a_failover(rig: Rig, arrived_ago_s: int, is_kept: bool) -> None:
    """The client may lack the last data, which the node is still retransmitting."""
    balancer = rig.holder
    rig.accept()
    balancer.public(TCP4.from_client("FA", seq=100, ack=10))
    balancer.private(TCP4.from_node("FPA", to=SOURCE, seq=10, ack=101, payload=b"last"))
    balancer.idle(1 + arrived_ago_s)
    arrived = jiffies.now() - arrived_ago_s * jiffies.per_second()
    balancer.table("globals").field("address_arrived").cast("Q")[0] = arrived % 2**32
    for table in (balancer.flows, balancer.returns):  # It becomes another flow in the places that the next one wants.
        table.map.Leaf.from_buffer(table.memory, table.indexes()[0] * table.map.stride).client_port = 0
    assert balancer.public(TCP4.from_client("S")).verdict == "opened"
    for table in (balancer.flows, balancer.returns):
        assert sorted(flow.client_port for flow in table.entries()) == [0] * is_kept + [SPORT]


def test_the_stream_establishes_a_copy_and_an_old_end_spares_the_next_connection(rig: Rig) -> None:
    rig.deliver(*rig.accept())
    rig.holder.public(TCP4.from_client(seq=100, ack=10))
    assert adopt(rig.standby, rig.holder.exported()) == [0]
    assert flags(rig.standby) == [{"established"}]
    rig.holder.public(TCP4.from_client("R", seq=100))
    late_end = rig.holder.exported()
    rig.deliver(*rig.accept(isn=5_000))
    assert adopt(rig.standby, late_end) == [0]
    assert flags(rig.standby) == [set()]
    rig.holder.public(TCP4.from_client(seq=100, ack=5_001))
    assert adopt(rig.standby, rig.holder.exported()) == [0]
    assert flags(rig.standby) == [{"established"}]


def test_a_message_does_not_take_the_port_of_a_connection_on_the_new_holder(rig: Rig) -> None:
    (late,) = rig.accept()
    rig.standby.hold()
    other = "198.51.100.99"
    rig.standby.public(TCP4.from_client("S", client=other))
    rig.standby.private(synack(TCP4, isn=700))
    before = rig.receiving.unusable
    rig.deliver(late)
    assert [flow.client for flow in rig.standby.returns.entries()] == [other]
    assert rig.receiving.unusable == before + 1


def test_a_flow_is_refused_if_the_standby_would_send_it_elsewhere(rig: Rig) -> None:
    rig.standby.change_listeners(target_port=99)
    assert rig.deliver(*rig.accept()) == "flow_mirrored"
    assert rig.standby.returns.entries() == []


@pytest.fixture
def proxied(rig: Rig) -> Rig:
    """The standby has taken over a connection with the PROXY protocol, of which it has only seen the message."""
    for balancer in (rig.holder, rig.standby):
        balancer.change_listeners(options=ListenerOption.PROXY_PROTOCOL)
    rig.deliver(*rig.accept(header_size=28))
    rig.standby.hold()
    return rig


def test_the_standby_sends_a_proxy_header_that_is_still_due(proxied: Rig) -> None:
    ack = TCP4.from_client(seq=100, ack=10)
    proxied.standby.public(ack).must_be("proxy_sent", proxied.holder.public(ack).packet)
    proxied.standby.private(TCP4.from_node(to=SOURCE, seq=10, ack=100))
    assert flags(proxied.standby) == [{"established"}]


def test_a_client_cannot_hide_a_nodes_resets_by_acknowledging_a_guess(proxied: Rig) -> None:
    """Otherwise it could try one cookie after the other."""
    _, guess = Numbers(0, 1 << 30).guess()
    assert proxied.standby.public(TCP4.from_client(seq=100, ack=guess)).verdict == "proxy_refused"


def test_a_client_cannot_forge_a_proxy_header_through_the_standby(proxied: Rig) -> None:
    forged = TCP4.from_client(seq=100 - 28, ack=10, payload=b"PROXY TCP4 ")
    assert proxied.standby.public(forged).verdict == "proxy_refused"
    later = proxied.standby.public(TCP4.from_client(seq=100, ack=500, payload=b"more"))
    assert not Ether(later.packet)[TCP].payload, "it has become a probe"
    proxied.standby.private(TCP4.from_node(to=SOURCE, seq=500, ack=100))
    assert flags(proxied.standby) == [{"established"}]
    replay = proxied.standby.public(TCP4.from_client(seq=100 - 28, ack=10))
    assert Ether(replay.packet)[TCP].seq > 100 - 28 + 3, "it knows the node's SYN cookie"
