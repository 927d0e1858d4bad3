"""Restarts the agent and the server of each node in turn, under load in every mode. No request may fail."""

from functools import partial

import pytest

from gale.node.drain import NO_NEW_FLOWS
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import MATRIX, assert_no_failures, endpoint_of, nodes
from tests.support.labs import VIRTUAL
from tests.support.waiting import until_equal

pytestmark = pytest.mark.release


OPTIONS = VIRTUAL


@pytest.mark.fresh_lab
def test_all_nodes_are_restarted_one_after_the_other_and_no_request_fails(lab: Lab) -> None:
    """The load has both new connections and persistent ones, which last until the server closes them.

    A node would also wait for the UDP flows and the broken connections of other tests, which end only by a timeout.
    """

    def state(name: str) -> tuple[str, int]:
        (node,) = (node for node in watch.last_reply[lab.servers[0]].status["nodes"] if node["id"] == name)
        return node["phase"], node["fails"]

    with (
        lab.watch(interval_s=0.05) as watch,
        lab.traffic([endpoint_of(lab, *cell) for cell in MATRIX], rate=40) as single,
        lab.traffic([endpoint_of(lab, *cell, "lb-1") for cell in MATRIX], rate=60, concurrency=12, keep=True) as kept,
    ):
        until_equal(lambda: set(kept.between(0).nodes), nodes(lab), within_s=10)
        helpers.wait_routing(lab, watch, within_s=10)
        for name in sorted(nodes(lab)):
            _, fails = state(name)
            lab.stop(name)
            until_equal(partial(state, name), ("left", fails), within_s=5)
            lab.start(name)
            helpers.wait_routing(lab, watch)
    assert_no_failures(single, kept)
    assert single.final.total.nodes.keys() == kept.final.total.nodes.keys() == nodes(lab)
    assert all(NO_NEW_FLOWS in lab.log(name) for name in nodes(lab)), "no node waited for flows that were there"
