"""Test the connection limits of members and clients, with single frames."""

import itertools
import os
import random
import sys
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from subprocess import PIPE, Popen

import pytest

from gale.core.config.service import read_service
from gale.dataplane.balancing.limits import LimitTables
from gale.dataplane.inspection.explain import explain, explainers
from gale.dataplane.programs.program import FIRST_PLACE
from gale.dataplane.settings import LIMITS, ListenerOption
from gale.linux.bpf.test_run import run_program
from gale.types import PacketQuery
from tests.packet.balancer import NUMBERS, SETTINGS, Balancer, with_listeners
from tests.packet.cases import every_builder, every_tcp
from tests.packet.member_selection import eject
from tests.packet.packets import BUILDER, CLIENT, NEIGHBOUR, VIP, WEB, FrameBuilder

NODES = {number: address for address, number in NUMBERS.items()}
BALANCES = ListenerOption.NONE, ListenerOption.ROUND_ROBIN, ListenerOption.LEAST_CONNECTIONS
COUNTED_UNTIL = 9  # This word of the first service's limits says until when its counts are trusted.
MARKS = slice(FIRST_PLACE * 64 - 65_536, FIRST_PLACE * 64)  # These bytes mark the clients that are at a limit.


class Site:
    """A Site has the limited service "web", whose slots belong to the nodes 1 and 2."""

    def __init__(self, balancer: Balancer) -> None:
        self.balancer = balancer
        self.memory = memoryview(balancer.table("limits").mmap())

    @property
    def limits(self) -> LimitTables:
        return self.balancer.maps.limits

    def serve(self, fields=None, **keys) -> None:
        """Start gale-lb with these keys of the service, and these fields of its listeners. The flows stay."""
        service = read_service({"name": "web", "port": 80, **keys})
        self.memory[:] = bytes(len(self.memory))
        self.balancer.begin(with_listeners(SETTINGS, "web", limits=service.limits, **(fields or {})))
        self.balancer.maps.slots.assign("web", b"\1\0\2\0" * 32, b"\1\0\2\0")
        self.limits.set_maxima("web", dict.fromkeys((1, 2), service.max_connections) if service.max_connections else {})
        self.limits.take_refused("web")
        self.scan()

    def scan(self) -> None:
        list(self.limits.settle())

    def open(self) -> dict[int, int]:
        return {node: count for node, (count, _) in self.limits.members("web").items()}

    def sent_syns(self) -> int:
        """Return how many SYNs and first datagrams count as sent to the members."""
        table = self.balancer.table("handshake_counters")
        return sum(begun for begun, *_ in table.totals(range(table.max_entries)).values())

    def syn(self, port: int, builder: FrameBuilder = BUILDER, **more) -> str:
        return self.balancer.public(builder.from_client("S", sport=port, **more)).verdict

    def syns(self, ports: range, builder: FrameBuilder = BUILDER, **more) -> Counter[str]:
        return Counter(self.syn(port, builder, **more) for port in ports)

    def flow(self, port: int):
        (entry,) = (entry for entry in self.balancer.returns.entries() if entry.client_port == port)
        return entry

    def from_node(self, port: int, flags: str, builder: FrameBuilder = BUILDER, **more) -> str:
        flow = self.flow(port)
        frame = builder.from_node(flags, node=NODES[flow.node], dport=flow.source_port, **more)
        return self.balancer.private(frame).verdict

    def from_client(self, port: int, flags: str, builder: FrameBuilder = BUILDER, **more) -> str:
        return self.balancer.public(builder.from_client(flags, sport=port, seq=1, **more)).verdict

    def connect(self, *ports: int, builder: FrameBuilder = BUILDER, **more) -> None:
        for port in ports:
            assert self.syn(port, builder, **more) == "opened"
            assert self.from_node(port, "SA", builder) == "returned"
            assert self.from_client(port, "A", builder, **more) == "forwarded"

    def flood(self, count: int, first: int = 0) -> None:
        """Send SYNs from this many addresses."""
        frame, program = bytes(BUILDER.from_client("S", sport=9)), self.balancer.program.public_fd
        for address in range(0x0B000000 + first, 0x0B000000 + first + count):
            run_program(program, frame[:26] + address.to_bytes(4) + frame[30:])


@pytest.fixture(scope="module")
def limiting(bpf: None) -> Balancer:
    return Balancer(replace(SETTINGS, spare_features=frozenset({LIMITS})))


@pytest.fixture
def site(limiting: Balancer) -> Site:
    limiting.reset()
    return Site(limiting)


@pytest.mark.parametrize("balance", BALANCES)
@every_builder
def test_full_members_are_passed_over_until_all_are_full(site: Site, builder, balance) -> None:
    site.serve({"options": balance}, max_connections=1)
    site.limits.set_maxima("web", {1: 2, 2: 9})
    assert site.syns(range(2000, 2015), builder) == {"opened": 11, "members_full": 4}
    assert Counter(entry.node for entry in site.balancer.returns.entries()) == site.open() == {1: 2, 2: 9}
    assert site.limits.take_refused("web") == {"max_connections": 4}
    assert site.syn(2000, builder, dport=443) == "opened"  # Another service has the same nodes.
    site.limits.set_maxima("web", {1: 2, 2: 9, 3: 9})  # A backup has a maximum too, but it owns no slot.
    assert (site.syns(range(3000, 3008), builder), site.open()) == ({"members_full": 8}, {1: 2, 2: 9, 3: 0})


def test_a_service_without_a_healthy_member_is_not_called_full(site: Site) -> None:
    site.serve(max_connections=1)
    site.balancer.maps.slots.assign("web", bytes(128))
    assert (site.syn(2000), site.limits.take_refused("web")) == ("no_node", {})


ENDS = {
    "the server closes": lambda site, builder: site.from_node(2000, "FA", builder, seq=1),
    "the server resets": lambda site, builder: site.from_node(2000, "R", builder, seq=1),
    "the client resets": lambda site, builder: site.from_client(2000, "R", builder),
}


@pytest.mark.parametrize("end", ENDS)
@every_tcp
def test_a_place_is_free_at_once_without_gale_lb(site: Site, builder, end) -> None:
    site.serve(max_connections=1, client_max_connections=2)
    site.connect(2000, 2001, builder=builder)
    assert site.syn(2002, builder) == "client_full"
    assert site.syn(2002, builder, client="2001:db8:9::1" if builder.version == 6 else NEIGHBOUR) == "members_full"
    ENDS[end](site, builder)
    assert site.syns(range(2002, 2004), builder) == {"opened": 1, "client_full": 1}


def test_a_clients_fin_frees_its_own_count_but_not_the_servers(site: Site) -> None:
    site.serve(max_connections=5, client_max_connections=1)
    site.connect(2000)
    site.from_client(2000, "FA")
    site.connect(2001)
    assert sum(site.open().values()) == 2


RACER = """
import os, sys, time
from gale.linux.bpf.test_run import run_program
processor, program, clients = map(int, sys.argv[1:4])
frame = bytes.fromhex(sys.argv[4])
os.sched_setaffinity(0, {processor})
print(flush=True)
start_ns = int(input())
for client in range(clients):
    syn = frame[:26] + (0x0B000000 + client).to_bytes(4) + frame[30:]
    while time.monotonic_ns() < start_ns + client * 50_000:
        pass
    run_program(program, syn)
"""


def test_two_processors_do_not_both_admit_a_clients_last_connection(site: Site) -> None:
    """Two processes send a SYN of each client at the same moment. Threads would take turns instead."""
    site.serve(client_max_connections=1)
    clients, program, processors = 3_000, site.balancer.program.public_fd, sorted(os.sched_getaffinity(0))
    with ExitStack() as stack:
        racers = []
        for port, processor in enumerate((processors[0], processors[-1]), 2000):
            words = map(str, (processor, program, clients, bytes(BUILDER.from_client("S", sport=port)).hex()))
            command = [sys.executable, "-c", RACER, *words]
            racers.append(stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, pass_fds=[program], bufsize=0)))
            assert racers[-1].stdout.readline()
        start = b"%d\n" % (time.monotonic_ns() + 10_000_000)
        for racer in racers:
            racer.stdin.write(start)
    flows = Counter(entry.client for entry in site.balancer.returns.entries())
    assert Counter(flows.values()) == {1: clients}


@pytest.mark.parametrize("balance", BALANCES[:2])
@every_builder
def test_a_flow_that_slips_past_its_clients_limit_is_withdrawn(site: Site, builder, balance) -> None:
    """Without the client's mark, the first check lets a SYN pass, as it does while another CPU is counting."""
    exempt = "2001:db8:9::1" if builder.version == 6 else NEIGHBOUR
    site.serve({"options": balance}, max_connections=9, client_max_connections=1, exempt_clients=[exempt])
    sent = site.sent_syns()
    assert site.syn(2000, builder) == "opened"
    site.memory[MARKS] = bytes(len(site.memory[MARKS]))
    assert site.syn(2001, builder) == "client_full"
    assert site.limits.take_refused("web") == {"client_max_connections": 1}
    assert len(site.balancer.returns.entries()) == sum(site.open().values()) == 1
    assert site.sent_syns() - sent == 1, "the member has no unanswered SYN"
    assert site.syns(range(3000, 3003), builder, client=exempt) == {"opened": 3}


def test_a_reused_client_port_gets_no_place_of_its_own(site: Site) -> None:
    site.serve(max_connections=1)
    site.connect(2000, 2001)
    node = site.flow(2000).node
    site.from_client(2000, "R")
    site.connect(2002)
    site.from_client(2001, "R")
    assert site.syn(2000) == "opened"
    assert site.open() == {1: 1, 2: 1}
    assert site.flow(2002).node == node


def test_a_client_with_affinity_waits_for_its_member(site: Site) -> None:
    site.serve({"affinity": True}, max_connections=3)
    assert site.syns(range(2000, 2005)) == {"opened": 3, "members_full": 2}
    assert sorted(site.open().values()) == [0, 3]


def test_a_client_waits_instead_of_going_to_an_ejected_member(site: Site) -> None:
    site.serve(max_connections=2)
    eject(site.balancer, 1)
    assert site.syns(range(2000, 2010)) == {"opened": 2, "members_full": 8}
    assert site.open() == {1: 0, 2: 2}


def test_a_refused_attempt_gives_its_place_back(site: Site) -> None:
    site.serve(max_connections=1)
    site.syn(2000)
    assert site.from_node(2000, "RA") == "retry_asked"
    assert site.open() == {1: 0, 2: 0}


@pytest.mark.parametrize("mode", ["l2", "l3", "l4"])
@every_tcp
def test_a_client_gets_its_burst_and_others_are_unaffected(site: Site, builder, mode) -> None:
    site.serve({"mode": mode}, client_max_rate="5/1m")
    sent = {"l2": "bridged", "l3": "tunnelled", "l4": "opened"}[mode]
    before = site.balancer.counters()
    same, other = (CLIENT, NEIGHBOUR) if builder.version == 4 else ("2001:db8:1::77", "2001:db8:1:1::7")
    first = CLIENT if builder.version == 4 else "2001:db8:1::7"
    for port, client in enumerate([first] * 4 + [same] * 4 + [other] * 2):
        run_program(site.balancer.program.public_fd, bytes(builder.from_client("S", sport=2000 + port, client=client)))
    assert Counter(site.balancer.counters()) - Counter(before) == {sent: 7, "client_too_fast": 3}
    name = CLIENT if builder.version == 4 else "2001:db8:1::/64"
    assert list(site.limits.refusals(5)) == [("web", "client_max_rate", name)]


def test_the_retransmitted_syn_of_an_admitted_connection_passes(site: Site) -> None:
    site.serve(client_max_rate="1/1m", client_max_connections=1)
    assert [site.syn(port) for port in (2000, 2000, 2001)] == ["opened", "forwarded", "client_full"]


def test_a_debt_from_a_slower_rate_is_waived(site: Site) -> None:
    site.serve(client_max_rate="2/1m")
    assert site.syns(range(2000, 2003)) == {"opened": 2, "client_too_fast": 1}
    faster = read_service({"name": "web", "port": 80, "client_max_rate": "3000/40s"}).limits
    site.limits.set_services({"web": faster}, {"web": 0})
    assert site.syn(2003) == "opened"


def test_a_renamed_service_stays_full(site: Site) -> None:
    site.serve(max_connections=1)
    site.connect(2000, 2001)
    site.limits.set_maxima("shop", {1: 1, 2: 1})
    site.limits.set_services({"shop": site.limits.services["web"][1]}, {"shop": 0})
    site.limits.set_maxima("web", {})
    assert site.syn(2002) == "members_full"


def test_a_handshake_that_has_lost_its_place_must_pass_the_limit_again(site: Site) -> None:
    site.serve({"affinity": True}, max_connections=1)
    site.syn(2000)
    site.balancer.idle(2)
    site.scan()
    site.connect(2001)
    assert site.syn(2000) == "members_full"


@pytest.mark.parametrize(("port", "verdict"), [(53, "opened"), (WEB, "client_full")])
def test_an_answer_frees_the_place_of_a_udp_flow_only_in_dns(site: Site, port, verdict) -> None:
    udp = FrameBuilder(4, "udp")
    site.serve({"port": port}, client_max_connections=1)
    assert site.syn(2000, udp, dport=port) == "opened"
    assert site.from_node(2000, "", udp) == "returned"
    assert site.syn(2001, udp, dport=port) == verdict


@every_builder
@pytest.mark.parametrize(
    ("keys", "verdict"),
    [
        ({"client_max_rate": "2/1h"}, "client_too_fast"),
        ({"client_max_connections": 2}, "client_full"),
        ({"max_connections": 1}, "members_full"),
    ],
)
def test_each_packet_of_a_flood_is_dropped_and_counted(site: Site, builder, keys, verdict) -> None:
    site.serve(**keys)
    site.syns(range(2000, 2002), builder)
    before = Counter(site.balancer.counters())
    run_program(site.balancer.program.public_fd, bytes(builder.from_client("S", sport=3000)), 5_000)
    assert Counter(site.balancer.counters()) - before == {verdict: 5_000}
    assert site.limits.take_refused("web") == dict.fromkeys(keys, 5_000)


def test_refused_attempts_do_not_prolong_the_wait(site: Site) -> None:
    site.serve(client_max_rate="1/100ms")
    frame = bytes(BUILDER.from_client("S", sport=1999))
    site.syn(2000)
    run_program(site.balancer.program.public_fd, frame, 100_000)
    assert site.limits.take_refused("web")["client_max_rate"] > 100
    time.sleep(0.12)
    assert site.syn(2001) == "opened"


@every_builder
def test_exempt_clients_have_only_the_members_limit(site: Site, builder) -> None:
    exempt = ["198.51.100.0/29", builder.address(CLIENT)]
    site.serve(client_max_rate="2/1m", client_max_connections=1, max_connections=3, exempt_clients=exempt)
    other = NEIGHBOUR if builder.version == 4 else "2001:db8:9::1"
    assert site.syns(range(3000, 3002), builder, client=other) == {"opened": 1, "client_full": 1}
    assert site.syns(range(2000, 2007), builder) == {"opened": 5, "members_full": 2}


def test_reporting_refuses_nobody_and_changes_no_choice(site: Site) -> None:
    def chosen() -> dict[int, int]:
        assert site.syns(range(2000, 2020)) == {"opened": 20}
        return {entry.client_port: entry.node for entry in site.balancer.returns.entries()}

    site.serve(max_connections=1000)
    usual = chosen()
    site.balancer.forget_flows()
    site.serve(max_connections=1, client_max_rate="15/1m", on_limit="report")
    site.limits.set_maxima("web", {1: 1, 2: 1000})
    assert chosen() == usual
    assert site.limits.take_refused("web") == {"client_max_rate": 5}  # Node 2 would have had room.
    assert list(site.limits.refusals(5)) == [("web", "client_max_rate", CLIENT)]
    site.limits.set_maxima("web", {1: 1, 2: 1})
    assert site.syn(3000, client=NEIGHBOUR) == "opened"
    assert site.limits.take_refused("web") == {"max_connections": 1}


def test_a_restart_with_a_lower_limit_keeps_the_counts_and_the_connections(site: Site) -> None:
    site.serve(max_connections=5)
    site.connect(*range(2000, 2010))
    site.serve(max_connections=2, client_max_connections=10)
    assert site.open() == {1: 5, 2: 5}
    assert (site.syn(3000), site.syn(3000, client=NEIGHBOUR)) == ("client_full", "members_full")
    assert {site.from_client(port, "A") for port in range(2000, 2010)} == {"forwarded"}


LOSSES = {
    "expired": lambda balancer: balancer.idle(7_500),
    "removed": lambda balancer: balancer.forget_flows(),
    "other nodes have the numbers": lambda balancer: [balancer.set_node(n, f"10.0.0.9{n}") for n in (1, 2)],
}


@pytest.mark.parametrize("loss", LOSSES)
def test_a_scan_frees_the_places_of_flows_that_end_without_a_packet(site: Site, loss) -> None:
    site.serve(max_connections=2, client_max_connections=4)
    site.connect(*range(2000, 2004))
    site.balancer.idle(7_000)
    site.scan()
    assert site.open() == {1: 2, 2: 2}
    LOSSES[loss](site.balancer)
    site.scan()
    assert site.syns(range(3000, 3005)) == {"opened": 4, "client_full": 1}


def test_counts_are_not_enforced_once_gale_lb_has_stopped_correcting_them(site: Site) -> None:
    site.serve(max_connections=1, client_max_connections=2)
    site.connect(2000, 2001)
    site.memory.cast("I")[COUNTED_UNTIL] = site.balancer.jiffies(-1)
    assert site.syn(2002) == "opened"


def test_forged_syns_do_not_keep_real_clients_out(site: Site) -> None:
    site.serve(max_connections=5, client_max_connections=10)
    for port in range(2000, 2010):
        site.syn(port)
        site.from_node(port, "SA")
    assert (site.syn(3000), site.syn(3000, client=NEIGHBOUR)) == ("client_full", "members_full")
    site.balancer.idle(1.6)
    site.scan()
    site.flood(500)  # The flood goes on, but only established flows count now.
    site.connect(*range(3000, 3010))
    assert site.open() == {1: 5, 2: 5}
    assert site.syn(4000, client=NEIGHBOUR) == "members_full"


@pytest.mark.release("it sends a million packets")
def test_a_million_addresses_neither_evict_a_heavy_client_nor_limit_an_innocent_one(site: Site) -> None:
    site.serve(client_max_rate="3/1h", client_max_connections=50)
    assert site.syns(range(2000, 2004)) == {"opened": 3, "client_too_fast": 1}
    for first in range(10):
        site.balancer.forget_flows()  # Otherwise the flood would run out of ports.
        site.flood(100_000, first * 100_000)
    assert site.limits.take_refused("web") == {"client_max_rate": 1}
    assert site.syn(2005) == "client_too_fast"


def test_counts_equal_the_open_flows_after_random_events(site: Site) -> None:
    site.serve(max_connections=12, client_max_connections=15)
    model = set[int]()
    for port in range(2000, 2400):
        if len(model) < 15 and random.random() < 0.6:
            site.connect(port)
            model.add(port)
        elif model:
            model.remove(closed := random.choice(sorted(model)))
            if random.random() < 0.5:
                site.from_client(closed, random.choice(["FA", "R"]))
            site.from_node(closed, random.choice(["FA", "R"]), seq=1)
        if random.random() < 0.05:
            site.scan()
        assert sum(site.open().values()) == len(model)
    site.balancer.forget_flows()
    site.scan()
    assert site.syns(range(3000, 3016)) == {"opened": 15, "client_full": 1}


@pytest.mark.release("it opens thousands of connections")
def test_counts_do_not_drift_in_a_week_of_churn(site: Site) -> None:
    """Clients connect, close, vanish and abandon handshakes, and gale-lb restarts. Time passes by ageing the flows."""
    round_s, most = 4_000, 12  # A silent connection outlasts one round, but not two.
    keys = {"max_connections": most, "client_max_connections": most}
    site.serve(**keys)
    ports, talking, vanished = itertools.count(2000), set[int](), set[int]()
    for _ in range(7 * 86_400 // round_s):
        for _ in range(12):
            if len(talking | vanished) < most and random.random() < 0.6:
                site.connect(port := next(ports))
                talking.add(port)
            elif talking:
                talking.remove(port := random.choice(sorted(talking)))
                if random.random() < 0.5:
                    site.from_client(port, "R")
                else:
                    site.from_node(port, random.choice(["FA", "R"]), seq=1)
        # These SYNs find out how many places the client has left, and are then abandoned.
        free = most - len(talking | vanished)
        assert Counter(site.syn(next(ports)) for _ in range(free + 1)) == Counter(opened=free, client_full=1)
        for port in talking:
            site.from_client(port, "A")
        vanished = {port for port in sorted(talking) if random.random() < 0.3}
        talking -= vanished
        site.balancer.idle(round_s)
        if random.random() < 0.02:
            site.serve(**keys)
        site.scan()
        assert sum(site.open().values()) == len(talking | vanished)


@pytest.mark.thorough("it needs the programs that explain")
def test_an_explanation_names_the_limit_and_counts_nothing(site: Site) -> None:
    def explained(port: int, client: str = NEIGHBOUR) -> tuple[str, str, bool]:
        question = PacketQuery(client, port, VIP, WEB, opening=True)
        answer = explain(programs, site.balancer.settings, question, bytes(12), ("web", "tls"))
        return answer.verdict, answer.limit, answer.owner_is_full

    programs = explainers(site.balancer.program)
    site.serve(max_connections=1, client_max_rate="1/1m")
    site.connect(2000)
    assert explained(3000, CLIENT) == ("client_too_fast", "client_max_rate", False)
    assert {explained(port) for port in range(3000, 3020)} == {("opened", "", False), ("opened", "", True)}
    site.connect(2001, client=NEIGHBOUR)
    assert explained(3000, "198.51.100.9") == ("members_full", "max_connections", True)
    site.serve(max_connections=1, on_limit="report")
    assert explained(3000) == ("opened", "max_connections", True)
    assert not site.limits.take_refused("web")
    assert not list(site.limits.refusals(5))
