"""Test floods of new flows: which flows are evicted from full tables, and that the tables stay consistent."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping

import pytest

from tests.packet.balancer import FLOWS, NUMBERS, SLOTS, Balancer
from tests.packet.flood import Flood
from tests.packet.packets import BUILDERS, CLIENT, NEIGHBOUR, NODE_A, FrameBuilder, builder_id

pytestmark = pytest.mark.thorough("large tables")


FLOW_ENTRIES = 4 * FLOWS
TENFOLD = range(1 << 24, (1 << 24) + 10 * FLOW_ENTRIES)
ESTABLISHED_CLIENTS = range(1000)
"""Each of these clients has one flow, whose handshake is complete."""
NODES = {number: f"10.0.1.{number}" for number in range(1, 17)}
NEW, PORTIONS = 500, 16
FULL = range(1 << 20, (1 << 20) + 8 * FLOWS)
"""These are so many clients that nearly every entry of the table is taken."""
ACTIVE_S = 60
"""An established flow that has had a packet within this time is never evicted."""
EVICT_AFTER_S = {True: 0.5, False: 31}
"""A flow that is still opening keeps its port for at least this long. The key is True for TCP, and False for UDP."""
FOURFOLD = TENFOLD[: 4 << 16]
"""These are four times as many clients as a node has ports."""


def each_of(builders: Iterable[FrameBuilder]) -> pytest.MarkDecorator:
    """Run a test with each builder. CI floods with TCP over IPv4 and UDP over IPv6, the release check with the rest."""
    cases = [
        pytest.param(builder, marks=[] if builder_id(builder) in ("tcp4", "udp6") else pytest.mark.release)
        for builder in builders
    ]
    return pytest.mark.parametrize("builder", cases, ids=builder_id)


every_builder = each_of(BUILDERS)
every_tcp = each_of(builder for builder in BUILDERS if builder.tcp)


@pytest.fixture(scope="module")
def flood(loaded: Balancer) -> Flood:
    return Flood(loaded)


@pytest.fixture
def lb(balancer: Balancer) -> Balancer:
    """Provide a load balancer whose slots belong to the sixteen NODES."""
    for number, address in NODES.items():
        balancer.set_node(number, address)
    balancer.set_owners(1 + slot % len(NODES) for slot in range(SLOTS))
    return balancer


def establish_flows(flood: Flood, builder: FrameBuilder, nodes: Mapping[int, str] = NODES) -> None:
    assert flood.send(builder, "S", ESTABLISHED_CLIENTS) == {"opened": len(ESTABLISHED_CLIENTS)}
    flood.answer(builder, nodes)
    assert flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1) == {"forwarded": len(ESTABLISHED_CLIENTS)}


def must_be_consistent(balancer: Balancer) -> None:
    """Check that no two flows share a SNAT port on one node, and that every flow has a matching return entry."""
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
def test_a_flood_leaves_established_flows_alone(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    """Random clients send ten times as many first packets as the table has entries."""
    establish_flows(flood, builder)
    verdicts = flood.send(builder, "S", TENFOLD)
    assert verdicts["opened"] > FLOW_ENTRIES * (1 if builder.tcp else 0.9), "UDP flows keep their entries for a while"
    again = flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1)
    assert again == {"forwarded": len(ESTABLISHED_CLIENTS)}
    if builder == BUILDERS[0]:
        must_be_consistent(lb)


@pytest.mark.release
@every_tcp
def test_forged_acknowledgements_make_a_flood_no_stronger(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    """This holds even if the nodes reply to every SYN."""
    establish_flows(flood, builder)
    for first in TENFOLD[::FLOW_ENTRIES]:
        forged = range(first, first + FLOW_ENTRIES)
        flood.send(builder, "S", forged)
        lb.set_flag("answered")
        flood.send(builder, "A", forged, ack=0x12345678)
    again = flood.send(builder, "A", ESTABLISHED_CLIENTS, ack=1)
    assert again == {"forwarded": len(ESTABLISHED_CLIENTS)}
    established = [entry for entry in lb.returns.entries() if "established" in entry.flags]
    assert len(established) <= len(ESTABLISHED_CLIENTS)


@each_of(builder for builder in BUILDERS if not builder.tcp)
def test_unanswered_datagrams_do_not_establish(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    establish_flows(flood, builder)
    for _ in range(2):
        flood.send(builder, "A", range(TENFOLD.start, TENFOLD.start + FLOW_ENTRIES))
    established = [entry for entry in lb.flows.entries() if "established" in entry.flags]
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
def test_the_table_holds_as_many_flows_as_configured(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    """The clients are random, so a few flows are lost: if too many hash to the same set, one is
    evicted."""
    everybody = range(1 << 20, (1 << 20) + FLOWS)
    for first in everybody[:: FLOWS // PORTIONS]:
        flood.send(builder, "S", range(first, first + FLOWS // PORTIONS))
        lb.set_flag("established")
    again = flood.send(builder, "A", everybody)
    assert again["forwarded"] >= 0.99 * FLOWS, again


@every_tcp
def test_the_flow_that_has_been_idle_longest_is_evicted(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    """Every entry belongs to an established flow. A random choice would often evict an active one."""
    active = FULL[-FLOWS:]
    flood.send(builder, "S", FULL)
    lb.set_flag("established")
    lb.idle(100)
    before = flood.send(builder, "A", active)["forwarded"]
    assert before > FLOWS / 2
    assert flood.send(builder, "S", range(NEW))["opened"] > 0.95 * NEW
    assert flood.send(builder, "A", active)["forwarded"] == before


@every_tcp
def test_active_flows_are_never_evicted(lb: Balancer, flood: Flood, builder: FrameBuilder) -> None:
    """If all the entries that a new flow could use belong to active flows, the new flow is refused."""
    flood.send(builder, "S", FULL)
    lb.set_flag("established")
    before = flood.send(builder, "A", FULL)["forwarded"]
    verdicts = flood.send(builder, "S", TENFOLD)
    assert verdicts["no_room"] + verdicts["no_port"] > 0.9 * len(TENFOLD)
    assert flood.send(builder, "A", FULL)["forwarded"] == before
    lb.idle(ACTIVE_S)
    assert flood.send(builder, "S", range(NEW)) == {"opened": NEW}


def test_one_client_opens_many_flows_at_once(balancer: Balancer, flood: Flood) -> None:
    """None of the second client's flows can keep its port, so each must get a different random one within one tick."""
    ports = range(10_000, 20_000)
    for client in (NEIGHBOUR, CLIENT):
        assert flood.send(BUILDERS[0], "S", ports, address=client) == {"opened": len(ports)}
    assert len(balancer.returns.entries()) == 2 * len(ports)
    must_be_consistent(balancer)
