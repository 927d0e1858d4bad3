"""Restarts the agent and the server of each node in turn, under load in every mode. No request may fail."""

import pytest

from gale.node.drain import NO_NEW_FLOWS
from gale_lab.clients.feed import StatusFeed, TrafficFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import MATRIX, endpoint_of, nodes
from tests.support.labs import VIRTUAL
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


OPTIONS = VIRTUAL


def node_state(watch: StatusFeed, lab: Lab, name: str) -> tuple[str, int]:
    status = watch.last_reply[lab.topology.api_servers[0]].status
    assert status is not None
    (node,) = [node for node in status["nodes"] if node["id"] == name]
    return node["phase"], node["fails"]


def restart(watch: StatusFeed, lab: Lab, name: str) -> None:
    _, fails = node_state(watch, lab, name)
    lab.stop(name)
    until(lambda: None if node_state(watch, lab, name) == ("left", fails) else f"{name} left in peace", within_s=5)
    lab.start(name)
    until(lambda: helpers.missing_routing(lab, watch), within_s=STARTS_WITHIN_S)


def responding_nodes(traffic: TrafficFeed) -> set[str]:
    return {node for tally in traffic.totals.values() for node in tally.nodes}


@pytest.mark.fresh_lab
def test_all_nodes_are_restarted_one_after_the_other_and_no_request_fails(lab: Lab) -> None:
    """The load has both new connections and persistent ones, which last until the server closes them.

    A node would also wait for the UDP flows and the broken connections of other tests, which end only by a timeout.
    """
    with (
        lab.watch(interval_s=0.05) as watch,
        lab.traffic([endpoint_of(lab, *cell) for cell in MATRIX], rate=40) as single,
        lab.traffic([endpoint_of(lab, *cell, "lb-1") for cell in MATRIX], rate=60, concurrency=12, keep=True) as kept,
    ):
        until(lambda: None if responding_nodes(kept) == nodes(lab) else "kept connections to every node", within_s=10)
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        for name in sorted(nodes(lab)):
            restart(watch, lab, name)
    for traffic in (single, kept):
        assert traffic.final is not None
        assert traffic.final.total.failed == 0, {
            endpoint_of: t.failures for endpoint_of, t in traffic.final.endpoints.items()
        }
        assert responding_nodes(traffic) == nodes(lab)
    assert all(NO_NEW_FLOWS in lab.log(name) for name in nodes(lab)), "no node waited for flows that were there"
