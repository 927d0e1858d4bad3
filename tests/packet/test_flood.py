"""Many flows at once: who makes room when there is none, and what holds of the tables whatever happens."""

import time
from collections import Counter
from collections.abc import Mapping

import pytest

from tests.packet.balancer import FLOWS, NUMBERS, SLOTS, Balancer
from tests.packet.flood import Flood
from tests.packet.packets import BUILDERS, CLIENT, NEIGHBOUR, NODE_A, FrameBuilder, builder_id

pytestmark = pytest.mark.thorough("large tables")


FLOW_ENTRIES, RETURN_ENTRIES = 8 * FLOWS, 4 * FLOWS
TENFOLD = range(1 << 24, (1 << 24) + 10 * FLOW_ENTRIES)
ESTABLISHED_CLIENTS = range(1000)
"""Clients with a flow each, whose handshake is done."""
NODES = {number: f"10.0.1.{number}" for number in range(1, 17)}
NEW, PORTIONS = 500, 16
FULL = range(1 << 20, (1 << 20) + 8 * FLOWS)
"""More clients than there are places, so that next to every place is somebody's."""
ACTIVE_S = 60
"""An established flow that has been heard of within this time makes room for no other."""
EVICT_AFTER_S = {True: 0.5, False: 3}
"""An opening flow of TCP, or of UDP, has its port for so long at least."""
FOURFOLD = TENFOLD[: 4 << 16]
"""First packets for four times as many ports as a node has."""

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
every_tcp = pytest.mark.parametrize("builder", [builder for builder in BUILDERS if builder.tcp], ids=builder_id)


@pytest.fixture(scope="module")
def flooding(loaded: Balancer) -> Flood:
    return Flood(loaded)


@pytest.fixture
def flood(balancer: Balancer, flooding: Flood) -> Flood:
    return flooding


@pytest.fixture
def nodes(balancer: Balancer) -> Mapping[int, str]:
    """Sixteen of them share the slots."""
    for number, address in NODES.items():
        balancer.set_node(number, address)
    balancer.set_owners(1 + slot % len(NODES) for slot in range(SLOTS))
    return NODES


def establish_flows(flood: Flood, builder: FrameBuilder, nodes: Mapping[int, str]) -> None:
    assert flood.send(builder, "S", ESTABLISHED_CLIENTS) == {"opened": len(ESTABLISHED_CLIENTS)}
    flood.answer(builder, nodes)
    assert flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1) == {"forwarded": len(ESTABLISHED_CLIENTS)}


def must_be_consistent(balancer: Balancer) -> None:
    """No two flows have one port of a node, and each flow has a return path that leads back."""
    flows, returns = (
        Counter(
            (entry.node, entry.source_port, entry.listener, entry.client, entry.client_port)
            for entry in table.entries()
        )
        for table in (balancer.flows, balancer.returns)
    )
    assert flows <= returns
    views = Counter((node, source_port) for node, source_port, *_ in returns)
    assert views.most_common(1)[0][1] == 1


@every_builder
def test_a_flood_leaves_established_flows_alone(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    """Ten times as many first packets as there are places, from anybody."""
    establish_flows(flood, builder, nodes)
    verdicts = flood.send(builder, "S", TENFOLD)
    assert verdicts["opened"] > FLOW_ENTRIES
    again = flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1)
    assert again == {"forwarded": len(ESTABLISHED_CLIENTS)}
    if builder == BUILDERS[0]:
        must_be_consistent(balancer)


@every_tcp
def test_forged_acknowledgements_make_a_flood_no_stronger(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    """Even if every node answers."""
    establish_flows(flood, builder, nodes)
    for first in TENFOLD[::FLOW_ENTRIES]:
        forged = range(first, first + FLOW_ENTRIES)
        flood.send(builder, "S", forged)
        balancer.set_flag("answered")
        flood.send(builder, "A", forged, ack=0x12345678)
    again = flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1)
    assert again == {"forwarded": len(ESTABLISHED_CLIENTS)}
    established = [entry for entry in balancer.returns.entries() if "established" in entry.flags]
    assert len(established) <= len(ESTABLISHED_CLIENTS)


@pytest.mark.parametrize("builder", [builder for builder in BUILDERS if not builder.tcp], ids=builder_id)
def test_unanswered_datagrams_do_not_establish(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    establish_flows(flood, builder, nodes)
    for _ in range(2):
        flood.send(builder, "A", range(TENFOLD.start, TENFOLD.start + FLOW_ENTRIES))
    established = [entry for entry in balancer.flows.entries() if "established" in entry.flags]
    assert len(established) <= len(ESTABLISHED_CLIENTS)


@every_builder
def test_a_flood_on_one_node_takes_its_ports_for_a_moment(
    balancer: Balancer, flood: Flood, builder: FrameBuilder
) -> None:
    establish_flows(flood, builder, {NUMBERS[NODE_A]: NODE_A})
    began = time.monotonic()
    verdicts = flood.send(builder, "S", FOURFOLD)
    turns = 1 + (time.monotonic() - began) // (0.8 * EVICT_AFTER_S[builder.tcp])
    assert verdicts["no_port"] >= 0.99 * len(FOURFOLD) - turns * (1 << 16), "a port goes to one flow in each turn"
    other_client = builder.from_client("S", client=NEIGHBOUR, sport=1)
    balancer.idle(EVICT_AFTER_S[builder.tcp])
    assert balancer.public(other_client).verdict == "opened"
    assert flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1) == {"forwarded": len(ESTABLISHED_CLIENTS)}


@every_tcp
def test_as_many_flows_as_promised(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    """All at a time, of clients by chance: where nine meet in a set of eight places, one of them loses."""
    everybody = range(1 << 20, (1 << 20) + FLOWS)
    for first in everybody[:: FLOWS // PORTIONS]:
        flood.send(builder, "S", range(first, first + FLOWS // PORTIONS))
        balancer.set_flag("established")
    again = flood.send(builder, "A", everybody)
    assert again["forwarded"] >= 0.99 * FLOWS, again


@every_tcp
def test_whoever_has_been_quiet_longest_makes_room(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    """Where every place is an established flow's. By chance it would be a lively one's as often as not."""
    lively = FULL[-FLOWS:]
    flood.send(builder, "S", FULL)
    balancer.set_flag("established")
    balancer.idle(100)
    before = flood.send(builder, "A", lively)["forwarded"]
    assert before > FLOWS / 2
    assert flood.send(builder, "S", range(NEW))["opened"] > 0.95 * NEW
    assert flood.send(builder, "A", lively)["forwarded"] == before


@every_tcp
def test_who_is_at_work_makes_room_for_nobody(
    balancer: Balancer, flood: Flood, nodes: Mapping[int, str], builder: FrameBuilder
) -> None:
    """Where the places of a new flow are all theirs, it has to wait."""
    flood.send(builder, "S", FULL)
    balancer.set_flag("established")
    before = flood.send(builder, "A", FULL)["forwarded"]
    verdicts = flood.send(builder, "S", TENFOLD)
    assert verdicts["no_room"] + verdicts["no_port"] > 0.9 * len(TENFOLD)
    assert flood.send(builder, "A", FULL)["forwarded"] == before
    balancer.idle(ACTIVE_S)
    assert flood.send(builder, "S", range(NEW)) == {"opened": NEW}


def test_one_client_that_hurries(balancer: Balancer, flood: Flood) -> None:
    """All of its flows within a moment, and none has the port that its client has: chance is another for each."""
    ports = range(10_000, 20_000)
    for client in (NEIGHBOUR, CLIENT):
        assert flood.send(BUILDERS[0], "S", ports, address=client) == {"opened": len(ports)}
    assert len(balancer.returns.entries()) == 2 * len(ports)
    must_be_consistent(balancer)
