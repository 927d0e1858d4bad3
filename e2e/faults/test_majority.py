"""Tests that a load balancer without a quorum decides alone which nodes get traffic."""

import time

import pytest

from e2e.faults.results import Results
from gale_lab import view
from gale_lab.clients.feed import TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import helpers
from tests.support.clients import wait_for_answers
from tests.support.faults import HostFaults
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

pytestmark = pytest.mark.release


CHECKS_TIMEOUT_S = 1.0


def test_the_last_of_three_forwards_and_routes_around_a_node_that_dies(
    lab: Lab, faults: HostFaults, results: Results
) -> None:
    through = endpoint(lab.topology.instance("lb-2"))
    with lab.watch(0.05) as watch:
        helpers.wait_routing(lab, watch, within_s=10)
        with lab.traffic([through], rate=300) as traffic:
            wait_for_answers(traffic, 100, STARTS_WITHIN_S)
            began_s = time.monotonic()
            for name in ("lb-0", "lb-1"):
                lab.kill(name)
            time.sleep(1.5)
            killed_s = wait_for_answers(traffic, 100)
            alone = traffic.between(began_s, killed_s)
            lab.kill("node-1")
            time.sleep(CHECKS_TIMEOUT_S + 2)
            until_found(lambda: traffic.between(last_failure(traffic, killed_s)).ok > 100, "a hundred answers", 10)
            around_s = last_failure(traffic, killed_s) - killed_s
        for name in ("lb-0", "lb-1"):
            lab.start(name)
        until(lambda: view.missing_for_removal(watch.latest, lab.servers, "node-1"), within_s=STARTS_WITHIN_S)
        lab.start("node-1")
        helpers.wait_routing(lab, watch)
    within_s = CHECKS_TIMEOUT_S + 0.5
    results.check(
        "degraded mode",
        "two of three killed, then a node",
        f"0 failed requests before the node dies; it is avoided within {within_s} s",
        f"{alone.failed} of {alone.ok} requests failed; the last request to the dead node began after {around_s:.2f} s",
        not alone.failed and results.in_time(around_s <= within_s),
    )


def last_failure(traffic: TrafficFeed, begin_s: float) -> float:
    """Return when the last failed request started, or `begin_s` if none failed."""
    failures = [f for sample in traffic.samples.copy() for tally in sample.endpoints.values() for f in tally.listed]
    return max([begin_s, *(failure.started_s for failure in failures)])
