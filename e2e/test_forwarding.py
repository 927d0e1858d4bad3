"""Tests traffic through every load balancer, also while a node fails and returns."""

import time

import pytest

from gale_lab import view
from gale_lab.clients.feed import StatusFeed, TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.demo.demo import NOTICED_S
from tests.support import helpers
from tests.support.labs import CLUSTER
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = CLUSTER
pytestmark = pytest.mark.thorough("a node restarts")
CHECKS_TIMEOUT_S = 1.0
REMOVED_WITHIN_S = 10.0
NODES = ("node-0", "node-1", "node-2")


def await_answers(lab: Lab, traffic: TrafficFeed, count: int, since_s: float = 0.0) -> None:
    """Wait until each load balancer has forwarded this many requests."""

    def missing() -> str | None:
        answered = {at: traffic.between(since_s, endpoint=at).ok for at in lab.topology.endpoints}
        return None if min(answered.values()) >= count else f"{count} answers each, and not {answered}"

    until(missing, within_s=20, pause_s=0.1)


def removed(watch: StatusFeed, lab: Lab, node: str) -> str | None:
    return view.missing_for_removal(watch.latest, lab.topology.api_servers, node)


def test_every_load_balancer_forwards_and_spreads_over_all_nodes(lab: Lab) -> None:
    with lab.traffic(rate=600) as traffic:
        await_answers(lab, traffic, 1_000)
    assert traffic.final is not None
    for endpoint in lab.topology.endpoints:
        tally = traffic.final.endpoints[endpoint]
        assert not tally.failed, tally.failures
        assert set(tally.nodes) == set(NODES)
        assert all(0.25 < tally.nodes[node] / tally.ok < 0.42 for node in NODES), tally.nodes


def test_a_killed_node_is_removed_everywhere_and_returns_after_its_checks(lab: Lab) -> None:
    with lab.watch(interval_s=0.05) as watch, lab.traffic() as traffic:
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        lab.kill("node-1")
        until(lambda: removed(watch, lab, "node-1"), within_s=REMOVED_WITHIN_S)
        gone_s = time.monotonic() + NOTICED_S
        until(lambda: None if traffic.between(gone_s).ok >= 200 else "requests without node-1", within_s=10)
        after = traffic.between(gone_s)
        assert not after.failed, after.failures
        assert "node-1" not in after.nodes
        started_s = time.monotonic()
        lab.start("node-1")
        until(lambda: helpers.missing_routing(lab, watch), within_s=STARTS_WITHIN_S)
        # It needs three checks, a third of the timeout apart.
        assert time.monotonic() - started_s >= 2 * CHECKS_TIMEOUT_S / 3
        until(lambda: None if "node-1" in traffic.between(gone_s).nodes else "a request to node-1", within_s=5)
