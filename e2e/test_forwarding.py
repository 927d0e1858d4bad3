"""Tests traffic through every load balancer, also while a node fails and returns."""

import time

import pytest

from gale_lab.cluster import Lab
from gale_lab.demo.demo import NOTICED_S
from tests.support import helpers
from tests.support.labs import CLUSTER
from tests.support.waiting import until, until_found

OPTIONS = CLUSTER
pytestmark = pytest.mark.thorough("a node restarts")
CHECKS_TIMEOUT_S = 1.0
NODES = ("node-0", "node-1", "node-2")


def test_every_load_balancer_forwards_and_spreads_over_all_nodes(lab: Lab) -> None:
    with lab.traffic(rate=600) as traffic:
        until_found(lambda: min((each.ok for each in traffic.totals.values()), default=0) >= 1_000, "answers", 20)
    for endpoint in lab.topology.endpoints:
        tally = traffic.final.endpoints[endpoint]
        assert not tally.failed, tally.failures
        assert set(tally.nodes) == set(NODES)
        assert all(0.25 < tally.nodes[node] / tally.ok < 0.42 for node in NODES), tally.nodes


def test_a_killed_node_is_removed_everywhere_and_returns_after_its_checks(lab: Lab) -> None:
    with lab.watch(interval_s=0.05) as watch, lab.traffic() as traffic:
        helpers.wait_routing(lab, watch, within_s=10)
        lab.kill("node-1")
        helpers.wait_removed(lab, "node-1")
        gone_s = time.monotonic() + NOTICED_S
        until(lambda: None if traffic.between(gone_s).ok >= 200 else "requests without node-1", within_s=10)
        after = traffic.between(gone_s)
        assert not after.failed, after.failures
        assert "node-1" not in after.nodes
        started_s = time.monotonic()
        lab.start("node-1")
        helpers.wait_routing(lab, watch)
        # It needs three checks, a third of the timeout apart.
        assert time.monotonic() - started_s >= 2 * CHECKS_TIMEOUT_S / 3
        until(lambda: None if "node-1" in traffic.between(gone_s).nodes else "a request to node-1", within_s=5)
