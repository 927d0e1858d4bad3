"""Tests how [[node]] entries are read, and how listed nodes behave while the load balancers' lists differ."""

import socket

import pytest

import gale
from gale.core.config.check import Check
from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.health.checks.failure_detector import FailureDetector
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.state.commands import Announce, Goodbye, Observation, Passed, Report
from gale.core.state.listed_nodes import info_of, is_delisted
from gale.net.probe import probe as run
from gale.net.source_ports import HIGHEST, LOWEST, SourcePorts
from tests.support.timeouts import WAIT_S
from tests.unit.config.files import MINIMAL_LB, loaded, refusal
from tests.unit.strategies import put

FILE = f"""{MINIMAL_LB}clients_port = 80
[forwarding]
target_port = 8080
[[service]]
name = "dns"
port = 53
protocols = ["udp"]
"""


def test_an_address_is_enough_and_a_node_with_gale_node_needs_only_a_name_and_a_check() -> None:
    text = '[[node]]\naddress = "10.0.0.5"\n[[node]]\nname = "web-1"\ncheck = { tcp = 80 }\n'
    assert loaded(FILE + text).nodes == (ListedNode("10.0.0.5", "10.0.0.5"), ListedNode("web-1", check=Check(tcp=80)))


@pytest.mark.parametrize(
    ("check", "probe"),
    [
        ("{ tcp = 5432 }", Check(tcp=5432)),
        ("{ tls = 443 }", Check(tls=443)),
        ('{ http = "/healthz" }', Check(http="/healthz")),
        ('{ http = "/", port = 81, status = "200-299" }', Check(http="/", port=81, status="200-299")),
        ('{ http = "https://db.example/x", status = 204 }', Check(http="https://db.example/x", status="204")),
        ('{ command = ["/bin/check", "{address}"] }', Check(command=("/bin/check", "{address}"))),
    ],
)
def test_kinds_of_checks(check: str, probe: Check) -> None:
    own = f'[[node]]\nname = "db"\naddress = "10.0.0.5"\nservices = ["default"]\nweight = 7\ncheck = {check}\n'
    own += "backup = true\n"
    assert loaded(FILE + own).nodes == (ListedNode("db", "10.0.0.5", 7, ("default",), probe, backup=True),)
    usual = f'[node_health]\ncheck = {check}\n[[node]]\naddress = "10.0.0.5"\n'
    assert [node.check for node in loaded(FILE + usual).nodes] == [probe]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('name = "db"', "node[0].address: missing"),
        ('name = "db"\nweight = 2\ncheck = { tcp = 80 }', "a node with gale-node sets this in its node.toml"),
        ('address = "127.0.0.1"', 'node[0].address = "127.0.0.1": load balancers reach nodes over the network'),
        ('address = "10.0.0.5"\n[[node]]\naddress = "10.0.0.5"', "node[0] has it too"),
        ('address = "10.0.0.5"\nservices = ["mail"]', "no service is called mail: there are default, dns"),
        ('address = "10.0.0.5"\nservices = ["dns"]', "its services use only UDP"),
        ('address = "10.0.0.5"\ncheck = { tcp = 1, tls = 2 }', "write one of tcp, tls, http, command"),
        ('address = "10.0.0.5"\ncheck = { tcp = 1, port = 2 }', "applies only to a check by http"),
        ('address = "10.0.0.5"\ncheck = { http = "/", status = "all" }', 'write one status or a range, e.g. "200-399"'),
        ('address = "10.0.0.5"\ncheck = { http = "/a b" }', 'write e.g. "/healthz"'),
        ('address = "10.0.0.5"\ncheck = { command = [] }', "write the program and its arguments"),
        ('address = "10.0.0.5"\naddress6 = "fe80::1"', "an address at which the load balancers can reach"),
        ('address6 = "fd00::6"', "has that in the key address"),
        ('address = "fd00::6"\naddress6 = "fd00::7"', "has that in the key address"),
        ('address = "[fd00::6]:80"', "write the address alone"),
        ('address = "fe80::1"', "can reach this machine"),
        ('address = "10.0.0.5"\nname = "fd00::6"', "is not this node's address"),
    ],
)
def test_an_invalid_node_is_refused_in_one_line(text: str, words: str) -> None:
    assert words in refusal(f"{FILE}[[node]]\n{text}\n")


# These tests run while the lists differ.

A, B, C = LOAD_BALANCERS = ("10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090")
SHARED = SharedConfig(HealthPolicy(2, 3_000), (Service("default", 8080, 80),))
DB = ListedNode("db", "10.1.0.1")


class Trio:
    """A Trio has three load balancers with a list each, whose reports are committed as soon as they are made."""

    def __init__(self, listed: ListedNode | None = None) -> None:
        self.state, self.now_ms, self.leader = ClusterState(), 0, A
        self.lists: dict[str, ListedNode | None] = dict.fromkeys(LOAD_BALANCERS, listed)
        self.watches = {name: FailureDetector(name) for name in LOAD_BALANCERS}
        for name in LOAD_BALANCERS:
            announce = Announce(0, name, "", gale.__version__, SHARED, False, leads=name == A, members=LOAD_BALANCERS)
            self.state, _ = put(self.state, announce)

    def rounds(self, count: int = 3) -> list[Observation]:
        """Let each load balancer check the nodes on its list, and those that were removed from it."""
        reported: list[Observation] = []
        for _ in range(count):
            for name, watch in self.watches.items():
                watch.tick(self.state, self.now_ms)
                listed = self.lists[name]
                known = {listed.name: listed} if listed else {}
                infos = [info_of(entry, 3) for entry in known.values()]
                lost = [node for node_name, node in self.state.nodes.items() if is_delisted(node, known.get(node_name))]
                gone = [node for node in lost if name == self.leader or node.checks.get(name)]
                infos += [info_of(DB, 3, leaving=True) for _ in gone]
                for info in infos:
                    watch.record(info, True, self.now_ms, probed=True)
                due = watch.due(self.state, self.now_ms, leads=name == self.leader)
                reported += due
                self.state, _ = put(self.state, Report(self.now_ms, name, due))
            self.now_ms += 1_000
        return reported

    def phase(self) -> Phase | None:
        node = self.state.nodes.get("db")
        return node.phase if node else None


def test_a_node_comes_with_the_leaders_list_and_routes_once_a_majority_has_it() -> None:
    trio = Trio()
    trio.lists[B] = trio.lists[C] = DB
    assert (trio.rounds(), trio.phase()) == ([], None)
    trio.lists[A] = DB
    trio.rounds()
    assert trio.phase() is Phase.ROUTING
    trio = Trio()
    trio.lists[A] = DB
    trio.rounds()
    assert trio.phase() is Phase.JOINING


def test_the_leaders_weight_counts_and_lists_that_differ_fill_no_log() -> None:
    trio = Trio(DB)
    trio.rounds()
    heavy = ListedNode("db", "10.1.0.1", weight=5)
    trio.lists[B] = heavy
    assert trio.rounds() == []
    trio.lists[A] = heavy
    assert trio.rounds() == [Passed(info_of(heavy, 3), 2)]
    assert trio.state.nodes["db"].weight == 5


@pytest.mark.parametrize("order", [(A, B, C), (B, C, A)])
def test_a_node_that_lists_lose_one_by_one_drains_and_never_fails(order: tuple[str, ...]) -> None:
    trio = Trio(DB)
    trio.rounds()
    for name in order:
        trio.lists[name] = None
        trio.rounds(5)
        gone = trio.lists[A] is None
        assert trio.phase() is (Phase.DRAINING if gone else Phase.ROUTING)
    trio.watches[A].dismiss("db", trio.now_ms)
    assert trio.watches[A].due(trio.state, trio.now_ms) == (Goodbye("db"),)
    assert trio.state.nodes["db"].fails == 0


def test_a_dismissed_node_does_not_come_back_by_a_follower_that_still_lists_it() -> None:
    trio = Trio(DB)
    trio.rounds()
    trio.state, _ = put(trio.state, Report(trio.now_ms, A, (Goodbye("db"),)))
    trio.lists[A] = None
    assert (trio.rounds(5), trio.phase()) == ([], Phase.LEFT)


# These tests cover the checks of one load balancer.


async def test_connections_to_nodes_come_from_ports_that_no_flow_has() -> None:
    ports = SourcePorts("127.0.0.1", taken=range(LOWEST, HIGHEST - 1))
    seen = []
    for _ in range(4):
        with socket.socket() as connection:
            ports.bind(connection)
            seen.append(connection.getsockname()[1])
    assert seen == [HIGHEST - 1, HIGHEST] * 2
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(4):
            assert not (await run(Check(tcp=server.getsockname()[1]), WAIT_S, "127.0.0.1", ports)).problem
