"""Test that one server's ports are enough for busy UDP services, and that a shortage stays with that server."""

from dataclasses import replace

import pytest

from gale.core.flows.occupancy import PORTS_LIMIT
from gale.dataplane.counters import HandshakeCounters
from tests.packet.balancer import SLOTS
from tests.packet.dsr import on_one_cpu
from tests.packet.floating import TCP4
from tests.packet.flood import Flood
from tests.packet.packets import NODE_A, NODE_B, WEB
from tests.packet.workloads import DNS, UDP4, Site, StoppedBalancer, Workload, client_at

pytestmark = pytest.mark.thorough("hundreds of thousands of frames")

QUESTIONS = Workload(3_000, slow=1 / 50, unanswered=1 / 100, timeout_s=5)
LOOKUPS = replace(QUESTIONS, rate=5_000, port=DNS, timeout_s=0)
ONE_WAY = Workload(5_000, unanswered=1)
WORKLOADS = {
    "dns": LOOKUPS,
    "dns-pairs": replace(LOOKUPS, questions=2),
    "questions": QUESTIONS,
    "exchanges": Workload(1_000, round_trips=3),
    "one-way": ONE_WAY,
}


@pytest.fixture(scope="module")
def pair(bpf: None) -> tuple[StoppedBalancer, StoppedBalancer]:
    return StoppedBalancer(), StoppedBalancer()


def carry(site: Site, workload: Workload, seconds: int, seconds_after_moves: tuple[int, ...]) -> None:
    site.run(workload, seconds)
    assert site.outcomes.keys() <= {"delivered"}, site.outcomes
    in_flight = 0
    for after_s in seconds_after_moves:
        in_flight += site.fail_over()
        site.run(workload, after_s)
    assert site.outcomes.keys() <= {"delivered", "lost"}, site.outcomes
    assert site.outcomes["lost"] <= in_flight


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "addresses", "seconds", "after_moves"),
    [
        ("dns-pairs", 2, 5, (5,)),
        ("questions", 20, 26, (5,)),
        ("exchanges", 1_000, 66, ()),
        ("one-way", 3, 24, (3,)),
    ],
)
def test_a_load_goes_on_after_it_has_needed_more_ports_than_there_are(pair, name, addresses, seconds, after_moves):
    carry(Site(pair, 3), replace(WORKLOADS[name], addresses=addresses), seconds, after_moves)


LATER_GAPS = [pytest.param((gap_s,), marks=pytest.mark.release("more of the same")) for gap_s in (6, 9, 14, 18, 22)]


@pytest.mark.parametrize("gaps_s", [(2, 3), *LATER_GAPS], ids=str)
def test_no_answer_reaches_another_client_if_the_address_soon_moves_again(pair, gaps_s: tuple[int, ...]) -> None:
    site, workload = Site(pair, 3), replace(WORKLOADS["dns-pairs"], addresses=2)
    for seconds in (4, *gaps_s):
        site.run(workload, seconds)
        site.fail_over()
    site.run(workload, 7)
    refused = site.outcomes["refused"]  # This load is too much for a load balancer's own reserve.
    site.run(workload, 1)
    assert (site.outcomes["misdelivered"], site.outcomes["refused"]) == (0, refused)


@pytest.mark.parametrize(
    ("size", "gap_s"), [(3, 4), *(pytest.param(*case, marks=pytest.mark.release) for case in ((2, 4), (2, 8), (3, 8)))]
)
def test_a_load_loses_only_what_is_in_flight_if_the_address_soon_moves_again(pair, size: int, gap_s: int) -> None:
    carry(Site(pair, size), QUESTIONS, 22, (gap_s, 8))


@pytest.mark.parametrize(("has_older_version", "offsets"), [(False, {8, 16, 48}), (True, {8})])
def test_the_next_holder_avoids_the_reserve_of_its_predecessor(
    pair, has_older_version: bool, offsets: set[int]
) -> None:
    site, clients = Site(pair, 2), [client_at(number, 2_000) for number in range(2_600)]
    site.has_older_version, ports = has_older_version, []
    Flood(site.holder).send(UDP4, "", range(50_000))
    for turn in (clients[:2_500], clients[2_500:]):  # The first successor needs enough ports to borrow.
        site.fail_over()
        ports.append({int.from_bytes(port or b"") for port in site.converse(turn)})
    assert {port % 64 for port in ports[1]} == offsets
    assert max(ports[1]) < min(port for port in ports[0] if port % 32), "each has its own reserve in its own share"


@pytest.mark.release
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    ("workload", "seconds"),
    [
        (Workload(3_000, pushed=1 / 20, push_s=20), 45),
        (Workload(1_500, pushed=1 / 20, push_s=60), 100),
        (Workload(5_000, slow=1, slow_s=20), 35),
    ],
    ids=["again after 20 s", "again after 60 s", "all answers after 20 s"],
)
def test_new_flows_are_refused_rather_than_given_late_datagrams(pair, size: int, workload, seconds: int) -> None:
    site = Site(pair, size)
    site.run(replace(workload, addresses=100_000), seconds)
    assert (site.outcomes["misdelivered"], bool(site.outcomes["refused"])) == (0, True), site.outcomes


@pytest.mark.release
def test_late_datagrams_reach_their_clients_after_a_failover(pair) -> None:
    site, workload = Site(pair, 2), Workload(250, addresses=100_000, pushed=1 / 5, push_s=60)
    site.run(workload, 250)
    site.fail_over()
    site.run(workload, 70)
    assert site.outcomes.keys() == {"delivered"}, site.outcomes


def test_lasting_flows_keep_their_ports_when_there_are_too_many(pair) -> None:
    site, clients = Site(pair, 2), [client_at(number, 2_000) for number in range(62_000)]
    ports = site.converse(clients[:50_000])
    site.wait(12)
    assert [site.holder.answer(port) for port in ports[:5_000]] == clients[:5_000]
    assert site.converse(clients[50_000:]).count(None) > 2_000
    assert [site.holder.answer(port) for port in ports] == clients[:50_000]


@pytest.mark.parametrize("port", [WEB, DNS])
def test_outside_dns_unexpired_ports_count_as_taken_and_each_reuse_is_counted(pair, port: int) -> None:
    site, clients = Site(pair, 1), [client_at(number, 2_000) for number in range(67_000)]
    counters = HandshakeCounters(site.holder.program.maps, lambda: site.holder.maps.directory)
    counters.take("web")
    ports = site.converse(clients[:52_000], port)
    site.wait(31)
    counters.take_members()
    ports += site.converse(clients[52_000:52_500], port)
    (member,) = counters.take_members()["web", "UDP over IPv4"].values()
    assert (member["ports_taken"] > PORTS_LIMIT * member["ports_probed"]) == (port != DNS)
    ports += site.converse(clients[52_500:], port)
    reused = len(ports) - len(set(ports))
    assert reused > 2_000
    assert counters.take("web")["UDP over IPv4"]["reused"] == (0 if port == DNS else reused)


@pytest.mark.release("millions of frames")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "size", "addresses"),
    [  # The fewer addresses there are, the more often a client reuses its port. Three have more ports than a server.
        ("dns", 1, 2),
        ("dns-pairs", 3, 20),
        *(("questions", size, addresses) for size, addresses in ((3, 2), (2, 3), (3, 20), (1, 5))),
        *(("exchanges", size, addresses) for size, addresses in ((3, 3), (1, 1_000))),
        *(("one-way", size, addresses) for size, addresses in ((3, 2), (2, 3))),
    ],
)
def test_a_load_outlasts_every_timer(pair, name: str, size: int, addresses: int) -> None:
    carry(Site(pair, size), replace(WORKLOADS[name], addresses=addresses), 300, (30, 30) if size > 1 else ())


def test_55_000_lasting_flows_keep_their_ports_through_a_pause_and_a_failover(pair) -> None:
    site, clients = Site(pair, 7), [client_at(number % 100, 2_000 + number // 100) for number in range(55_000)]
    ports = []
    for first in range(0, len(clients), 11_000):
        ports += site.converse(clients[first : first + 11_000])
        site.wait(4)
    for pause_s in (25, 150):
        assert site.converse(clients) == ports
        site.wait(pause_s)
    site.fail_over()
    assert [site.holder.answer(port) for port in ports] == clients


@pytest.mark.parametrize("period_s", [0.5, 1, 5, pytest.param(25, marks=pytest.mark.release("more of the same"))])
def test_a_flow_that_stays_active_is_replicated_while_ports_are_being_reused(pair, period_s: float) -> None:
    site, clients = Site(pair, 2), [client_at(5_000, port) for port in range(2_000, 2_100)]
    Flood(site.holder).send(UDP4, "", range(70_000))
    site.wait(7)
    ports = site.converse(clients)
    for _ in range(max(3, round(3 / period_s))):
        site.wait(period_s)
        assert site.converse(clients) == ports
    site.fail_over()
    assert [site.holder.answer(port) for port in ports] == clients


def test_a_busy_client_does_not_make_later_clients_count_as_busy(pair) -> None:
    """Long pauses would otherwise keep their flows from being replicated."""
    site, flood, clients = Site(pair, 2), Flood(pair[0]), [client_at(5_000 + n, 2_000) for n in range(100)]
    with on_one_cpu():  # The search for a port keeps its notes in the CPU's scratch space.
        flood.send(UDP4, "", range(2_000, 12_000), address="198.19.0.1")
        flood.send(UDP4, "", range(70_000))
        site.wait(7)
        ports = site.converse(clients)
    for _ in range(3):
        site.wait(7)
        assert site.converse(clients) == ports
    site.fail_over()
    assert [site.holder.answer(port) for port in ports] == clients


@pytest.mark.parametrize("timeout_s", [0, 60])
def test_at_a_crowded_server_only_an_idle_timeout_makes_a_brief_exchange_last(pair, timeout_s: int) -> None:
    site, flood, clients = Site(pair, 2), Flood(pair[0]), [client_at(5_000, port) for port in range(2_000, 2_100)]
    site.holder.set_idle_timeout(timeout_s)
    flood.send(UDP4, "", range(40_000))
    ports = site.converse(clients)
    assert ports == site.converse(clients)
    site.wait(55)
    flood.send(UDP4, "", range(100_000, 300_000))
    kept = sum(site.holder.answer(port) == client for port, client in zip(ports, clients, strict=True))
    assert kept == (len(clients) if timeout_s else 0)


@pytest.mark.release
@pytest.mark.parametrize("builder", [TCP4, UDP4], ids=["tcp", "udp"])
def test_a_server_without_ports_costs_another_server_no_flow(pair, builder) -> None:
    site, flood = Site(pair, 3), Flood(pair[0])
    holder = site.holder
    holder.set_slots(NODE_B)
    flood.send(TCP4, "S", range(30_000))
    holder.set_flag("established")
    site.wait(100)
    flood.send(TCP4, "S", range(30_000, 32_000))
    flood.send(UDP4, "", range(2_000))
    site.wait(10)
    before = {entry.index: entry.client for entry in holder.returns.entries()}
    assert len(before) == 34_000
    holder.set_slots(NODE_A)
    for first in (1_000_000, 2_000_000):
        assert flood.send(builder, "S", range(first, first + 200_000)).keys() == {"opened", "no_port"}
        site.wait(8)
    assert before.items() <= {entry.index: entry.client for entry in holder.returns.entries()}.items()
    holder.set_slots(NODE_B)
    assert flood.send(TCP4, "S", range(40_000, 45_000)) == {"opened": 5_000}


@pytest.mark.release
def test_expired_udp_flows_make_room_before_an_idle_connection_does(pair) -> None:
    site, flood = Site(pair, 1), Flood(pair[0])
    holder = site.holder
    for number in range(1, 17):
        holder.set_node(number, f"10.0.1.{number}")
    holder.set_owners(1 + slot % 16 for slot in range(SLOTS))
    flood.send(TCP4, "S", range(5_000))
    for turn in range(1, 9):
        holder.set_flag("established")
        site.wait(200)
        assert flood.send(UDP4, "", range(turn << 20, (turn << 20) + 40_000)) == {"opened": 40_000}
    assert flood.send(TCP4, "A", range(5_000)) == {"forwarded": 5_000}
