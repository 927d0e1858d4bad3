"""Check that the packet path's benchmarks run, and that their figures have the form that bench/ collects.

Only `python -m bench.growth` evaluates how fast the path is.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.growth import compare_loads, compare_pairs, growth, many_flows, open_flows, revision_of_figures, tree_of
from bench.packet import CAPACITY
from bench.packet_rig import NODES, node_addresses
from bench.page import RESULTS
from bench.table_occupancy import RandomClients

pytestmark = pytest.mark.release


ROOT = Path(__file__).parents[2]
KEYS = {"mode", "ip", "protocol", "case", "flows", "ns", "floor_ns", "spread"}
CASES = {"established", "parse only", "no service", "malformed"}
CASES_OF_L4 = CASES | {"back to the client", "back, verified by the card", "new"}


@pytest.mark.parametrize(("case_ns", "too_much"), [(150, False), (154, False), (155, True)])
def test_a_figure_may_grow_by_a_fifth(case_ns: int, too_much: bool) -> None:
    """The figure was 100 ns above a floor of 30 ns. Rounding is allowed for, and one lucky run changes nothing."""
    grown = compare_pairs(
        "any", [(90, 30), (130, 31), (190, 60)], [(case_ns + 70, 30), (case_ns, 30), (case_ns + 60, 29)]
    )
    assert (grown.then_ns, grown.too_much) == (100, too_much)


@pytest.mark.parametrize(("ns", "ratio", "too_much"), [(40.8, 1.02, False), (41.6, 1.04, True)])
def test_a_packet_of_an_open_flow_may_cost_3_percent_more(ns: float, ratio: float, too_much: bool) -> None:
    compared = compare_loads("any", [(40, ns - 0.4), (40, ns + 0.4)])
    assert (compared.ratio, compared.margin) == pytest.approx((ratio, 0.02))
    assert compared.too_much == too_much


@pytest.mark.usefixtures("bpf")
def test_the_revision_of_the_recorded_figures_is_measured_beside_this_one() -> None:
    with tree_of(revision_of_figures()) as then:
        grown = growth("l4", then, rounds=1, loads=1)
        compared = open_flows("l4", then, loads=2)
        many = many_flows("l4", then, loads=2, flows=1 << 12)
    assert (len(grown), len(compared), len(many)) == (10, 6, 8)
    assert min(figure.ns for figure in grown) > 0


@pytest.mark.usefixtures("bpf")
def test_no_flow_is_lost_at_half_the_capacity_and_few_at_all_of_it() -> None:
    """Late probes for a SNAT port depend on the time, so the case of three nodes, in which few ports are free, is left
    to the benchmark.
    """
    clients = RandomClients(seed=0)
    for nodes in (5, 10, NODES):
        assert clients.connect(nodes, CAPACITY // 2) == {"refused": 0, "evicted": 0}
    assert sum(clients.connect(10, CAPACITY).values()) <= 2
    assert clients.connect(1, CAPACITY // 2) != {"refused": 0, "evicted": 0}, "one node has too few ports"


def test_every_figure_is_there() -> None:
    """bench/results/packet.json has a figure for every mode, IP version, protocol and case."""
    figures = json.loads((RESULTS / "packet.json").read_text())["results"]
    assert all(figure.keys() == KEYS for figure in figures)
    rows = [(figure["mode"], figure["ip"], figure["protocol"], figure["case"], figure["flows"]) for figure in figures]
    for mode, cases in (("l2", CASES), ("l3", CASES), ("l4", CASES_OF_L4)):
        for version, protocol in ((4, "tcp"), (4, "udp"), (6, "tcp"), (6, "udp")):
            measured = {(case, flows) for m, v, p, case, flows in rows if (m, v, p) == (mode, version, protocol)}
            assert {case for case, _ in measured} >= cases
            assert {flows for case, flows in measured if case == "established"} == {1, 10_000, 1 << 17, 1 << 20}


READS_A_TABLE = """
import os
from bench.kernel_maps import NodeTable
from bench.packet_rig import NODES, Rig
rig = Rig("l2")
table = NodeTable(os.getpid())
print(table.address(1), table.address(NODES), table.address(NODES + 1), table.number(table.address(7)))
"""


@pytest.mark.usefixtures("bpf")
def test_a_node_table_is_read_from_outside() -> None:
    """bench/kernel_maps.py reads the table by the layout in bpf/abi.h. It runs in a process without other tests'
    maps."""
    printed = subprocess.check_output([sys.executable, "-c", READS_A_TABLE], cwd=ROOT, text=True)
    assert printed.split() == [node_addresses(1)[0], node_addresses(NODES)[0], "0.0.0.0", "7"]
