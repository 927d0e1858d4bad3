"""Keeps flows open in every mode and IP version while machines die.

The node of each flow is known, so the tests can tell the flows that may break from those that must survive.
"""

import time

import pytest

from e2e.dataplane.flow_matrix import open_flow_matrix
from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.clients import assert_intact, endpoint_of, wait_for_round
from tests.support.faults import HostFaults
from tests.support.labs import SINGLE, VIRTUAL

OPTIONS = VIRTUAL


@pytest.mark.thorough("keeps flows open in every mode")
@pytest.mark.lab(SINGLE)
def test_only_the_flows_of_a_dead_node_break_and_they_are_reset(lab: Lab, faults: HostFaults) -> None:
    """The node's machine is cut off and sends nothing, so the resets must come from the load balancers."""
    with open_flow_matrix(lab) as cells:
        faults.isolate("node-1")
        helpers.wait_removed(lab, "node-1")
        gone_s = time.monotonic()
        for cell, kept in cells.items():
            assert "node-1" not in clients.curl(lab, endpoint_of(lab, *cell), 30)
            wait_for_round(kept, gone_s + 0.2)
    for cell, kept in cells.items():
        had = kept.rounds[0].nodes["node-1"]
        assert [(broken.node, broken.kind) for broken in kept.broken] == [("node-1", "reset")] * had, cell
        assert (kept.last.crossed, kept.last.moved) == (0, 0), cell


@pytest.mark.release
def test_a_dead_load_balancer_breaks_no_flow_through_others_nor_any_stateless_one(lab: Lab, faults: HostFaults) -> None:
    """The dead load balancer's address moves to another one, as it would with a router or VRRP."""
    helpers.wait_until_slots_have_learned(lab)
    with open_flow_matrix(lab) as through_it, open_flow_matrix(lab, "lb-1") as through_another:
        faults.isolate("lb-0")
        faults.move_address("lb-0", "lb-2")
        clients.curl_matrix(lab, 30, lab.topology.usual_client.name)
        for (mode, version), kept in through_it.items():
            wait_for_round(kept)
            assert {broken.kind for broken in kept.broken} <= ({"reset"} if mode == "l4" else set()), (mode, version)
            assert (kept.last.crossed, kept.last.moved) == (0, 0), (mode, version)
        assert_intact(*through_another.values())
