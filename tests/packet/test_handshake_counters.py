"""Test the counters from which gale-lb learns that flows are lost, and at which member."""

import random
import time
from collections import Counter

import pytest

from gale.core.flows.outcomes import Connection
from gale.core.steps import at_once
from gale.dataplane.counters import KINDS, HandshakeCounters
from gale.dataplane.flows.followed import HANDSHAKE_S, FollowedConnections
from tests.packet.balancer import NUMBERS, Balancer, clear_globals
from tests.packet.cases import TCP4, UDP4, every_builder, every_tcp
from tests.packet.dsr import METHODS, NODE, DsrBalancer, from_client, ip, tcp
from tests.packet.packets import NEIGHBOUR, NODE_A, NODE_B, SPORT, FrameBuilder

KIND = KINDS[0]
A, B = NUMBERS[NODE_A], NUMBERS[NODE_B]


@pytest.fixture
def counters(balancer: Balancer) -> HandshakeCounters:
    counters = HandshakeCounters(balancer.program.maps, lambda: balancer.maps.directory)
    counters.take("web")
    counters.take("tls")
    counters.take_members()
    return counters


def by_member(counters: HandshakeCounters, kind: str = KIND) -> dict[int, dict[str, int]]:
    members = counters.take_members()["web", kind]
    return {
        node: {name: count for name, count in counts.items() if count and name != "followed"}
        for node, counts in members.items()
    }


@every_builder
def test_each_member_counts_its_own_flows(
    balancer: Balancer, counters: HandshakeCounters, builder: FrameBuilder
) -> None:
    balancer.establish(builder)
    balancer.set_slots(NODE_B)
    for port in (1, 2, 2):
        balancer.public(builder.from_client("S", sport=SPORT + port))
    kind = f"{'TCP' if builder.tcp else 'UDP'} over IPv{builder.version}"
    assert by_member(counters, kind) == {A: {"begun": 1, "answered": 1}, B: {"begun": 2}}
    assert balancer.public(builder.from_client()).verdict == "forwarded"
    assert balancer.private(builder.from_node()).verdict == "returned"
    assert not counters.take_members()


def test_a_reset_is_no_answer(balancer: Balancer, counters: HandshakeCounters) -> None:
    balancer.public(TCP4.from_client("S"))
    balancer.private(TCP4.from_node("RA"))
    assert by_member(counters) == {A: {"begun": 1, "refused": 1}}


def test_direct_server_return_counts_the_repeated_syns_of_a_member(dsr: DsrBalancer) -> None:
    table = dsr.maps["member_counters"]
    table.clear()
    clear_globals(dsr.maps, "sampled_syns")
    for _ in range(3):
        dsr.public(from_client(ip(4) / tcp(METHODS[0], flags="S")))
    ((key, _),) = table.items()
    assert (table.Key.from_buffer_copy(key).node, table[key].watched, table[key].repeated) == (NODE.number, 1, 1)


def test_a_lack_of_ports_is_counted_for_its_member(balancer: Balancer, counters: HandshakeCounters) -> None:
    balancer.establish(TCP4)
    balancer.hold_every_port()
    assert balancer.public(TCP4.from_client("S", client=NEIGHBOUR)).verdict == "no_port"
    service, member = counters.take("web")[KIND], by_member(counters)[A]
    assert (service["no_port"], service["no_room"], member["dropped"]) == (1, 0, 1)
    assert member["ports_taken"] == member["ports_probed"]


@pytest.mark.thorough("it opens hundreds of flows")
@pytest.mark.parametrize(("node", "ports_share"), [(NODE_A, 0.6), (NODE_B, 0)])
def test_port_searches_estimate_what_is_in_use(
    balancer: Balancer, counters: HandshakeCounters, node: str, ports_share: float
) -> None:
    balancer.establish(TCP4)
    balancer.hold_every_port()
    table = balancer.returns.map
    for index in random.Random(1).sample(range(table.max_entries), round(0.4 * table.max_entries)):
        balancer.returns.memory[index * table.stride : (index + 1) * table.stride] = bytes(table.stride)
    balancer.set_slots(node)
    for port in range(2_000, 2_500):
        balancer.public(TCP4.from_client("S", client=NEIGHBOUR, sport=port))
    service, member = counters.take("web")[KIND], by_member(counters)[NUMBERS[node]]
    assert member.get("ports_taken", 0) / member["ports_probed"] == pytest.approx(ports_share, abs=0.1)
    assert service["entries_taken"] / service["entries_probed"] == pytest.approx(0.6, abs=0.1)


@pytest.mark.parametrize("is_established", [True, False])
def test_an_eviction_counts_for_the_victim_unless_it_is_half_open(
    balancer: Balancer, counters: HandshakeCounters, is_established: bool
) -> None:
    if is_established:
        balancer.establish(TCP4)
    else:
        balancer.public(TCP4.from_client("S"))
    balancer.idle(100 if is_established else 10)
    (index,), table, memory = balancer.flows.indexes(), balancer.flows.map, balancer.flows.memory
    memory[:] = bytes(memory[index * table.stride : (index + 1) * table.stride]) * table.max_entries
    assert balancer.public(UDP4.from_client(client=NEIGHBOUR)).verdict == "opened"
    evicted = {kind: counts["evicted"] for kind, counts in counters.take("web").items() if counts["evicted"]}
    assert evicted == ({KIND: 1} if is_established else {})


def followed(balancer: Balancer) -> tuple[FollowedConnections, list[Connection]]:
    time.sleep(2 * HANDSHAKE_S)
    table = FollowedConnections(balancer.program.maps, lambda: balancer.maps.directory)
    return table, [connection for connections in at_once(table.read()).values() for connection in connections]


HANDSHAKE = [("client", "S", 100, 0), ("node", "SA", 500, 101), ("client", "A", 101, 501)]
OPEN = {"is_accepted": True, "is_established": True}


@every_tcp
@pytest.mark.parametrize(
    ("segments", "state"),
    [
        (HANDSHAKE[:1], {}),
        (HANDSHAKE[:1] * 2, {"is_repeated": True}),
        ([HANDSHAKE[0], ("node", "RA", 0, 101)], {"was_refused": True}),
        (HANDSHAKE[:2], {"is_accepted": True}),
        (HANDSHAKE, OPEN),
        ([*HANDSHAKE, ("node", "A", 501, 110)], {**OPEN, "has_request": True}),
        ([*HANDSHAKE, ("node", "A", 502, 101)], {**OPEN, "has_answer": True}),
        ([*HANDSHAKE, ("node", "FA", 501, 101)], {**OPEN, "closed_by": "server"}),
        ([*HANDSHAKE, ("node", "RA", 501, 101)], {**OPEN, "closed_by": "server"}),
        ([*HANDSHAKE, ("client", "R", 101, 0)], {**OPEN, "closed_by": "client"}),
        ([*HANDSHAKE, ("client", "FA", 101, 501), ("node", "FA", 501, 102)], {**OPEN, "closed_by": "client"}),
    ],
)
def test_a_followed_connection_shows_who_has_sent_and_closed(balancer, counters, builder, segments, state) -> None:
    for sender, flags, seq, ack in segments:
        if sender == "client":
            balancer.public(builder.from_client(flags, seq=seq, ack=ack))
        else:
            balancer.private(builder.from_node(flags, seq=seq, ack=ack))
    _, (connection,) = followed(balancer)
    ignored = {"slot": 0, "age_s": 0, "lasted_s": 0, "is_half_closed": False}
    assert connection._replace(**ignored) == Connection(0, A, 0, **state)


def test_only_the_first_connections_of_each_member_are_followed(balancer, counters) -> None:
    ports = iter(range(SPORT, SPORT + 200))
    for node in (NODE_A, NODE_B):
        balancer.set_slots(node)
        for _ in range(50):
            balancer.public(TCP4.from_client("S", sport=next(ports)))
    table, connections = followed(balancer)
    by_member = Counter(connection.member for connection in connections)
    assert by_member.keys() == {A, B}
    assert all(26 <= count <= 32 for count in by_member.values()), "two may want the same entry"
    slots = {connection.slot for connection in connections}
    table.keep(slots, (), busy_members=100)
    counters.take_members()
    for port in ports:
        balancer.public(TCP4.from_client("S", sport=port))
    assert 1 <= len(followed(balancer)[1]) <= 2
    table.keep(slots, (), busy_members=1)
