"""Tests that load balancers learn from each other where the l2 and l3 connections in a moved slot belong.

All slots of a node move when it stops, and some move when it starts again. Connections that were already open stay on
their previous node, and newer ones belong to the slot's new owner.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from gale_lab import view
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.clients import FlowFeed, endpoint_of
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_standbys
from tests.support.labs import SITE
from tests.support.reconfigure import reconfigure
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.discards]

LEARNING_S = 20.0
OPTIONS = SITE
DIRECT_MODES = ("l2", "l3")
REMOVED_WITHIN_S = 10.0
FLOWS = 60
REPLICATED_S = 3.0
"""This is long enough for the load balancers to replicate what they have learned, even on a busy machine."""


@pytest.fixture(autouse=True)
def slow_learning(lab: Lab) -> None:
    """This restarts every load balancer, so undoing it would take as long as building a new lab."""
    reconfigure(lab, learning_time=f"{LEARNING_S:g}s")
    wait_for_standbys(lab)


@contextmanager
def flows_around_a_move(lab: Lab, watch: StatusFeed) -> Iterator[list[FlowFeed]]:
    """Open connections in both modes, before and after node-1 gets its slots."""
    lab.stop("node-1")
    until(lambda: view.missing_for_removal(watch.latest, lab.servers, "node-1"), REMOVED_WITHIN_S)
    with ExitStack() as stack:

        def opened() -> list[FlowFeed]:
            return [stack.enter_context(clients.flows(lab, endpoint_of(lab, mode, 4), FLOWS)) for mode in DIRECT_MODES]

        before_move = opened()
        lab.start("node-1")
        until(lambda: helpers.missing_routing(lab, watch), STARTS_WITHIN_S)
        after_move = opened()
        assert all(kept.rounds[0].nodes.get("node-1") for kept in after_move), "no slot has moved"
        yield before_move + after_move


def assert_flows_survive(kept: list[FlowFeed], since_s: float) -> None:
    for feed in kept:
        clients.wait_for_round(feed, since_s, STARTS_WITHIN_S)
        assert not feed.broken, feed.broken
        assert feed.last is not None
        assert (feed.last.alive, feed.last.moved, feed.last.crossed) == (FLOWS, 0, 0)


def test_pinned_connections_survive_the_death_of_the_holder(lab: Lab, faults: HostFaults) -> None:
    """The holder dies once while the slots are still learning, and once afterwards."""
    with lab.watch(0.05) as watch, flows_around_a_move(lab, watch) as kept:
        moved_s = time.monotonic()
        for pause_s in (0.0, LEARNING_S):
            time.sleep(max(0.0, moved_s + pause_s - time.monotonic()))
            assert_flows_survive(kept, time.monotonic() + REPLICATED_S)
            gone = helpers.name_of(lab, view.holder(watch.latest.values()))
            faults.isolate(gone)
            lab.kill(gone)
            died_s = time.monotonic()
            until(partial(missing_new_holder, lab, watch, gone, died_s), STARTS_WITHIN_S)
            nodes = {node.name for node in lab.topology.node_instances}
            assert not helpers.removed_nodes(watch, moved_s, nodes), "a node's own connections end with it"
            assert_flows_survive(kept, time.monotonic() + 0.2)
            faults.repair()
            lab.start(gone)
            until(lambda: helpers.missing_routing(lab, watch), STARTS_WITHIN_S)


def missing_new_holder(lab: Lab, watch: StatusFeed, gone: str, since_s: float) -> str | None:
    holder = view.holder(report for report in watch.latest.values() if report.at_s > since_s)
    return None if holder and helpers.name_of(lab, holder) != gone else "another holder"
