"""Keeps flows open in every mode and IP version while machines die or restart.

The node of each flow is known, so the tests can tell the flows that may break from those that must survive.
"""

import time
from functools import partial

import pytest

from e2e.dataplane.flow_matrix import FlowMatrix, assert_no_misrouting, open_flow_matrix, wait_for_round
from gale_lab import view
from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.clients import MATRIX, endpoint_of
from tests.support.faults import HostFaults
from tests.support.labs import SINGLE, VIRTUAL
from tests.support.startup import start
from tests.support.waiting import until

OPTIONS = VIRTUAL
REMOVED_WITHIN_S = 10.0
STARTED_WITHIN_S = 45.0  # The programs are compiled while the test's load is running.


def flows_of_node(cells: FlowMatrix, node: str) -> dict[tuple[str, int], int]:
    """Return how many flows a node had in each cell before any fault."""
    return {cell: kept.rounds[0].nodes.get(node, 0) for cell, kept in cells.items()}


@pytest.mark.thorough("keeps flows open in every mode")
@pytest.mark.lab(SINGLE)
def test_only_the_flows_of_a_dead_node_break_and_they_are_reset(lab: Lab, faults: HostFaults) -> None:
    """The node's machine is cut off and sends nothing, so the resets must come from the load balancers."""
    with lab.watch(0.05) as watch, open_flow_matrix(lab) as cells:
        had = flows_of_node(cells, "node-1")
        assert all(had.values()), had
        faults.isolate("node-1")
        until(lambda: view.missing_for_removal(watch.latest, lab.servers, "node-1"), REMOVED_WITHIN_S)
        gone_s = time.monotonic()
        for mode, version in MATRIX:
            assert "node-1" not in clients.curl(lab, endpoint_of(lab, mode, version), 30)
        wait_for_round(cells, gone_s + 0.2)
    for cell, kept in cells.items():
        assert {broken.node for broken in kept.broken} == {"node-1"}, (cell, kept.broken)
        assert len(kept.broken) == had[cell], (cell, kept.broken)
        assert {broken.kind for broken in kept.broken} == {"reset"}, (cell, kept.broken)
    assert_no_misrouting(cells)


@pytest.mark.release
def test_a_dead_load_balancer_breaks_no_flow_through_others_nor_any_stateless_one(lab: Lab, faults: HostFaults) -> None:
    """The dead load balancer's address moves to another one, as it would with a router or VRRP."""
    helpers.wait_until_slots_have_learned(lab)
    with open_flow_matrix(lab) as through_it, open_flow_matrix(lab, "lb-1") as through_another:
        faults.isolate("lb-0")
        faults.move_address("lb-0", "lb-2")
        moved_s = time.monotonic()
        for mode, version in MATRIX:
            clients.curl(lab, endpoint_of(lab, mode, version), 30)
        wait_for_round(through_it, moved_s + 0.2)
        wait_for_round(through_another, moved_s + 0.2)
    for (mode, version), kept in through_it.items():
        assert mode == "l4" or not kept.broken, (mode, version, kept.broken)
        assert {broken.kind for broken in kept.broken} <= {"reset"}, (mode, version, kept.broken)
    for cell, kept in through_another.items():
        assert not kept.broken, (cell, kept.broken)
    assert_no_misrouting(through_it)
    assert_no_misrouting(through_another)


@pytest.mark.release
def test_a_restart_under_load_breaks_no_flow_and_fails_no_request(lab: Lab, long: bool) -> None:
    target = [endpoint_of(lab, *cell) for cell in MATRIX]
    with (
        lab.watch(0.05) as watch,
        open_flow_matrix(lab) as cells,
        open_flow_matrix(lab, protocol="udp", count=10) as datagrams,
        lab.traffic(target, rate=50) as traffic,
    ):
        lab.kill("lb-0")
        wait_for_round(cells, time.monotonic())
        start(lab, "lb-0")
        until(lambda: helpers.missing_routing(lab, watch), STARTED_WITHIN_S)
        for _ in range(10 if long else 0):
            lab.stop("lb-0")
            stopped_s = time.monotonic()
            lab.start("lb-0")
            until(partial(helpers.missing_quorum, watch, lab.servers, stopped_s), STARTED_WITHIN_S)
        wait_for_round(cells, time.monotonic() + 0.2)
        wait_for_round(datagrams, time.monotonic())
    assert traffic.final is not None
    assert not traffic.final.total.failed, traffic.final.total.failures
    assert traffic.final.total.ok > 200
    for kept in (*cells.values(), *datagrams.values()):
        assert not kept.broken
    assert_no_misrouting(cells)
    assert_no_misrouting(datagrams)
